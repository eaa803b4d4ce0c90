//! The processes and the directory of one store, and the archive that keeps that directory.

use std::{
    collections::BTreeMap,
    env,
    fs::File,
    path::{Path, PathBuf},
    process::{Command, Output},
    time::{Duration, Instant},
};

use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use net::{Addr, NodeAddrs};
use process_cluster::free_addresses;
use protocol::NodeId;
use tempfile::TempDir;

use crate::harness::{BackgroundProcess, TIMEOUT, assert_ok, program, synod_path, tempdir};

/// The nodes of an unsharded store, or of group 1.
pub(super) const FIRST: [u16; 3] = [1, 2, 3];
/// The nodes of group 2. Under `synod serve`, they also host group 3.
pub(super) const SECOND: [u16; 3] = [4, 5, 6];
/// The nodes of `synod serve shardmaster`.
pub(super) const MASTER: [u16; 3] = [7, 8, 9];
/// The nodes of the job queue, after node 4 has replaced node 3.
pub(super) const QUEUE: [u16; 3] = [1, 2, 4];
pub(super) const VIEW_SERVICE: u16 = viewservice::SERVICE_NODE.0;

/// Makes [`EXAMPLE_TEST`] run as an example. Holds the example's name and arguments.
pub(super) const EXAMPLE: &str = "SYNOD_EXAMPLE";
const EXAMPLE_TEST: &str = "stored::paxosrsm_keeps_state_sessions_and_members";

/// A kind of store. Its name is that of its fixture.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumIter)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum Kind {
    Start,
    OneNode,
    Kvpaxos,
    Shardkv,
    #[strum(serialize = "txn2pc")]
    Txn2pc,
    Datastore,
    Lockmgr,
    Pbservice,
    Paxosrsm,
    Paxos,
}

/// The code that runs a store.
#[derive(Clone)]
pub(super) enum Build {
    This,
    /// The programs that were built in this source tree.
    Release(PathBuf),
}

/// One store. Node `N` has the subdirectory `node-N`, and a new address in each site.
pub(super) struct Site {
    pub(super) kind: Kind,
    running: BTreeMap<u16, BackgroundProcess>,
    /// Clients that run until the end.
    clients: Vec<BackgroundProcess>,
    addrs: Vec<Addr>,
    build: Build,
    dir: TempDir,
}

impl Site {
    pub(super) fn new(kind: Kind, build: &Build) -> Self {
        let addrs = free_addresses(0..=9).unwrap().0.into_values().collect();
        let build = build.clone();
        Self { kind, running: BTreeMap::new(), clients: Vec::new(), addrs, build, dir: tempdir() }
    }

    pub(super) fn unpack(kind: Kind, build: &Build, archive: &Path) -> Self {
        let site = Self::new(kind, build);
        unpack(archive, site.dir.path());
        site
    }

    /// Sends SIGKILL to all processes, and saves the files that they leave in a new archive.
    pub(super) fn kill_and_pack(mut self, archive: &Path) {
        self.running.clear();
        self.clients.clear();

        let file = File::create_new(archive).expect("a fixture is never replaced");
        let mut builder = tar::Builder::new(GzEncoder::new(file, Compression::best()));
        builder.mode(tar::HeaderMode::Deterministic);
        builder.sparse(false);
        builder.append_dir_all(".", &self.dir).unwrap();
        builder.into_inner().unwrap().finish().unwrap();
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn addr(&self, node: u16) -> &Addr {
        &self.addrs[usize::from(node)]
    }

    /// Returns the addresses of `nodes`, which print as `1=HOST:PORT,2=...`.
    pub(super) fn members(&self, nodes: &[u16]) -> NodeAddrs {
        NodeAddrs(nodes.iter().map(|&node| (NodeId(node), self.addr(node).clone())).collect())
    }

    /// Returns the addresses of `nodes` as `HOST:PORT,HOST:PORT,...`.
    pub(super) fn addr_list(&self, nodes: &[u16]) -> String {
        let addrs: Vec<_> = nodes.iter().map(|&node| self.addr(node).as_str()).collect();
        addrs.join(",")
    }

    /// Starts `nodes`, and does not wait for them.
    pub(super) fn start(&mut self, nodes: &[u16]) {
        for &node in nodes {
            let process = BackgroundProcess::start(&mut self.node_command(node));
            self.running.insert(node, process);
        }
    }

    pub(super) fn kill(&mut self, nodes: &[u16]) {
        self.running.retain(|node, _| !nodes.contains(node));
    }

    #[track_caller]
    pub(super) fn wait_for_log(&mut self, node: u16, message: &str) {
        self.running.get_mut(&node).unwrap().wait_for_output(message);
    }

    /// Polls until `find` has a result. Fails at once if a node has exited, as after a refusal of its files.
    pub(super) async fn until<T>(
        &mut self,
        description: &str,
        mut find: impl AsyncFnMut(&Self) -> Option<T>,
    ) -> T {
        let start = Instant::now();
        loop {
            if let Some(found) = find(self).await {
                return found;
            }
            for (node, process) in &mut self.running {
                assert!(!process.has_exited(), "node {node} has exited: {}", process.output());
            }
            assert!(start.elapsed() < TIMEOUT, "timed out waiting until {description}");
            tokio::time::sleep(Duration::from_millis(10) + start.elapsed() / 8).await;
        }
    }

    /// Builds a `synod` command whose `--addr` is this store.
    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = match &self.build {
            Build::This => program(synod_path()),
            Build::Release(tree) => program(tree.join("target/debug/synod").to_str().unwrap()),
        };
        let entry: &[u16] = match self.kind {
            Kind::Shardkv | Kind::Txn2pc | Kind::Datastore => &MASTER,
            Kind::Pbservice => &[VIEW_SERVICE],
            Kind::OneNode => &[1],
            _ => &FIRST,
        };
        command.args(shlex::split(line).unwrap()).current_dir(&self.dir);
        command.env("SYNOD_ADDR", self.addr_list(entry));
        command
    }

