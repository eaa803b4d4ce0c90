//! The checks of the consensus conformance suite, one function each.

use bytes::Bytes;
use protocol::NodeId;

use super::{
    MAX_TRAILING_SLOTS,
    harness::{FREQUENT_SNAPSHOTS, Harness, NO_SNAPSHOTS},
};
use crate::{
    consensus::{Consensus, RequestError},
    message::{Reply, Request},
};

/// A size in bytes that exceeds the limit for commands.
const OVERSIZED_BYTES: usize = 3 << 20;

fn command(number: u64) -> Bytes {
    Bytes::from(format!("command {number}"))
}

/// Commits the numbered commands one at a time, and checks the position of each.
fn commit_each<C: Consensus>(harness: &mut Harness<'_, C>, numbers: std::ops::Range<u64>) {
    let reachable: Vec<_> =
        harness.ids.iter().copied().filter(|id| Some(*id) != harness.isolated).collect();
    for number in numbers {
        let position = harness.retry_until_done(&reachable, &Request::command(command(number)));
        assert_eq!(position, number + 1, "command {number} was applied at the wrong position");
    }
}

/// Returns the number of applied commands that a query to this member sees.
fn query_count<C: Consensus>(harness: &mut Harness<'_, C>, id: NodeId) -> u64 {
    harness.retry_until_done(&[id], &Request::query(Bytes::new()))
}

fn find_leader<C: Consensus>(harness: &Harness<'_, C>) -> NodeId {
    let is_leader = |id: &NodeId| harness.replica(*id).consensus().leader() == Some(*id);
    harness.ids.iter().copied().find(is_leader).expect("a leader is elected")
}

/// Commits the first command to make sure of a leader, then submits the others concurrently.
fn commit_burst<C: Consensus>(harness: &mut Harness<'_, C>, numbers: std::ops::Range<u64>) {
    commit_each(harness, numbers.start..numbers.start + 1);
    let leader = find_leader(harness);
    let request_ids: Vec<u64> = (numbers.start + 1..numbers.end)
        .map(|number| harness.submit(leader, command(number)))
        .collect();
    harness.run_steps(10);
    for request_id in request_ids {
        let reply = harness.wait_for_reply(request_id);
        assert!(matches!(reply, Reply::Done(_)), "{reply:?}");
    }
}

/// Waits until all members have applied exactly the first `count` commands, in order.
fn assert_converges<C: Consensus>(harness: &mut Harness<'_, C>, count: u64) {
    let expected: Vec<Bytes> = (0..count).map(command).collect();
    harness.run_until("all members to catch up", |harness| {
        harness.ids.iter().all(|id| harness.applied_commands(*id).len() as u64 >= count)
    });
    for id in harness.ids.clone() {
        assert_eq!(harness.applied_commands(id), expected, "commands applied by {id}");
    }
}

pub(super) fn commands_are_applied_once_in_order<C: Consensus>(mut harness: Harness<'_, C>) {
    commit_each(&mut harness, 0..20);
    assert_converges(&mut harness, 20);
    // Concurrent commands may commit in any order, but in the same order on all members.
    commit_burst(&mut harness, 20..60);
    harness.run_until("all members to catch up", |harness| {
        harness.ids.iter().all(|id| harness.applied_commands(*id).len() == 60)
    });
    let leader = find_leader(&harness);
    let leader_commands = harness.applied_commands(leader).to_vec();
    for id in harness.ids.clone() {
        assert_eq!(harness.applied_commands(id), leader_commands, "two members disagree");
        assert_eq!(harness.replica(id).applied_hash(), harness.replica(leader).applied_hash());
    }
    for number in 0..60 {
        let count = leader_commands.iter().filter(|applied| **applied == command(number)).count();
        assert_eq!(count, 1, "command {number} was committed {count} times");
    }
}

pub(super) fn reply_waits_for_durability<C: Consensus>(mut harness: Harness<'_, C>) {
    commit_each(&mut harness, 0..3);
    let leader = find_leader(&harness);
    harness.is_disk_stalled = true;
    let request_id = harness.submit(leader, command(3));
    harness.run_steps(20);
    assert!(!harness.replies.contains_key(&request_id), "replied before the command was durable");
    harness.is_disk_stalled = false;
    harness.wait_for_reply(request_id);
}

pub(super) fn query_sees_all_acknowledged_commands<C: Consensus>(mut harness: Harness<'_, C>) {
    for number in 0..20 {
        commit_each(&mut harness, number..number + 1);
        // Query each member in turn: a lagging member must not answer from its local state.
        let id = harness.ids[number as usize % harness.ids.len()];
        let seen = query_count(&mut harness, id);
        assert!(seen > number, "stale read: {id} sees {seen} commands after command {number}");
    }
}

