//! The harness: runs the binary, starts clusters, and waits for conditions.

use std::{
    fs,
    io::{Seek, Write},
    net::Shutdown,
    ops::{Deref, DerefMut},
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::Path,
    process::{Child, ChildStdin, Command, Output, Stdio},
    sync::LazyLock,
    time::{Duration, Instant},
};

use process_cluster::{Processes, REPLICAS, Topology};
use protocol::NodeId;
use rustix::process::{Pid, Signal};
use serde_json::Value;
use simulator::scratch_dir;
use tempfile::{NamedTempFile, TempDir};

/// The time limit for any expected event.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// The limit for any outage. Other tests can keep a node from running for seconds.
pub(crate) const MAX_OUTAGE: Duration = Duration::from_secs(20);
/// The nodes of a store with one group.
pub(crate) const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The number of lines that a failed test shows from the log of each node.
const SHOWN_LOG_LINES: usize = 20;

// The documented exit codes. They repeat `synod::Exit`, so that a change there fails a test.
pub(crate) const EXIT_CHECK_FAILED: i32 = 1;
pub(crate) const EXIT_USAGE: i32 = 2;
pub(crate) const EXIT_NOT_FOUND: i32 = 3;
pub(crate) const EXIT_REFUSED: i32 = 4;
pub(crate) const EXIT_UNKNOWN: i32 = 5;
pub(crate) const EXIT_ENVIRONMENT: i32 = 6;
pub(crate) const EXIT_STORAGE: i32 = 7;

/// Returns the path of the binary under test.
pub(crate) fn synod_path() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| simulator::binary_path("synod"));
    &PATH
}

/// Returns whether the test lacks a prerequisite, and then reports it as skipped.
pub(crate) fn lacks(is_present: bool, reason: &str) -> bool {
    if !is_present {
        simulator::report_skipped(reason);
    }
    !is_present
}

/// Like [`lacks`], for a `feature` that only Linux has.
pub(crate) fn lacks_linux(feature: &str) -> bool {
    lacks(cfg!(target_os = "linux"), &format!("{feature} needs Linux"))
}

/// Like [`lacks`], for a test that sets the signal dispositions of a program.
pub(crate) fn lacks_gnu_env() -> bool {
    let output = with_default_signals("true").output();
    lacks_linux("`env --default-signal`")
        || lacks(
            output.is_ok_and(|output| output.status.success()),
            "`env` has no --default-signal",
        )
}

/// Creates the directory of a test. Also raises the limit of open files, which all tests share.
pub(crate) fn tempdir() -> TempDir {
    net::raise_open_file_limit();
    TempDir::with_prefix_in("synod-test-", scratch_dir()).unwrap()
}

/// Builds a command with a long request timeout and without inherited `SYNOD_*` variables.
pub(crate) fn program(name: &str) -> Command {
    let mut command = Command::new(name);
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"SYNOD_") {
            command.env_remove(name);
        }
    }
    // The default ports follow --listen, and could be those that another test has reserved.
    command.env("SYNOD_REDIS", "off").env("SYNOD_HTTP", "off");
    // The default address may be that of the user's own store.
    command.env("SYNOD_ADDR", "127.0.0.1:1");
    command.env("SYNOD_TIMEOUT", format!("{}s", TIMEOUT.as_secs()));
    // The source tree may be read-only.
    command.current_dir(scratch_dir());
    command.env("TMPDIR", scratch_dir()).env("SYNOD_HISTORY_FILE", "/dev/null");
    command
}

/// Like [`program`], for a test that sends SIGINT or SIGHUP. Tests that run in the background or
/// under `nohup` ignore these signals, and the program would inherit that.
pub(crate) fn with_default_signals(name: &str) -> Command {
    let mut command = program("env");
    command.args(["--default-signal", name]);
    command
}

/// Builds a `synod` command from shell-quoted arguments.
pub(crate) fn command(line: &str) -> Command {
    let mut command = program(synod_path());
    command.args(shlex::split(line).unwrap());
    command
}

/// Runs `synod` to completion.
pub(crate) fn run(line: &str) -> Output {
    command(line).output().unwrap()
}

pub(crate) fn exit_code(output: &Output) -> i32 {
    output.status.code().expect("the process was not killed by a signal")
}

