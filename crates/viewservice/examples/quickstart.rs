//! A view service and three servers on a stage, with neither network nor clock: a primary, a
//! backup, a primary that falls silent, and the service itself losing power between two views.
//!
//! ```text
//! cargo run -p viewservice --example quickstart
//! ```

use std::time::Duration;

use protocol::NodeId;
use sim::ScriptRunner;
use viewservice::{
    Incarnation, Join, Member, PING_INTERVAL, Ping, Request, SERVICE_NODE, Server, ViewNum,
    ViewService,
};

/// The service, with what its disk kept.
fn start_service(runner: &mut ScriptRunner<ViewService>) {
    runner.start_node(SERVICE_NODE, |records| ViewService::recover(records).expect("a sound past"));
}

/// A server asks for a name for its new life.
fn join(runner: &mut ScriptRunner<ViewService>, node: u16) {
    runner.inject_request(NodeId(node), SERVICE_NODE, Request::Join(Join { node: NodeId(node) }));
}

/// A server that has adopted `view` gives a sign of life.
fn ping(
    runner: &mut ScriptRunner<ViewService>,
    node: u16,
    incarnation: u64,
    view: u64,
    is_backup_synced: bool,
) {
    let member = Member { node: NodeId(node), incarnation: Incarnation(incarnation) };
    let server = Server { member, addr: format!("host{node}:4000") };
    let view = ViewNum(view);
    let ping =
        Ping { server, view, is_backup_synced, inherited: Vec::new(), is_backup_lost: false };
    runner.inject_request(NodeId(node), SERVICE_NODE, Request::Ping(ping));
}

fn print_step(runner: &mut ScriptRunner<ViewService>, title: &str) {
    println!("-- {title} --\n{}", runner.take_output());
}

pub(crate) fn main() {
    let mut runner = ScriptRunner::new(|_| false);
    start_service(&mut runner);

    join(&mut runner, 1);
    ping(&mut runner, 1, 1, 0, false);
    print_step(&mut runner, "the first server that comes is primary");

    join(&mut runner, 2);
    ping(&mut runner, 2, 2, 0, false);
    print_step(&mut runner, "the second waits: the primary has not said yet that it knows view 1");

    ping(&mut runner, 1, 1, 1, false);
    ping(&mut runner, 1, 1, 2, true);
    print_step(&mut runner, "now it has a backup, and soon the backup has everything");

    runner.crash(SERVICE_NODE, 0);
    start_service(&mut runner);
    ping(&mut runner, 2, 2, 2, false);
    print_step(&mut runner, "the service lost power: nothing it said is forgotten");

    join(&mut runner, 3);
    // For a second after its own start nobody is taken for dead; then five pings are enough.
    for _ in 0..15 {
        ping(&mut runner, 2, 2, 2, false);
        runner.wake(SERVICE_NODE, PING_INTERVAL);
    }
    ping(&mut runner, 3, 3, 0, false);
    runner.wake(SERVICE_NODE, Duration::from_millis(10));
    runner.take_output();
    ping(&mut runner, 2, 2, 2, false);
    print_step(&mut runner, "the primary was silent for long enough: the backup takes over");

    ping(&mut runner, 1, 1, 2, true);
    print_step(&mut runner, "the old primary comes back and is told");
    let view = runner.core(SERVICE_NODE).expect("it is up").view();
    assert_eq!(view.to_string(), "view 3 {n2#2 at host2:4000, n3#3 at host3:4000}");
}
