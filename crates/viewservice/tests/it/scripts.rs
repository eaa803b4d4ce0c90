//! The runner for the golden scripts in `tests/scripts`.

use std::{collections::BTreeMap, error::Error, time::Duration};

use goldenscript::{Command, Context, Runner};
use protocol::NodeId;
use simulator::ScriptRunner;
use viewservice::{
    Incarnation, Join, MAX_ADDR_LEN, MAX_SERVERS, Member, MemberAddr, PING_INTERVAL, Ping, Request,
    SERVICE_NODE, ViewNum, ViewService,
};

struct Script {
    runner: ScriptRunner<ViewService>,
    /// The latest incarnation of each server.
    incarnations: BTreeMap<u16, Incarnation>,
}

type ScriptError = Box<dyn Error>;

impl Script {
    fn new() -> Self {
        let mut script =
            Self { runner: ScriptRunner::new(|_| false), incarnations: BTreeMap::new() };
        script.start_service();
        script
    }

    fn start_service(&mut self) {
        self.runner.start_node(SERVICE_NODE, |records| {
            ViewService::recover(records).expect("the log is consistent")
        });
    }

    fn core(&self) -> Result<&ViewService, ScriptError> {
        self.runner.core(SERVICE_NODE).ok_or_else(|| "the service is down".into())
    }

    fn run_one(&mut self, command: &Command) -> Result<(), ScriptError> {
        let mut args = command.consume_args();
        let mut number = |default: Option<u64>| -> Result<u64, ScriptError> {
            match (args.next_pos(), default) {
                (Some(text), _) => Ok(text.parse()?),
                (None, Some(default)) => Ok(default),
                (None, None) => Err("a number is missing".into()),
            }
        };

        match command.name.as_str() {
            "join" => self.join(number(None)? as u16)?,
            "ping" => return self.ping(command),
            "pings" => {
                let count = number(None)?;
                let server = number(None)?;
                let view = number(None)?;
                for _ in 0..count {
                    self.runner.wake(SERVICE_NODE, PING_INTERVAL);
                    let ping = self.make_ping(server as u16, view);
                    self.send_ping(server as u16, ping);
                }
            }
            "get" => self.runner.submit(SERVICE_NODE, Request::Get),
            "wait" => self.runner.wake(SERVICE_NODE, Duration::from_millis(number(None)?)),
            "crash" => self.runner.crash(SERVICE_NODE, number(Some(0))? as usize),
            "restart" => self.start_service(),
            "slow-disk" => self.runner.set_auto_sync(SERVICE_NODE, false),
            "fast-disk" => self.runner.set_auto_sync(SERVICE_NODE, true),
            "sync" => self.runner.sync(SERVICE_NODE),
            // Registers servers up to the limit.
            "fill-table" => {
                for server in 10..10 + MAX_SERVERS as u16 {
                    self.join(server)?;
                    let ping = self.make_ping(server, 0);
                    self.send_ping(server, ping);
                }
            }
            "status" => {
                self.runner.submit(SERVICE_NODE, Request::Status);
                let text = self.runner.take_output();
                let state = self.core()?.state().clone();
                // Extract the name of the `Outage` variant from the printed reply.
                let outage = text.split_once("outage: Some(").map_or("no outage", |(_, rest)| {
                    rest.split(['(', ' ', ')', '{']).next().unwrap_or("outage")
                });
                self.runner.print(&format!(
                    "{}, adopted: {}, acknowledged: {}, {outage}",
                    state.view, state.is_adopted, state.is_acknowledged
                ));
            }
            other => return Err(format!("unknown command {other}").into()),
        }
        args.reject_next()
    }

    fn join(&mut self, server: u16) -> Result<(), ScriptError> {
        let before = self.core()?.state().last_incarnation;
        let join = Request::Join(Join { node: NodeId(server) });
        self.runner.inject_request(NodeId(server), SERVICE_NODE, join);
        let issued = self.core()?.state().last_incarnation;
        if issued > before {
            self.incarnations.insert(server, issued);
        }
        Ok(())
    }

    fn make_ping(&self, server: u16, view: u64) -> Ping {
        let incarnation = self.incarnations.get(&server).copied().unwrap_or_default();
        let member = Member { node: NodeId(server), incarnation };
        let server = MemberAddr { member, addr: format!("h{server}") };
        let view = ViewNum(view);
        Ping {
            server,
            view,
            is_backup_initialized: false,
            inherited: Vec::new(),
            is_backup_lost: false,
        }
    }

    fn send_ping(&mut self, from: u16, ping: Ping) {
        self.runner.inject_request(NodeId(from), SERVICE_NODE, Request::Ping(ping));
    }

    /// Runs
    /// `ping SERVER VIEW [initialized] [lost] [long-addr] [incarnation=N] [inherits=N] [as=NODE]`.
    fn ping(&mut self, command: &Command) -> Result<(), ScriptError> {
        let mut args = command.consume_args();
        let mut key = |key: &str| -> Result<Option<u64>, ScriptError> {
            Ok(args.take_key(key).map(str::parse).transpose()?)
        };
        let incarnation = key("incarnation")?;
        let inherited = key("inherits")?;
        let sender = key("as")?;
        let mut number = || args.next_pos().ok_or("a number is missing").map(str::parse::<u64>);
        let server = number()?? as u16;
        let view = number()??;

        let mut ping = self.make_ping(server, view);
        if let Some(incarnation) = incarnation {
            ping.server.member.incarnation = Incarnation(incarnation);
        }
        ping.inherited = inherited.map(Incarnation).into_iter().collect();
        while let Some(flag) = args.next_pos() {
            match flag {
                "initialized" => ping.is_backup_initialized = true,
                "lost" => ping.is_backup_lost = true,
                "long-addr" => ping.server.addr = "h".repeat(MAX_ADDR_LEN + 1),
                other => return Err(format!("unknown flag {other}").into()),
            }
        }

        self.send_ping(sender.map_or(server, |node| node as u16), ping);
        args.reject_next()
    }
}

/// Shortens the runner's output and prints node 0 as `service`.
fn abbreviate(text: &str) -> String {
    let mut text = text.replace("n0 ", "service ").replace(&"h".repeat(MAX_ADDR_LEN + 1), "hhh...");
    for server in 0..100 {
        text = text.replace(&format!("NodeId({server})"), &format!("n{server}"));
    }
    text
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, context: &Context) -> Result<String, ScriptError> {
        self.runner.set_silent(context.silent);
        self.run_one(command)?;
        Ok(abbreviate(&self.runner.take_output()))
    }
}

#[test]
fn golden_scripts_pass_and_cover_every_error() {
    let output = simulator::run_scripts("tests/scripts", Script::new);
    for error in [
        "NodeMismatch",
        "Superseded { by: 3 }",
        "NeverIssued",
        "NodeIdInUse",
        "TooManyServers",
        "TooLarge",
    ] {
        assert!(output.contains(&format!("Err({error})")), "no script shows {error}");
    }
    for outage in ["NoServers", "Unacknowledged", "NoLiveBackup", "OutdatedLog"] {
        assert!(output.contains(&format!(", {outage}\n")), "no script shows {outage}");
    }
}