pub(crate) fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).trim_end().to_owned()
}

pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).trim_end().to_owned()
}

/// Asserts that a command succeeded, and returns its standard output.
#[track_caller]
pub(crate) fn assert_ok(output: &Output) -> String {
    assert_eq!(exit_code(output), 0, "{}\n{}", stderr(output), stdout(output));
    stdout(output)
}

/// Parses one JSON object per line.
pub(crate) fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).expect(line)).collect()
}

/// Asserts that a command exited with `expected` and printed an error that contains `message`. Only
/// usage errors may span several lines.
#[track_caller]
pub(crate) fn assert_fails(output: &Output, expected: i32, message: &str) {
    let errors = stderr(output);
    assert_eq!(exit_code(output), expected, "{errors}");
    assert!(errors.contains(message), "{errors:?} does not contain {message:?}");
    assert!(!errors.contains("panicked"), "{errors}");
    let is_log = |line: &str| matches!(line.split_whitespace().nth(1), Some("INFO" | "WARN"));
    let line_count = errors.lines().filter(|line| !is_log(line)).count();
    assert!(expected == 2 || line_count == 1, "more than one line: {errors}");
}

/// Asserts that `status` exited with 1, and printed `message` to standard output and nothing else.
#[track_caller]
pub(crate) fn assert_not_serving(output: &Output, message: &str) {
    let text = unwrapped(output);
    assert_eq!((exit_code(output), &stderr(output)[..]), (EXIT_CHECK_FAILED, ""), "{text}");
    assert!(text.contains(message), "{text:?} does not contain {message:?}");
}

/// Returns the output of `status` without the line breaks inside its sentences.
pub(crate) fn unwrapped(output: &Output) -> String {
    stdout(output).replace("\n    ", " ")
}

/// Polls a condition until it holds. Returns `false` after [`TIMEOUT`].
pub(crate) fn eventually(condition: &mut dyn FnMut() -> bool) -> bool {
    let start = Instant::now();
    while start.elapsed() < TIMEOUT {
        if condition() {
            return true;
        }
        std::thread::sleep(Duration::from_millis(10) + start.elapsed() / 8);
    }
    false
}

#[track_caller]
pub(crate) fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    assert!(eventually(&mut condition), "timed out waiting until {description}");
}

pub(crate) fn pid(id: u32) -> Pid {
    Pid::from_raw(id.try_into().unwrap()).unwrap()
}

