//! A simulated Paxos group with its workload and invariant checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use paxos::{
    Config, Fate, Mode, RequestError, Slot, Value,
    core::{
        LocalRequest, NodeRecord, Output, Paxos, Reply, Request, RoleChangeReason,
        invariants::{InvariantChecker, check_reply_is_durable},
    },
};
use protocol::{Action, Lsn, NodeId, Responder};
use simulator::{CheckResult, ClusterView, FaultPlan, Io, SystemUnderTest, World};

/// The number of commands in a random run.
pub const WORKLOAD_COMMANDS: u64 = 300;

/// The request ids of the workload's reads start here.
const FIRST_READ_ID: u64 = 1 << 32;

/// The clients of a simulated group, and the results and statistics of the run.
pub struct SimCluster {
    pub nodes: Vec<NodeId>,
    pub mode: Mode,
    pub checker: InvariantChecker,
    /// The decisions that each node delivered since its last start, in order.
    pub logs: BTreeMap<NodeId, Vec<(Slot, Value)>>,
    /// The slot and value of every `Start` request.
    pub started: BTreeSet<(Slot, Bytes)>,
    pub proposed: BTreeSet<Bytes>,
    pub acknowledged: BTreeSet<Bytes>,
    pub elections: u64,
    /// The highest ballot that has won an election.
    elected: paxos::agreement::Ballot,
    pub role_changes: Vec<(NodeId, RoleChangeReason)>,
    /// The errors of all failed requests.
    pub errors: Vec<RequestError>,
    pending_appends: BTreeMap<u64, Bytes>,
    /// The slot after the highest one that a client has seen.
    observed_end: Slot,
    /// The value of `observed_end` at the start of each read.
    pending_reads: BTreeMap<u64, Slot>,
    /// The number of commands that the workload has yet to submit.
    pub remaining_commands: u64,
    /// The mean time between two commands.
    pub mean_interval: Duration,
    /// This counter and the next two show that a run reached rare code paths.
    pub paged_promises: u64,
    pub refused_slots: u64,
    pub successful_fetches: u64,
    /// The number of reads that a lease confirmed, by node and incarnation.
    pub lease_reads: BTreeMap<(NodeId, u64), u64>,
    /// A node that was restored from an older copy of its log, until it reports its lost votes.
    pub restored: Option<NodeId>,
    violation: Option<String>,
    /// Decisions of the current step, checked once the checker has seen the step's durable records.
    unchecked_decisions: Vec<Decision>,
    incarnations: BTreeMap<NodeId, u64>,
    /// Adjusts each node's configuration before it starts.
    pub configure: fn(&mut Config),
    /// Overrides the default election timeout. A short one causes frequent elections.
    pub election_timeout: Option<Duration>,
    /// If set, each start of a node draws its length of a lease, and may have leases
    /// turned off.
    pub has_random_leases: bool,
}

/// A value that a node has delivered.
struct Decision {
    node: NodeId,
    slot: Slot,
    value: Value,
}

impl SimCluster {
    pub fn new(count: u16, mode: Mode) -> Self {
        Self {
            nodes: (1..=count).map(NodeId).collect(),
            mode,
            checker: InvariantChecker::default(),
            logs: BTreeMap::new(),
            started: BTreeSet::new(),
            proposed: BTreeSet::new(),
            acknowledged: BTreeSet::new(),
            elections: 0,
            elected: paxos::agreement::Ballot::NONE,
            role_changes: Vec::new(),
            errors: Vec::new(),
            pending_appends: BTreeMap::new(),
            observed_end: Slot(0),
            pending_reads: BTreeMap::new(),
            remaining_commands: 0,
            mean_interval: Duration::from_millis(10),
            paged_promises: 0,
            refused_slots: 0,
            successful_fetches: 0,
            lease_reads: BTreeMap::new(),
            restored: None,
            violation: None,
            unchecked_decisions: Vec::new(),
            incarnations: BTreeMap::new(),
            configure: |_| {},
            election_timeout: None,
            has_random_leases: false,
        }
    }

    pub fn into_world(self, plan: FaultPlan) -> World<Self> {
        let nodes = self.nodes.clone();
        World::new(self, &nodes, plan)
    }
}

