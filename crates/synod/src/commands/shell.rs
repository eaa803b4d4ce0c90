//! `synod shell`: runs the commands of a store from a prompt or a script.

use std::{
    io::{BufRead, IsTerminal, Read},
    ops::ControlFlow::{self, Break, Continue},
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::Context;
use clap::{Command, CommandFactory, FromArgMatches, Parser, builder::FalseyValueParser};
use rustyline::error::ReadlineError;
use tokio::signal::{ctrl_c, unix};

use crate::{
    commands::{
        kv::{self, KvCommand},
        status, txn,
    },
    error::{CliError, Exit},
    flags::{ClientFlags, Format},
    line_editor::{LineEditor, add_line, split_commands},
    store::{Client, Need, StoreAddr},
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
    #[arg(long, env = "SYNOD_KEEP_GOING", value_parser = FalseyValueParser::new())]
    keep_going: bool,
    #[command(flatten)]
    client: ClientFlags,
}

// The commands at the prompt. A doc comment here would become help text.
#[derive(Parser)]
#[command(multicall = true, disable_help_flag = true, help_template = "{subcommands}")]
enum ShellCommand {
    #[command(flatten)]
    KeyValue(KvCommand),
    /// Run a transaction: txn 'if lock absent' 'put lock mine' 'get queue'.
    Txn {
        /// Run these steps, as in `synod txn run`.
        steps: Vec<String>,
    },
    /// Show the state of the nodes.
    Status,
    /// Turn the display of each command's duration on or off.
    Timing,
    /// Change the output format.
    Output { format: Format },
    /// Exit the shell, as Ctrl-D does.
    #[command(alias = "exit")]
    Quit,
}

/// Builds the commands, and hides those that `store` lacks from help and completion.
fn commands_of(store: &StoreAddr) -> Command {
    let lacking: &[_] = match store {
        StoreAddr::Kv { .. } => &["txn"],
        StoreAddr::Pb { .. } => &["txn", "cas", "mget", "mset", "scan"],
        StoreAddr::Shard { .. } | StoreAddr::Cluster { .. } | StoreAddr::Locks { .. } => &[],
    };
    ShellCommand::command().mut_subcommands(|command| {
        let is_lacking = lacking.contains(&command.get_name());
        command.hide(is_lacking)
    })
}

/// Runs the shell. A script fails at its first failed command; an interactive session fails only on
/// terminal errors.
pub(crate) async fn run(flags: &ShellFlags, format: Format) -> Result<(), CliError> {
    if flags.history_file.as_ref().is_some_and(|path| path.as_os_str() == "-") {
        return Err(CliError::usage("--history-file is read too: name a file, or /dev/null"));
    }
    let store_addr = StoreAddr::find(&flags.client, Need::Any).await?;
    let timeout = flags.client.timeout;
    let client = store_addr.client(timeout)?;
    let commands = commands_of(&store_addr);
    let mut shell = Shell { commands, client, store_addr, timeout, format, is_timing: false };
    let result = match std::io::stdin().is_terminal() {
        true => shell.run_interactive(flags).await,
        false => tokio::select! {
            result = shell.run_script(flags.keep_going) => result,
            _ = ctrl_c() => return Err(interrupted()),
        },
    };
    shell.client.drain().await;
    result
}

fn interrupted() -> CliError {
    CliError::new(Exit::Unknown, "interrupted: the outcome of the running command is unknown")
}

/// Waits for input on another thread, so that the client's background tasks keep running.
async fn blocking<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(read).await.expect("reading does not panic")
}

/// Reads lines from standard input until they form a command. Returns an empty string at end of
/// input.
fn read_command() -> Result<String, CliError> {
    let mut text = String::new();
    let mut input = std::io::stdin().lock().take(MAX_COMMAND_BYTES as u64);
    let mut pending = String::new();
    loop {
        let line_start = text.len();
        // An I/O error would exit with 6 (not applied), although earlier commands were applied.
        // Report a usage error instead.
        let length = input.read_line(&mut text).map_err(|error| {
            CliError::usage(format!("{error}: a script is text, so name binary keys with --base64"))
        })?;
        if length == 0 || add_line(&mut pending, &text[line_start..]).is_some() {
            break;
        }
    }
    match text.len() < MAX_COMMAND_BYTES {
        true => Ok(text),
        false => Err(CliError::usage(format!("a command exceeds {MAX_COMMAND_BYTES} bytes"))),
    }
}

struct Shell {
    commands: Command,
    store_addr: StoreAddr,
    timeout: Duration,
    client: Client,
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
        let mut commands = self.commands.clone();
        commands.build();
        let offered = commands.get_subcommands().filter(|command| !command.is_hide_set());
        let names = offered.map(|command| command.get_name().to_owned()).collect();
        let editor = LineEditor::open(flags.history_file.clone(), names);
        let mut editor = editor.context("cannot use this terminal")?;
        // From here on SIGINT does not end the process, not even between two commands.
        let _handler = unix::signal(unix::SignalKind::interrupt())?;
        loop {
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
                    self.client = self.store_addr.client(self.timeout)?;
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
                    result = result.and(Err(CliError::silent(exit)));
                }
            }
            line += text.lines().count();
        }
        result
    }

    /// Executes the commands in `text`, up to the first failure or `quit`.
    async fn execute_all(&mut self, text: &str) -> Result<ControlFlow<()>, CliError> {
        for words in split_commands(text).ok_or_else(|| CliError::usage("a quote is not closed"))? {
            let start = Instant::now();
            let matches = self.commands.try_get_matches_from_mut(words);
            match matches.and_then(|matches| ShellCommand::from_arg_matches(&matches)) {
                Ok(ShellCommand::Quit) => return Ok(Break(())),
                Ok(ShellCommand::Timing) => self.is_timing = !self.is_timing,
                Ok(ShellCommand::Output { format }) => self.format = format,
                Ok(ShellCommand::Status) => {
                    status::inspect(&self.store_addr, self.timeout).await?.print(self.format)?
                }
                Ok(ShellCommand::KeyValue(command)) => {
                    let Self { client, store_addr, timeout, format, .. } = self;
                    kv::execute(command, client, store_addr, *timeout, *format).await?
                }
                Ok(ShellCommand::Txn { steps }) => {
                    txn::execute(self.client.txn_client()?, &steps.join("\n"), self.format).await?;
                }
                Err(help) if !help.use_stderr() => eprintln!("{}", help.to_string().trim_end()),
                Err(error) => {
                    // Reduce the clap error to its first paragraph, without the "error:" prefix.
                    let text = error.to_string();
                    let first = text.split("\n\n").next().unwrap_or_default();
                    let message = Vec::from_iter(first.split_whitespace().skip(1)).join(" ");
                    return Err(CliError::usage(format!("{message}; help lists the commands")));
                }
            }
            if self.is_timing {
                eprintln!("{:.1} ms", start.elapsed().as_secs_f64() * 1e3);
            }
        }
        Ok(Continue(()))
    }
}

pub(crate) const HELP: &str = "\
Examples:
  synod shell                          help lists the commands, Tab completes, Ctrl-D exits
  synod shell < script                 run one command per line, up to the first failure

Quotes, backslashes and # work as in a POSIX shell. A line that begins with a space is not saved in
the history.";
