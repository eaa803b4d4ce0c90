//! Runs child processes, with limits on their time, and captures their output.

use std::{
    io::Read,
    os::unix::process::{CommandExt, ExitStatusExt},
    path::Path,
    process::{Child, Command, ExitStatus, Stdio},
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process_group, setrlimit};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGXCPU};

/// The time between two checks whether a child has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The soft limit of open files for child processes. Some versions of macOS refuse more.
const OPEN_FILES: u64 = 10_240;

/// How much of the end of a program's output is kept, at least. A wrong layer may print for ever.
const MAX_OUTPUT_BYTES: usize = 64 << 20;

static IS_INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Lets a signal such as Ctrl-C kill the programs of [`run_until`] instead of this one. They have
/// process groups of their own, so the signal does not reach them.
pub(crate) fn catch_interrupt() -> Result<()> {
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, IS_INTERRUPTED.clone())?;
    }
    Ok(())
}

pub(crate) fn is_interrupted() -> bool {
    IS_INTERRUPTED.load(Relaxed)
}

/// Raises the limit of open files that children inherit, as far as the system allows.
pub(crate) fn raise_open_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let current = current.map(|limit| limit.max(OPEN_FILES).min(maximum.unwrap_or(u64::MAX)));
    let _ = setrlimit(Resource::Nofile, Rlimit { current, maximum });
}

/// Returns the number of files that this process may open.
pub(crate) fn open_file_limit() -> usize {
    let limit = getrlimit(Resource::Nofile).current;
    limit.and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX)
}

/// Returns a command that runs cargo in `root`.
pub(crate) fn cargo(root: &Path) -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(root);
    // `cargo run` set these for xtask. They are wrong for a nested cargo, which would build `ring`
    // and everything above it again.
    for (name, _) in std::env::vars_os() {
        let has_prefix = |prefix: &str| name.as_encoded_bytes().starts_with(prefix.as_bytes());
        if has_prefix("CARGO_MANIFEST_") || has_prefix("CARGO_PKG_") {
            cargo.env_remove(name);
        }
    }
    cargo
}

/// Returns a command without the environment variables that change tests and benchmarks.
pub(crate) fn isolated(program: &Path) -> Command {
    isolate(Command::new(program))
}

/// Like [`isolated`], for a command that exists already.
pub(crate) fn isolate(mut command: Command) -> Command {
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"SYNOD_") || name == "UPDATE_GOLDENFILES" {
            command.env_remove(name);
        }
    }
    command
}

/// Returns a command like `command`, which the system ends after it has used `cpu_time`, in whole
/// seconds. Each process that the command starts gets the same limit for itself.
///
/// Unlike a timeout, this limit does not depend on what else runs on the machine.
pub(crate) fn with_cpu_limit(command: &Command, cpu_time: Duration) -> Command {
    // Without a shell, only unsafe code could set a child's limit on macOS. The soft limit ends the
    // program with SIGXCPU, by which we recognize it. `-c 0` prevents that signal's core file.
    let seconds = cpu_time.as_secs().max(1);
    let script = format!(r#"ulimit -c 0; ulimit -S -t {seconds}; exec env "$@""#);
    let mut limited = Command::new("sh");
    limited.args(["-c", &script, "sh"]);
    if let Some(folder) = command.get_current_dir() {
        limited.current_dir(folder);
    }

    // Some shells drop a variable such as `CARGO_BIN_EXE_virtual-store`, so `env` sets the variables.
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => limited.arg([name, value].join("=".as_ref())),
            None => limited.env_remove(name),
        };
    }
    // `nice` changes nothing here. It keeps `env` from taking a path with `=` for one more variable.
    limited.args(["nice", "-n", "0"]).arg(command.get_program()).args(command.get_args());
    limited
}

