//! The commands under *Run it* in each chapter of the course do what their comments say.

use crate::chapter::run_chapter;

/// Returns the text of the chapter with this file name.
macro_rules! chapter {
    ($name:literal) => {
        include_str!(concat!("../../../../../docs/layers/", $name, ".md"))
    };
}

#[test]
fn one_server_is_unavailable_after_its_crash() {
    run_chapter(chapter!("foundations"), 1);
}

#[test]
fn view_service_starts_a_view_after_the_primary_is_killed() {
    run_chapter(chapter!("viewservice"), 4);
}

#[test]
fn primary_backup_store_survives_two_primaries_but_needs_its_view_service() {
    run_chapter(chapter!("pbservice"), 4);
}

#[test]
fn log_survives_a_kill_and_its_damaged_copy_is_refused() {
    run_chapter(chapter!("wal"), 3);
}

#[test]
fn paxos_survives_its_leader_but_needs_a_majority() {
    run_chapter(chapter!("paxos"), 3);
}

#[test]
fn appends_count_once_across_a_failover() {
    run_chapter(chapter!("paxosrsm"), 4);
}

#[test]
fn versions_continue_under_a_new_leader() {
    run_chapter(chapter!("kvpaxos"), 3);
}

#[test]
fn third_group_joins_after_a_replica_of_the_shardmaster_is_killed() {
    run_chapter(chapter!("shardmaster"), 6);
}

#[test]
fn appends_count_once_while_their_group_leaves() {
    run_chapter(chapter!("shardkv"), 7);
}

#[test]
fn lock_of_a_killed_holder_passes_on_with_the_next_token() {
    run_chapter(chapter!("lockmgr"), 3);
}

#[test]
fn transfers_are_atomic_while_each_group_loses_a_node() {
    run_chapter(chapter!("txn2pc"), 7);
}
