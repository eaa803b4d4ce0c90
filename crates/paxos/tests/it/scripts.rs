//! The commands of the golden scripts in `tests/scripts`.
//!
//! A script lists commands above each `---` and their expected output below it.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    fmt::Write as _,
    time::Duration,
};

use bytes::Bytes;
use goldenscript::{Command, Context, Runner};
use paxos::testing::{founded, stamped};
use paxos::{
    Config, Member, MembershipChange, Mode, Slot, Status, Value,
    agreement::{Accepted, Ballot, Prepare, Promise},
    core::{
        Accept, Forward, Heartbeat, Ignored, LocalRequest, Paxos, PeerRequest, Reply, Watermark,
    },
};
use protocol::{CallId, Lsn, NodeId};
use simulator::{Loss, ScriptRunner};

/// Returns whether a message is routine traffic, which is hidden until a script runs
/// `show heartbeats`.
fn is_hidden(text: &str) -> bool {
    const PREFIXES: [&str; 5] = ["Heartbeat", "Probe", "RoleChanged", "NoLeader", "LeaderReached"];
    PREFIXES.iter().any(|prefix| text.starts_with(prefix))
}

/// Shortens `Debug` output for the scripts.
fn abbreviate(text: &str) -> String {
    let mut text = hide_responders(text.replace("Watermark ", "").replace("Proposal ", ""));
    while let Some(start) = text.find(", addresses: {")
        && let Some(length) = text[start..].find('}')
    {
        text.replace_range(start..=start + length, "");
    }

    for (long, short) in [
        ("Prepare { prepare: Prepare {", "Prepare {"),
        ("Promise(Promise {", "Promise {"),
        ("Accept(Accept {", "Accept {"),
        ("Accepted(Accepted {", "Accepted {"),
        ("Nack(Nack {", "Nack {"),
        ("Heartbeat(Heartbeat {", "Heartbeat {"),
        ("HeartbeatReply(HeartbeatReply {", "HeartbeatReply {"),
        ("Fetch(Fetch {", "Fetch {"),
        ("FetchReply(FetchReply {", "FetchReply {"),
        ("Forward(Forward {", "Forward {"),
        ("TimeoutNow(TimeoutNow {", "TimeoutNow {"),
        ("Refused(Outdated {", "Outdated {"),
        ("Refused(Lagging {", "Lagging {"),
        ("Refused(NoMajority {", "NoMajority {"),
        ("NodeId(", "(n"),
        (" })", " }"),
        (", in_flight_kib: 0", ""),
        (", disk: Fast", ""),
        (", failures: 0", ""),
        (" }, released: None }", " }"),
        (" }, released: Some(1.1) }", " }, released: 1.1"),
        (&format!("..{}", Slot::END), ".."),
        (", sent_at: None", ""),
        (", lease_until: None", ""),
        (", membership: 0", ""),
        ("Membership { membership: membership", "Membership { membership"),
        (", can_take_over: false", ""),
        (", can_take_over: true", ""),
        (", is_behind: false", ""),
        (", responders: []", ""),
        (", query: b\"\"", ""),
        ("[b\"", "[\""),
    ] {
        text = text.replace(long, short);
    }
    text
}

/// Describes a node's promise, its chosen values, and its votes in the other slots.
pub fn describe(core: &Paxos) -> String {
    let promised = core.acceptor().promised();
    let chosen_log = core.chosen_log();
    let votes = core.acceptor().votes(Slot(0)..Slot::END);
    let votes = votes.map(|vote| (vote.slot, format!("{:?}@{}", vote.value, vote.ballot)));
    let chosen =
        chosen_log.values_from(Slot(0)).map(|(slot, value)| (slot, format!("{value:?} chosen")));
    let floor = chosen_log.floor();
    let committed = chosen_log.committed();
    let mut line = format!("promised {promised}, floor {floor}, committed {committed}:");
    for (slot, text) in votes.chain(chosen).collect::<BTreeMap<_, _>>() {
        let _ = write!(line, " {slot}={text}");
    }
    line
}

