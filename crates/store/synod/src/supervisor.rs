//! Runs the command of `synod lock with` so that it cannot outlive that process.
//!
//! A process cannot react to SIGKILL. So `lock with` starts a second copy of the program, the
//! *supervisor*, which starts the command and reads requests from a pipe. When the pipe closes, the
//! supervisor kills the command and all its descendants. If the supervisor dies instead, `lock
//! with` kills them.
//!
//! All stay in the caller's process group, so the command can use the terminal. Descendants are
//! found in `/proc`, which needs Linux. Elsewhere only the command itself is stopped.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    future::poll_fn,
    io::{self, PipeWriter, Write},
    os::{
        fd::AsRawFd,
        unix::process::{CommandExt, ExitStatusExt},
    },
    path::PathBuf,
    process::{Child, Command},
    task::Poll,
    time::Duration,
};

use anyhow::Context;
use futures_util::FutureExt;
use rustix::{
    io::{FdFlags, fcntl_setfd},
    process::{Pid, Signal, WaitOptions, WaitStatus, getpgid, getpgrp, getpid, kill_process, wait},
};
use tokio::{
    io::AsyncReadExt,
    net::unix::pipe,
    runtime::Builder,
    signal::unix::{self, SignalKind, signal},
    time::{sleep, timeout},
};

use crate::error::CliError;

/// The program name under which the binary acts as the supervisor. It does not contain `synod`, so
/// that killing processes by that name leaves the supervisor to stop the command.
const PROGRAM_NAME: &str = "lock-supervisor";
/// The signals that are passed on to the command.
const FORWARDED: [Signal; 7] = {
    use Signal as S;
    [S::HUP, S::INT, S::QUIT, S::TERM, S::USR1, S::USR2, S::ALARM]
};
/// The request to send SIGTERM to the command and all its descendants. Any other byte is the
/// number of a signal for the command alone.
const TERMINATE_ALL: u8 = 0;
/// The time between SIGTERM and SIGKILL for the processes that a signalled command leaves behind.
const LEFTOVER_GRACE: Duration = Duration::from_secs(5);
/// The interval at which signalled processes are checked for their end.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The longest delay between the deliveries of one signal to two members of a process group.
const GROUP_SIGNAL_DELAY: Duration = Duration::from_millis(50);

/// Handlers for the forwarded signals. A signal that was ignored at the start, as SIGHUP is under
/// `nohup`, gets no handler, and so stays ignored here and in the command.
pub(crate) struct Signals(Vec<Handler>);

struct Handler {
    kind: Signal,
    stream: unix::Signal,
}

impl Signals {
    pub(crate) fn new() -> io::Result<Self> {
        // Bit n - 1 of this mask is set if signal n is ignored.
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap_or_default();
        let ignored = u128::from_str_radix(mask.trim(), 16).unwrap_or_default();

        let mut handlers = Vec::new();
        for kind in FORWARDED {
            let is_ignored = (ignored >> (kind.as_raw() - 1)) & 1 == 1;
            if !is_ignored {
                let stream = signal(SignalKind::from_raw(kind.as_raw()))?;
                handlers.push(Handler { kind, stream });
            }
        }
        Ok(Self(handlers))
    }

    /// Waits for any of the signals.
    pub(crate) async fn next(&mut self) -> Signal {
        self.next_of(&FORWARDED).await
    }

