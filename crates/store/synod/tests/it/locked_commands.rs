//! The command of `synod lock with` under signals, at a terminal, and when the lock is lost.

use std::fs;

use process_cluster::Topology;
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{
    BackgroundProcess, EXIT_UNKNOWN, NODES, TestCluster, lacks_gnu_env, program, signal,
    synod_path, wait_until,
};

/// Starts a child, and an orphan in another session, and notes their ids and its own.
const FAMILY: &str =
    "echo $$ >pids; sleep 300 & echo $! >>pids; (setsid sleep 300 & echo $! >>pids)";

/// Runs `script` under `lock with`, and waits until it prints `started`. `signals` is a flag of
/// `env`.
fn start_with(
    service: &TestCluster,
    signals: &str,
    flags: &str,
    script: &str,
) -> BackgroundProcess {
    let mut command = program("env");
    command.args([signals, synod_path(), "lock", "with", "k"]).args(flags.split_whitespace());
    command.args(["--addr", &service.client_addr(), "--", "sh", "-c", script]);
    let mut holder = BackgroundProcess::start(command.current_dir(&service.dir));
    holder.wait_for_output("started");
    holder
}

fn start(service: &TestCluster, flags: &str, script: &str) -> BackgroundProcess {
    start_with(service, "--default-signal", flags, script)
}

/// The processes that a script has noted in the file `pids`. Dropping this kills them.
struct Noted(Vec<i32>);

impl Noted {
    fn read(service: &TestCluster) -> Self {
        let text = fs::read_to_string(service.dir.path().join("pids")).unwrap();
        Self(text.lines().map(|pid| pid.parse().unwrap()).collect())
    }

    fn running(&self) -> Vec<i32> {
        let is_running = |pid: &i32| {
            fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
        };
        self.0.iter().copied().filter(is_running).collect()
    }
}