pub(super) fn restart_replays_committed_commands<C: Consensus>(mut harness: Harness<'_, C>) {
    for incarnation in 0..4 {
        commit_each(&mut harness, incarnation * 10..(incarnation + 1) * 10);
        harness.restart_all(NO_SNAPSHOTS);
        for id in harness.ids.clone() {
            assert_eq!(
                query_count(&mut harness, id),
                (incarnation + 1) * 10,
                "{id} lost commands in incarnation {incarnation}"
            );
        }
    }
    assert_converges(&mut harness, 40);
}

/// Across five restarts with frequent snapshots, the log stays short and no command is lost.
pub(super) fn snapshot_replaces_truncated_log<C: Consensus>(mut harness: Harness<'_, C>) {
    for incarnation in 0..5 {
        harness.restart_all(FREQUENT_SNAPSHOTS);
        // Bursts apply many commands between the start of a snapshot and its completion.
        for burst in 0..4 {
            let from = incarnation * 60 + burst * 15;
            commit_burst(&mut harness, from..from + 15);
        }
        assert_converges(&mut harness, (incarnation + 1) * 60);
        for id in harness.ids.clone() {
            // A snapshot is due when the applied bytes reach the size of the previous one, so the
            // log holds little more than half of all commands.
            let (records, limit) = (harness.logs[&id].len(), 20 + 40 * (incarnation as usize + 1));
            assert!(records < limit, "log not truncated: {id} keeps {records} records");
        }
    }
    for id in harness.ids.clone() {
        assert!(harness.newest_snapshot(id).is_some(), "{id} never took a snapshot");
    }
    harness.restart_all(FREQUENT_SNAPSHOTS);
    assert_converges(&mut harness, 300);
}

/// A member that has truncated its log and lost its snapshots must either refuse to start, or get
/// the missing state from its peers.
pub(super) fn gap_before_log_is_never_skipped<C: Consensus>(mut harness: Harness<'_, C>) {
    harness.restart_all(FREQUENT_SNAPSHOTS);
    commit_each(&mut harness, 0..60);
    let first = harness.ids[0];
    harness.run_until("log truncation", |harness| {
        harness.replica(first).consensus().status().floor.0 > 0
    });
    harness.run_steps(10);
    harness.snapshots.remove(&first);
    if harness.restart(first, FREQUENT_SNAPSHOTS).is_ok() {
        assert!(harness.ids.len() > 1, "recovery succeeded despite missing entries");
        assert_converges(&mut harness, 60);
    }
}

pub(super) fn oversized_command_is_rejected<C: Consensus>(mut harness: Harness<'_, C>) {
    commit_each(&mut harness, 0..2);
    let leader = find_leader(&harness);
    let request_id = harness.submit(leader, Bytes::from(vec![7; OVERSIZED_BYTES]));
    let reply = harness.wait_for_reply(request_id);
    assert!(matches!(reply, Reply::Error(RequestError::TooLarge)), "{reply:?}");
    commit_each(&mut harness, 2..4);
}

pub(super) fn lagging_replica_installs_snapshot<C: Consensus>(mut harness: Harness<'_, C>) {
    harness.restart_all(FREQUENT_SNAPSHOTS);
    commit_each(&mut harness, 0..5);
    assert_converges(&mut harness, 5);
    let leader = find_leader(&harness);
    let lagging = harness.ids.iter().copied().find(|id| *id != leader).expect("several members");
    harness.isolated = Some(lagging);
    let end = 5 + 20 * MAX_TRAILING_SLOTS;
    commit_each(&mut harness, 5..end);
    harness.isolated = None;
    assert_converges(&mut harness, end);
    commit_each(&mut harness, end..end + 5);
    assert_converges(&mut harness, end + 5);
}

/// A crash between writing a snapshot and truncating the log leaves a log that refers to the older
/// snapshot. The recovered core must announce the newer one, or a lagging peer keeps requesting a
/// snapshot that is no longer served.
pub(super) fn catch_up_survives_crash_before_truncation<C: Consensus>(mut harness: Harness<'_, C>) {
    let mut others = harness.ids.clone();
    let lagging = others.pop().expect("several members");
    harness.isolated = Some(lagging);
    harness.restart_all(FREQUENT_SNAPSHOTS);
    commit_each(&mut harness, 0..20 * MAX_TRAILING_SLOTS);
    harness.is_snapshot_ack_lost = true;
    let before: Vec<_> = others.iter().map(|id| (*id, harness.newest_snapshot(*id))).collect();
    let mut count = 20 * MAX_TRAILING_SLOTS;
    while before.iter().any(|(id, newest)| harness.newest_snapshot(*id) <= *newest) {
        commit_each(&mut harness, count..count + 1);
        count += 1;
    }
    harness.run_steps(100);
    // Disable further snapshots, which would hide the bug.
    harness.is_snapshot_ack_lost = false;
    harness.restart_all(NO_SNAPSHOTS);
    harness.isolated = None;
    assert_converges(&mut harness, count);
}