    /// Waits for one of `kinds`.
    pub(crate) async fn next_of(&mut self, kinds: &[Signal]) -> Signal {
        poll_fn(|context| {
            for Handler { kind, stream } in &mut self.0 {
                if kinds.contains(kind) && stream.poll_recv(context).is_ready() {
                    return Poll::Ready(*kind);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Returns a command that runs this program again.
pub(crate) fn this_program() -> io::Result<Command> {
    // The link in `/proc` also works if the binary has been replaced meanwhile.
    let link = PathBuf::from("/proc/self/exe");
    let program = if link.exists() { link } else { std::env::current_exe()? };
    let mut command = Command::new(program);
    command.arg0("synod");
    Ok(command)
}

/// Returns the exit code by which a shell reports death by this signal.
pub(crate) fn exit_code_for(signal: i32) -> i32 {
    128 + signal
}

/// A command that runs under a supervisor. Dropping this kills the command.
pub(crate) struct SupervisedCommand {
    supervisor: Child,
    requests: Option<PipeWriter>,
    child_exits: unix::Signal,
    descendants: Descendants,
}

impl SupervisedCommand {
    /// Starts `command`, which is a program and its arguments, with these additional variables.
    pub(crate) fn start(command: &[String], variables: &[(&str, String)]) -> io::Result<Self> {
        let child_exits = signal(SignalKind::child())?;
        let descendants = Descendants::track()?;
        let (reader, requests) = io::pipe()?;
        // The supervisor inherits the pipe as an additional descriptor: the standard ones belong to
        // the command.
        fcntl_setfd(&reader, FdFlags::empty())?;
        let supervisor = this_program()?
            .arg0(PROGRAM_NAME)
            .arg(format!("/dev/fd/{}", reader.as_raw_fd()))
            .args(command)
            .envs(variables.iter().cloned())
            .spawn()?;
        Ok(Self { supervisor, requests: Some(requests), child_exits, descendants })
    }

    /// Passes a signal on to the command.
    pub(crate) fn forward(&mut self, signal: Signal) {
        self.request(signal.as_raw() as u8);
    }

    /// Sends SIGTERM to the command and its descendants.
    pub(crate) fn terminate(&mut self) {
        self.request(TERMINATE_ALL);
    }

    /// Sends SIGKILL to the command and its descendants.
    pub(crate) fn kill(&mut self) {
        self.requests = None;
    }

    fn request(&mut self, request: u8) {
        if let Some(requests) = &mut self.requests {
            // This fails only if the supervisor has ended, which `wait` reports.
            let _ = requests.write_all(&[request]);
        }
    }

    /// Waits until the command has ended, and returns its exit code. Cancel safe.
    pub(crate) async fn wait(&mut self) -> io::Result<i32> {
        let status = loop {
            if let Some(status) = self.supervisor.try_wait()? {
                break status;
            }
            self.child_exits.recv().await;
        };
        if let Some(code) = status.code() {
            return Ok(code);
        }

        // A signal has killed the supervisor, so this process must kill the command.
        self.descendants.kill().await;
        Ok(exit_code_for(status.signal().unwrap_or_default()))
    }
}

/// If this process was started as a supervisor, runs the command and returns its exit code.
pub(crate) fn run_if_supervisor() -> Option<Result<i32, CliError>> {
    let mut arguments = std::env::args_os();
    if arguments.next()? != PROGRAM_NAME {
        return None;
    }
    let requests = arguments.next()?;
    let program = arguments.next()?;
    let mut command = Command::new(program);
    command.args(arguments);

    let run = || {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(supervise(File::open(requests)?, command))
    };
    Some(run())
}

/// Runs `command`, obeys the requests of `lock with` until the command ends, and returns its exit
/// code.
async fn supervise(requests: File, mut command: Command) -> Result<i32, CliError> {
    let mut requests = pipe::Receiver::from_file(requests)?;
    let mut signals = Signals::new()?;
    let mut child_exits = signal(SignalKind::child())?;
    let descendants = Descendants::track()?;
    let child =
        command.spawn().with_context(|| format!("cannot run {:?}", command.get_program()))?;
    let pid = Pid::from_child(&child);

    let mut is_signalled = false;
    let mut is_closed = false;
    let status = loop {
        let request = tokio::select! {
            biased;
            request = requests.read_u8(), if !is_closed => request,
            _ = child_exits.recv() => match reap(pid) {
                Some(status) => break status,
                None => continue,
            },
        };
        is_signalled = true;
        match request {
            Ok(TERMINATE_ALL) => {
                // Without `/proc` no descendant is found, not even the command.
                if !descendants.signal(Signal::TERM) {
                    let _ = kill_process(pid, Signal::TERM);
                }
            }
            Ok(number) => forward(number, pid, &mut signals).await,
            // The pipe is closed: `lock with` has died, or wants the command killed.
            Err(_) => {
                is_closed = true;
                let _ = kill_process(pid, Signal::KILL);
                descendants.kill().await;
            }
        }
    };

    // A command that ends by itself may leave a daemon on purpose. A shell that is ended by a
    // signal leaves the program that it was waiting for.
    if is_signalled || status.signaled() || signals.next().now_or_never().is_some() {
        descendants.signal(Signal::TERM);
        tokio::select! {
            _ = timeout(LEFTOVER_GRACE, descendants.wait()) => {}
            // A closed pipe ends the grace period early.
            () = async { while requests.read_u8().await.is_ok() {} } => {}
        }
        descendants.kill().await;
    }

    let code_for_signal = || exit_code_for(status.terminating_signal().unwrap_or_default());
    Ok(status.exit_status().unwrap_or_else(code_for_signal))
}

/// Sends a signal to the command, unless the terminal has already done so.
async fn forward(number: u8, command: Pid, signals: &mut Signals) {
    let Some(signal) = Signal::from_named_raw(number.into()) else { return };
    // Ctrl-C and Ctrl-\ reach the whole process group, including this process. Many programs take
    // a second one as the order to skip their cleanup.
    let is_delivered = matches!(signal, Signal::INT | Signal::QUIT)
        && timeout(GROUP_SIGNAL_DELAY, signals.next_of(&[signal])).await.is_ok()
        && getpgid(Some(command)) == Ok(getpgrp());
    if !is_delivered {
        let _ = kill_process(command, signal);
    }
}

/// Reaps the children that have ended, and returns the status of `command` if it is one of them.
fn reap(command: Pid) -> Option<WaitStatus> {
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        if pid == command {
            return Some(status);
        }
    }
    None
}

/// The processes that this process starts from now on, and those that they start.
struct Descendants {
    /// The children that a shell had started before it replaced itself with this program.
    unrelated: Vec<Pid>,
}

impl Descendants {
    /// Makes this process the parent of its orphaned descendants, so that none escapes.
    fn track() -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        rustix::process::set_child_subreaper(Some(getpid()))?;
        let all = Self { unrelated: Vec::new() };
        Ok(Self { unrelated: all.running() })
    }

    /// Lists those that have not ended, parents first.
    fn running(&self) -> Vec<Pid> {
        let mut children = BTreeMap::<i32, Vec<_>>::new();
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        for (parent, pid) in entries.filter_map(|entry| read_running_process(&entry)) {
            children.entry(parent).or_default().push(pid);
        }

        let mut found = Vec::new();
        let mut parents = vec![getpid()];
        while let Some(parent) = parents.pop() {
            let mut next = children.remove(&parent.as_raw_pid()).unwrap_or_default();
            next.retain(|pid| !self.unrelated.contains(pid));
            found.extend(&next);
            parents.extend(next);
        }
        found
    }

    /// Sends a signal to each, and returns whether there was any.
    fn signal(&self, signal: Signal) -> bool {
        let running = self.running();
        for pid in &running {
            let _ = kill_process(*pid, signal);
        }
        !running.is_empty()
    }

    async fn wait(&self) {
        while !self.running().is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Kills them all, including those started meanwhile. Waits for those that it may not kill.
    async fn kill(&self) {
        // A process that ends during a pass over `/proc` can hide its children from that pass.
        while self.signal(Signal::KILL) || self.signal(Signal::KILL) {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the parent and the id of the process behind an entry of `/proc`, unless it has ended.
fn read_running_process(entry: &fs::DirEntry) -> Option<(i32, Pid)> {
    let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
    let stat = fs::read(entry.path().join("stat")).ok()?;
    // The fields follow the program's name, which is in parentheses and may contain any byte.
    let fields = str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
    let fields: Vec<_> = fields.split_whitespace().collect();
    let state = *fields.first()?;
    let parent = fields.get(1)?;
    let threads = *fields.get(17)?;

    // A zombie with further threads is a process whose main thread alone has ended.
    if state == "Z" && threads == "1" {
        return None;
    }
    Some((parent.parse().ok()?, pid))
}
