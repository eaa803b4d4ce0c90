//! Runs the documented commands: the code blocks after `<!-- session: NAME -->` in `README.md`,
//! and in `operations.md`, `recovery.md` and `serve.md` of `docs/guides`.
//!
//! A line that ends in `# on db1` runs in a directory `db1`, and `db1:7001` stands for a free address.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    process::Command,
};

use process_cluster::free_addresses;
use rustix::process::{Signal, test_kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::harness::{
    BackgroundProcess, assert_ok, command, json_lines, pid, program, signal, stdout, synod_path,
    tempdir, wait_until,
};

const PAGES: &str = concat!(
    include_str!("../../../../../README.md"),
    include_str!("../../../../../docs/guides/operations.md"),
    include_str!("../../../../../docs/guides/recovery.md"),
    include_str!("../../../../../docs/guides/serve.md"),
);

/// Runs before a session. Stubs out `cargo` and `ssh`, and records the process id and the arguments of each
/// node. The nodes exit when the shell's standard input closes. As the manual says, a removal waits
/// until the newest node is a spare.
const PROLOGUE: &str = r#"set -e; exec 3<&0; top=$PWD; trap 'echo "session ended with $?"' EXIT
cargo() { :; }
ssh() { echo "ssh $*"; }
synod() {
    case "$1" in
    serve | start)
        sh -c 'echo "$PPID $*"' sh "$@" >>"$top/nodes"
        SYNOD_EXIT_WITH_PARENT=1 exec "$0" "$@" <&3 >/dev/null 2>>"$top/nodes.log" ;;
    node)
        until [ -z "$newest" ] || "$0" node list | grep -q "$newest[[:space:]].*spare"; do sleep 0.1; done
        "$0" "$@" ;;
    *) "$0" "$@" ;;
    esac
}"#;
const EPILOGUE: &str = "env | grep ^SYNOD_ >variables; echo 'session ended with 0'; read end";
/// The start of each documented address. Four digits follow.
const DOCUMENTED_HOST: &str = "127.0.0.1:";
/// The number of documented machines, which are named from `db1` on.
const MACHINES: u16 = 6;

/// Turns a line with the comment `# on MACHINE` into commands for one shell.
fn on_machine(line: &str) -> String {
    let Some((command, machine)) = line.split_once("# on ") else { return format!("{line}\n") };
    let is_node = command.starts_with("synod start");
    let end = if is_node { format!("& newest={machine}:7001") } else { String::new() };
    format!("mkdir -p {machine}; cd {machine}; {command} {end}; cd ..\n")
}

/// A node that a session has started.
pub(crate) struct Node {
    /// The documented command line, without `--bootstrap`.
    pub(crate) line: String,
    /// The process that the session started, until it is killed.
    first_pid: Option<u32>,
    pub(crate) restarted: Option<BackgroundProcess>,
}

impl Node {
    pub(crate) fn role(&self) -> &str {
        self.line.split(" --").next().unwrap()
    }

    pub(crate) fn flag(&self, name: &str) -> Option<&str> {
        self.line.split(' ').skip_while(|word| *word != name).nth(1)
    }

    fn id(&self) -> Option<u16> {
        self.flag("--id").map(|id| id.parse().unwrap())
    }

    pub(crate) fn kill(&mut self) {
        self.restarted = None;
        self.first_pid.inspect(|pid| signal(*pid, Signal::KILL));
        self.wait_for_exit();
    }

    /// Waits until the process that the session started is gone.
    #[track_caller]
    pub(crate) fn wait_for_exit(&mut self) {
        if let Some(id) = self.first_pid.take() {
            wait_until("the node has exited", || test_kill_process(pid(id)).is_err());
        }
    }
}

/// A directory in which sessions run one after another. Dropping it ends their nodes.
///
/// Each session has a shell of its own, with the `SYNOD_` variables that earlier ones exported. Each
/// documented address stands for the same free address in all of them.
pub(crate) struct Manual {
    /// The text of the pages that have the sessions.
    pages: String,
    /// The nodes of all sessions, sorted by `--id`. Those without that flag come first.
    pub(crate) nodes: Vec<Node>,
    shells: Vec<BackgroundProcess>,
    /// What the sessions have exported, as lines of `NAME=VALUE`.
    pub(crate) variables: String,
    /// The free address for each documented port.
    addrs: BTreeMap<String, String>,
    pub(crate) dir: TempDir,
}

impl Manual {
    pub(crate) fn new() -> Self {
        Self::with_pages(PAGES.to_owned())
    }

    /// Like [`new`](Self::new), for the sessions in other pages than today's.
    pub(crate) fn with_pages(pages: String) -> Self {
        Self {
            pages,
            nodes: Vec::new(),
            shells: Vec::new(),
            variables: String::new(),
            addrs: BTreeMap::new(),
            dir: tempdir(),
        }
    }

    /// Runs a session, which must succeed and start `new_nodes` nodes. Returns its output.
    #[track_caller]
    pub(crate) fn run_session(&mut self, name: &str, new_nodes: usize) -> String {
        let start = format!("<!-- session: {name} -->\n```text");
        let (_, rest) = self.pages.split_once(&start).unwrap();
        let block: String = rest.split_once("```").unwrap().0.lines().map(on_machine).collect();
        self.run_block(&block, new_nodes)
    }

