//! Three nodes on a stage, with neither network nor clock: one is elected, a value reaches a
//! minority, the leader loses power, and the next one finishes what it had begun.
//!
//! ```text
//! cargo run -p paxos --example quickstart
//! ```

use std::time::Duration;

use bytes::Bytes;
use paxos::{Config, Paxos, Request, Slot};
use protocol::NodeId;
use sim::ScriptRunner;

/// What is not printed: signs of life, and hints.
fn is_hidden(text: &str) -> bool {
    ["Heartbeat", "Beat(", "Probe", "Pulse", "Role", "Ignored"].iter().any(|w| text.starts_with(w))
}

/// A node with what its disk kept.
fn start_node(runner: &mut ScriptRunner<Paxos>, me: NodeId, incarnation: u64) {
    let config = Config::new(me, (1..=3).map(NodeId).collect());
    runner.start_node(me, |records| {
        Paxos::recover(config, incarnation, Slot(0), records).expect("a sound past")
    });
}

/// Time passes for this node alone until it campaigns; then it may talk to everybody.
fn elect(runner: &mut ScriptRunner<Paxos>, me: NodeId) {
    while runner.core(me).is_some_and(|core| core.role().ballot().is_none()) {
        runner.wake(me, Duration::from_millis(1));
        while runner.deliver(|_, _, text| text.starts_with("Probe") || text.starts_with("Pulse")) {}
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
    println!("{}-- chosen: a majority voted, n1 among them --", runner.take_output());

    // Saved by n1 and n2, and nobody has heard that it is: it is chosen, and no one knows.
    propose(&mut runner, n1, "milk");
    runner.drop_messages(false, |_, to, _| to == n3);
    runner.deliver(|_, to, text| to == n2 && text.starts_with("Accept"));
    runner.drop_messages(false, |_, _, _| true);
    runner.crash(n1, 0);
    println!("{}-- n1 is gone --", runner.take_output());

    elect(&mut runner, n3);
    println!("-- n3 asked n2, which had voted for milk: nothing else may stand there --");

    start_node(&mut runner, n1, 2);
    propose(&mut runner, n3, "honey");
    // A few heartbeats, so that everybody hears what is chosen.
    for _ in 0..40 {
        runner.deliver_all();
        runner.wake(n3, Duration::from_millis(5));
    }
    println!("{}-- n1 is back --", runner.take_output());
    for node in [n1, n2, n3] {
        let committed = runner.core(node).map(|core| core.status().committed);
        println!("{node} knows all below {committed:?}");
        assert_eq!(committed, Some(Slot(3)));
    }
}
