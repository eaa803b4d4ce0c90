//! Runs the example `queue` as real processes.

#[allow(dead_code, reason = "its `main` would read the arguments of the test")]
#[path = "../../examples/queue.rs"]
mod example;

use std::{
    cell::Cell,
    collections::BTreeMap,
    env,
    fs::{self, File},
    net::{Ipv4Addr, TcpListener},
    process::{self, Child, Command, Stdio},
    time::{Duration, Instant},
};

use example::Queue;
use futures_util::future::join_all;
use paxosrsm::Client;
use tempfile::TempDir;

/// Makes the test run as the example. Holds the example's arguments, one in each line.
pub(super) const ARGUMENTS: &str = "SYNOD_EXAMPLE";
const TEST: &str = "queue::each_job_is_kept_once_through_kills_a_lost_disk_and_a_restart";
/// The limit for each wait, generous enough for a busy machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
const WRITERS: usize = 8;

/// A process of the example, which is killed when it is dropped.
pub(super) struct Process(pub(super) Child);

impl Drop for Process {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

impl Process {
    async fn has_succeeded(mut self) -> bool {
        until("an exit", async || self.0.try_wait().unwrap()).await.success()
    }
}

struct Group {
    dir: TempDir,
    addrs: [String; 3],
}

impl Group {
    fn new() -> Self {
        // On a loopback address of its own, no other test takes the port of a stopped node.
        let [low, high, ..] = process::id().to_le_bytes();
        let host = Ipv4Addr::new(127, high, low, 2);
        let bind = |()| TcpListener::bind((host, 0)).or_else(|_| TcpListener::bind("127.0.0.1:0"));
        let addrs =
            [(); 3].map(bind).map(|listener| listener.unwrap().local_addr().unwrap().to_string());
        Self { dir: TempDir::new().unwrap(), addrs }
    }

    /// Returns the members, of which the third has the id `third`.
    fn members(&self, third: u16) -> String {
        let [a, b, c] = &self.addrs;
        format!("1={a},2={b},{third}={c}")
    }

    fn run(&self, args: &[&str]) -> Process {
        let log = File::options().create(true).append(true).open(self.dir.path().join("log"));
        let mut command = Command::new(env::current_exe().unwrap());
        command.args([TEST, "--exact", "--nocapture"]).env(ARGUMENTS, args.join("\n"));
        command.current_dir(&self.dir).stdout(Stdio::null()).stderr(log.unwrap());
        Process(command.spawn().unwrap())
    }

    fn start(&self, id: u16) -> Process {
        let mode = if id > 3 { "join" } else { "serve" };
        self.run(&[&self.members(id.max(3)), mode, &id.to_string(), &id.to_string()])
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap()
    }
}

pub(super) async fn until<T>(what: &str, mut find: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = find().await {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Returns the processes that are left. `pushed` has the acknowledged jobs of each writer.
async fn inject_faults(
    group: &Group,
    client: &Client<Queue>,
    pushed: &[Cell<u32>],
) -> Vec<Process> {
    let progress = async || {
        let before = pushed.to_vec();
        let has_grown = |(now, before): (&Cell<u32>, &Cell<u32>)| now.get() > before.get() + 2;
        until("writes", async || pushed.iter().zip(&before).all(has_grown).then_some(())).await;
    };
    let leader = async || {
        let statuses: Result<Vec<_>, _> = client.status().await.into_values().collect();
        Some(statuses.ok()?.iter().find(|status| status.consensus.leader == Some(status.me))?.me.0)
    };

    let mut nodes = BTreeMap::from([1, 2, 3].map(|id| (id, group.start(id))));
    progress().await;

    for _ in 0..10 {
        let leader = until("three nodes and a leader", leader).await;
        nodes.remove(&leader);
        progress().await;
        nodes.insert(leader, group.start(leader));
    }

    nodes.remove(&3);
    fs::remove_dir_all(group.dir.path().join("3")).unwrap();
    assert!(!group.start(3).has_succeeded().await, "an empty directory must be refused");
    assert!(group.log().contains("call `Client::replace`"), "{}", group.log());
    nodes.insert(4, group.start(4));
    progress().await;
    let replace = group.run(&[&group.members(3), "replace", "3", "4", &group.addrs[2]]);
    assert!(replace.has_succeeded().await, "{}", group.log());

    nodes.clear();
    let [first, second, new] = [1, 2, 4].map(|id| group.start(id));
    progress().await;

    // From here on, the majority needs the new node.
    until("three nodes and a leader", leader).await;
    Command::new("sh").args(["-c", &format!("kill {}", first.0.id())]).status().unwrap();
    assert!(first.has_succeeded().await, "SIGTERM is a shutdown");
    progress().await;
    vec![second, new]
}

#[tokio::main(flavor = "current_thread")]
async fn write_under_faults() {
    let group = Group::new();
    let mut client = Client::<Queue>::new(group.members(3).parse().unwrap());
    client.timeout = TIMEOUT;
    let pushed = vec![Cell::new(0); WRITERS];
    let is_done = Cell::new(false);

    let write = async |writer: usize| {
        while !is_done.get() {
            let job = format!("{writer} {}", pushed[writer].get());
            client.submit(example::Command::Push(job)).await.unwrap();
            pushed[writer].update(|count| count + 1);
            // On a fast machine, the queue would outgrow the size of a reply.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };

    let faults = async {
        let nodes = inject_faults(&group, &client, &pushed).await;
        is_done.set(true);
        nodes
    };
    let _nodes = tokio::join!(faults, join_all((0..WRITERS).map(write)));

    let jobs = client.query(()).await.unwrap();
    for (writer, pushed) in pushed.iter().enumerate() {
        let own = jobs.iter().filter_map(|job| job.strip_prefix(&format!("{writer} ")));
        assert!(own.eq((0..pushed.get()).map(|number| number.to_string())), "writer {writer}");
    }
    assert!(!group.log().contains("have different"), "{}", group.log());
}

#[test]
fn each_job_is_kept_once_through_kills_a_lost_disk_and_a_restart() {
    match env::var(ARGUMENTS) {
        Ok(args) => example::run(&args.lines().collect::<Vec<_>>()).unwrap(),
        Err(_) => write_under_faults(),
    }
}