    /// Like [`run_session`](Self::run_session), for these lines of a shell.
    #[track_caller]
    pub(crate) fn run_block(&mut self, block: &str, new_nodes: usize) -> String {
        let block = self.with_free_addresses(block);

        let bin = Path::new(synod_path()).parent().unwrap();
        let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
        let mut bash = self.in_session(program("bash"));
        bash.args(["-c", &format!("{PROLOGUE}{block}{EPILOGUE}"), synod_path()]).env("PATH", path);
        let mut shell = BackgroundProcess::start(&mut bash);

        // A node that fails would let the session's next command wait for its timeout.
        wait_until("the session has ended", || {
            let log = self.read("nodes.log");
            let is_failure = |line: &str| {
                line.starts_with("error: ")
                    || line.starts_with("synod: ") && !line.contains("was removed")
            };
            assert!(!log.lines().any(is_failure), "{log}");
            shell.has_exited() || shell.output().contains("session ended")
        });
        let output = shell.output();
        self.shells.push(shell);
        assert!(output.contains("session ended with 0"), "{output}{}", self.read("nodes.log"));

        self.variables = self.read("variables");
        let known = self.nodes.len();
        let has_started = || self.read("nodes").lines().count() == known + new_nodes;
        wait_until("all nodes have started", has_started);
        for line in self.read("nodes").lines().skip(known) {
            let (pid, line) = line.split_once(' ').unwrap();
            let line = line.replace(" --bootstrap", "");
            self.nodes.push(Node { line, first_pid: pid.parse().ok(), restarted: None });
        }
        self.nodes.sort_by_key(Node::id);
        output
    }

    /// Replaces the documented addresses in `text`.
    pub(crate) fn with_free_addresses(&mut self, text: &str) -> String {
        let text = (1..=MACHINES).fold(text.to_owned(), |text, machine| {
            text.replace(&format!("db{machine}:7001"), &format!("{DOCUMENTED_HOST}700{machine}"))
        });
        let mut parts = text.split(DOCUMENTED_HOST);
        let mut text = parts.next().unwrap().to_owned();
        for (port, rest) in parts.map(|part| part.split_at(4)) {
            let free = || free_addresses([0]).unwrap().0.into_values().next().unwrap().to_string();
            text += self.addrs.entry(port.to_owned()).or_insert_with(free);
            text += rest;
        }
        text
    }

    /// Returns the contents of a file in the directory, or nothing if it does not exist.
    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap_or_default()
    }

    fn in_session(&self, mut command: Command) -> Command {
        command.envs(self.variables.lines().filter_map(|line| line.split_once('=')));
        command.current_dir(&self.dir);
        command
    }

    /// Builds a command as typed in the last session's shell.
    pub(crate) fn command(&self, line: &str) -> Command {
        self.in_session(command(line))
    }

    #[track_caller]
    pub(crate) fn run(&self, line: &str) -> String {
        assert_ok(&self.command(line).output().unwrap())
    }

    #[track_caller]
    pub(crate) fn assert_printed(&self, text: &str) {
        let output: String = self.shells.iter().map(BackgroundProcess::output).collect();
        assert!(output.contains(text), "{output}");
    }

    /// Waits until the output of `synod status` starts with `verdict`.
    #[track_caller]
    pub(crate) fn wait_for_verdict(&self, verdict: &str) {
        let status = || stdout(&self.command("status").output().unwrap());
        wait_until(&format!("the store is {verdict}"), || status().starts_with(verdict));
    }

    /// Waits until the store has `groups` groups, and a voter on each of these machines and no other node.
    #[track_caller]
    pub(crate) fn wait_for_layout(&mut self, machines: &[&str], groups: usize) {
        let addr = |machine| self.with_free_addresses(&format!("{machine}:7001"));
        let expected: BTreeSet<_> = machines.iter().map(addr).collect();
        wait_until(&format!("the nodes are on {machines:?}"), || {
            let mut nodes = json_lines(&self.run("node list -o json"));
            let is_final = nodes.pop().unwrap()["findings"] == Value::Array(Vec::new());
            let addrs = nodes.iter().map(|node| node["address"].as_str().unwrap().to_owned());
            is_final
                && nodes.iter().all(|node| node["state"] == "up")
                && addrs.collect::<BTreeSet<_>>() == expected
                && nodes.iter().map(|node| node["group"].as_u64()).collect::<BTreeSet<_>>().len()
                    == groups
        });
    }

    /// Returns the node that was last started with this `--id`.
    pub(crate) fn node(&mut self, id: u16) -> &mut Node {
        self.nodes.iter_mut().rfind(|node| node.id() == Some(id)).unwrap()
    }

    /// Returns the node that was last started on a machine, such as `db1`.
    pub(crate) fn node_on(&mut self, machine: &str) -> &mut Node {
        let addr = self.with_free_addresses(&format!("{machine}:7001"));
        self.nodes.iter_mut().rfind(|node| node.flag("--listen") == Some(&addr)).unwrap()
    }

    /// Kills the node on a machine, and deletes the machine's files.
    pub(crate) fn lose_machine(&mut self, machine: &str) {
        self.node_on(machine).kill();
        fs::remove_dir_all(self.dir.path().join(machine)).unwrap();
    }
}
