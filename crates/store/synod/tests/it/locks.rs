//! `synod lock` against three replicas in processes of their own.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use lockmgr::{Connections, LockMode, LockSpec, LockerOptions, Session};
use net::TcpNetwork;
use process_cluster::Topology;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::sleep;

use crate::harness::{
    BackgroundProcess, EXIT_ENVIRONMENT, EXIT_REFUSED, EXIT_USAGE, TIMEOUT, TestCluster,
    assert_fails, exit_code, json_lines, lacks_gnu_env, signal, synod_path, wait_until,
    with_default_signals,
};

/// Starts `synod lock with` and waits until it holds the lock. Its command exits with the code that
/// it reads from standard input.
fn start_holder(service: &TestCluster, arguments: &str) -> BackgroundProcess {
    let line = format!("lock with {arguments} -- sh -c 'echo started; read code; exit $code'");
    let mut holder = BackgroundProcess::start(&mut service.command(&line));
    holder.wait_for_output("started");
    holder
}

fn finish_holder(mut holder: BackgroundProcess, exit: i32) -> (i32, String) {
    holder.send_input(&format!("{exit}\n"));
    holder.wait_for_exit()
}

fn start_waiter(service: &TestCluster) -> BackgroundProcess {
    let line = format!("lock with k --mode S --wait 1m --addr {} -- true", service.endpoints());
    let waiter = BackgroundProcess::start(with_default_signals(synod_path()).args(line.split(' ')));
    wait_until("the request waits", || service.run_ok("lock list").contains("waits\tS"));
    waiter
}

#[test]
fn lock_with_forwards_token_and_exit_code_and_releases() {
    let service = TestCluster::launch(Topology::Locks);
    assert_eq!(service.run_ok("lock with k -- printenv SYNOD_LOCK_NAME SYNOD_LOCK_TOKEN"), "k\n1");
    let report = json!({"name": "k", "exit": 0, "held_throughout": true});
    assert_eq!(json_lines(&service.run_ok("lock with k -o json -- true"))[0], report);

    assert_eq!(exit_code(&service.run("lock with k -- sh -c 'exit 7'")), 7);
    assert_eq!(exit_code(&service.run_with_closed_stdout("lock with k -o json -- false", "")), 1);
    assert_eq!(
        exit_code(&service.run("lock with k --lock-delay 1h -- sh -c 'kill -9 $$'")),
        128 + 9
    );

    assert_fails(&service.run("lock with k -- /no/such/program"), EXIT_ENVIRONMENT, "cannot run");
    assert_fails(&service.run("lock with '' -- true"), EXIT_REFUSED, "1 to 1024 bytes");
    assert_fails(&service.run("lock with k --lease 2h -- true"), EXIT_REFUSED, "up to one hour");
    assert_fails(&service.run("lock with k --lease 30 -- true"), EXIT_USAGE, "--lease");
    assert_fails(&service.run("lock with k --mode U -- true"), EXIT_USAGE, "use S or X");
    assert_fails(&service.run("serve lockmgr --policy fair"), EXIT_USAGE, "is not a policy");
    assert_fails(
        &service.run("lock list --addr 1=127.0.0.1:1 --timeout 100ms"),
        EXIT_ENVIRONMENT,
        "cannot reach 127.0.0.1:1",
    );

    assert_eq!(
        service.run_ok("lock list -o table"),
        "locks: 0, waiting requests: 0, policy: detect"
    );
}

#[test]
fn waiter_is_listed_until_timeout_or_signal() {
    if lacks_gnu_env() {
        return;
    }

    let service = TestCluster::launch(Topology::Locks);
    let holder = start_holder(&service, "k");

    assert_fails(
        &service.run("lock with k --wait 0s -- true"),
        EXIT_REFUSED,
        "`k` is held or requested by",
    );
    assert_fails(
        &service.run("lock with k --wait 50ms -- true"),
        EXIT_REFUSED,
        "timed out waiting for the lock",
    );

    for (stop, exit) in [(Signal::TERM, 143), (Signal::INT, 130), (Signal::ALARM, 142)] {
        let waiter = start_waiter(&service);
        let lock = &json_lines(&service.run_ok("lock list -o json"))[0];
        assert_eq!(lock["waiting"][0]["blocked_by"], json!([lock["holders"][0]["session"]]));
        signal(waiter.child.id(), stop);
        let (waiter_exit, _) = waiter.wait_for_exit();
        assert_eq!(waiter_exit, exit);
        assert!(service.run_ok("lock list").ends_with("holds\tX\t1\t-"));
    }

    let waiter = start_waiter(&service);
    assert_eq!(finish_holder(holder, 0).0, 0);
    assert_eq!(waiter.wait_for_exit().0, 0);
}