/// Runs a program and returns its standard output. Fails if the program fails.
pub(crate) fn stdout(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    if !output.status.success() {
        bail!("{command:?} failed:\n{}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs a program in the foreground and returns whether it succeeded.
pub(crate) fn run_inherited(command: &mut Command) -> Result<bool> {
    Ok(command.status().with_context(|| format!("cannot run {command:?}"))?.success())
}

/// The exit status and output of a program.
#[derive(Debug)]
pub(crate) struct ProcessOutput {
    /// `None` if the program was killed at its timeout.
    pub(crate) status: Option<ExitStatus>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    pub(crate) elapsed: Duration,
}

impl ProcessOutput {
    pub(crate) fn succeeded(&self) -> bool {
        self.status.is_some_and(|status| status.success())
    }

    /// Returns whether the program has reached the limit of [`with_cpu_limit`].
    pub(crate) fn has_reached_cpu_limit(&self) -> bool {
        self.status.and_then(|status| status.signal()) == Some(SIGXCPU)
    }

    /// Returns whether the program was killed at its timeout or at its limit of CPU time.
    pub(crate) fn was_cut_off(&self) -> bool {
        self.status.is_none() || self.has_reached_cpu_limit()
    }

    /// Returns standard output followed by standard error.
    pub(crate) fn combined(&self) -> String {
        let stopped = if self.status.is_none() { "\n(killed at its timeout)\n" } else { "" };
        format!("{}{}{stopped}", self.stdout, self.stderr)
    }
}

/// Runs a program and captures its output. After `timeout`, kills it and its children.
pub(crate) fn run_with_timeout(command: &mut Command, timeout: Duration) -> Result<ProcessOutput> {
    run_until(command, |elapsed| elapsed >= timeout)
}

/// Runs a program and captures its output. Kills it and its children once `must_stop` is true of
/// its running time.
pub(crate) fn run_until(
    command: &mut Command,
    must_stop: impl Fn(Duration) -> bool,
) -> Result<ProcessOutput> {
    run_keeping(command, MAX_OUTPUT_BYTES, must_stop)
}

/// Like [`run_until`], but keeps only the end of each output: between once and twice `kept_bytes`.
pub(crate) fn run_keeping(
    command: &mut Command,
    kept_bytes: usize,
    must_stop: impl Fn(Duration) -> bool,
) -> Result<ProcessOutput> {
    let started = Instant::now();
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
    let mut child = command.spawn().with_context(|| format!("cannot run {command:?}"))?;
    let stdout = spawn_reader(child.stdout.take(), kept_bytes);
    let stderr = spawn_reader(child.stderr.take(), kept_bytes);

    let status = loop {
        if let Some(status) = child.try_wait()? {
            // A test that aborts leaves its servers running, and they may hold its pipes open.
            let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
            break Some(status);
        }
        if must_stop(started.elapsed()) || is_interrupted() {
            kill_group(&mut child)?;
            break None;
        }
        thread::sleep(POLL_INTERVAL);
    };

    let elapsed = started.elapsed();
    Ok(ProcessOutput { status, stdout: join_reader(stdout), stderr: join_reader(stderr), elapsed })
}

/// Kills the child's process group, so that no server started by a test survives.
fn kill_group(child: &mut Child) -> Result<()> {
    if kill_process_group(Pid::from_child(child), Signal::KILL).is_err() {
        child.kill()?;
    }
    child.wait()?;
    Ok(())
}

type Reader = thread::JoinHandle<String>;

fn spawn_reader(pipe: Option<impl Read + Send + 'static>, kept_bytes: usize) -> Option<Reader> {
    let mut pipe = pipe?;
    Some(thread::spawn(move || {
        let mut bytes = Vec::new();
        // After a read error, keep the output so far.
        while let Ok(count) = (&mut pipe).take(kept_bytes as u64).read_to_end(&mut bytes)
            && count == kept_bytes
        {
            bytes.drain(..bytes.len() - kept_bytes);
        }
        String::from_utf8_lossy_owned(bytes)
    }))
}

fn join_reader(reader: Option<Reader>) -> String {
    reader.and_then(|reader| reader.join().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::{process::Command, time::Duration};

    use super::{run_keeping, run_with_timeout, stdout, with_cpu_limit};

    #[test]
    fn program_with_a_cpu_limit_starts_from_any_path_and_gets_any_variable() {
        let folder = tempfile::tempdir().unwrap();
        let odd_folder = folder.path().join("label=linux");
        std::fs::create_dir(&odd_folder).unwrap();
        let program = odd_folder.join("env");
        std::os::unix::fs::symlink("/usr/bin/env", &program).unwrap();

        let mut command = Command::new(program);
        command.env("WITH-HYPHEN", "a b").env_remove("HOME");
        let printed = stdout(&mut with_cpu_limit(&command, Duration::from_secs(60))).unwrap();
        assert!(printed.lines().any(|line| line == "WITH-HYPHEN=a b"), "{printed}");
        assert!(!printed.lines().any(|line| line.starts_with("HOME=")), "{printed}");
    }

    #[test]
    fn output_and_exit_code_are_captured_although_a_child_remains() {
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 1000 & echo out; echo err >&2; exit 3"]);
        let result = run_with_timeout(&mut command, Duration::from_secs(60)).expect("sh runs");
        assert_eq!(result.status.and_then(|status| status.code()), Some(3));
        assert_eq!((result.stdout.as_str(), result.stderr.as_str()), ("out\n", "err\n"));
    }

    #[test]
    fn only_the_end_of_a_long_output_is_kept() {
        let mut command = Command::new("seq");
        let result = run_keeping(command.arg("10000"), 100, |_| false).expect("seq runs");
        assert!((100..200).contains(&result.stdout.len()), "{}", result.stdout);
        assert!(result.stdout.ends_with("9999\n10000\n"), "{}", result.stdout);
    }

    #[test]
    fn timeout_kills_program_and_children() {
        let mut command = Command::new("sh");
        // The child holds the pipe open: reading would never end if it survived.
        command.args(["-c", "sleep 1000 & sleep 1000"]);
        let result = run_with_timeout(&mut command, Duration::from_millis(20)).expect("sh runs");
        assert!(result.status.is_none() && !result.succeeded());
        assert!(result.elapsed < Duration::from_secs(100));
    }
}
