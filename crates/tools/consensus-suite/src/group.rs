//! What a test can do to a group: send requests, inject faults, and wait.
//!
//! Each wait for something that the contract promises has a time limit. Everything else is only a
//! fault, so a test is fair even to a core that reacts in another way than the test hopes.

use std::{fmt, time::Duration};

use bytes::Bytes;
use group_simulation::GroupParams;
use paxosrsm::consensus::{Role, Slot, Status};
use protocol::{NodeId, Rng, Time};
use simulator::{Fault, FaultPlan, reliable_plan};

use crate::{
    MAX_TRAILING_ENTRIES,
    contract::{Contract, PADDING, name},
    observer::observe,
    rules::{self, Failure},
    simulation::{ClientRequest, Simulation, Start},
};

/// The time in which a connected majority must agree on a leader.
pub(crate) const ELECTION_LIMIT: Duration = Duration::from_secs(10);
/// The time in which a connected majority must serve a client that keeps trying.
const REQUEST_LIMIT: Duration = Duration::from_secs(20);
/// The time in which all members must catch up after the faults.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(30);
/// The most events of one run. A core with a heartbeat every 10 ms needs less than half of these.
const MAX_EVENTS: u64 = 1_000_000;

/// The time for which a client waits for one reply.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause of a client after an error.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The interval at which the end of a run is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Longer than any pause of a test.
const LONG_PAUSE: Duration = Duration::from_secs(600);
/// The rate of a fault that affects all messages, per mille.
pub(crate) const ALL: u64 = 1000;

/// The stages of the suite. A test uses nothing of a later stage than its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Elect,
    Replicate,
    Restart,
    CompetingLeaders,
    Reads,
    Snapshots,
    RandomFaults,
}

impl Stage {
    pub(crate) fn title(self) -> &'static str {
        match self {
            Self::Elect => "elect",
            Self::Replicate => "replicate",
            Self::Restart => "restart",
            Self::CompetingLeaders => "competing leaders",
            Self::Reads => "reads",
            Self::Snapshots => "snapshots",
            Self::RandomFaults => "random faults",
        }
    }
}

/// Prints `4 (competing leaders)`.
impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", *self as usize + 1, self.title())
    }
}

/// A group that has not started yet. By default it has reliable links, and takes no snapshots.
pub(crate) struct Setup<'a> {
    pub(crate) params: GroupParams,
    pub(crate) plan: FaultPlan,
    pub(crate) rng: Rng,
    stage: Stage,
    start: Start<'a>,
}

impl<'a> Setup<'a> {
    pub(crate) fn new(stage: Stage, size: u16, seed: u64, start: Start<'a>) -> Self {
        let params = GroupParams { trailing_slots: MAX_TRAILING_ENTRIES, ..GroupParams::new(size) };
        Self { params, plan: reliable_plan(seed), rng: Rng::new(seed).fork(0xAD_5E), stage, start }
    }

    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        (1..=self.params.replicas).map(NodeId).collect()
    }

    pub(crate) fn start(self) -> Group {
        Group {
            nodes: self.nodes(),
            simulation: (self.start)(self.params, self.plan),
            rng: self.rng,
            stage: self.stage,
            requests: 0,
        }
    }
}

/// What a client does.
#[derive(Clone, Copy)]
pub(crate) enum Operation {
    /// Proposes a new command, which is padded to this number of bytes.
    Command(usize),
    Read,
    /// Reads at the replica itself, which asks the leader for an index.
    LocalRead,
}

/// A command that consists of its name.
pub(crate) const COMMAND: Operation = Operation::Command(0);

/// What the members do that are not connected.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Others {
    Run,
    Pause,
}

/// Prints nodes as `n1 n3`.
pub(crate) struct List<'a>(pub(crate) &'a [NodeId]);

impl fmt::Display for List<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut nodes = self.0.to_vec();
        nodes.sort();
        let names: Vec<_> = nodes.iter().map(NodeId::to_string).collect();
        f.write_str(&names.join(" "))
    }
}

/// Adds a step of the test to the journal.
pub(crate) fn note(text: fmt::Arguments<'_>) {
    observe(|observer| observer.note(text));
}

/// Returns the status of `node`, or that of a new follower if the node is down.
pub(crate) fn status(node: NodeId) -> Status {
    observe(|observer| observer.contract.members.get(&node).map(|member| member.status.clone()))
        .unwrap_or_default()
}

/// A running group.
pub(crate) struct Group {
    pub(crate) simulation: Box<dyn Simulation>,
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) rng: Rng,
    pub(crate) stage: Stage,
    /// The number of the latest request.
    requests: u64,
}

impl Group {
    /// Returns the members other than the `excluded`.
    pub(crate) fn except(&self, excluded: &[NodeId]) -> Vec<NodeId> {
        self.nodes.iter().copied().filter(|node| !excluded.contains(node)).collect()
    }

    /// Returns the time at which `duration` will have passed.
    pub(crate) fn after(&self, duration: Duration) -> Time {
        self.simulation.now().plus(duration)
    }