impl SystemUnderTest for SimCluster {
    type Core = Paxos;

    fn recover(&mut self, node: NodeId, seed: u64, records: Vec<(Lsn, NodeRecord)>) -> Paxos {
        self.checker.on_start(node);
        *self.incarnations.entry(node).or_default() += 1;

        let mut config = match self.mode {
            Mode::Append => Config::new(node, self.nodes.clone()),
            Mode::Explicit => Config::explicit(node, self.nodes.clone()),
        };
        (self.configure)(&mut config);
        if let Some(timeout) = self.election_timeout {
            config.tuning.election_timeout = timeout;
            config.tuning.heartbeat_interval = timeout / 7;
            config.tuning.probe_timeout = timeout / 4;
        }
        if self.has_random_leases {
            let mut rng = protocol::Rng::new(seed).fork(1);
            config.leader_lease = rng.chance(850);
            if rng.chance(300) {
                config.tuning.election_timeout *= 2;
            }
        }

        self.logs.insert(node, Vec::new());
        let records = paxos::testing::founded(&config).chain(records);
        Paxos::recover(config, seed, Slot(0), records).expect("valid configuration")
    }

    fn on_output(&mut self, node: NodeId, output: Output, _: &mut Io<Paxos>) {
        match output {
            Output::ReadReady { responder, .. } => {
                let end = Slot(self.logs[&node].len() as u64);
                let required = responder.request_id().and_then(|id| self.pending_reads.remove(&id));
                if let Some(required) = required
                    && end < required
                {
                    self.violation =
                        Some(format!("linearizability: a read misses slots {end}..{required}"));
                }
                self.observed_end = self.observed_end.max(end);
            }
            Output::Decided { slot, value, responders } => {
                for request_id in responders.iter().filter_map(Responder::request_id) {
                    if let Some(command) = self.pending_appends.remove(&request_id) {
                        self.acknowledged.insert(command);
                    }
                    self.observed_end = self.observed_end.max(slot.next());
                }
                self.unchecked_decisions.push(Decision { node, slot, value: value.clone() });
                self.logs.entry(node).or_default().push((slot, value));
            }
            Output::RoleChanged { reason, ballot, is_leader } => {
                if is_leader {
                    self.elected = self.elected.max(ballot);
                }
                self.role_changes.push((node, reason));
                if reason == RoleChangeReason::Elected {
                    self.elections += 1;
                }
            }
            Output::Failed { error, .. } => self.errors.push(error),
            Output::VotesLost if self.restored == Some(node) => self.restored = None,
            Output::VotesLost => {
                self.violation
                    .get_or_insert(format!("kept votes: {node} is told of a vote that it lacks"));
            }
            Output::Contradiction { slot } => {
                self.violation.get_or_insert(format!(
                    "agreement: {node} gets a second value for slot {slot}"
                ));
            }
            _ => {}
        }
    }

    fn on_reply(&mut self, _: u64, _: Reply, _: &mut Io<Paxos>) {}

    fn on_timer(&mut self, _: u64, io: &mut Io<Paxos>) {
        if self.remaining_commands == 0 {
            return;
        }
        self.remaining_commands -= 1;

        let node = io.rng.pick(&self.nodes);
        let number = self.remaining_commands;
        let request_id = number + 1;
        let command = Bytes::from(format!("c{number}"));
        self.proposed.insert(command.clone());

        match self.mode {
            Mode::Append => {
                self.pending_appends.insert(request_id, command.clone());
                io.request(Duration::ZERO, node, request_id, LocalRequest::Propose(command).into());
                self.pending_reads.insert(FIRST_READ_ID + number, self.observed_end);
                io.request(
                    Duration::ZERO,
                    node,
                    FIRST_READ_ID + number,
                    LocalRequest::ReadIndex(Bytes::new()).into(),
                );
            }
            Mode::Explicit => {
                // Pick from a window of 8 slots that advances with every fourth command, so that
                // most starts compete for an undecided slot.
                let submitted = WORKLOAD_COMMANDS.saturating_sub(number);
                let slot = Slot(submitted / 4 + io.rng.below(8));
                self.started.insert((slot, command.clone()));
                io.request(
                    Duration::ZERO,
                    node,
                    request_id,
                    LocalRequest::Start(slot, command).into(),
                );
            }
        }

        let pause = io.rng.between(Duration::ZERO, self.mean_interval * 2);
        io.set_timer(pause, 0);
    }

