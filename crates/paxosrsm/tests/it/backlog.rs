//! One replica whose state machine needs a whole time slice for each call.

use std::{assert_matches, time::Duration};

use bytes::Bytes;
use paxos::core::Paxos;
use paxosrsm::{
    Codec, RequestError, Slot,
    conformance::CommandRecorder,
    core::{Config, Replica, Stopwatch},
    memory::MemoryUse,
    message::{Consistency, LocalResult, Output, Reply, Request},
    snapshot::{Job, Restored, to_file},
};
use protocol::{DurableCore, Lsn, NodeId, Time};
use simulator::SentCall;

use super::snapshot_transfer::Follower;

const ME: NodeId = NodeId(1);
const CALL_TIME: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct SlowCalls;

impl Stopwatch for SlowCalls {
    fn restart(&mut self) {}

    fn elapsed(&mut self) -> Duration {
        CALL_TIME
    }
}

type Node = simulator::Driver<Replica<Paxos>>;

/// Returns a leader that has applied the first command of an entry with `commands` commands.
fn within_entry(commands: usize) -> Node {
    let config = paxos::Config::new(ME, [ME]);
    let paxos = Paxos::recover(config.clone(), 1, Slot(0), paxos::testing::founded(&config));
    let state = Restored::initial(CommandRecorder::default());
    let replica = Replica::new(Config::new(ME), paxos.unwrap(), state).with_stopwatch(SlowCalls);
    let mut node = Node::new(DurableCore::new(ME, replica, Lsn(0)));
    node.run_until(Time::ZERO.plus(Duration::from_secs(5)));
    // A snapshot needs an entry.
    node.submit(None, Request::command("first".into()));
    run_for(&mut node, 2);
    node.replies.clear();
    for _ in 0..commands {
        node.submit(None, Request::command("a".into()));
    }
    run_for(&mut node, 0);
    assert_eq!(node.replies.drain(..).count(), 1);
    node
}

fn run_for(node: &mut Node, calls: u32) {
    node.run_until(node.now.plus(CALL_TIME * calls));
}

#[test]
fn queries_snapshots_and_digests_see_only_whole_entries() {
    let mut node = within_entry(5);
    let before = node.core().applied();
    let query = node.submit(None, Request::query(Bytes::new()));
    node.submit(None, Request::Snapshot { covering: before });
    node.submit(None, Request::Digest);
    run_for(&mut node, 10);
    assert_matches!(node.take_reply(query), Some(Reply::Done(it)) if it.bytes == 6_u64.to_bytes());
    let Some(Output::Job(Job::Hash(index, _))) = node.outputs.pop() else { panic!("no digest") };
    let Some(Output::Job(Job::Save { upto, payload, .. })) = node.outputs.pop() else {
        panic!("no snapshot")
    };
    let saved = Restored::<CommandRecorder>::from_snapshot(&to_file(upto, payload)).unwrap();
    assert_eq!((index, upto, saved.machine.0.len()), (before.next(), before.next(), 6));
}

#[test]
fn leader_refuses_requests_while_it_is_two_seconds_behind() {
    let mut node = within_entry(30);
    let mut is_refused_after = |calls| {
        run_for(&mut node, calls);
        node.call(None, Request::command("b".into())) == Some(Reply::Error(RequestError::Busy))
    };
    assert_eq!([19, 2, 15].map(&mut is_refused_after), [false, true, false]);
}

#[test]
fn backlog_beyond_128_mib_is_applied_without_a_pause() {
    let mut node = within_entry(2);
    let command = Bytes::from(vec![0; 1 << 20]);
    for _ in 0..130 {
        node.submit(None, Request::command(command.clone()));
        run_for(&mut node, 0);
    }
    assert_eq!(node.core().delivered().0 - node.core().applied().0, 127);
}

#[test]
fn backlog_counts_toward_the_size_of_the_state_and_the_used_memory() {
    let mut follower = Follower::start(Follower::recover(Vec::new()).with_stopwatch(SlowCalls));
    // Each entry has 20 kB. One is applied, and ten wait.
    follower.answer_fetch(Slot(0), Slot(11));
    let Follower(mut node) = follower;
    let Some(Reply::Status(status)) = node.call(None, Request::Status) else { panic!("no status") };
    assert_eq!(status.replica.state_bytes / 1000, 220);

    let limit_bytes = 1_000_000;
    let data_limit_bytes = u64::MAX;
    let memory = MemoryUse { limit_bytes, data_limit_bytes, ..MemoryUse::default() };
    node.call(None, Request::Headroom { disk: u64::MAX, memory: Some(memory) });
    let Some(SentCall { request: Request::PeerHeadroom(headroom), .. }) = node.sent.pop() else {
        panic!("no report")
    };
    assert_eq!((memory.resident_limit_bytes() - headroom.memory) / 1000, 200);
}

#[test]
fn stale_read_waits_for_one_entry_and_not_for_the_whole_backlog() {
    let mut node = within_entry(5);
    node.submit(None, Request::command("later".into()));
    run_for(&mut node, 0);
    let read = node.submit(None, Request::LocalRead(Bytes::new(), Consistency::Stale));
    let expected = LocalResult { bytes: 6_u64.to_bytes(), applied: node.core().applied().next() };
    run_for(&mut node, 10);
    assert_eq!(node.take_reply(read), Some(expected.into()));
}

#[test]
fn local_reads_beyond_the_limits_of_their_queues_are_refused() {
    // The first linearizable read is in flight, and does not count.
    for (consistency, in_flight) in [(Consistency::Stale, 0), (Consistency::Linearizable, 1)] {
        for (bytes, limit) in [(0, 16_384), (1 << 20, 32)] {
            let mut node = within_entry(2);
            let query = Bytes::from(vec![0; bytes]);
            let mut last = 0;
            for _ in 0..=limit + in_flight {
                last = node.submit(None, Request::LocalRead(query.clone(), consistency));
            }
            assert_eq!(node.take_reply(last), Some(RequestError::Busy.into()));
            assert!(node.replies.is_empty());
        }
    }
}
