//! Tests of the clerk, sessions, the replica and the conformance suites.

mod broken;
mod clerk;
mod conformance;
mod golden;
mod paged_map;
mod read_queue;
mod replica;
mod scripts;
mod server;
mod sessions;
mod snapshot_transfer;
mod snapshot_worker;

#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_runs() {
    quickstart::main();
}

sim::mutants! {
    "paged_map::behaves_like_index_map" => [split_leaves_entries_behind, restore_reorders_entries],
    "replica::failed_snapshot_is_retried_soon" => [failed_snapshot_is_retried_late],
    "replica::snapshot_is_taken_on_request" => [snapshot_sees_later_writes],
    "replica::status_reveals_replicas_that_respond_differently" => [hash_ignores_responses],
    "snapshot_transfer::busy_peer_only_pauses_download" => [busy_restarts_download],
    "snapshot_transfer::damaged_snapshot_is_avoided" => [damaged_snapshot_is_fetched_again],
    "snapshot_transfer::log_is_kept_for_downloading_peer" => [log_truncated_during_download],
    "snapshot_transfer::obsolete_download_is_discarded" => [obsolete_download_stays],
    "snapshot_transfer::window_follows_link_and_disk" => [downloads_one_chunk_at_a_time],
}
