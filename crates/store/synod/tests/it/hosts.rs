//! `synod start` on one machine with the fewest flags, and on three machines with names.

use std::time::{Duration, Instant};

use process_cluster::free_addresses;
use protocol::NodeId;

use crate::harness::{BackgroundProcess, assert_ok, command, program, run, synod_path, tempdir};

/// The limit for the time until the first write in a soak run, which uses a real disk.
const MAX_START_TIME: Duration = Duration::from_secs(1);

#[test]
fn one_node_serves_keys_transactions_and_locks() {
    let dir = tempdir();
    let addrs = free_addresses([1]).unwrap();
    let addr = &addrs.0[&NodeId(1)];
    let run_ok = |verb: &str, rest: &str| assert_ok(&run(&format!("{verb} --addr {addr} {rest}")));
    let spawned = Instant::now();
    let _node =
        BackgroundProcess::start(command(&format!("start --listen {addr}")).current_dir(&dir));
    run_ok("put", "a 5");
    let time = spawned.elapsed();
    println!("the first put was acknowledged {time:.2?} after the start");
    assert!(!simulator::is_soak() || time < MAX_START_TIME, "{time:?}");
    run_ok("txn run", "'add a -2' 'add b 2'");
    assert_eq!([run_ok("get", "a"), run_ok("get", "b")], ["3", "2"]);
    assert_eq!(run_ok("lock with", "k -- echo held"), "held");
}

#[test]
fn named_hosts_listen_on_all_interfaces_and_change_their_addresses() {
    let dir = tempdir();
    // All processes of the script end with it, because it is the first of their namespace.
    let mut unshare = program("unshare");
    unshare.args(["--map-root-user", "--net", "--pid", "--kill-child", "--mount-proc"]);
    unshare.args(["sh", "-c", include_str!("hosts.sh"), synod_path()]).current_dir(&dir);
    let Some(output) =
        unshare.output().ok().filter(|output| output.stdout.starts_with(b"connected"))
    else {
        return simulator::report_skipped("network namespaces are not available");
    };
    assert!(assert_ok(&output).ends_with("abcd"));
}

#[test]
fn node_notices_that_its_memory_limit_is_lifted() {
    let dir = tempdir();
    let addr = free_addresses([1]).unwrap().0[&NodeId(1)].to_string();
    let mut unshare = program("unshare");
    unshare.args(["--map-root-user", "--pid", "--kill-child", "--mount-proc"]);
    unshare.args(["sh", "-c", include_str!("cgroup.sh"), "sh", synod_path()]).current_dir(&dir);
    unshare.env("SYNOD_LISTEN", &addr).env("SYNOD_ADDR", &addr);
    let Some(output) = unshare.output().ok().filter(|output| output.stdout.starts_with(b"mounted"))
    else {
        return simulator::report_skipped("mount namespaces are not available");
    };
    assert!(assert_ok(&output).ends_with("lifted"));
}
