//! Steps a view service through a failover, without a network or a real clock.
//!
//! Three servers join, the service restarts, and the backup replaces a silent primary.
//!
//! ```text
//! cargo run -p viewservice --example quickstart
//! ```

use std::time::Duration;

use protocol::NodeId;
use simulator::ScriptRunner;
use viewservice::{
    Incarnation, Join, Member, MemberAddr, PING_INTERVAL, Ping, Request, SERVICE_NODE, ViewNum,
    ViewService,
};

/// What a ping says about the sender's backup.
#[derive(PartialEq)]
enum Backup {
    /// The sender is a primary whose backup has the full state.
    Initialized,
    /// The sender has no such backup, or is not the primary.
    Uninitialized,
}

/// Starts the service from the records on its simulated disk.
fn start_service(runner: &mut ScriptRunner<ViewService>) {
    runner.start_node(SERVICE_NODE, |records| {
        ViewService::recover(records).expect("the log is consistent")
    });
}

/// Requests an incarnation for `node`: a number that identifies one run of the server.
fn join(runner: &mut ScriptRunner<ViewService>, node: NodeId) {
    runner.inject_request(node, SERVICE_NODE, Request::Join(Join { node }));
}

/// Sends a ping from `node`, whose newest known view is `view`.
fn ping(runner: &mut ScriptRunner<ViewService>, node: NodeId, view: ViewNum, backup: Backup) {
    // The servers join once and in order, so each incarnation equals the node id.
    let member = Member { node, incarnation: Incarnation(node.0.into()) };
    let ping = Ping {
        server: MemberAddr { member, addr: format!("host{}:4000", node.0) },
        view,
        is_backup_initialized: backup == Backup::Initialized,
        inherited: Vec::new(),
        is_backup_lost: false,
    };
    runner.inject_request(node, SERVICE_NODE, Request::Ping(ping));
}

/// Prints what the service has saved and replied since the previous step.
fn print_step(runner: &mut ScriptRunner<ViewService>, title: &str) {
    println!("-- {title} --\n{}", runner.take_output());
}

pub(crate) fn main() {
    let is_hidden = |_message: &str| false;
    let mut runner = ScriptRunner::new(is_hidden);
    start_service(&mut runner);

    join(&mut runner, NodeId(1));
    ping(&mut runner, NodeId(1), ViewNum(0), Backup::Uninitialized);
    print_step(&mut runner, "the first server to ping becomes primary");

    join(&mut runner, NodeId(2));
    ping(&mut runner, NodeId(2), ViewNum(0), Backup::Uninitialized);
    print_step(&mut runner, "the second server is idle until the primary adopts view 1");

    ping(&mut runner, NodeId(1), ViewNum(1), Backup::Uninitialized);
    ping(&mut runner, NodeId(1), ViewNum(2), Backup::Initialized);
    print_step(&mut runner, "the primary gets a backup and reports that it is initialized");

    runner.crash(SERVICE_NODE, 0);
    start_service(&mut runner);
    ping(&mut runner, NodeId(2), ViewNum(2), Backup::Uninitialized);
    print_step(&mut runner, "the service crashed and recovered the view from its log");

    join(&mut runner, NodeId(3));
    // Wait out the restart grace period (1 s) and the failure timeout (500 ms).
    for _ in 0..15 {
        ping(&mut runner, NodeId(2), ViewNum(2), Backup::Uninitialized);
        runner.wake(SERVICE_NODE, PING_INTERVAL);
    }
    ping(&mut runner, NodeId(3), ViewNum(0), Backup::Uninitialized);
    runner.wake(SERVICE_NODE, Duration::from_millis(10));
    // Leave the pings of that wait out of the output.
    runner.take_output();

    ping(&mut runner, NodeId(2), ViewNum(2), Backup::Uninitialized);
    print_step(&mut runner, "the primary timed out, so the backup takes over");

    ping(&mut runner, NodeId(1), ViewNum(2), Backup::Initialized);
    print_step(&mut runner, "the old primary returns and learns the new view");

    let view = runner.core(SERVICE_NODE).expect("the service is running").view();
    assert_eq!(view.primary.as_ref().map(|primary| primary.member.node), Some(NodeId(2)));
}
