//! Deterministic simulations of the replicated store (`kv`), the primary/backup store (`pb`) and
//! the sharded store (`shard`).
//!
//! The simulations run the production logic of servers (cores) and clients (clerks) without I/O,
//! and check invariants after every event.
//!
//! After the fault phase, the store must reach quiescence and its clients' history must be
//! linearizable. A failing seed prints the command that replays it.
//!
//! Start reading at `sim_cluster`, which drives a store. The tests are in `random_runs`, where the
//! seed determines sizes, workload and faults, and in `scenarios`, which follow scripts.
//! `slow_hardware` has random runs on slow links and disks. `combinations` and `full_disks` run
//! real servers instead of the simulator.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

mod clients;
mod code_probes;
mod combinations;
mod full_disks;
mod group;
mod history;
mod hosts;
mod kv;
mod kv_client;
mod pb;
mod random_runs;
mod scenarios;
mod shard;
mod sim_cluster;
mod slow_hardware;
mod workload;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

// Each test must fail when one of the deliberate bugs listed for it is enabled.
sim::mutants! {
    "random_runs::kv_survives_faults" => [
        promise_not_saved,
        send_before_sync,
        counts_own_vote_unsaved,
        ballot_reused_after_restart,
        accepts_below_promise,
        commits_across_a_gap,
        unscoped_watermark,
        log_shortened_before_snapshot,
        snapshot_off_by_one,
        snapshot_forgets_sessions,
        runs_duplicates,
        deposed_leader_reads,
        retries_under_a_new_number,
    ],
    "random_runs::pb_survives_faults" => [
        promotes_without_acknowledgement,
        promotes_an_idle_server,
        rewinds_the_view_after_restart,
        forgets_the_table_on_transfer,
        answers_a_get_without_its_backup,
        applies_a_forward_twice,
        takes_a_forward_of_an_old_view,
        acknowledges_during_transfer,
        repeats_under_a_new_number,
    ],
    "scenarios::pb_faults::restored_directory_loses_no_writes" => [prefers_restarted_primary],
    "random_runs::shards_survive_faults" => [
        replicas_balance_differently,
        migrates_without_sessions,
        serves_after_freeze,
        drops_shard_on_freeze,
        serves_before_last_chunk,
        skips_a_configuration,
        retries_elsewhere_under_a_new_number,
    ],
    "random_runs::transactions_survive_faults" => [
        commits_before_the_last_vote,
        finishes_before_delivering_decision,
        snapshot_read_skips_validation,
        takes_no_read_locks,
        forgets_its_votes_at_a_restart,
        migrates_without_intents,
        reads_ignore_locks,
    ],
}
