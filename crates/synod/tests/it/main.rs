//! End-to-end tests of the `synod` binary, with real processes, sockets and files.

mod as_people_run_it;
mod bench;
mod client_retries;
mod commands;
mod connections;
mod demo;
mod disks;
mod failed_starts;
mod files;
mod flags;
mod harness;
mod identity;
mod keys;
mod leases;
mod load;
mod locked_commands;
mod locks;
mod nodes;
mod output_files;
mod primary_backup;
mod reconfiguration;
mod restores;
mod sharded;
mod shell;
mod snapshots;
mod status;
mod transactions;
mod wal_and_snapshot;

sim::mutants! {
    "reconfiguration::members_lists_group_that_left_with_only_copy" => [json_hides_draining_groups],
    "keys::typed_address_selects_store" => [typed_address_is_ignored],
    "client_retries::not_applied_is_true_whenever_the_time_ends" => [last_attempt_counts_as_unsent],
    "client_retries::large_values_cross_a_slow_link" => [
        attempt_timeout_ignores_size,
        attempt_timeout_never_doubles,
    ],
    "client_retries::small_requests_do_not_end_a_large_one" => [queued_calls_end_a_long_transfer],
    "client_retries::write_that_a_follower_cannot_forward_is_not_applied" => [
        unsent_forward_counts_as_unknown,
    ],
}
