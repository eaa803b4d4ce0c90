//! `synod shell`: runs the commands of a store from a prompt or a script.

use std::{
    io::{BufRead, IsTerminal, Read},
    ops::ControlFlow::{self, Break, Continue},
    time::{Duration, Instant},
};

use anyhow::Context;
use clap::{CommandFactory, Parser};
use rustyline::error::ReadlineError;
use tokio::signal::{ctrl_c, unix};

use crate::{
    cli::{self, Format, KvCommand, Servers, StoreKind},
    failure::{Exit, Failure},
    kv,
    line_editor::{LineEditor, add_line, split},
    status,
    store::{Client, Site},
    txn,
};

/// How long `status` waits for a node.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest command of a script: enough for the largest value, quoted.
const COMMAND_BYTES: usize = 4 << 20;

#[derive(Parser)]
#[command(multicall = true, disable_help_flag = true, help_template = "{subcommands}")]
enum Line {
    #[command(flatten)]
    Keys(KvCommand),
    /// Run a transaction: txn 'if lock absent' 'put lock mine' 'get queue'.
    Txn {
        /// The steps, as for `synod txn run`.
        steps: Vec<String>,
    },
    /// Show the state of the nodes.
    Status,
    /// Turn the display of each command's duration on or off.
    Timing,
    /// Change the output format.
    Output { format: Format },
    /// Leave the shell, as Ctrl-D does.
    #[command(alias = "exit")]
    Quit,
}

/// Runs the shell. A script fails with its first failed command, a prompt only with its terminal.
pub(crate) async fn run(
    flags: &cli::Shell,
    servers: &Servers,
    (store, format): (StoreKind, Format),
) -> Result<(), Failure> {
    let (site, budget) = (Site::of(store, servers)?, servers.budget());
    let mut shell = Shell { client: site.client(budget), site, budget, format, is_timing: false };
    let result = match std::io::stdin().is_terminal() {
        true => shell.prompt(flags).await,
        false => tokio::select! {
            result = shell.script(flags.keep_going) => result,
            _ = ctrl_c() => return Err(interrupted()),
        },
    };
    shell.client.farewell().await;
    result
}

fn interrupted() -> Failure {
    Failure::new(Exit::Unknown, "interrupted: the outcome of the running command is unknown")
}

/// Waits for input on another thread, so that the client's background tasks keep running.
async fn blocking<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(read).await.expect("reading does not panic")
}

/// Reads lines from standard input until they form a command. Returns no text at the end.
fn read_command() -> Result<String, Failure> {
    let (mut text, mut input) = (String::new(), std::io::stdin().lock().take(COMMAND_BYTES as u64));
    let mut pending = String::new();
    // Exit code 6 would deny the commands that have already run.
    while let length @ 1.. = input.read_line(&mut text).map_err(Failure::usage)?
        && add_line(&mut pending, &text[text.len() - length..]).is_none()
    {}
    match text.len() < COMMAND_BYTES {
        true => Ok(text),
        false => Err(Failure::usage(format!("a command exceeds {COMMAND_BYTES} bytes"))),
    }
}

struct Shell {
    site: Site,
    budget: Duration,
    client: Client,
    format: Format,
    is_timing: bool,
}

impl Shell {
    async fn prompt(&mut self, flags: &cli::Shell) -> Result<(), Failure> {
        eprintln!("synod {}, at {}; help lists the commands", env!("CARGO_PKG_VERSION"), self.site);
        let mut commands = Line::command();
        commands.build();
        let names = commands.get_subcommands().map(|it| it.get_name().to_owned()).collect();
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
                    Err(failure) => failure.tell(),
                },
                _ = ctrl_c() => {
                    // The old session may still have a request in flight.
                    self.client = self.site.client(self.budget);
                    interrupted().tell();
                }
            }
        }
    }

    async fn script(&mut self, keep_going: bool) -> Result<(), Failure> {
        let (mut line, mut result) = (1, Ok(()));
        while result.is_ok() || keep_going {
            let text = blocking(read_command).await?;
            match self.execute_all(&text).await {
                Ok(Continue(())) if !text.is_empty() => {}
                Ok(_) => break,
                Err(failure) if failure.why.is_empty() => return Err(failure),
                Err(Failure { exit, why }) => {
                    Failure::new(exit, format!("line {line}: {why}")).tell();
                    result = result.and(Err(Failure::told(exit)));
                }
            }
            line += text.lines().count();
        }
        result
    }

    /// Executes the commands in `text`, up to the first failure or `quit`.
    async fn execute_all(&mut self, text: &str) -> Result<ControlFlow<()>, Failure> {
        for words in split(text).ok_or_else(|| Failure::usage("a quote is not closed"))? {
            let start = Instant::now();
            match Line::try_parse_from(words) {
                Ok(Line::Quit) => return Ok(Break(())),
                Ok(Line::Timing) => self.is_timing = !self.is_timing,
                Ok(Line::Output { format }) => self.format = format,
                Ok(Line::Status) => status::of(&self.site, STATUS_TIMEOUT, self.format).await?,
                Ok(Line::Keys(it)) => kv::execute(it, None, &mut self.client, self.format).await?,
                Ok(Line::Txn { steps }) => {
                    txn::perform(self.client.sharded()?, &steps.join("\n"), self.format).await?;
                }
                Err(help) if !help.use_stderr() => eprintln!("{}", help.to_string().trim_end()),
                Err(error) => {
                    let text = error.to_string();
                    let first = text.split("\n\n").next().unwrap_or_default();
                    let why = Vec::from_iter(first.split_whitespace().skip(1)).join(" ");
                    return Err(Failure::usage(format!("{why}; help lists the commands")));
                }
            }
            if self.is_timing {
                eprintln!("{:.1} ms", start.elapsed().as_secs_f64() * 1e3);
            }
        }
        Ok(Continue(()))
    }
}