#[test]
fn waiter_that_hangs_up_withdraws_its_request_unless_under_nohup() {
    if lacks_gnu_env() {
        return;
    }
    let service = TestCluster::launch(Topology::Locks);
    let holder = start_holder(&service, "k");
    let start_and_hang_up = |disposition: &str| {
        let mut command = crate::harness::program("env");
        command.args([disposition, synod_path(), "lock", "with", "k", "--wait", "1m"]);
        command.args(["--addr", &service.endpoints().to_string(), "--", "true"]);
        let waiter = BackgroundProcess::start(&mut command);
        wait_until("the request waits", || service.run_ok("lock list").contains("waits"));
        signal(waiter.child.id(), Signal::HUP);
        waiter
    };
    assert_eq!(start_and_hang_up("--default-signal=HUP").wait_for_exit().0, 129);
    assert!(!service.run_ok("lock list").contains("waits"));
    let waiter = start_and_hang_up("--ignore-signal=HUP");
    assert_eq!((finish_holder(holder, 0).0, waiter.wait_for_exit().0), (0, 0));
}

#[test]
fn paused_holder_loses_lock_and_lock_delay_applies() {
    let service = TestCluster::launch(Topology::Locks);
    let holder = start_holder(&service, "k0 --lease 2s --lock-delay 1h");
    signal(holder.child.id(), Signal::STOP);
    wait_until("the lease expires", || service.run_ok("lock list").contains("expired"));
    signal(holder.child.id(), Signal::CONT);
    let (code, output) = holder.wait_for_exit();
    assert!(code == 137 && output.contains("may have run without the lock"), "{code}: {output}");
    assert_fails(&service.run("lock with k0 --wait 0s -- true"), EXIT_REFUSED, "lock-delay period");
}

/// Each replica is killed in turn, then all at once, while 64 clients compete for eight locks.
#[tokio::test]
async fn locks_stay_exclusive_and_tokens_grow_under_sigkill() {
    let mut service = TestCluster::launch(Topology::Locks);
    let holder = start_holder(&service, "kept");
    let seed = 0;
    let connections = Connections::new(Arc::new(TcpNetwork), service.peers.0.clone(), seed);
    let tokens = &RefCell::new(BTreeSet::new());
    let is_done = &Cell::new(false);
    let latest_tokens = &[const { Cell::new(None) }; 8];
    let connections = &connections;

    let client = |seed: u64| async move {
        let session =
            Session::open(connections.clone(), LockerOptions::session(TIMEOUT), TIMEOUT, seed);
        let session = session.await.expect("a session");
        let name = format!("k{}", seed % 8);
        let latest_token = &latest_tokens[seed as usize % 8];
        while !is_done.get() {
            let grants = session.acquire(vec![LockSpec::new(&*name, LockMode::X)], TIMEOUT).await;
            let token = grants.expect("a grant")[0].token;
            assert!(latest_token.replace(token) < token, "{token:?} did not increase");
            assert!(tokens.borrow_mut().insert(token), "{token:?} was granted twice");
            sleep(Duration::from_millis(seed % 3)).await;
            assert_eq!(latest_token.get(), token, "{name} has a second holder");
            session.release(name[..].into(), token).await.expect("the lock was held throughout");
        }
    };

    let faults = async {
        let all = service.running();
        // The last round kills no node: it only checks that locks are granted again.
        for victims in all.chunks(1).chain([&all[..], &[]]) {
            let target = tokens.borrow().len() + 100;
            while tokens.borrow().len() < target {
                sleep(Duration::from_millis(5)).await;
            }
            for node in victims {
                service.kill(*node).expect("the node is killed");
            }
            for node in victims {
                service.start(*node).expect("the node restarts");
            }
        }
        is_done.set(true);
    };

    tokio::join!(join_all((0..64).map(client)), faults);
    assert_eq!(finish_holder(holder, 0).0, 0);
}