pub(crate) fn signal(id: u32, signal: Signal) {
    rustix::process::kill_process(pid(id), signal).unwrap();
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn limit_file_size(_: u32, _: u64) {
    unreachable!("the test must check `lacks_linux` first");
}

#[cfg(target_os = "linux")]
pub(crate) fn limit_file_size(id: u32, bytes: u64) {
    use rustix::process::{Resource, Rlimit};
    let limit = Rlimit { current: Some(bytes), maximum: Some(bytes) };
    rustix::process::prlimit(Some(pid(id)), Resource::Fsize, limit).unwrap();
}

/// A cluster of processes in a temporary directory, with helpers to run commands against it.
pub(crate) struct TestCluster {
    nodes: Processes,
    pub(crate) dir: TempDir,
}

impl TestCluster {
    /// Configures a cluster with three nodes in each replica set, without starting it.
    pub(crate) fn unstarted(topology: Topology) -> Self {
        let dir = tempdir();
        let nodes = Processes::with_topology(topology, dir.path(), REPLICAS).unwrap();
        Self { nodes: nodes.with_program(Path::new(synod_path())), dir }
    }

    pub(crate) fn launch(topology: Topology) -> Self {
        Self::unstarted(topology).started()
    }

    /// Starts all nodes, and waits until they listen and know their cluster id. Under `synod start`,
    /// it waits until every three nodes serve a group.
    pub(crate) fn started(mut self) -> Self {
        if let Topology::Start(count) = self.topology {
            let start = || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                let groups = (count / REPLICAS).into();
                runtime.unwrap().block_on(process_cluster::cluster::start(&mut self, groups, None))
            };
            // The test may have a runtime of its own.
            std::thread::scope(|scope| scope.spawn(start).join()).unwrap().unwrap();
            return self;
        }

        self.start_all().unwrap();
        let nodes = self.running();
        wait_until("the nodes listen and know their cluster", || {
            for node in &nodes {
                self.check_alive(*node).unwrap();
            }
            nodes.iter().all(|node| {
                // A view service has its cluster id before it listens.
                let log = self.log(*node);
                log.contains("is listening on")
                    && (*node == viewservice::SERVICE_NODE || log.contains("now belongs to"))
            })
        });
        self
    }

    /// Launches three nodes of `synod start`.
    pub(crate) fn store() -> Self {
        Self::launch(Topology::Start(3))
    }

    /// Launches one node of `synod start`, which is enough to test most commands.
    pub(crate) fn one_node() -> Self {
        Self::launch(Topology::Start(1))
    }

    /// Launches three nodes of `synod serve kvpaxos`.
    pub(crate) fn kv() -> Self {
        Self::launch(Topology::Kv)
    }

    /// Builds a `synod` command that connects to this cluster and runs in its directory.
    pub(crate) fn command(&self, line: &str) -> Command {
        // This variable is for the nodes that a test starts itself.
        let variable = match self.topology {
            Topology::Kv | Topology::Locks => "SYNOD_PEERS",
            Topology::Start(_) => "SYNOD_JOIN",
            Topology::Sharded(_) => "SYNOD_MASTER",
            Topology::PrimaryBackup { .. } => "SYNOD_VIEW",
        };
        let mut command = command(line);
        let addr = self.client_addr();
        command.env("SYNOD_ADDR", &addr).env(variable, &addr).current_dir(&self.dir);
        command
    }

    pub(crate) fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    /// Runs a command whose output nothing reads, as in `synod ... | head -0`.
    pub(crate) fn run_with_closed_stdout(&self, line: &str, input: &str) -> Output {
        let (stdin, mut writer) = std::io::pipe().unwrap();
        writer.write_all(input.as_bytes()).unwrap();
        drop(writer);
        // Unlike a pipe, a socket that is shut down stays closed if another test forks meanwhile.
        let (stdout, _) = UnixStream::pair().unwrap();
        stdout.shutdown(Shutdown::Write).unwrap();
        self.command(line).stdin(stdin).stdout(OwnedFd::from(stdout)).output().unwrap()
    }

    /// Runs a command with this standard input.
    pub(crate) fn run_with_stdin(&self, line: &str, input: impl AsRef<[u8]>) -> Output {
        let mut file = tempfile::tempfile_in(&self.dir).unwrap();
        file.write_all(input.as_ref()).and_then(|()| file.rewind()).unwrap();
        self.command(line).stdin(file).output().unwrap()
    }

    #[track_caller]
    pub(crate) fn run_ok(&self, line: &str) -> String {
        assert_ok(&self.run(line))
    }

    /// Runs a command that must succeed, and returns the last object that it prints.
    #[track_caller]
    pub(crate) fn run_json(&self, line: &str) -> Value {
        json_lines(&self.run_ok(&format!("{line} -o json"))).pop().unwrap()
    }

    /// Returns the summary of `status` as JSON, whether or not the store serves.
    #[track_caller]
    pub(crate) fn status(&self) -> Value {
        json_lines(&stdout(&self.run("status -o json"))).pop().unwrap()
    }

    /// Waits until the output of `status` contains `message`.
    #[track_caller]
    pub(crate) fn wait_for_status(&self, message: &str) {
        let status = || unwrapped(&self.run("status"));
        assert!(eventually(&mut || status().contains(message)), "no {message:?} in {}", status());
    }

    /// Waits until a node exits on its own, and returns its exit code.
    #[track_caller]
    pub(crate) fn wait_for_exit(&mut self, node: NodeId) -> Option<i32> {
        wait_until("the node exits", || self.exit_status(node).is_some());
        self.exit_status(node)?.code()
    }

    /// Restarts replicas with the command `role` and wrong peer addresses, so that they cannot
    /// reach each other.
    pub(crate) fn isolate(&mut self, role: &str, nodes: [NodeId; 3]) -> [BackgroundProcess; 3] {
        nodes.map(|node| {
            self.kill(node).unwrap();
            let addr = |peer| if peer == node { self.addr(node).as_str() } else { "127.0.0.1:1" };
            let peers = nodes.map(|peer| format!("{}={}", peer.0, addr(peer))).join(",");
            let line = format!("{role} --id {0} --data node-{0} --peers {peers}", node.0);
            BackgroundProcess::start(&mut self.command(&line))
        })
    }

    /// Kills a node of `synod serve`, and returns the line that starts it again.
    pub(crate) fn kill_for_restart(&mut self, node: NodeId) -> String {
        self.kill(node).unwrap();
        format!("{} --data {:?}", self.arguments(node), self.data_dir(node))
    }

    /// Creates the files of a node that has never run.
    pub(crate) fn create_node(&self, node: NodeId) {
        wal::NodeStorage::init(&self.data_dir(node), node, &wal::Config::default()).unwrap();
    }

    /// Makes a node's writes fail beyond this offset in any file, as on a full disk.
    pub(crate) fn limit_file_size(&self, node: NodeId, bytes: u64) {
        limit_file_size(self.pid(node).unwrap(), bytes);
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        for node in self.peers.0.keys().filter(|_| std::thread::panicking()) {
            let log = self.log(*node);
            let skipped = log.lines().count().saturating_sub(SHOWN_LOG_LINES);
            for line in log.lines().skip(skipped) {
                eprintln!("{node}: {line}");
            }
        }
    }
}

