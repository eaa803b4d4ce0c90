//! Integration tests of `paxos`.
#![allow(unreachable_pub, reason = "a test binary exports nothing")]

mod examples;
mod golden;
mod instances;
mod leadership;
mod model_check;
mod node;
mod random_runs;
mod replica;
mod restored_copies;
mod scenarios;
mod scripts;
#[cfg(feature = "net")]
mod server;
mod sim_cluster;
mod slow_hardware;
mod storages;
#[cfg(feature = "testing")]
mod testing;

// Each test must fail with its mutant (a deliberate bug) enabled. The workspace's simulations catch
// this crate's other mutants.
sim::mutants! {
    "node::identity::crash_before_the_first_write_does_not_block_the_group"
        => [uses_unsaved_identity],
    "node::messages::lost_accept_or_vote_causes_no_election" => [lost_accept_waits_for_timeout],
    "node::messages::reply_from_before_a_restart_matches_no_call" => [reply_outlives_restart],
    "node::requests::restart_continues_in_the_middle_of_a_batch" => [repeats_a_whole_batch],
    "node::snapshots::nothing_is_committed_while_a_snapshot_is_installed"
        => [commits_during_install],
    "node::snapshots::restarted_sender_does_not_continue_with_other_bytes" => [mixes_two_snapshots],
    "node::snapshots::snapshot_older_than_the_state_is_not_offered" => [offers_an_old_snapshot],
    "node::snapshots::state_ahead_of_the_log_shortens_it_only_after_compact"
        => [state_shortens_the_log],
    "replica::rules::p2c_leader_proposes_value_of_highest_vote" => [adopts_first_reported],
    "replica::rules::votes_at_different_ballots_do_not_add_up" => [counts_mixed_ballots],
    "replica::elections::lagging_node_postpones_its_campaign_three_times"
        => [lagging_node_campaigns, lagging_node_waits_forever],
    "replica::elections::leader_that_cannot_catch_up_yields" => [stalled_leader_campaigns_again],
    "replica::elections::isolated_leader_releases_its_clients" => [isolated_leader_stays],
    "replica::elections::status_names_no_leader_whose_heartbeats_do_not_arrive"
        => [one_way_contact_suffices],
    "replica::flow_control::next_page_is_fetched_once_the_previous_one_is_durable"
        => [fetch_outruns_the_disk],
    "replica::flow_control::failed_accept_is_sent_again_once_the_peers_disk_is_healthy"
        => [feeds_a_stalled_disk],
    "replica::flow_control::leader_waits_for_its_own_disk" => [leader_outruns_its_disk],
    "replica::flow_control::rejected_heartbeats_do_not_pile_up_behind_a_stalled_disk"
        => [nacks_pile_up],
    "replica::flow_control::node_that_cannot_deliver_stops_voting" => [backlog_grows_without_bound],
    "replica::catch_up::node_does_not_lead_while_it_loads_a_snapshot" => [leads_without_a_state],
    "replica::lost_votes::node_that_lacks_its_vote_stops_for_good" => [restart_hides_lost_votes],
    "replica::lost_votes::vote_that_was_truncated_or_replaced_is_not_lost"
        => [replaced_vote_counts_as_lost],
    "restored_copies::restored_node_stops_and_its_group_continues" => [ignores_lost_votes],
    "replica::flow_control::heartbeat_does_not_announce_a_large_value_in_transit"
        => [announces_values_in_transit],
    "replica::instances::waiting_forwards_are_bounded" => [forwards_pile_up],
    "replica::leases::follower_promises_nothing_until_its_grant_ends" => [promises_during_lease],
    "replica::leases::follower_does_not_campaign_until_its_grant_ends" => [campaigns_during_lease],
    "replica::leases::grant_counts_from_sending_less_the_drift" => [lease_ignores_drift],
    "replica::leases::restarted_node_waits_one_lease_whatever_its_options"
        => [restart_forgets_lease, truncation_forgets_lease],
    "replica::leases::first_grant_waits_for_the_disk" => [grants_before_save],
    "replica::leases::only_the_holder_can_release_a_lease" => [transfer_releases_any_lease],
    "replica::transfers::leader_finishes_its_proposals_and_steps_down" => [transfer_keeps_lease],
    "replica::transfers::failed_transfer_is_not_repeated_soon" => [failed_transfer_repeats],
    "leadership::deaf_leader_loses_its_lease" => [unhealthy_leader_keeps_lease],
    "leadership::leases_and_transfers_survive_random_faults" => [lease_checked_at_earlier_time],
    "replica::reads::half_confirmed_read_fails_when_the_leader_is_deposed"
        => [one_peer_confirms_reads],
    "replica::reads::replies_to_an_earlier_ballot_do_not_confirm_a_read"
        => [earlier_ballot_confirms_reads],
    "storages::file_storage_drops_a_torn_tail" => [file_keeps_torn_tail],
    "storages::file_storage_refuses_corruption" => [file_drops_corrupt_records],
    "storages::snapshot_is_replaced_only_by_a_whole_newer_one" => [snapshot_file_goes_back],
    "storages::corrupt_snapshot_is_never_read_to_its_end" => [snapshot_file_is_not_verified],
    "slow_hardware::dead_leader_is_replaced_over_long_links_and_slow_disks"
        => [pre_vote_ignores_late_replies, timeouts_never_double],
    "slow_hardware::large_promise_arrives_over_a_narrow_link"
        => [short_prepare_timeout, campaigns_interrupt_each_other],
    "slow_hardware::large_values_on_a_narrow_link_do_not_depose_the_leader"
        => [timeouts_ignore_size],
}