    /// Runs until a node has handled an event, and returns that node. Returns `None` at `end`.
    pub(crate) fn step(&mut self, end: Time) -> Option<NodeId> {
        if self.simulation.events() > MAX_EVENTS {
            let details = format!(
                "The run has had {MAX_EVENTS} events. Look for messages that cause each other \
                 without end, or for a very short timer."
            );
            Failure::new(rules::BOUNDED_WORK, details).raise();
        }
        self.simulation.step(end)
    }

    pub(crate) fn run_for(&mut self, duration: Duration) {
        self.run_until(duration, |_| false);
    }

    /// Runs until `is_met`, but at most for `duration`. Returns whether the condition is met.
    pub(crate) fn run_until(
        &mut self,
        duration: Duration,
        is_met: impl Fn(&Contract) -> bool,
    ) -> bool {
        let end = self.after(duration);
        while !observe(|observer| is_met(&observer.contract)) {
            if self.step(end).is_none() {
                return false;
            }
        }
        true
    }

    /// Waits until one of the `connected` members leads, and all of them name it as their leader.
    pub(crate) fn wait_for_leader(&mut self, connected: &[NodeId]) -> NodeId {
        self.run_until(ELECTION_LIMIT, |contract| common_leader(contract, connected).is_ok());
        observe(|observer| common_leader(&observer.contract, connected)).unwrap_or_else(|reason| {
            let details = format!(
                "A majority ({}) has had {ELECTION_LIMIT:?} to agree on a leader, but {reason}.",
                List(connected)
            );
            Failure::new(rules::PROGRESS, details).raise()
        })
    }

    /// Sends one request to the replica of `node`, and returns the id of the request.
    pub(crate) fn submit(&mut self, node: NodeId, operation: Operation) -> u64 {
        self.requests += 1;
        let bytes = self.bytes(operation);
        let request = match operation {
            Operation::Command(_) => ClientRequest::Command(bytes),
            Operation::Read => ClientRequest::Query(bytes),
            Operation::LocalRead => ClientRequest::LocalRead(bytes),
        };
        self.simulation.submit(node, self.requests, request);
        self.requests
    }

    /// Returns the command or the query of the latest request.
    fn bytes(&self, operation: Operation) -> Bytes {
        let Operation::Command(length) = operation else {
            return format!("r{}", self.requests).into();
        };
        let mut command = format!("c{}", self.requests).into_bytes();
        command.resize(length.max(command.len()), PADDING);
        command.into()
    }

    /// Asks the replica of `node` for a snapshot of all its entries.
    pub(crate) fn request_snapshot(&mut self, node: NodeId) {
        let next = observe(|observer| observer.contract.member(node).next);
        self.requests += 1;
        self.simulation.submit(node, self.requests, ClientRequest::Snapshot(next));
    }

    /// Tries an operation at the `servers`, which reach a majority, until it succeeds. Each attempt has
    /// a command of its own, and goes to the newest leader among the servers if there is one.
    pub(crate) fn execute(&mut self, servers: &[NodeId], operation: Operation) {
        let end = self.after(REQUEST_LIMIT);
        loop {
            let leaders = servers.iter().filter(|node| status(**node).role == Role::Leader);
            let leader = leaders.max_by_key(|node| status(**node).term).copied();
            let server = leader.unwrap_or_else(|| self.rng.pick(servers));
            let request_id = self.submit(server, operation);

            let timeout = self.after(ATTEMPT_TIMEOUT);
            while self.simulation.result(request_id).is_none() && self.step(timeout).is_some() {}
            let outcome = match self.simulation.result(request_id) {
                Some(Ok(())) => return,
                Some(Err(error)) => format!("failed with {error:?}"),
                None => format!("got no answer within {ATTEMPT_TIMEOUT:?}"),
            };

            if self.simulation.now() >= end {
                let name = name(&self.bytes(operation));
                let (what, method) = match operation {
                    Operation::Command(_) => ("command", "`Output::Committed`"),
                    Operation::Read | Operation::LocalRead => ("read", "`Output::ReadReady`"),
                };
                let details = format!(
                    "A majority was connected, but for {REQUEST_LIMIT:?} no {what} came back in \
                     {method} with its responder. The last attempt, {name} at {server}, {outcome}."
                );
                let call = observe(|observer| observer.contract.latest_request);
                Failure::new(rules::PROGRESS, details).with_calls(call).raise();
            }
            self.run_for(RETRY_PAUSE);
        }
    }

    /// Commits a command at one of the `servers`.
    pub(crate) fn commit(&mut self, servers: &[NodeId]) {
        self.execute(servers, COMMAND);
    }

    /// Injects a fault, and notes it.
    pub(crate) fn inject(&mut self, fault: &Fault) {
        note(format_args!("{fault}"));
        self.simulation.inject(fault);
    }

    /// Drops all messages between the `nodes` and the other members. Ends earlier such cuts.
    pub(crate) fn cut_off(&mut self, nodes: &[NodeId]) {
        note(format_args!(
            "The network splits into {} and {}",
            List(nodes),
            List(&self.except(nodes))
        ));
        self.simulation.inject(&Fault::Partition(vec![nodes.to_vec()]));
    }