/// Replaces each responder in `text` by the word `client`.
fn hide_responders(mut text: String) -> String {
    while let Some(start) = text.find("Responder(")
        && let Some(length) = text[start..].find("})")
    {
        text.replace_range(start..start + length + 2, "client");
    }
    text
}

/// What a node finds on its disk when it starts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Disk {
    Kept,
    Empty,
}

struct PaxosScript {
    runner: ScriptRunner<Paxos>,
    nodes: u16,
    mode: Mode,
    trailing_slots: Option<u64>,
    leader_lease: bool,
    /// Whether the nodes start as if they had founded their group.
    is_founded: bool,
    /// The end of each node's snapshot.
    applied: BTreeMap<NodeId, Slot>,
    /// The last record that each wiped node has lost.
    wiped: BTreeMap<NodeId, Lsn>,
    /// All nodes that were ever started. Those above `nodes` join.
    started: BTreeSet<NodeId>,
    /// The number of node starts so far, which gives each start its own seed.
    incarnations: u64,
}

impl PaxosScript {
    fn new() -> Self {
        let runner = ScriptRunner::new(is_hidden);
        Self {
            runner,
            nodes: 3,
            mode: Mode::Explicit,
            trailing_slots: None,
            leader_lease: false,
            is_founded: true,
            applied: BTreeMap::new(),
            wiped: BTreeMap::new(),
            started: BTreeSet::new(),
            incarnations: 0,
        }
    }

    fn start_node(&mut self, node: NodeId) {
        self.start_with_disk(node, Disk::Kept);
    }

    fn start_with_disk(&mut self, node: NodeId, disk: Disk) {
        self.started.insert(node);
        let is_founder = node.0 <= self.nodes;
        let members = if is_founder { (1..=self.nodes).map(NodeId).collect() } else { Vec::new() };
        let mut config = match self.mode {
            Mode::Append => Config::new(node, members),
            Mode::Explicit => Config::explicit(node, members),
        };
        if let Some(trailing) = self.trailing_slots {
            config.tuning.trailing_slots = trailing;
        }
        config.leader_lease = self.leader_lease;

        self.incarnations += 1;
        let seed = self.incarnations;
        let applied = self.applied.get(&node).copied().unwrap_or_default();
        self.runner.start_node(node, |mut records| {
            if disk == Disk::Empty {
                self.wiped.insert(node, records.last().map_or(Lsn(0), |(lsn, _)| *lsn));
            }
            let lost = self.wiped.get(&node);
            if let Some(lost) = lost {
                records.retain(|(lsn, _)| lsn > lost);
            }
            let first = founded(&config).filter(|_| self.is_founded && lost.is_none());
            Paxos::recover(config, seed, applied, first.chain(records))
                .expect("valid configuration")
        });
    }

    /// Advances time for `node` alone, by up to 3 s, until it campaigns. If `without` names a
    /// peer, the pre-vote requests (`Probe`) to that peer are dropped.
    fn campaign(&mut self, node: NodeId, without: Option<NodeId>) {
        for _ in 0..3000 {
            if self.runner.core(node).is_none_or(|core| core.role().ballot().is_some()) {
                return;
            }
            self.runner.wake(node, Duration::from_millis(1));
            // Only pre-vote messages are delivered automatically.
            self.runner.drop_messages(Loss::Reported, |_, to, text| {
                text.starts_with("Probe(") && Some(to) == without
            });
            while self.runner.deliver(|_, _, text| text.starts_with("Probe")) {}
        }
    }

    fn run_command(&mut self, command: &Command) -> Result<(), Box<dyn Error>> {
        match command.name.as_str() {
            "cluster" => self.cluster(command),
            "start" | "propose" | "read" | "compact" | "install" | "done" | "transfer" => {
                self.submit(command)
            }
            "change" => self.change(command),
            "run" => self.run_for(command),
            "deliver" | "drop" => self.deliver_or_drop(command),
            "send" | "reply" => self.inject(command),
            _ => self.control_node(command),
        }
    }