impl Drop for Noted {
    fn drop(&mut self) {
        for pid in self.running().into_iter().filter_map(Pid::from_raw) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

#[test]
fn command_and_descendants_end_before_a_killed_holder_is_succeeded() {
    if lacks_gnu_env() {
        return;
    }
    for topology in [Topology::Locks, Topology::Start(3)] {
        let service = TestCluster::launch(topology);
        let holder = start(&service, "--lease 4s", &format!("{FAMILY}; echo started; wait"));
        let family = Noted::read(&service);
        assert_eq!(family.running().len(), 3);
        signal(holder.child.id(), Signal::KILL);
        service.run_ok("lock with k --wait 1m -- true");
        assert_eq!(family.running(), [0; 0]);
    }
}

#[test]
fn command_and_descendants_end_with_their_supervisor() {
    if lacks_gnu_env() {
        return;
    }
    let service = TestCluster::launch(Topology::Locks);
    let mut holder =
        start(&service, "", &format!("{FAMILY}; echo started; read x; kill -9 $PPID; wait"));
    let family = Noted::read(&service);
    holder.send_input("\n");
    assert_eq!(holder.wait_for_exit().0, 137);
    assert_eq!(family.running(), [0; 0]);
    service.run_ok("lock with k --wait 0s -- true");
}

#[test]
fn signals_reach_the_command_which_keeps_the_lock() {
    if lacks_gnu_env() {
        return;
    }
    use Signal as S;
    let service = TestCluster::launch(Topology::Locks);
    let script = "for s in HUP INT QUIT TERM USR1 USR2 ALRM; do trap \"echo got $s\" $s; done
        echo started; for i in $(seq 1200); do [ -e end ] && exit 9; sleep 0.1; done";
    let mut holder = start(&service, "", script);
    let signals = [S::HUP, S::INT, S::QUIT, S::TERM, S::USR1, S::USR2, S::ALARM];
    for (kind, name) in signals.into_iter().zip("HUP INT QUIT TERM USR1 USR2 ALRM".split(' ')) {
        signal(holder.child.id(), kind);
        holder.wait_for_output(&format!("got {name}"));
    }
    assert!(service.run_ok("lock list").contains("holds"));
    fs::write(service.dir.path().join("end"), "").unwrap();
    assert_eq!(holder.wait_for_exit().0, 9);
}

#[test]
fn children_are_stopped_after_a_signal() {
    if lacks_gnu_env() {
        return;
    }
    let service = TestCluster::launch(Topology::Locks);
    let holder = start(&service, "", &format!("{FAMILY}; echo started; wait"));
    let family = Noted::read(&service);
    signal(holder.child.id(), Signal::TERM);
    assert_eq!(holder.wait_for_exit().0, 143);
    assert_eq!(family.running(), [0; 0]);
    service.run_ok("lock with k --wait 0s -- true");
}

#[test]
fn children_keep_the_lock_after_a_normal_exit_unless_they_are_left_running() {
    if lacks_gnu_env() {
        return;
    }
    let service = TestCluster::launch(Topology::Locks);
    let script = format!("{FAMILY}; echo started; exit 9");
    let mut holder = start(&service, "", &script);
    let family = Noted::read(&service);
    holder.wait_for_output("the lock is held until");
    assert!(service.run_ok("lock list").contains("holds"));
    drop(family);
    assert_eq!(holder.wait_for_exit().0, 9);

    // A signal ends the wait, and the work that was left has not succeeded.
    let mut holder = start(&service, "", &script);
    let family = Noted::read(&service);
    holder.wait_for_output("the lock is held until");
    signal(holder.child.id(), Signal::TERM);
    assert_eq!(holder.wait_for_exit().0, 143);
    assert_eq!(family.running(), [0; 0]);

    assert_eq!(start(&service, "--leave-running", &script).wait_for_exit().0, 9);
    assert_eq!(Noted::read(&service).running().len(), 2);
}

#[test]
fn command_and_descendants_end_before_a_paused_holder_is_succeeded() {
    if lacks_gnu_env() {
        return;
    }
    let service = TestCluster::launch(Topology::Locks);
    let holder = start(&service, "--lease 4s", &format!("{FAMILY}; echo started; wait"));
    let family = Noted::read(&service);
    signal(holder.child.id(), Signal::STOP);
    service.run_ok("lock with k --wait 1m -- true");
    assert_eq!(family.running(), [0; 0]);

    signal(holder.child.id(), Signal::CONT);
    assert_eq!(holder.wait_for_exit().0, 137);
}

#[test]
fn ignored_signals_stay_ignored_in_the_command() {
    if lacks_gnu_env() {
        return;
    }
    let service = TestCluster::launch(Topology::Locks);
    let script = "echo started; read x; kill -HUP $$; kill -INT $$";
    let mut holder = start_with(&service, "--ignore-signal=HUP,INT", "", script);
    for kind in [Signal::HUP, Signal::INT] {
        signal(holder.child.id(), kind);
    }
    holder.send_input("\n");
    assert_eq!(holder.wait_for_exit().0, 0);
}

#[test]
fn command_reads_the_terminal_and_gets_ctrl_c_once() {
    let service = TestCluster::launch(Topology::Locks);
    // A second SIGINT would be forwarded before the SIGUSR1 that the command sends afterwards.
    let script = service.dir.path().join("script");
    let text = "trap 'n=$((n+1)); kill -USR1 $holder' INT; trap 'exit $((40+n))' USR1
        holder=$(cut -d' ' -f4 /proc/$PPID/stat); rounds=$(seq 1200)
        read word </dev/tty; echo \"read $word\"
        for i in $rounds; do sleep 0.1 & wait; done";
    fs::write(&script, text).unwrap();
    let line = format!("lock with k --addr {} -- sh {script:?}", service.endpoints());
    let Some(mut holder) = BackgroundProcess::start_on_terminal(&line, &[]) else { return };
    holder.send_input("hello\n");
    holder.wait_for_output("read hello");
    holder.send_input("\x03");
    assert_eq!(holder.wait_for_exit().0, 41);
}

#[test]
fn command_gets_sigterm_and_then_sigkill_without_renewals() {
    if lacks_gnu_env() {
        return;
    }
    let mut service = TestCluster::launch(Topology::Locks);
    let script =
        format!("trap '' TERM; {FAMILY}; trap 'echo got TERM' TERM; echo started; wait; wait");
    let mut holder = start(&service, "--lease 10s --timeout 5s", &script);
    let family = Noted::read(&service);
    for node in &NODES {
        service.kill(*node).unwrap();
    }
    holder.wait_for_output("got TERM");
    wait_until("the command has ended", || family.running().is_empty());
    service.start_all().unwrap();
    assert_eq!(holder.wait_for_exit().0, 137);
}

#[test]
fn command_that_was_told_to_stop_does_not_count_as_a_success() {
    if lacks_gnu_env() {
        return;
    }
    let mut service = TestCluster::launch(Topology::Locks);
    let script = "trap 'echo got TERM; exit 0' TERM; echo started; read x";
    let mut holder = start(&service, "--lease 6s", script);
    for node in &NODES {
        service.kill(*node).unwrap();
    }
    holder.wait_for_output("got TERM");
    service.start_all().unwrap();
    assert_eq!(holder.wait_for_exit().0, EXIT_UNKNOWN);
}
