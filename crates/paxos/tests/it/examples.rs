//! Runs the examples. The nodes of `counter_tcp` and `instances_tarpc` are real processes.

#[cfg(feature = "net")]
#[path = "../../examples/async.rs"]
mod asynchronous;
#[path = "../../examples/counter.rs"]
mod counter;
#[path = "../../examples/counter_tcp.rs"]
mod counter_tcp;
#[path = "../../examples/instances.rs"]
mod instances;
#[path = "../../examples/instances_tarpc.rs"]
mod instances_tarpc;
#[cfg(feature = "net")]
#[path = "../../examples/replace.rs"]
mod replace;
#[path = "../../examples/retries.rs"]
mod retries;

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::PathBuf,
    process::{self, Child, Command, Stdio},
    sync::atomic::{AtomicU8, Ordering},
    thread,
    time::{Duration, Instant},
};

use tempfile::TempDir;

/// The limit for each wait, generous enough for a busy machine.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes a test run as its example. Holds the example's arguments, one in each line.
const ARGUMENTS: &str = "SYNOD_EXAMPLE";

/// Returns three free ports. Where possible, they are on a loopback address of their own, so that
/// no other test takes the port of a stopped node.
pub fn free_addrs() -> [SocketAddr; 3] {
    static NEXT: AtomicU8 = AtomicU8::new(2);
    let [low, high, ..] = process::id().to_le_bytes();
    let host = Ipv4Addr::new(127, high, low, NEXT.fetch_add(1, Ordering::Relaxed));
    let bind = |()| TcpListener::bind((host, 0)).or_else(|_| TcpListener::bind("127.0.0.1:0"));
    [(); 3].map(bind).map(|listener| listener.unwrap().local_addr().unwrap())
}

/// Runs `test` as its example in a new process, and returns what it printed.
fn output_of(test: &str) -> String {
    let run = simulator::run_test(test, ARGUMENTS, "");
    assert!(run.has_passed, "{}", run.printed);
    run.printed
}

/// Ends this process, which runs one example, unless the example ends in time.
fn limit_run_time() {
    thread::spawn(|| {
        thread::sleep(TEST_TIMEOUT);
        eprintln!("the example did not end within {TEST_TIMEOUT:?}");
        process::exit(1);
    });
}

#[test]
fn timing_counter_agrees_within_a_second() {
    if env::var_os(ARGUMENTS).is_some() {
        limit_run_time();
        let started = Instant::now();
        counter::main().unwrap();
        assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
        return;
    }
    let printed = output_of("examples::timing_counter_agrees_within_a_second");
    assert!(printed.contains("the total is 5\n"), "{printed}");
}

#[test]
fn multi_paxos_replaces_its_leader_which_then_catches_up() {
    if env::var_os(ARGUMENTS).is_some() {
        limit_run_time();
        crate::multi_paxos::example::main();
        return;
    }
    let printed = output_of("examples::multi_paxos_replaces_its_leader_which_then_catches_up");
    for delivery in [r#""green" in slot 1"#, r#""blue" in slot 2"#] {
        assert_eq!(printed.matches(delivery).count(), 3, "{printed}");
    }
}

#[test]
fn instances_agree_and_forget() {
    instances::main().unwrap();
}

#[cfg(feature = "net")]
#[test]
fn async_counter_catches_up_from_a_snapshot() {
    if env::var_os(ARGUMENTS).is_some() {
        limit_run_time();
        asynchronous::main().unwrap();
        return;
    }
    let printed = output_of("examples::async_counter_catches_up_from_a_snapshot");
    assert!(printed.contains("n3 installed a snapshot"), "{printed}");
    assert!(printed.contains("n3 is back with the total 55\n"), "{printed}");
}

#[test]
fn retry_that_is_committed_twice_takes_effect_once() {
    if env::var_os(ARGUMENTS).is_some() {
        limit_run_time();
        retries::main().unwrap();
        return;
    }
    let printed = output_of("examples::retry_that_is_committed_twice_takes_effect_once");
    let commits = |id| printed.matches(&format!("n{id} got request 2, and has 12\n")).count();
    assert!(printed.contains("unknown") && (1..=3).any(|id| commits(id) >= 2), "{printed}");
    assert!(printed.contains("added 7: the total is 12\n"), "{printed}");
}

