//! A leader change among three nodes, without a network or a clock.
//!
//! The leader crashes before any node learns that its last value was chosen. The next leader
//! recovers that value.
//!
//! ```text
//! cargo run -p paxos --example quickstart
//! ```

use std::time::Duration;

use bytes::Bytes;
use paxos::{
    Config, Slot,
    core::{Paxos, Request},
};
use protocol::NodeId;
use sim::ScriptRunner;

/// Returns whether a message is left out of the trace: heartbeats, probes and diagnostics. A
/// `Probe` is a health check or a pre-vote.
fn is_hidden(text: &str) -> bool {
    ["Heartbeat", "Probe", "RoleChanged", "Ignored"].iter().any(|prefix| text.starts_with(prefix))
}

/// Starts a node from its durable records. `incarnation` seeds its random timeouts.
fn start_node(runner: &mut ScriptRunner<Paxos>, me: NodeId, incarnation: u64) {
    let config = Config::new(me, (1..=3).map(NodeId));
    runner.start_node(me, |records| {
        Paxos::recover(config, incarnation, Slot(0), records).expect("valid configuration")
    });
}

/// Advances time for `me` alone until it campaigns, then delivers all messages.
fn elect(runner: &mut ScriptRunner<Paxos>, me: NodeId) {
    while runner.core(me).is_some_and(|core| core.role().ballot().is_none()) {
        runner.wake(me, Duration::from_millis(1));
        while runner.deliver(|_, _, text| text.starts_with("Probe")) {}
    }
    runner.deliver_all();
    println!("{}-- {me} leads --", runner.take_output());
}

fn propose(runner: &mut ScriptRunner<Paxos>, node: NodeId, text: &'static str) {
    runner.submit(node, Request::Append(Bytes::from(text)));
    runner.wake_due();
}

pub(crate) fn main() {
    let (n1, n2, n3) = (NodeId(1), NodeId(2), NodeId(3));
    let mut runner = ScriptRunner::new(is_hidden);
    [n1, n2, n3].into_iter().for_each(|node| start_node(&mut runner, node, 1));
    elect(&mut runner, n1);

    propose(&mut runner, n1, "bread");
    runner.deliver_all();
    println!("{}-- chosen: a majority accepted the value --", runner.take_output());

    // n1 and n2 accept the value, but n2's reply is lost: it is chosen, and no node knows.
    propose(&mut runner, n1, "milk");
    let notify_caller = false;
    runner.drop_messages(notify_caller, |_, to, _| to == n3);
    runner.deliver(|_, to, text| to == n2 && text.starts_with("Accept"));
    runner.drop_messages(notify_caller, |_, _, _| true);
    runner.crash(n1, 0); // No unsynced record survives.
    println!("{}-- n1 has crashed --", runner.take_output());

    elect(&mut runner, n3);
    println!("-- n2's promise reported milk, so n3 had to propose it again --");

    start_node(&mut runner, n1, 2);
    propose(&mut runner, n3, "honey");
    // Heartbeats tell the followers which slots are chosen.
    for _ in 0..40 {
        runner.deliver_all();
        runner.wake(n3, Duration::from_millis(5));
    }
    println!("{}-- n1 is back --", runner.take_output());
    for node in [n1, n2, n3] {
        let committed = runner.core(node).map(|core| core.status().committed);
        println!("{node} has committed all slots below {committed:?}");
        assert_eq!(committed, Some(Slot(3)));
    }
}