    pub(super) fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    #[track_caller]
    pub(super) fn run_ok(&self, line: &str) -> String {
        println!("synod {line}");
        assert_ok(&self.run(line))
    }

    /// Starts a `synod` command that runs until the nodes have been killed.
    pub(super) fn start_client(&mut self, line: &str) {
        self.clients.push(BackgroundProcess::start(&mut self.command(line)));
    }

    fn node_command(&self, node: u16) -> Command {
        let addr = self.addr(node);
        let dir = format!("node-{node}");
        let is_new = !self.path(&dir).exists();
        let serve = |layer: &str| {
            let bootstrap = if is_new { "--bootstrap" } else { "" };
            self.command(&format!("serve {layer} --data {dir} {bootstrap}"))
        };
        let replica = |layer: &str, nodes: &[u16]| {
            serve(&format!("{layer} --id {node} --peers {}", self.members(nodes)))
        };

        match self.kind {
            Kind::Start => {
                // Several founders would get their ids in any order.
                let join = self.addr_list(if is_new { &[1] } else { &FIRST });
                let zone = format!("zone-{}", node % 3);
                self.command(&format!(
                    "start --listen {addr} --data {dir} --join {join} --zone {zone}"
                ))
            }
            Kind::OneNode => self.command(&format!("start --listen {addr} --data {dir}")),
            Kind::Kvpaxos => replica("kvpaxos", &FIRST),
            // Only the log has the policy, so it is given only once.
            Kind::Lockmgr if is_new => replica("lockmgr --policy wound-wait", &FIRST),
            Kind::Lockmgr => replica("lockmgr", &FIRST),
            Kind::Shardkv | Kind::Txn2pc | Kind::Datastore => {
                let layer = format!("{} --master {}", self.kind, self.members(&MASTER));
                if FIRST.contains(&node) {
                    replica(&format!("{layer} --groups 1"), &FIRST)
                } else if SECOND.contains(&node) {
                    replica(&format!("{layer} --groups 2,3"), &SECOND)
                } else {
                    replica("shardmaster", &MASTER)
                }
            }
            Kind::Pbservice if node == VIEW_SERVICE => {
                serve(&format!("viewservice --listen {addr}"))
            }
            Kind::Pbservice => {
                let view = self.addr(VIEW_SERVICE);
                serve(&format!("pbservice --durable --id {node} --listen {addr} --view {view}"))
            }
            Kind::Paxosrsm => {
                let is_founding = is_new && FIRST.contains(&node);
                let members = self.members(if is_founding { &FIRST } else { &QUEUE });
                let mode = if FIRST.contains(&node) { "serve" } else { "join" };
                self.example("queue", &format!("{members} {mode} {node} {dir}"))
            }
            Kind::Paxos => {
                let addrs = self.addr_list(&FIRST);
                self.example("counter_tcp", &format!("{addrs} serve {node} {dir}"))
            }
        }
    }

    /// Builds the command of an example. Cargo builds none for these tests, so they include their source.
    fn example(&self, name: &str, arguments: &str) -> Command {
        let mut command;
        match &self.build {
            Build::This => {
                command = program(env::current_exe().unwrap().to_str().unwrap());
                command.args([EXAMPLE_TEST, "--exact", "--nocapture"]);
                command.env(EXAMPLE, format!("{name} {arguments}"));
            }
            Build::Release(tree) => {
                command = program(tree.join("target/debug/examples").join(name).to_str().unwrap());
                command.args(arguments.split(' '));
            }
        }
        command.current_dir(&self.dir);
        command
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (node, process) in &self.running {
                eprintln!("the log of node {node}:\n{}", process.output());
            }
        }
    }
}

/// Extracts a `.tar.gz` file into `dir`.
pub(super) fn unpack(archive: &Path, dir: &Path) {
    let file = File::open(archive).unwrap_or_else(|error| panic!("{archive:?}: {error}"));
    tar::Archive::new(GzDecoder::new(file)).unpack(dir).unwrap();
}
