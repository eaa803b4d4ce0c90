//! Runs the golden scripts in `tests/scripts` on a view service (node 0) and primary/backup
//! servers. A forward is a batch of the replication stream from the primary to its backup.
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

use bytes::Bytes;
use goldenscript::{Command, Context, Runner};
use layer_simulations::pb::Node;
use pbservice::{
    Config, ForwardAck, ForwardBatch, ForwardError, Ignored, OpNum, Reply, Request, SessionId,
    StreamItem,
};
use protocol::SeqNum;
use protocol::{CallId, NodeId};
use simulator::{Loss, ScriptRunner};
use viewservice::{
    Incarnation, Join, Member, MemberAddr, Ping, PingReply, SERVICE_NODE, View, ViewNum,
    ViewService,
};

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
    text.starts_with("Forward(ForwardBatch {")
}

fn is_forward_reply(_: NodeId, _: NodeId, text: &str) -> bool {
    text.starts_with("Forward(Ok(") || text.starts_with("Forward(Err(")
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

    fn start(&mut self, config: Config) {
        self.runner.start_node(config.me, |records| Node::recover_server(config, records));
        self.run_until_idle();
    }

    /// Fires due timers and delivers all messages, except held forwards and those on cut links.
    fn run_until_idle(&mut self) {
        loop {
            self.runner.wake_due();
            let cut_links = &self.cut_links;
            self.runner
                .drop_messages(Loss::Reported, |from, to, _| cut_links.contains(&(from, to)));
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

        let write = match operation {
            "open" => None,
            "get" => {
                let key = bytes()?;
                self.runner.submit(server, Request::Get(pbservice::Get { key }));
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

        let request = match write {
            None => Request::OpenSession(pbservice::OpenSession { nonce: 0 }),
            Some(command) => {
                let seq = SeqNum(seq.unwrap_or(1));
                let session = SessionId::lowest(session);
                Request::Submit(pbservice::Submit { session, seq, command })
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
            self.runner.drop_messages(Loss::Reported, is_forward_reply);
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
            "start" => self.start(server_config(next_number()?)),
            "start-durable" => self.start(server_config(next_number()?).durable()),
            "wait" => {
                for _ in 0..next_number()? / 10 {
                    self.runner.wake(SERVICE_NODE, Duration::from_millis(10));
                    self.run_until_idle();
                }
            }
            // All unsynced records survive.
            "crash" => self.runner.crash(NodeId(next_number()?), usize::MAX),
            "cut" | "heal" => {
                let a = NodeId(next_number()?);
                let b = NodeId(next_number()?);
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
                    let role = pb.role();
                    let keys = pb.state().len();
                    let is_complete = pb.state().is_complete();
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

    /// Injects a message that a correct node would not send, or not at this time.
    ///
    /// - `forge forward FROM TO view=V first=P [by=1#1] ITEM...`: `by` is the claimed sender.
    /// - `forge reply FROM view=V up_to=P`: a reply to the held forward.
    /// - `forge stale-reply TO view=V up_to=P`: a reply that matches no pending forward.
    /// - `forge view TO view=V`: a delayed reply from the view service.
    /// - `forge get-view TO`: a request for the view service, sent to a server.
    /// - `forge join N`, `forge ping N#I`: a request to the view service.
    fn forge(&mut self, command: &Command) -> Result<(), ScriptError> {
        let mut args = command.consume_args();
        let mut key = |key: &str| -> Result<u64, ScriptError> {
            Ok(args.take_key(key).map_or(Ok(0), str::parse)?)
        };
        let view = ViewNum(key("view")?);
        let first = OpNum(key("first")?);
        let up_to = OpNum(key("up_to")?);
        let claimed_sender = args.take_key("by").map(parse_member).transpose()?;

        let mut next_arg =
            || -> Result<&str, ScriptError> { Ok(args.next_pos().ok_or("missing argument")?) };
        let kind = next_arg()?;
        let target = next_arg()?;

        match kind {
            "forward" => {
                let from = NodeId(target.parse()?);
                let to = NodeId(next_arg()?.parse()?);
                let mut items = Vec::new();
                while let Some(name) = args.next_pos() {
                    items.push(parse_item(name)?);
                }
                let default_sender = Member { node: from, incarnation: Incarnation(from.0.into()) };
                let sender = claimed_sender.unwrap_or(default_sender);
                let forward = ForwardBatch { view, from: sender, first, items };
                self.runner.inject_request(from, to, Request::Forward(forward));
            }
            "reply" => {
                let backup: NodeId = NodeId(target.parse()?);
                let forward = |from: NodeId, to: NodeId, text: &str| {
                    to == backup && is_forward(from, to, text)
                };
                let reply = Reply::Forward(Ok(ForwardAck { view, up_to }));
                if !self.runner.forge_reply(forward, reply) {
                    return Err("no forward is in flight".into());
                }
            }
            "stale-reply" => {
                let reply = Reply::Forward(Ok(ForwardAck { view, up_to }));
                let to = NodeId(target.parse()?);
                self.runner.inject_reply(NodeId(2), to, CallId(u64::MAX), reply);
            }
            "view" => {
                let view = View { number: view, primary: None, backup: None };
                let reply = viewservice::Reply::Ping(Ok(PingReply { view }));
                let to = NodeId(target.parse()?);
                self.runner.inject_reply(SERVICE_NODE, to, CallId(u64::MAX), Reply::View(reply));
            }
            "get-view" => {
                let request = Request::View(viewservice::Request::Get);
                self.runner.inject_request(NodeId(9), NodeId(target.parse()?), request);
            }
            "join" => {
                let node = NodeId(target.parse()?);
                let join = viewservice::Request::Join(Join { node });
                self.runner.inject_request(node, SERVICE_NODE, Request::View(join));
            }
            "ping" => {
                let member = parse_member(target)?;
                let server = MemberAddr { member, addr: "elsewhere".into() };
                let ping = Ping {
                    server,
                    view,
                    is_backup_initialized: false,
                    inherited: vec![],
                    is_backup_lost: false,
                };
                let ping = Request::View(viewservice::Request::Ping(ping));
                self.runner.inject_request(member.node, SERVICE_NODE, ping);
            }
            other => return Err(format!("unknown message kind {other}").into()),
        }
        args.reject_next()
    }

    /// Prints the current view and, during an outage, its cause.
    fn print_status(&mut self) {
        let request = Request::View(viewservice::Request::Status);
        self.runner.submit(SERVICE_NODE, request);
        let text = self.runner.take_output();
        let outage = text.split_once("outage: Some(").map(|(_, tail)| {
            tail.split([' ', '(', ')', '{']).next().unwrap_or_default().to_owned()
        });
        let Some(Node::Service(service)) = self.runner.core(SERVICE_NODE) else { return };
        let state = service.state();
        let acknowledged = if state.is_acknowledged { "" } else { "not " };
        let line = format!(
            "{}, {acknowledged}acknowledged{}",
            state.view,
            outage.map_or(String::new(), |reason| format!("; outage: {reason}")),
        );
        self.runner.print(&line);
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
        Ok(abbreviate(&self.runner.take_output()))
    }
}

fn server_config(server: u16) -> Config {
    Config::new(NodeId(server), format!("h{server}"))
}

/// Every reason to ignore or reject a message must occur in a script, which then documents its
/// cause.
#[test]
fn golden_scripts_match_and_cover_every_rejection() {
    let output = simulator::run_scripts("tests/scripts", PbRunner::new);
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

    let stale = ViewNum(1);
    let known = ViewNum(2);
    let errors = [
        ForwardError::StaleView { stale, known },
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

/// Parses `NODE#INCARNATION`, such as `1#3`.
fn parse_member(text: &str) -> Result<Member, ScriptError> {
    let (node, incarnation) = text.split_once('#').ok_or("missing incarnation")?;
    let node = NodeId(node.parse()?);
    Ok(Member { node, incarnation: Incarnation(incarnation.parse()?) })
}

fn parse_item(name: &str) -> Result<StreamItem, ScriptError> {
    Ok(match name {
        "begin" => StreamItem::Begin { sessions_opened: 0, clock: 0 },
        "probe" => StreamItem::Probe,
        "huge" => StreamItem::Apply {
            session: SessionId::lowest(1),
            seq: SeqNum(9),
            command: pbservice::Command::Put(
                Bytes::from("k".repeat(pbservice::MAX_KEY + 1)),
                Bytes::new(),
            ),
        },
        other => return Err(format!("unknown item {other}").into()),
    })
}

/// A longer run of one character is printed as `x*COUNT`.
const MAX_RUN_LENGTH: usize = 32;

/// Shortens the `Debug` output of messages and records.
fn abbreviate(text: &str) -> String {
    let mut text = text.replace("-> n0  ", "-> service  ");
    for (long, short) in [
        ("Forward(ForwardBatch { ", "ForwardBatch { "),
        ("Forward(Ok(ForwardAck { ", "ForwardAck { "),
        ("Forward(Err(", "refused: "),
        ("n0 saves Service(", "service saves "),
        ("outputs Server(ViewAdopted(", "adopts "),
        ("outputs Server(", "outputs "),
        ("saves Server(", "saves "),
        ("answers Client(Ok(", "answers "),
        ("answers Client(Err(", "returns error: "),
        ("SessionId { number: ", "("),
        ("OpenSession(OpenSession { nonce: 0 })", "OpenSession"),
        (", nonce: 0 }", ")"),
        ("nonce: 0, ", ""),
        ("SeqNum(", "("),
        ("OpNum(", "("),
        ("(b\"", "(\""),
        (" b\"", " \""),
    ] {
        text = text.replace(long, short);
    }

    // Show consecutive retries once.
    let mut lines: Vec<&str> = text.lines().collect();
    lines.dedup();
    let lines = lines.into_iter().map(|line| {
        let mut line = line.to_owned();
        // Drop the parentheses around numbers.
        while let Some(at) = line.find('(')
            && let Some(end) = line[at..].find(')')
            && line[at + 1..at + end].chars().all(|c| c.is_ascii_digit())
        {
            let gap = if line[..at].ends_with(char::is_alphabetic) { " " } else { "" };
            line.replace_range(at + end..=at + end, "");
            line.replace_range(at..=at, gap);
        }

        while let Some(run) = find_long_run(&line) {
            let letter = line[run.clone()].chars().next();
            let length = run.len();
            line.replace_range(run, &format!("{}*{length}", letter.unwrap_or(' ')));
        }

        // Drop the closing parentheses of the wrappers that were removed above.
        let lost = line.strip_suffix("   LOST").map(str::len);
        let tail = lost.map_or(String::new(), |at| line.split_off(at));
        while line.ends_with(')') && line.matches(')').count() > line.matches('(').count() {
            line.pop();
        }
        format!("{line}{tail}\n")
    });
    lines.collect()
}

/// Finds the first run of one letter or digit that exceeds `MAX_RUN_LENGTH`.
fn find_long_run(line: &str) -> Option<std::ops::Range<usize>> {
    let bytes = line.as_bytes();
    let mut from = 0;
    for at in 1..=bytes.len() {
        if at < bytes.len() && bytes[at] == bytes[from] {
            continue;
        }
        if at - from > MAX_RUN_LENGTH && bytes[from].is_ascii_alphanumeric() {
            return Some(from..at);
        }
        from = at;
    }
    None
}