    /// Starts the nodes: `cluster [nodes=N] [mode=append] [trailing=SLOTS] [lease=on] [leader=NODE]`.
    /// With `founded=no`, they have yet to found their group, and no message is delivered.
    fn cluster(&mut self, command: &Command) -> Result<(), Box<dyn Error>> {
        let mut args = command.consume_args();
        self.nodes = args.take_key("nodes").map_or(Ok(3), str::parse)?;
        if args.take_key("mode") == Some("append") {
            self.mode = Mode::Append;
        }
        if let Some(trailing) = args.take_key("trailing") {
            self.trailing_slots = Some(trailing.parse()?);
        }
        self.leader_lease = args.take_key("lease") == Some("on");
        self.is_founded = args.take_key("founded") != Some("no");
        let leader: Option<u16> = args.take_key("leader").map(str::parse).transpose()?;

        for node in (1..=self.nodes).map(NodeId) {
            self.start_node(node);
        }
        if self.is_founded {
            self.runner.deliver_all(); // The probes with which each node starts.
        }
        if let Some(leader) = leader.map(NodeId) {
            self.campaign(leader, None);
            self.runner.deliver_all();
        }
        args.reject_next()
    }

    /// Submits a local request. It is `start NODE SLOT VALUE`, `propose NODE VALUE`, `read NODE`,
    /// `compact NODE SLOT`, `install NODE SLOT`, `done NODE SLOT` or `transfer NODE SUCCESSOR`.
    fn submit(&mut self, command: &Command) -> Result<(), Box<dyn Error>> {
        let mut args = command.consume_args();
        let node = NodeId(next_number(&mut args)? as u16);
        let slot = match command.name.as_str() {
            "propose" | "read" | "transfer" => Slot(0),
            _ => Slot(next_number(&mut args)?),
        };
        let value = Bytes::from(args.next_pos().unwrap_or("v").to_owned());

        let request = match command.name.as_str() {
            "start" => LocalRequest::Start(slot, value),
            "propose" => LocalRequest::Propose(value),
            "compact" => LocalRequest::Compact(slot),
            "install" => LocalRequest::Install(slot),
            "done" => LocalRequest::Done(slot),
            "transfer" => LocalRequest::Transfer(NodeId(str::from_utf8(&value)?.parse()?)),
            _ => LocalRequest::ReadIndex(Bytes::new()),
        };

        self.runner.submit(node, request.into());
        if matches!(command.name.as_str(), "start" | "propose" | "read" | "transfer") {
            self.runner.wake(node, Duration::ZERO);
        }
        args.reject_next()
    }

    /// Asks a node for a change: `change NODE add|promote|remove|move ID [ADDRESS] [expected=NUMBER]`.
    fn change(&mut self, command: &Command) -> Result<(), Box<dyn Error>> {
        let mut args = command.consume_args();
        let node = NodeId(next_number(&mut args)? as u16);
        let kind = args.next_pos();
        let id = NodeId(next_number(&mut args)? as u16);
        let address = args.next_pos().unwrap_or_default().to_owned();
        let member = self.runner.core(id).and_then(|core| core.status().member).unwrap_or_default();
        let change = match kind {
            Some("add") => MembershipChange::AddLearner(id, Member::new(member.disk, address)),
            Some("promote") => MembershipChange::Promote(id),
            Some("remove") => MembershipChange::Remove(id),
            Some("move") => MembershipChange::Move { node: id, addr: address },
            _ => return Err("unknown change".into()),
        };
        let own = self.runner.core(node).and_then(Paxos::membership).ok_or("not a member")?.number;
        let expected = args.take_key("expected").map_or(Ok(own), str::parse)?;
        self.runner.submit(node, LocalRequest::ChangeMembership { expected, change }.into());
        self.runner.wake(node, Duration::ZERO);
        args.reject_next()
    }

