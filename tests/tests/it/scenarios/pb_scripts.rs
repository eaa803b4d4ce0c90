//! Runs the golden scripts in `tests/scripts` on a view service (node 0) and primary/backup
//! servers.
//!
//! | command | effect |
//! |---|---|
//! | `start N`, `start-durable N`, `crash N` | starts or crashes server N |
//! | `wait MS` | advances the time |
//! | `request N OP [KEY [VALUE]] [session=S] [seq=Q]` | sends a client request to server N |
//! | `cut A B`, `heal A B` | cuts or restores a link |
//! | `hold`, `release` | stops or resumes the delivery of forwards |
//! | `deliver`, `deliver-twice`, `deliver-drop-reply` | delivers one held forward |
//! | `forge ...` | injects a message; see `PbRunner::forge` |
//! | `servers`, `status` | prints the state of the servers or of the view service |

use std::{collections::BTreeSet, error::Error, time::Duration};

use crate::pb::Node;
use bytes::Bytes;
use goldenscript::{Command, Context, Runner};
use pbservice::{
    Config, Request, SeqNum, SessionId,
    message::{self, ForwardError, Ignored},
};
use protocol::NodeId;
use sim::ScriptRunner;
use viewservice::{SERVICE_NODE, ViewNum, ViewService};

mod forged;
mod words;

type ScriptError = Box<dyn Error>;

struct PbRunner {
    runner: ScriptRunner<Node>,
    /// The links that drop all messages, as sender and receiver.
    cut_links: BTreeSet<(NodeId, NodeId)>,
    /// Whether forwards stay in flight until the script delivers them.
    is_holding_forwards: bool,
}

/// Hides the constant ping traffic. The output still shows when a server adopts a view.
fn is_hidden(text: &str) -> bool {
    text.starts_with("View(") || text.starts_with("Service(")
}

fn is_forward(_: NodeId, _: NodeId, text: &str) -> bool {
    text.starts_with("Forward(")
}

impl PbRunner {
    fn new() -> Self {
        let mut this = Self {
            runner: ScriptRunner::new(is_hidden),
            cut_links: BTreeSet::new(),
            is_holding_forwards: false,
        };
        this.runner.set_silent(true);
        this.runner.start_node(SERVICE_NODE, |_| {
            Node::Service(Box::new(ViewService::recover([]).expect("no records")))
        });
        this
    }

    fn start(&mut self, server: u16, is_durable: bool) {
        let config = Config::new(NodeId(server), format!("h{server}"));
        let config = if is_durable { config.durable() } else { config };
        self.runner.start_node(NodeId(server), |records| Node::recover_server(config, records));
        self.run_until_idle();
    }

    /// Fires due timers and delivers all messages, except held forwards and those on cut links.
    fn run_until_idle(&mut self) {
        loop {
            self.runner.wake_due();
            let cut_links = &self.cut_links;
            self.runner.drop_messages(true, |from, to, _| cut_links.contains(&(from, to)));
            let is_holding_forwards = self.is_holding_forwards;
            if !self
                .runner
                .deliver(|from, to, text| !(is_holding_forwards && is_forward(from, to, text)))
            {
                return;
            }
        }
    }

    fn send_request(&mut self, command: &Command) -> Result<(), ScriptError> {
        let mut args = command.consume_args();
        let session = args.take_key("session").unwrap_or("1").parse()?;
        let seq = args.take_key("seq").map(str::parse).transpose()?;
        let mut next_arg =
            || -> Result<&str, ScriptError> { Ok(args.next_pos().ok_or("missing argument")?) };
        let server = NodeId(next_arg()?.parse()?);
        let operation = next_arg()?;
        let mut bytes = || next_arg().and_then(parse_bytes);
        let change = match operation {
            "open" => None,
            "get" => {
                let key = bytes()?;
                self.runner.submit(server, Request::Get(message::Get { key }));
                args.reject_next()?;
                self.run_until_idle();
                return Ok(());
            }
            "put" => Some(pbservice::Command::Put(bytes()?, bytes()?)),
            "append" => Some(pbservice::Command::Append(bytes()?, bytes()?)),
            "delete" => Some(pbservice::Command::Delete(bytes()?)),
            other => return Err(format!("unknown operation {other}").into()),
        };
        args.reject_next()?;
        let request = match change {
            None => Request::OpenSession(message::OpenSession),
            Some(command) => {
                let seq = SeqNum(seq.unwrap_or(1));
                let session = SessionId(session);
                Request::Submit(message::Submit { session, seq, command })
            }
        };
        self.runner.submit(server, request);
        self.run_until_idle();
        Ok(())
    }