    /// Lets only the members `connected` reach each other. All other links hold their messages back.
    pub(crate) fn connect(&mut self, connected: &[NodeId], others: Others) {
        let rest = if others == Others::Pause { "; the others are paused" } else { "" };
        match connected {
            [node] => note(format_args!("{node} is alone, and its messages are held back{rest}")),
            _ => note(format_args!("Only {} reach each other{rest}", List(connected))),
        }
        self.hold_all_but(connected, 0);
        let running = if others == Others::Pause { connected.to_vec() } else { self.nodes.clone() };
        self.pause_all_but(&running);
    }

    /// Holds back all messages, but between the members `connected` only `rate` per mille of them.
    pub(crate) fn hold_all_but(&mut self, connected: &[NodeId], rate: u64) {
        for &from in &self.nodes {
            for &to in &self.nodes {
                let is_open = connected.contains(&from) && connected.contains(&to);
                let rate = if is_open { rate } else { ALL };
                self.simulation.inject(&Fault::Hold { from, to, rate });
            }
        }
    }

    pub(crate) fn pause_all_but(&mut self, running: &[NodeId]) {
        for &node in &self.nodes {
            self.simulation.inject(&Fault::Resume(node));
            if !running.contains(&node) {
                self.simulation.inject(&Fault::Pause(node, LONG_PAUSE));
            }
        }
    }

    /// Delivers the messages that were held back on their way from the `senders` to the `receivers`.
    pub(crate) fn release(&mut self, senders: &[NodeId], receivers: &[NodeId]) {
        for &from in senders {
            for &to in receivers {
                self.simulation.inject(&Fault::Release { from, to, rate: ALL });
            }
        }
    }

    /// Cuts the power of the `nodes`, and starts them again from their disks.
    pub(crate) fn restart(&mut self, nodes: &[NodeId]) {
        note(format_args!("Power cut and restart of {}", List(nodes)));
        for &node in nodes {
            self.simulation.inject(&Fault::Crash(node));
            self.simulation.inject(&Fault::Restart(node));
        }
    }

    /// Ends all faults.
    pub(crate) fn heal(&mut self) {
        note(format_args!("From now on all members are up and connected"));
        self.pause_all_but(&self.nodes.clone());
        self.simulation.heal_all();
    }

    /// Ends all faults, and requires that the group commits and that every member catches up. Returns
    /// the fingerprint of the run.
    pub(crate) fn finish(mut self) -> u64 {
        self.heal();
        let nodes = self.nodes.clone();
        self.wait_for_leader(&nodes);
        if self.stage >= Stage::Replicate {
            self.commit(&nodes);
        }

        let end = self.after(CATCH_UP_LIMIT);
        while let Err(failure) = self.check_quiescent() {
            if self.simulation.now() >= end {
                let details =
                    format!("{CATCH_UP_LIMIT:?} after the last fault: {}", failure.details);
                Failure { details, ..failure }.raise();
            }
            self.run_for(CHECK_INTERVAL);
        }
        self.simulation.fingerprint()
    }

    fn check_quiescent(&self) -> Result<(), Failure> {
        observe(|observer| {
            let contract = &observer.contract;
            common_leader(contract, &self.nodes)
                .map_err(|reason| Failure::new(rules::PROGRESS, format!("{reason}.")))?;

            // A core that only elects need not spread the entries that it creates for itself.
            let end = if self.stage == Stage::Elect { Slot(0) } else { contract.end() };
            for (node, member) in &contract.members {
                if !member.has_membership {
                    let details = format!("{node} has not output `Output::Membership`.");
                    return Err(Failure::new(rules::MEMBERSHIP, details));
                }
                if member.next < end {
                    let Slot(next) = member.next;
                    let details = format!("{node} has output only {next} of {end} entries.");
                    return Err(
                        Failure::new(rules::PROGRESS, details).with_calls([member.latest_call])
                    );
                }
            }
            contract.check_all_answered()
        })?;

        if self.stage == Stage::Elect {
            return Ok(());
        }
        self.simulation.check_quiescent().map_err(|message| Failure::from_message(&message))
    }
}

/// Returns the leader among the members `connected` that all of them name, or else what is missing.
pub(crate) fn common_leader(contract: &Contract, connected: &[NodeId]) -> Result<NodeId, String> {
    let members = contract.members.iter().filter(|(node, _)| connected.contains(node));
    let leaders = members.clone().filter(|(_, member)| member.status.role == Role::Leader);
    let Some((&leader, _)) = leaders.max_by_key(|(_, member)| member.status.term) else {
        return Err("no member has `Role::Leader` in its `status`".to_owned());
    };

    for (node, member) in members {
        if member.leader != Some(leader) {
            let named = member.leader;
            return Err(format!("{leader} leads, while `leader` returns {named:?} at {node}"));
        }
    }
    Ok(leader)
}