impl Deref for TestCluster {
    type Target = Processes;

    fn deref(&self) -> &Processes {
        &self.nodes
    }
}

impl DerefMut for TestCluster {
    fn deref_mut(&mut self) -> &mut Processes {
        &mut self.nodes
    }
}

/// A child process whose input and output the test controls. Dropping it kills the process.
pub(crate) struct BackgroundProcess {
    pub(crate) child: Child,
    input: ChildStdin,
    output: NamedTempFile,
    /// The end of the last match in the output.
    position: usize,
}

impl BackgroundProcess {
    pub(crate) fn start(command: &mut Command) -> Self {
        let output = NamedTempFile::new_in(scratch_dir()).unwrap();
        let file = || output.as_file().try_clone().unwrap();
        let child = command.stdin(Stdio::piped()).stdout(file()).stderr(file()).spawn();
        let mut child = child.unwrap();
        Self { input: child.stdin.take().unwrap(), child, output, position: 0 }
    }

    /// Starts `synod` on a terminal. Returns `None`, and reports the test as skipped, if it cannot.
    pub(crate) fn start_on_terminal(line: &str, variables: &[(&str, &str)]) -> Option<Self> {
        let has_script = || Command::new("script").arg("--version").output().is_ok();
        if lacks_linux("`script -qefc`")
            || lacks_gnu_env()
            || lacks(has_script(), "`script` is not installed")
        {
            return None;
        }
        let mut script = with_default_signals("script");
        script.args(["-qefc", &format!("exec '{}' {line}", synod_path()), "/dev/null"]);
        script.env("TERM", "xterm").env_remove("NO_COLOR").env("SHELL", "/bin/sh");
        Some(Self::start(script.envs(variables.iter().copied())))
    }

    /// Writes to standard input. Ignores errors, since the process may have exited.
    pub(crate) fn send_input(&mut self, text: &str) {
        let _ = self.input.write_all(text.as_bytes());
    }

    /// Returns standard output and standard error so far.
    pub(crate) fn output(&self) -> String {
        String::from_utf8_lossy_owned(fs::read(&self.output).unwrap())
    }

    /// Waits until `message` appears after the previous match. Fails at once if the process exits
    /// without it.
    #[track_caller]
    pub(crate) fn wait_for_output(&mut self, message: &str) {
        let find = |this: &Self| this.output()[this.position..].find(message);
        eventually(&mut || self.has_exited() || find(self).is_some());
        let Some(offset) = find(self) else { panic!("no {message:?} in:\n{}", self.output()) };
        self.position += offset + message.len();
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    /// Waits for the process to exit, and returns its exit code and output.
    #[track_caller]
    pub(crate) fn wait_for_exit(mut self) -> (i32, String) {
        let has_ended = eventually(&mut || self.has_exited());
        assert!(has_ended, "the process did not exit: {:?}", self.output());
        (
            self.child.wait().unwrap().code().expect("the process was not killed by a signal"),
            self.output(),
        )
    }
}

impl Drop for BackgroundProcess {
    fn drop(&mut self) {
        let _ = (self.child.kill(), self.child.wait());
    }
}