    /// Lets all nodes work, and delivers their messages: `run MILLIS [without=NODE]`. The messages of
    /// that one node are lost, and it is not woken.
    fn run_for(&mut self, command: &Command) -> Result<(), Box<dyn Error>> {
        let mut args = command.consume_args();
        let without = args.take_key("without").map(str::parse).transpose()?.map(NodeId);
        let is_cut = |from, to, _: &str| without.is_some_and(|node| node == from || node == to);
        for _ in 0..next_number(&mut args)? {
            let mut step = Duration::from_millis(1);
            for node in self.started.iter().filter(|node| Some(**node) != without) {
                self.runner.wake(*node, std::mem::take(&mut step));
            }
            while self.runner.deliver(|from, to, text| !is_cut(from, to, text)) {}
            self.runner.drop_messages(Loss::Reported, is_cut);
        }
        args.reject_next()
    }

    /// Controls a node's clock, power or disk, or prints its state.
    fn control_node(&mut self, command: &Command) -> Result<(), Box<dyn Error>> {
        let mut args = command.consume_args();
        if command.name == "show" {
            self.runner.set_hidden(|text| text.starts_with("Probe"));
            return Ok(());
        }

        let node = NodeId(next_number(&mut args)? as u16);
        match command.name.as_str() {
            "campaign" => {
                let without: Option<u16> = args.take_key("without").map(str::parse).transpose()?;
                self.campaign(node, without.map(NodeId));
            }
            "wait" => {
                let millis = next_number(&mut args)?;
                self.runner.wake(node, Duration::from_millis(millis));
            }
            "crash" => {
                let keep = args.take_key("keep").map_or(Ok(0), str::parse)?;
                self.runner.crash(node, keep);
            }
            "restart" => {
                self.start_node(node);
                self.runner.wake(node, Duration::ZERO);
                while self.runner.deliver(|_, _, text| text.starts_with("Probe")) {}
            }
            "join" | "wipe" => {
                self.start_with_disk(node, Disk::Empty);
                self.runner.wake(node, Duration::ZERO);
            }
            "snapshot" => {
                self.applied.insert(node, Slot(next_number(&mut args)?));
            }
            "members" => {
                let core = self.runner.core(node).ok_or("the node is down")?;
                let Status { role, membership, .. } = core.status();
                let membership =
                    membership.map_or("no membership".to_owned(), |known| known.to_string());
                self.runner.print(&format!("{node} is a {role} with {membership}"));
            }
            "manual-sync" => self.runner.set_auto_sync(node, false),
            "auto-sync" => self.runner.set_auto_sync(node, true),
            "sync" => self.runner.sync(node),
            "state" => {
                let state = self.runner.core(node).map_or("is down".to_owned(), describe);
                let line = format!("{node} {state}");
                self.runner.print(&line);
            }
            other => return Err(format!("unknown command {other}").into()),
        }
        args.reject_next()
    }

    /// Delivers or drops matching messages, as in `deliver Accept from=1 to=2`, `deliver all` or
    /// `drop from=1`. With `notify=no`, the caller is not told that its call failed.
    fn deliver_or_drop(&mut self, command: &Command) -> Result<(), Box<dyn Error>> {
        let mut args = command.consume_args();
        let from: Option<u16> = args.take_key("from").map(str::parse).transpose()?;
        let to: Option<u16> = args.take_key("to").map(str::parse).transpose()?;
        let slot = args.take_key("slot").map(|slot| format!("slot: {slot},"));
        let notify_caller = args.take_key("notify").is_none_or(|value| value == "yes");
        let loss = if notify_caller { Loss::Reported } else { Loss::Silent };
        let is_duplicated = args.take_key("keep-copy").is_some();
        let kind = args.next_pos();

        let filter = |sender: NodeId, receiver: NodeId, text: &str| {
            let name = text.split(['(', ' ']).next();
            from.is_none_or(|from| NodeId(from) == sender)
                && to.is_none_or(|to| NodeId(to) == receiver)
                && kind.is_none_or(|kind| kind == "all" || name == Some(kind))
                && slot.as_ref().is_none_or(|slot| text.contains(slot.as_str()))
        };

        match (command.name.as_str(), kind) {
            ("deliver", Some("all")) if from.is_none() && to.is_none() => self.runner.deliver_all(),
            ("deliver", Some("all")) => while self.runner.deliver(filter) {},
            ("deliver", _) if is_duplicated => {
                self.runner.deliver_copy(filter);
            }
            ("deliver", _) => {
                if !self.runner.deliver(filter) {
                    return Err("no matching message is in flight".into());
                }
            }
            _ => self.runner.drop_messages(loss, filter),
        }

        // A leader proposes as soon as its inbox is empty. Other nodes wait for a `wait` command.
        for node in self.started.iter().copied() {
            if self.runner.core(node).is_some_and(Paxos::is_leader) {
                self.runner.wake(node, Duration::ZERO);
            }
        }
        Ok(())
    }

