//! `synod shell`: runs the commands of a store from a prompt or a script.
//!
//! Keys and transactions go through one client, which keeps its session and connections. Any other
//! command runs as a child process with the shell's address. It then behaves as on the command line:
//! `lock with`, for one, handles signals, reaps orphaned processes and exits with its command's code.

mod commands;

use std::{
    io::{self, BufRead, IsTerminal, Read},
    ops::ControlFlow::{self, Break, Continue},
    path::PathBuf,
    process::{ExitStatus, Stdio},
    time::{Duration, Instant},
};

use anyhow::Context;
use clap::Parser;
use commands::{Action, Builtin, Commands};
use rustyline::error::ReadlineError;
use tokio::{
    signal::{ctrl_c, unix},
    task::{JoinHandle, spawn_blocking},
};

use crate::{
    commands::{kv, txn},
    endpoints::Endpoints,
    error::{CliError, Exit},
    flags::{ClientFlags, Format, SHELL_CLUSTER},
    line_editor::LineEditor,
    store::{Client, Need, StoreAddr},
    supervisor,
    words::{Splitter, split_commands},
};

/// The size limit for a command in a script: enough for the largest value, quoted.
const MAX_COMMAND_BYTES: usize = 4 << 20;

/// The flags of `synod shell`.
#[derive(Parser, Clone, Debug)]
pub(crate) struct ShellFlags {
    /// Save the command history in this file; /dev/null disables it. The default is synod/history
    /// in $XDG_STATE_HOME or ~/.local/state.
    #[arg(long, env = "SYNOD_HISTORY_FILE", value_name = "FILE")]
    history_file: Option<PathBuf>,
    /// Continue a script after a failed command. The first failure sets the exit code.
    #[arg(long)]
    keep_going: bool,
    #[command(flatten)]
    client: ClientFlags,
}

/// Runs the commands of `program`. A script fails at its first failed command; an interactive session
/// fails only on terminal errors.
pub(crate) async fn run(
    flags: &ShellFlags,
    program: clap::Command,
    format: Format,
) -> Result<(), CliError> {
    if flags.history_file.as_ref().is_some_and(|path| path.as_os_str() == "-") {
        return Err(CliError::usage("--history-file is read too: name a file, or /dev/null"));
    }

    let store_addr = StoreAddr::find(&flags.client, Need::Any).await?;
    let mut shell = Shell {
        commands: Commands::of(program, &store_addr),
        addr: all_addresses(flags.client.endpoints(), &store_addr),
        store_addr,
        timeout: flags.client.timeout,
        client: None,
        child: None,
        format,
        is_timing: false,
    };

    let result = if io::stdin().is_terminal() {
        shell.run_interactive(flags).await
    } else {
        tokio::select! {
            result = shell.run_script(flags.keep_going) => result,
            _ = ctrl_c() => return Err(interrupted()),
        }
    };
    if let Some(client) = shell.client {
        client.drain().await;
    }
    result
}

/// Returns an `--addr` that still works after the given node has failed or was removed.
fn all_addresses(given: Endpoints, store_addr: &StoreAddr) -> String {
    match given {
        Endpoints::Nodes(nodes) => nodes.to_string(),
        Endpoints::Seeds(seeds) => {
            let addrs = seeds.into_iter().chain(store_addr.nodes().0.into_values());
            let mut addrs: Vec<_> = addrs.map(|addr| addr.to_string()).collect();
            addrs.sort();
            addrs.dedup();
            addrs.join(",")
        }
    }
}

fn interrupted() -> CliError {
    CliError::new(Exit::Unknown, "interrupted: the outcome of the running command is unknown")
}

/// Waits for input on another thread, so that the client's background tasks keep running.
async fn blocking<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> T {
    spawn_blocking(read).await.expect("reading does not panic")
}

/// Reads lines from standard input until they form a command. Returns an empty string at end of
/// input.
fn read_command() -> Result<String, CliError> {
    let mut text = String::new();
    let mut input = io::stdin().lock().take(MAX_COMMAND_BYTES as u64);
    let mut splitter = Splitter::default();
    loop {
        let line_start = text.len();
        // An I/O error would exit with 6 (not applied), although earlier commands were applied.
        // Report a usage error instead.
        let length = input.read_line(&mut text).map_err(|error| {
            CliError::usage(format!("{error}: a script is text, so name binary keys with --base64"))
        })?;
        if length == 0 || splitter.add_line(&text[line_start..]) {
            break;
        }
    }

    if text.len() >= MAX_COMMAND_BYTES {
        return Err(CliError::usage(format!("a command exceeds {MAX_COMMAND_BYTES} bytes")));
    }
    Ok(text)
}

struct Shell {
    commands: Commands,
    /// The `--addr` of child processes.
    addr: String,
    store_addr: StoreAddr,
    timeout: Duration,
    /// Created on first use, since a lock service has none.
    client: Option<Client>,
    /// Waits for the child process, while one runs.
    child: Option<JoinHandle<io::Result<ExitStatus>>>,
    format: Format,
    is_timing: bool,
}

