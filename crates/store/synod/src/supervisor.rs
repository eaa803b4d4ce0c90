//! Runs the command of `synod lock with` so that it outlives neither that process nor its lease.
//!
//! A process cannot react to SIGKILL. So `lock with` starts a second copy of the program, the
//! *supervisor*, which starts the command and reads requests from a pipe. When the pipe closes, the
//! supervisor kills the command and all its descendants. If the supervisor dies instead, `lock
//! with` kills them. Nor can a paused process react, so the supervisor also kills them at the latest
//! deadline that it was told.
//!
//! All stay in the caller's process group, so the command can use the terminal. Descendants are
//! found in `/proc`, which needs Linux. Elsewhere only the command itself is stopped.

mod request;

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
    pin::pin,
    process::{Child, Command},
    task::Poll,
    time::Duration,
};

use anyhow::Context;
use futures_util::FutureExt;
use rustix::{
    io::{FdFlags, fcntl_setfd, ioctl_fionbio},
    process::{Pid, Signal, WaitOptions, WaitStatus, getpgid, getpgrp, getpid, kill_process, wait},
};
use tokio::{
    runtime::Builder,
    signal::unix::{self, SignalKind, signal},
    time::{Instant, sleep, timeout},
};

use crate::error::CliError;
pub(crate) use request::Leftovers;
use request::{Request, Requests, Stop};

/// The program name under which the binary acts as the supervisor. It does not contain `synod`, so
/// that killing processes by that name leaves the supervisor to stop the command.
const PROGRAM_NAME: &str = "lock-supervisor";
/// The signals that are passed on to the command.
const FORWARDED: [Signal; 7] = {
    use Signal as S;
    [S::HUP, S::INT, S::QUIT, S::TERM, S::USR1, S::USR2, S::ALARM]
};
/// The time after which the supervisor says that it waits for the processes that a command has left.
const LEFTOVER_NOTICE_DELAY: Duration = Duration::from_secs(1);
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
    /// The latest deadline that the supervisor was told.
    deadline: Instant,
}

impl SupervisedCommand {
    /// Starts `command`, which is a program and its arguments, with these additional variables. It is
    /// killed at `deadline`, unless that is [moved](Self::set_deadline).
    pub(crate) fn start(
        command: &[String],
        variables: &[(&str, String)],
        deadline: Instant,
        leftovers: Leftovers,
    ) -> io::Result<Self> {
        let child_exits = signal(SignalKind::child())?;
        let descendants = Descendants::track()?;
        let (reader, mut requests) = io::pipe()?;
        requests.write_all(&Request::deadline(deadline).encode())?;
        if leftovers == Leftovers::Ignore {
            requests.write_all(&Request::IgnoreLeftovers.encode())?;
        }
        // A paused supervisor must not block this process.
        ioctl_fionbio(&requests, true)?;
        // The supervisor inherits the pipe as an additional descriptor: the standard ones belong to
        // the command.
        fcntl_setfd(&reader, FdFlags::empty())?;
        let supervisor = this_program()?
            .arg0(PROGRAM_NAME)
            .arg(format!("/dev/fd/{}", reader.as_raw_fd()))
            .args(command)
            .envs(variables.iter().cloned())
            .spawn()?;
        Ok(Self { supervisor, requests: Some(requests), child_exits, descendants, deadline })
    }

    /// Moves the time at which the command and its descendants are killed.
    pub(crate) fn set_deadline(&mut self, deadline: Instant) {
        if std::mem::replace(&mut self.deadline, deadline) != deadline {
            self.request(Request::deadline(deadline));
        }
    }

    /// Passes a signal on to the command.
    pub(crate) fn forward(&mut self, signal: Signal) {
        self.request(Request::Stop(Stop::Forward(signal)));
    }

    /// Sends SIGTERM to the command and its descendants.
    pub(crate) fn terminate(&mut self) {
        self.request(Request::Stop(Stop::TerminateAll));
    }

    /// Sends SIGKILL to the command and its descendants.
    pub(crate) fn kill(&mut self) {
        self.requests = None;
        // The supervisor may be paused.
        self.descendants.signal(Signal::KILL);
    }

    fn request(&mut self, request: Request) {
        if let Some(requests) = &mut self.requests {
            // This fails only if the supervisor has ended, which `wait` reports, or has long been paused.
            let _ = requests.write_all(&request.encode());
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
    let mut requests = Requests::new(requests)?;
    let mut signals = Signals::new()?;
    // Ctrl-Z stops the command, and must leave this process awake to kill it at the deadline.
    let _stops = signal(SignalKind::from_raw(Signal::TSTP.as_raw()))?;
    let mut child_exits = signal(SignalKind::child())?;
    let descendants = Descendants::track()?;
    if requests.is_past_first_deadline().await {
        return Ok(exit_code_for(Signal::KILL.as_raw()));
    }
    let child =
        command.spawn().with_context(|| format!("cannot run {:?}", command.get_program()))?;
    let pid = Pid::from_child(&child);

    let mut is_signalled = false;
    let mut is_killed = false;
    let status = loop {
        let stop = tokio::select! {
            biased;
            stop = requests.next_stop(), if !is_killed => stop,
            _ = child_exits.recv() => match reap(pid) {
                Some(status) => break status,
                None => continue,
            },
        };
        is_signalled = true;
        match stop {
            Stop::Forward(signal) => forward(signal, pid, &mut signals).await,
            Stop::TerminateAll => {
                // Without `/proc` no descendant is found, not even the command.
                if !descendants.signal(Signal::TERM) {
                    let _ = kill_process(pid, Signal::TERM);
                }
            }
            Stop::KillAll => {
                is_killed = true;
                let _ = kill_process(pid, Signal::KILL);
                descendants.kill().await;
            }
        }
    };
    let code_for_signal = || exit_code_for(status.terminating_signal().unwrap_or_default());
    let mut code = status.exit_status().unwrap_or_else(code_for_signal);

    // A command that ends by itself may leave work in the background, which needs the lock too. A shell
    // that is ended by a signal leaves the program that it was waiting for.
    if !is_signalled && !status.signaled() && signals.next().now_or_never().is_none() {
        if requests.leftovers() == Leftovers::Ignore {
            return Ok(code);
        }
        let stop = tokio::select! {
            biased;
            () = await_leftovers(&descendants, &mut child_exits) => return Ok(code),
            stop = requests.next_stop() => stop,
        };
        is_killed = stop == Stop::KillAll;
        code = exit_code_for(stop.signal().as_raw());
    }

    if !is_killed {
        descendants.signal(Signal::TERM);
        tokio::select! {
            _ = timeout(LEFTOVER_GRACE, descendants.wait()) => {}
            () = async { while requests.next_stop().await != Stop::KillAll {} } => {}
        }
    }
    descendants.kill().await;
    Ok(code)
}

/// Waits until all descendants have ended. The last of them is a child of this process.
async fn await_leftovers(descendants: &Descendants, child_exits: &mut unix::Signal) {
    let mut all_ended = pin!(async {
        // A process that ends during a pass over `/proc` can hide its children from that pass.
        while !descendants.running().is_empty() || !descendants.running().is_empty() {
            child_exits.recv().await;
            while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
        }
    });
    if timeout(LEFTOVER_NOTICE_DELAY, &mut all_ended).await.is_err() {
        eprintln!(
            "synod: the command has ended, and the lock is held until the processes that it has left \
             end too; for a daemon, use --leave-running"
        );
        all_ended.await;
    }
}

/// Sends a signal to the command, unless the terminal has already done so.
async fn forward(signal: Signal, command: Pid, signals: &mut Signals) {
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