    fn size(&self, payload: simulator::Payload<'_, Paxos>) -> u64 {
        payload.encoded_size()
    }

    fn call_timeout(&self, request: &Request) -> Option<Duration> {
        Some(request.timeout())
    }

    fn check_action(
        &mut self,
        node: NodeId,
        action: &Action<Paxos>,
        durable: &[(Lsn, NodeRecord)],
    ) -> CheckResult {
        match action {
            Action::Reply { reply, .. } => {
                match reply {
                    Reply::Promise(promise) if promise.slots.end < Slot::END => {
                        self.paged_promises += 1;
                    }
                    Reply::Nack(nack)
                        if nack.committed > Slot(0) && nack.promised == self.elected =>
                    {
                        self.refused_slots += 1;
                    }
                    Reply::FetchReply(page) if !page.chosen.is_empty() => {
                        self.successful_fetches += 1;
                    }
                    _ => {}
                }
                check_reply_is_durable(node, reply, durable)
            }
            Action::Send { request, .. } => self.checker.check_request(node, request, durable),
            _ => Ok(()),
        }
    }

    fn check_invariants(&mut self, node: NodeId, view: &ClusterView<'_, Paxos>) -> CheckResult {
        if let Some(violation) = self.violation.take() {
            return Err(violation);
        }
        if let Some(core) = view.core(node) {
            self.checker.check_node(node, core, view.durable(node))?;
            if self.has_random_leases && core.is_leader() {
                let lease_reads = core.status().lease_reads;
                self.lease_reads.insert((node, self.incarnations[&node]), lease_reads);
            }
        }
        for Decision { node, slot, value } in self.unchecked_decisions.drain(..) {
            self.checker.check_decision(node, slot, &value)?;
        }
        Ok(())
    }

    fn check_quiescent(&self, view: &ClusterView<'_, Paxos>) -> CheckResult {
        if self.remaining_commands > 0 {
            return Err("the workload is not done".into());
        }
        let leaders = view.cores().filter(|(_, core)| core.is_leader()).count();
        if leaders != 1 {
            return Err(format!("there are {leaders} leaders"));
        }

        match self.mode {
            Mode::Append => {
                let committed: BTreeSet<Slot> =
                    view.cores().map(|(_, core)| core.chosen_log().committed()).collect();
                if committed.len() != 1 {
                    return Err(format!("committed prefixes differ: {committed:?}"));
                }
            }
            Mode::Explicit => {
                let slots: BTreeSet<Slot> = self.started.iter().map(|(slot, _)| *slot).collect();
                for slot in slots {
                    for (node, core) in view.cores() {
                        let is_known = core.chosen_log().value(slot).is_some();
                        if !is_known
                            && slot >= core.chosen_log().floor()
                            && self.checker.value(slot).is_some()
                        {
                            return Err(format!("{node} does not know slot {slot}"));
                        }
                    }
                }
            }
        }
        Ok(())
    }
}

/// Asserts that every chosen command was proposed and every acknowledged one was chosen
/// exactly once.
pub fn check_logs(world: &World<SimCluster>) {
    let cluster = &world.system;
    let mut commands = BTreeMap::<Bytes, u64>::new();
    for (_, value) in cluster.checker.decisions() {
        for command in value.commands().expect("a batch") {
            *commands.entry(command).or_default() += 1;
        }
    }
    for command in commands.keys() {
        assert!(cluster.proposed.contains(command), "validity: {command:?} was never proposed");
    }
    for command in &cluster.acknowledged {
        let count = commands.get(command).unwrap_or(&0);
        assert!(*count == 1, "one outcome: the acknowledged {command:?} is chosen {count} times");
    }
}

/// Returns the fate of `slot` on `node`.
pub fn fate(world: &World<SimCluster>, node: u16, slot: u64) -> Fate {
    let view = world.view();
    let core = view.core(NodeId(node)).expect("the node is up");
    core.fate(Slot(slot))
}