impl Shell {
    async fn run_interactive(&mut self, flags: &ShellFlags) -> Result<(), CliError> {
        eprintln!(
            "synod {}, at {}; help lists the commands",
            env!("CARGO_PKG_VERSION"),
            self.store_addr
        );
        let mut editor = LineEditor::open(flags.history_file.clone(), self.commands.names())
            .context("cannot use this terminal")?;
        // From here on SIGINT does not end the process, not even between two commands.
        let _handler = unix::signal(unix::SignalKind::interrupt())?;

        loop {
            // The editor moves to the thread that reads, and comes back with the text.
            let text;
            (text, editor) = blocking(move || (editor.read(), editor)).await;
            let text = match text {
                Err(ReadlineError::Interrupted | ReadlineError::Signal(_)) => continue,
                Err(ReadlineError::Eof) => return Ok(()),
                text => text.context("cannot read from the terminal")?,
            };

            tokio::select! {
                result = self.execute_all(&text) => match result {
                    Ok(Continue(())) => {}
                    Ok(Break(())) => return Ok(()),
                    Err(error) => error.report(),
                },
                _ = ctrl_c() => {
                    // The old session may still have a request in flight.
                    self.client = None;
                    // The terminal has interrupted the child too, which may have to release a lock.
                    if let Some(child) = self.child.take() {
                        let _ = child.await;
                    }
                    interrupted().report();
                }
            }
        }
    }

    async fn run_script(&mut self, keep_going: bool) -> Result<(), CliError> {
        let mut line = 1;
        let mut result = Ok(());
        while result.is_ok() || keep_going {
            let text = blocking(read_command).await?;
            match self.execute_all(&text).await {
                Ok(Continue(())) if !text.is_empty() => {}
                // `quit`, or the end of the input.
                Ok(_) => break,
                // The output pipe is closed. This ends even a --keep-going script.
                Err(error) if error.exit == Exit::Ok => {
                    if blocking(read_command).await?.is_empty() {
                        break;
                    }
                    let message = format!("standard output is closed: stopped after line {line}");
                    return Err(CliError::new(Exit::Unknown, message));
                }
                Err(CliError { exit, message }) => {
                    CliError::new(exit, format!("line {line}: {message}")).report();
                    if result.is_ok() {
                        result = Err(CliError::silent(exit));
                    }
                }
            }
            line += text.lines().count();
        }
        result
    }

    /// Executes the commands in `text`, up to the first failure or `quit`.
    async fn execute_all(&mut self, text: &str) -> Result<ControlFlow<()>, CliError> {
        for words in split_commands(text).map_err(CliError::usage)? {
            let start = Instant::now();
            match self.commands.parse(&words, self.format)? {
                Action::Builtin(Builtin::Quit) => return Ok(Break(())),
                Action::Builtin(Builtin::Timing) => self.is_timing = !self.is_timing,
                Action::Builtin(Builtin::Output { format }) => self.format = format,
                Action::KeyValue(command, format) => {
                    let store_addr = self.store_addr.clone();
                    let timeout = self.timeout;
                    kv::execute(command, self.client()?, &store_addr, timeout, format).await?;
                }
                Action::Txn(steps) => {
                    let format = self.format;
                    txn::execute(self.client()?, &steps, format).await?;
                }
                Action::Program(arguments) => self.run_program(&arguments).await?,
                Action::Help(text) => eprintln!("{}", text.trim_end()),
            }
            if self.is_timing {
                eprintln!("{:.1} ms", start.elapsed().as_secs_f64() * 1e3);
            }
        }
        Ok(Continue(()))
    }

    fn client(&mut self) -> Result<&mut Client, CliError> {
        let client = match self.client.take() {
            Some(client) => client,
            None => self.store_addr.client(self.timeout)?,
        };
        Ok(self.client.insert(client))
    }

    /// Runs `synod` with the shell's settings, which flags among `arguments` override.
    async fn run_program(&mut self, arguments: &[String]) -> Result<(), CliError> {
        let is_interactive = io::stdin().is_terminal();
        let mut command = supervisor::this_program()?;
        command
            .args(arguments)
            .env("SYNOD_ADDR", &self.addr)
            .env("SYNOD_TIMEOUT", humantime::format_duration(self.timeout).to_string())
            // The child must not read the rest of a script.
            .stdin(if is_interactive { Stdio::inherit() } else { Stdio::null() });
        if let Some(cluster) = self.store_addr.identity().cluster() {
            command.env(SHELL_CLUSTER, format!("{cluster} {}", self.addr));
        }
        let mut child = command.spawn().context("not applied: cannot start a process")?;

        // Ctrl-C drops this future. `self.child` then lets the shell still wait for the child.
        let status = self.child.insert(spawn_blocking(move || child.wait())).await;
        self.child = None;
        let code = match status.expect("waiting does not panic")?.code() {
            Some(0) => return Ok(()),
            Some(code) => code,
            None => return Err(interrupted()),
        };

        // The child has reported the cause. A script adds the line.
        Err(if is_interactive {
            CliError::silent(exit_for(code))
        } else {
            CliError::new(exit_for(code), format!("the command exited with {code}"))
        })
    }
}

/// Returns the exit code of a script in which a child has failed with `code`.
fn exit_for(code: i32) -> Exit {
    use Exit::{CheckFailed, Environment, NotFound, Refused, Storage, Unknown, Usage};
    let known = [CheckFailed, Usage, NotFound, Refused, Environment, Storage];
    known.into_iter().find(|exit| *exit as i32 == code).unwrap_or(Unknown)
}

pub(crate) const HELP: &str = "\
Examples:
  synod shell                 help lists the commands, Tab completes, Ctrl-D exits
  synod shell < script        run one command per line, up to the first failure

The shell has every client command, without `synod` and --addr: `status`, `node list`. A transaction
needs no `run`: txn 'if lock absent' 'put lock mine'.

A word is stored as you type it: put j {\"a\":1}. To include spaces or line ends, put the whole word
in single quotes, or in double quotes, between which \\\" and \\\\ stand for \" and \\.

A lone \\ at the end of a line continues the command. A line that begins with # is a comment, and one
that begins with a space is not saved in the history.";