    /// Injects a message: `send FROM TO KIND BALLOT [SLOT [VALUE]]`, or `reply` with the same
    /// arguments.
    fn inject(&mut self, command: &Command) -> Result<(), Box<dyn Error>> {
        let mut args = command.consume_args();
        let fields: Vec<&str> = std::iter::from_fn(|| args.next_pos()).collect();
        let from = NodeId(fields[0].parse()?);
        let to = NodeId(fields[1].parse()?);
        let (round, node) = fields[3].split_once('.').ok_or("a ballot is missing")?;
        let ballot = Ballot { round: round.parse()?, node: NodeId(node.parse()?) };
        let slot = Slot(fields.get(4).map_or(Ok(0), |slot| slot.parse())?);
        let value = Value::Data(Bytes::from(fields.get(5).unwrap_or(&"x").to_string()));
        let watermark = Watermark::default();
        let slots = slot..Slot::END;

        if command.name == "reply" {
            let reply: Reply = match fields[2] {
                "accepted" => Accepted { ballot, slot }.into(),
                "fetch" => {
                    let committed = Slot(0);
                    let floor = Slot(0);
                    let chosen = vec![(slot, value)];
                    paxos::core::FetchReply { chosen, committed, floor, snapshot: None }.into()
                }
                "promise" => {
                    Promise { ballot, slots, votes: Vec::new(), committed: Slot(0) }.into()
                }
                other => return Err(format!("unknown reply {other}").into()),
            };
            self.runner.inject_reply(from, to, CallId(u64::MAX), reply);
            return Ok(());
        }

        let request = stamped(match fields[2] {
            "prepare" => {
                PeerRequest::Prepare { prepare: Prepare { ballot, slots }, released: None }
            }
            "accept" => Accept { ballot, slot, value, watermark, in_flight_kib: 0 }.into(),
            "forward" => Forward { slot, value }.into(),
            "watermark" => {
                let watermark = Watermark { start: Slot(0), end: slot, ranges: Vec::new() };
                Heartbeat { ballot, watermark, ..Heartbeat::default() }.into()
            }
            other => return Err(format!("unknown request {other}").into()),
        });
        self.runner.inject_request(from, to, request);
        Ok(())
    }
}

impl Runner for PaxosScript {
    type Command = Command;

    fn run(&mut self, command: &Command, context: &Context) -> Result<String, Box<dyn Error>> {
        self.runner.set_silent(context.silent);
        self.run_command(command)?;
        Ok(abbreviate(&self.runner.take_output()))
    }
}

fn next_number(args: &mut goldenscript::ArgumentConsumer<'_>) -> Result<u64, Box<dyn Error>> {
    Ok(args.next_pos().ok_or("a number is missing")?.parse()?)
}

#[test]
fn golden_scripts_match_and_cover_every_ignore_reason() {
    let scripts = simulator::run_scripts("tests/scripts", PaxosScript::new);
    for reason in Ignored::ALL {
        assert!(scripts.contains(&format!("Ignored({reason:?})")), "no script shows {reason:?}");
    }
}

#[test]
fn scripts_of_changes_match() {
    simulator::run_scripts("tests/changes", PaxosScript::new);
}