    /// Delivers one held forward. Later forwards are held again.
    fn deliver_forward(&mut self, command: &Command) -> Result<(), ScriptError> {
        let arrived = match command.name.as_str() {
            "deliver-twice" => {
                self.runner.deliver_copy(is_forward) && self.runner.deliver(is_forward)
            }
            _ => self.runner.deliver(is_forward),
        };
        if !arrived {
            return Err("no forward is in flight".into());
        }
        if command.name == "deliver-drop-reply" {
            self.runner.drop_messages(true, |_, _, text| text.starts_with("Forwarded("));
        }
        self.run_until_idle();
        command.consume_args().reject_next()
    }

    fn run_command(&mut self, command: &Command) -> Result<(), ScriptError> {
        match command.name.as_str() {
            "request" => return self.send_request(command),
            "forge" => return self.forge(command),
            "deliver" | "deliver-twice" | "deliver-drop-reply" => {
                return self.deliver_forward(command);
            }
            _ => {}
        }
        let mut args = command.consume_args();
        let mut next_number = || -> Result<u16, ScriptError> {
            Ok(args.next_pos().ok_or("missing numeric argument")?.parse()?)
        };
        match command.name.as_str() {
            "hold" | "release" => {
                self.is_holding_forwards = command.name == "hold";
                self.run_until_idle();
            }
            "status" => self.print_status(),
            "start" => self.start(next_number()?, false),
            "start-durable" => self.start(next_number()?, true),
            "wait" => {
                for _ in 0..next_number()? / 10 {
                    self.runner.wake(SERVICE_NODE, Duration::from_millis(10));
                    self.run_until_idle();
                }
            }
            "crash" => self.runner.crash(NodeId(next_number()?), usize::MAX),
            "cut" | "heal" => {
                let (a, b) = (NodeId(next_number()?), NodeId(next_number()?));
                for pair in [(a, b), (b, a)] {
                    if command.name == "cut" {
                        self.cut_links.insert(pair);
                    } else {
                        self.cut_links.remove(&pair);
                    }
                }
            }
            "servers" => {
                for server in 1..=3 {
                    let Some(Node::Server(pb)) = self.runner.core(NodeId(server)) else { continue };
                    let (role, keys, is_complete) =
                        (pb.role(), pb.state().len(), pb.state().is_complete());
                    let view = pb.view().number;
                    self.runner.print(&format!(
                        "n{server}: view {view}, {role:?}, {keys} keys, complete: {is_complete}"
                    ));
                }
            }
            other => return Err(format!("unknown command {other}").into()),
        }
        args.reject_next()
    }
}

/// Parses a key or value. `v*100` stands for `v` repeated 100 times.
fn parse_bytes(text: &str) -> Result<Bytes, ScriptError> {
    let Some((letter, times)) = text.split_once('*') else {
        return Ok(Bytes::from(text.to_owned()));
    };
    Ok(Bytes::from(letter.repeat(times.parse()?)))
}

impl Runner for PbRunner {
    type Command = Command;

    fn run(&mut self, command: &Command, context: &Context) -> Result<String, ScriptError> {
        self.runner.set_silent(context.silent);
        self.run_command(command)?;
        Ok(words::abbreviate(&self.runner.take_output()))
    }
}

/// Every reason to ignore or reject a message must occur in a script, which then documents its
/// cause.
#[test]
fn golden_scripts_match_and_cover_every_rejection() {
    let output = sim::run_scripts("tests/scripts", PbRunner::new);
    let ignored = [
        Ignored::OldView,
        Ignored::StaleReply,
        Ignored::InvalidAck,
        Ignored::Duplicate,
        Ignored::Gap,
        Ignored::WrongService,
    ];
    for reason in ignored {
        // A new variant fails to compile here, as a reminder to extend the list above.
        match reason {
            Ignored::OldView | Ignored::StaleReply | Ignored::InvalidAck => {}
            Ignored::Duplicate | Ignored::Gap | Ignored::WrongService => {}
        }
        assert!(output.contains(&format!("Ignored({reason:?})")), "{reason:?} occurs in no script");
    }
    let (stale, known_view) = (ViewNum(1), ViewNum(2));
    let errors = [
        ForwardError::StaleView { stale, known: known_view },
        ForwardError::NotBackup,
        ForwardError::NotFromPrimary,
        ForwardError::Malformed,
    ];
    for reason in errors {
        match reason {
            ForwardError::StaleView { .. }
            | ForwardError::NotBackup
            | ForwardError::NotFromPrimary
            | ForwardError::Malformed => {}
        }
        let name = format!("{reason:?}");
        let (name, _) = name.split_once(' ').unwrap_or((&name, ""));
        assert!(output.contains(&format!("refused: {name}")), "{name} occurs in no script");
    }
}