#[cfg(feature = "net")]
#[test]
fn replacement_of_a_dead_member_lets_the_group_survive_another_loss() {
    if env::var_os(ARGUMENTS).is_some() {
        limit_run_time();
        replace::main().unwrap();
        return;
    }
    let printed =
        output_of("examples::replacement_of_a_dead_member_lets_the_group_survive_another_loss");
    assert_eq!(printed.matches(" is dead\n").count(), 2, "{printed}");
    assert!(printed.contains("added 7: the total is 12\n"), "{printed}");
}

#[test]
fn counter_tcp_repeats_an_unanswered_read_but_no_addition() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addrs = [listener.local_addr().unwrap()];
    thread::spawn(move || {
        for reply in ["", "", "5\n"] {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).read_line(&mut String::new()).unwrap();
            stream.write_all(reply.as_bytes()).unwrap();
        }
    });
    assert!(counter_tcp::call(&addrs, "add 5").unwrap_err().to_string().contains("unknown"));
    assert_eq!(counter_tcp::call(&addrs, "get").unwrap(), 5);
}

/// A child that gets SIGKILL when it is dropped.
struct Process(Child);

impl Process {
    /// Runs `test` as its example.
    fn start(test: &str, arguments: &str, stderr: Stdio) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args([test, "--exact", "--nocapture"]).env(ARGUMENTS, arguments);
        Self(command.stdout(Stdio::null()).stderr(stderr).spawn().unwrap())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

/// The three processes of `counter_tcp`.
struct Counter {
    running: BTreeMap<usize, Process>,
    addrs: [SocketAddr; 3],
    dir: TempDir,
    /// The sum of the acknowledged additions, and of those with an unknown outcome. Each addition
    /// has a bit of its own.
    acknowledged: u64,
    unknown: u64,
}

impl Counter {
    fn data_dir(&self, id: usize) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    fn start(&mut self, id: usize) {
        let addrs = self.addrs.map(|addr| addr.to_string()).join(",");
        let dir = self.data_dir(id);
        let arguments = format!("{addrs}\nserve\n{id}\n{}", dir.display());
        let stderr = File::create(dir.with_extension("err")).unwrap();
        let test = "examples::counter_tcp_survives_sigkill";
        self.running.insert(id, Process::start(test, &arguments, stderr.into()));
    }

    fn stderr(&self, id: usize) -> String {
        fs::read_to_string(self.data_dir(id).with_extension("err")).unwrap()
    }

    #[track_caller]
    fn wait_for<T>(&self, attempt: impl Fn() -> Option<T>) -> T {
        let started = Instant::now();
        loop {
            if let Some(result) = attempt() {
                return result;
            }
            assert!(started.elapsed() < TEST_TIMEOUT, "{:#?}", [1, 2, 3].map(|id| self.stderr(id)));
            thread::sleep(Duration::from_millis(10));
        }
    }

    fn add(&mut self, count: usize) {
        for _ in 0..count {
            let bit = self.acknowledged + self.unknown + 1;
            match counter_tcp::call(&self.addrs, &format!("add {bit}")) {
                Ok(_) => self.acknowledged += bit,
                Err(error) if error.to_string().contains("unknown") => self.unknown += bit,
                Err(error) => panic!("{error}: {:#?}", [1, 2, 3].map(|id| self.stderr(id))),
            }
        }
    }

