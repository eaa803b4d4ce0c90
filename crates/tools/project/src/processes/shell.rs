//! The shell, in which a user sends requests through the design's client, and kills and starts servers.

use std::{
    io::{self, IsTerminal, Write},
    sync::Arc,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use futures_util::future::BoxFuture;
use protocol::NodeId;
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{interval, timeout},
};

use super::{
    RealMachine,
    servers::{Servers, open_log_file},
    write_log_to,
};
use crate::{BoxedClient, Host, Program, Request, machine::FIRST_CLIENT};

/// The time for which the shell waits for an answer, before it takes the next command.
const PATIENCE: Duration = Duration::from_secs(5);
/// The time between two looks for servers that have ended.
const EXIT_INTERVAL: Duration = Duration::from_millis(200);

const HELP: &str = "\
servers            lists the servers, with their process ids and logs
kill N             kills server N, as `kill -9` does
start N            starts server N again, with its data
quit               ends all servers, and deletes their data";

/// The commands that a project adds to the shell.
pub(crate) struct Commands<Q: Request> {
    /// A line for each command, in the columns of [`HELP`].
    pub(crate) help: &'static str,
    /// The commands that run before the user's.
    pub(crate) at_start: &'static [&'static str],
    /// Returns the command that these words stand for, or `None` if there is none.
    pub(crate) parse: fn(&[&str]) -> Option<Command<Q>>,
    /// Returns the text that shows the result of a request.
    pub(crate) show: fn(&Q, Q::Reply) -> String,
}

/// What a line of the user asks for.
pub(crate) enum Command<Q> {
    /// Has the design's client perform a request.
    Execute(Q),
    /// Acts as the operator, and returns the text to print.
    Operate(Box<dyn FnOnce(Host) -> BoxFuture<'static, String>>),
}

/// A command that has ended.
struct Finished<Q> {
    line: String,
    output: String,
    /// The client that the command has used.
    client: Option<Box<dyn BoxedClient<Q>>>,
}

struct Shell<'a, Q: Request> {
    program: &'a Program<Q>,
    commands: &'a Commands<Q>,
    servers: Servers,
    /// A client that has no request. While another one keeps trying, the next request gets a new client.
    idle_client: Option<Box<dyn BoxedClient<Q>>>,
    next_id: NodeId,
    running: JoinSet<Finished<Q>>,
}

/// Returns the words of `line`. Refuses it if a value would lose a quote, a backslash or a `#`.
fn split_words(line: &str) -> Result<Vec<String>> {
    let words = shlex::split(line).context("a quote is not closed")?;
    let is_comment = line.trim_start().starts_with('#');
    let has_lost_hash = line.matches('#').count() > words.concat().matches('#').count();
    // The `;` that ends a step of a transaction may follow a closing quote.
    let has_changed_word = words.iter().any(|word| !line.contains(word.trim_end_matches(';')));
    anyhow::ensure!(
        is_comment || !(has_lost_hash || has_changed_word),
        "a word would not be taken as you typed it: put the whole word in single quotes"
    );
    Ok(words)
}

/// Starts the servers, and takes commands until the input ends.
pub(super) async fn run<Q: Request + Clone + Sync>(
    program: &Program<Q>,
    commands: &Commands<Q>,
) -> Result<()> {
    let servers = Servers::start_all(&program.servers)?;
    write_log_to(open_log_file(servers.dir(), FIRST_CLIENT)?);
    println!("{}\n\n{}\n{HELP}\n", servers.describe(), commands.help);

    let running = JoinSet::new();
    let mut shell =
        Shell { program, commands, servers, idle_client: None, next_id: FIRST_CLIENT, running };
    tokio::select! {
        result = shell.take_commands() => result,
        result = tokio::signal::ctrl_c() => Ok(result?),
    }
}

impl<Q: Request + Clone + Sync> Shell<'_, Q> {
    async fn take_commands(&mut self) -> Result<()> {
        for line in self.commands.at_start {
            println!("> {line}");
            self.run_line(line).await?;
        }

        let mut lines = read_lines();
        let mut exit_checks = interval(EXIT_INTERVAL);
        prompt();
        loop {
            tokio::select! {
                line = lines.recv() => {
                    let Some(line) = line.filter(|line| line.trim() != "quit") else { return Ok(()) };
                    if let Err(error) = self.run_line(&line).await {
                        println!("error: {error:#}");
                    }
                }
                Some(Ok(finished)) = self.running.join_next() => self.print_late(finished),
                _ = exit_checks.tick() => {
                    let exits = self.servers.take_exits();
                    if exits.is_empty() {
                        continue;
                    }
                    println!("\n{}", exits.join("\n"));
                }
            }
            prompt();
        }
    }

    async fn run_line(&mut self, line: &str) -> Result<()> {
        let words = split_words(line)?;
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        match words[..] {
            [] => {}
            ["help"] => println!("{}\n{HELP}", self.commands.help),
            ["servers"] => println!("{}", self.servers.describe()),
            ["kill", id] => {
                self.servers.kill(parse_server(id)?)?;
                println!("killed");
            }
            ["start", id] => {
                self.servers.start(parse_server(id)?)?;
                println!("started");
            }
            _ => {
                let command = (self.commands.parse)(&words);
                self.perform(line, command.context("that is no command: `help` lists them, and a value with spaces needs quotes")?)
                    .await?;
            }
        }
        Ok(())
    }

    /// Starts a command, and waits a while for its output.
    async fn perform(&mut self, line: &str, command: Command<Q>) -> Result<()> {
        let line = line.trim().to_owned();
        let task = match command {
            Command::Execute(request) => {
                let mut client = match self.idle_client.take() {
                    Some(client) => client,
                    None => self.program.new_client(self.new_host()?),
                };
                let show = self.commands.show;
                self.running.spawn(async move {
                    let output = show(&request, client.execute_boxed(request.clone()).await);
                    Finished { line, output, client: Some(client) }
                })
            }
            Command::Operate(operate) => {
                let output = operate(self.new_host()?);
                self.running.spawn(async { Finished { line, output: output.await, client: None } })
            }
        };

        // Earlier commands may end meanwhile.
        while let Ok(Some(joined)) = timeout(PATIENCE, self.running.join_next_with_id()).await {
            let Ok((id, finished)) = joined else { bail!("the client has panicked") };
            if id == task.id() {
                println!("{}", finished.output);
                self.idle_client = finished.client;
                return Ok(());
            }
            self.print_late(finished);
        }
        println!("no answer yet; the client keeps trying");
        Ok(())
    }

    fn print_late(&self, finished: Finished<Q>) {
        println!("\n`{}` is answered: {}", finished.line, finished.output);
    }

    /// Returns the host of a new client, with an id that no other one has had.
    fn new_host(&mut self) -> Result<Host> {
        let id = self.next_id;
        self.next_id.0 = id.0.checked_add(1).context("all ids of clients are used: start anew")?;
        let machine = RealMachine { id, addrs: self.servers.addrs.clone(), data: None };
        Ok(Host::new(id, Arc::new(machine), &self.program.servers, net::random_nonce()))
    }
}

/// Reads `2` or `n2`.
fn parse_server(word: &str) -> Result<NodeId> {
    let id = word.trim_start_matches('n').parse().ok();
    id.map(NodeId).with_context(|| format!("`{word}` is no server: `servers` lists them"))
}

/// Returns the lines of the standard input. A thread reads them, so that the clients run meanwhile.
fn read_lines() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    lines
}

fn prompt() {
    if io::stdin().is_terminal() {
        print!("> ");
        let _ = io::stdout().flush();
    }
}
