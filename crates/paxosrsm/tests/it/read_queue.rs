//! Queries: the check of the leadership, the read index of a follower, and the limit on result bytes per step.

use std::assert_matches;

use bytes::Bytes;
use paxos::{Slot, core::Paxos};
use protocol::{DurableCore, Lsn, NodeId, Time};
use simulator::SentCall;

use paxosrsm::{
    Codec,
    core::{Config, Replica},
    message::{Consistency, LocalResult, ReadIndex, Reply, Request},
    snapshot::Restored,
    state_machine::StateMachine,
};

use super::{
    flawed_state_machines::{NO_FLAW, WordList},
    snapshot_transfer::Follower,
};

const ME: NodeId = NodeId(1);
const MIB: usize = 1 << 20;

#[test]
fn query_is_not_answered_without_a_quorum() {
    let config = paxos::Config::new(ME, [1, 2, 3].map(NodeId));
    let paxos = Paxos::recover(config.clone(), 1, Slot(0), paxos::testing::founded(&config));
    let state = Restored::initial(WordList::<NO_FLAW>::default());
    let replica = Replica::new(Config::new(ME), paxos.expect("valid options"), state);
    let mut node = simulator::Driver::new(DurableCore::new(ME, replica, Lsn(0)));
    node.run_until(Time::ZERO);
    assert!(!matches!(node.call(None, Request::query(Bytes::new())), Some(Reply::Done(_))));
}

/// One leadership check releases all queries. Evaluating them in one step would delay heartbeats.
#[test]
fn large_query_results_are_spread_over_steps() {
    const QUERIES: u64 = 16;
    let config = paxos::Config::new(ME, vec![ME]);
    let seed = 1;
    let paxos = Paxos::recover(config.clone(), seed, Slot(0), paxos::testing::founded(&config))
        .expect("valid options");

    // Every query returns the last word.
    let mut words = WordList::<NO_FLAW>::default();
    let word = Bytes::from(vec![b'.'; MIB]);
    words.apply(word.clone());

    let replica = Replica::new(Config::new(ME), paxos, Restored::initial(words));
    let mut node = simulator::Driver::new(DurableCore::new(ME, replica, Lsn(0)));
    node.run_until(Time::ZERO.plus(std::time::Duration::from_secs(5)));

    for _ in 0..QUERIES {
        node.submit(None, Request::query(Bytes::new()));
    }
    let mut answered = Vec::new();
    for _ in 0..QUERIES {
        node.run_until(node.now.max(node.durable_core.deadline().expect("a leader has a timer")));
        assert!(node.replies.len() <= 4, "{} MiB were answered in one step", node.replies.len());
        for (request_id, reply) in node.replies.drain(..) {
            assert_matches!(reply, Reply::Done(done) if done.bytes == word.to_bytes());
            answered.push(request_id);
        }
    }

    assert_eq!(
        answered,
        (1..=QUERIES).collect::<Vec<_>>(),
        "each query is answered once, in order"
    );
}

/// The leader has chosen index 1 for the first read, and acknowledges entry 1 before the second arrives.
#[test]
fn follower_reads_only_with_an_index_that_it_has_asked_for_after_the_read() {
    let mut node = Follower::new();
    node.answer_fetch(Slot(0), Slot(1));
    let read = Request::LocalRead(Bytes::new(), Consistency::Linearizable);
    let first = node.0.submit(None, read.clone());
    let second = node.0.submit(None, read);

    for index in [Slot(1), Slot(2)] {
        let Some(SentCall { to: leader, call, request: Request::GetReadIndex(_) }) =
            node.0.sent.pop()
        else {
            panic!("the follower has not asked for index {index}: {:?}", node.0.replies)
        };
        node.0.on_reply(leader, call, ReadIndex(index).into());
        node.0.collect();
        assert_eq!(node.0.take_reply(second), None, "the second read misses entry 1");
    }

    node.answer_fetch(Slot(0), Slot(2));
    for (read, entries) in [(first, 1_u64), (second, 2)] {
        assert_eq!(
            node.0.take_reply(read),
            Some(LocalResult { bytes: entries.to_bytes(), applied: Slot(entries) }.into())
        );
    }
}