    /// Checks the total, and returns the node that answered: the leader.
    fn check_total(&self) -> usize {
        let get = |id: usize| {
            let stream = counter_tcp::connect(self.addrs[id - 1], "get").ok()?;
            Some((id, std::io::read_to_string(stream).ok()?.trim().parse::<u64>().ok()?))
        };
        let (leader, total) = self.wait_for(|| (1..=3).find_map(get));
        assert_eq!(total & !self.unknown, self.acknowledged);
        leader
    }
}

#[test]
fn counter_tcp_survives_sigkill() {
    if let Ok(arguments) = env::var(ARGUMENTS) {
        counter_tcp::run(&arguments.lines().collect::<Vec<_>>()).unwrap();
        return;
    }

    let mut counter = Counter {
        running: BTreeMap::new(),
        addrs: free_addrs(),
        dir: TempDir::new().unwrap(),
        acknowledged: 0,
        unknown: 0,
    };
    for id in 1..=3 {
        counter.start(id);
    }
    counter.add(3);

    // The others go on without the leader, and compact their logs beyond what it has.
    let old_leader = counter.check_total();
    counter.running.remove(&old_leader);
    counter.add(50);
    counter.check_total();
    counter.start(old_leader);
    let installed: u64 = counter.wait_for(|| {
        let stderr = counter.stderr(old_leader);
        let (_, rest) = stderr.split_once("snapshot with the total ")?;
        let (total, _) = rest.split_once('\n')?;
        total.parse().ok()
    });
    let covered = (2 << installed.ilog2()) - 1;
    assert_eq!(installed & !counter.unknown, counter.acknowledged & covered);

    // All are killed. The old leader and one more return, from their snapshots and logs.
    counter.add(3);
    counter.running.clear();
    let third = old_leader % 3 + 1;
    for id in (1..=3).filter(|id| *id != third) {
        counter.start(id);
    }
    counter.add(3);
    counter.check_total();
    assert!(counter.acknowledged.count_ones() > 50, "most additions succeeded");

    // One of the two returns with a flipped bit in its snapshot. The majority needs its vote.
    counter.running.remove(&old_leader);
    for file in fs::read_dir(counter.data_dir(old_leader).join("snapshot")).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        if let Some(first_of_total) = bytes.get_mut(32) {
            *first_of_total ^= 1;
            fs::write(path, bytes).unwrap();
        }
    }
    counter.start(old_leader);
    counter.wait_for(|| counter.stderr(old_leader).find("installed a snapshot"));
    counter.add(1);
    counter.check_total();

    // The third returns with an empty directory.
    fs::remove_dir_all(counter.data_dir(third)).unwrap();
    counter.start(third);
    counter.wait_for(|| counter.stderr(third).find("StorageLost"));
    counter.check_total();
}

#[test]
fn instances_tarpc_keeps_its_decisions_across_sigkill() {
    if let Ok(arguments) = env::var(ARGUMENTS) {
        instances_tarpc::run(&arguments.lines().collect::<Vec<_>>()).unwrap();
        return;
    }

    let addrs = free_addrs().map(|addr| addr.to_string()).join(",");
    let dir = TempDir::new().unwrap();
    let start = |id: u16| {
        let test = "examples::instances_tarpc_keeps_its_decisions_across_sigkill";
        let arguments = format!("{addrs}\n{id}\nserve\n{}/{id}", dir.path().display());
        Process::start(test, &arguments, Stdio::inherit())
    };
    let repeat_until = |id: u16, command: &str, prefix: &str| {
        let line = format!("{addrs} {id} {command}");
        let started = Instant::now();
        loop {
            match instances_tarpc::run(&line.split(' ').collect::<Vec<_>>()) {
                Ok(output) if output.starts_with(prefix) => return output,
                other => assert!(started.elapsed() < TEST_TIMEOUT, "{line}: {other:?}"),
            }
            thread::sleep(Duration::from_millis(10));
        }
    };

    let ids = [1, 2, 3];
    let all = ids.map(start);
    for id in ids {
        repeat_until(id, &format!("start 0 from-{id}"), "ok");
    }
    let [decided, second, third] = ids.map(|id| repeat_until(id, "status 0", "Decided"));
    assert_eq!([&second, &third], [&decided; 2]);

    drop(all);
    let _majority = [2, 3].map(start);
    repeat_until(2, "start 0 late", "ok");
    assert_eq!(repeat_until(2, "status 0", "Decided"), decided);
    repeat_until(3, "start 7 red", "ok");
    repeat_until(3, "status 7", "Decided");

    let _first = start(1);
    assert!(repeat_until(1, "status 7", "Decided").contains("red"));
    assert_eq!(["min", "max"].map(|command| repeat_until(1, command, "")), ["0", "7"]);
    for id in ids {
        repeat_until(id, "done 0", "ok");
    }
    for id in ids {
        repeat_until(id, "status 0", "Forgotten");
        assert_eq!(repeat_until(id, "min", ""), "1");
    }
}
