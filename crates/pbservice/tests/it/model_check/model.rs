//! The model's actions, fault budget and invariants.

use std::hash::Hash;

use pbservice::ServerRole::{Backup, Deposed, Idle};
use protocol::Rng;
use simulator::Model;

use super::{
    actors::{Endpoint, Message},
    state::ModelState,
};

/// A budget value that is never used up.
pub(crate) const UNLIMITED: u8 = u8::MAX;

/// How many more times each fault or timer event may occur. `attempts` and `max_suspected` are
/// fixed limits instead.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct FaultBudget {
    /// The maximum number of attempts per operation.
    pub(crate) attempts: u8,
    /// A ping interval elapses at one process.
    pub(crate) ticks: u8,
    /// Some servers miss their pings and are suspected.
    pub(crate) suspicions: u8,
    /// The maximum number of servers suspected at once.
    pub(crate) max_suspected: u8,
    /// A message is duplicated.
    pub(crate) duplicates: u8,
    /// The primary's call to its backup (a *forward*) fails, though it may still arrive.
    pub(crate) failed_forwards: u8,
    /// A primary times out waiting for its backup.
    pub(crate) backup_timeouts: u8,
    /// A server restarts without state.
    pub(crate) restarts: u8,
    /// A second process starts with the node id of a running one.
    pub(crate) node_id_clashes: u8,
    /// The view service restarts.
    pub(crate) service_restarts: u8,
    /// The primary is permanently isolated.
    pub(crate) isolations: u8,
}

/// Takes one event from `budget`. Returns false if none is left.
fn spend(budget: &mut u8) -> bool {
    match *budget {
        0 => return false,
        UNLIMITED => {}
        _ => *budget -= 1,
    }
    true
}

/// One step of the model. Where a variant has one `usize` field, it is a process index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// The client's current request arrives.
    SendRequest {
        client: usize,
        process: usize,
    },
    /// A late duplicate of the client's previous request arrives.
    SendStaleRequest {
        client: usize,
        process: usize,
    },
    /// The message arrives. The process matters only for forwards.
    Deliver {
        message: usize,
        process: usize,
    },
    /// Like `Deliver`, but the message stays in flight.
    Duplicate {
        message: usize,
        process: usize,
    },
    FailForward(usize),
    EndBackoff(usize),
    Tick(usize),
    BackupTimeout(usize),
    /// Only the processes in this bit set ping, until the others time out.
    SuspectAllExcept(u8),
    Restart(usize),
    StartWithSameNodeId(usize),
    RestartService,
    IsolatePrimary,
}

/// A state of the search, and the highest view number to explore.
#[derive(Clone)]
pub(crate) struct ModelCheck {
    pub(crate) cluster: ModelState,
    last_view: u64,
}

/// A description and a predicate for a state that must be reachable.
pub(crate) type Goal = (&'static str, fn(&ModelState) -> bool);

/// The empty budget, which scenarios extend.
pub(crate) const NO_FAULTS: FaultBudget = FaultBudget {
    attempts: 0,
    ticks: 0,
    suspicions: 0,
    max_suspected: 1,
    duplicates: 0,
    failed_forwards: 0,
    backup_timeouts: 0,
    restarts: 0,
    node_id_clashes: 0,
    service_restarts: 0,
    isolations: 0,
};

impl Model for ModelCheck {
    type Action = Action;

    fn actions(&self) -> Vec<Action> {
        let cluster = &self.cluster;
        let mut actions = Vec::new();
        // Once all clients are done, no further violation can be observed.
        if cluster.is_done() || cluster.view().number.0 > self.last_view {
            return actions;
        }

        let is_up = |index: &usize| cluster.processes[*index].is_up;
        let running: Vec<usize> = (0..cluster.processes.len()).filter(is_up).collect();
        let node = |index: usize| cluster.processes[index].node;
        let budget = &cluster.budget;

        for (index, message) in cluster.messages.iter().enumerate() {
            let targets: Vec<usize> = match message.to {
                Endpoint::Server(to) => {
                    running.iter().copied().filter(|index| node(*index) == to).collect()
                }
                // The process index is unused for other recipients.
                _ => vec![0],
            };
            for process in targets {
                actions.push(Action::Deliver { message: index, process });
                if budget.duplicates > 0 {
                    actions.push(Action::Duplicate { message: index, process });
                }
            }
        }

        for (index, client) in cluster.clients.iter().enumerate() {
            // Send only to reachable primaries: a request to any other server has no effect.
            let can_serve = |index: &usize| {
                let is_primary =
                    !matches!(cluster.processes[*index].core().role(), Idle | Backup | Deposed);
                is_primary && cluster.isolated != Some(node(*index))
            };
            for process in running.iter().copied().filter(can_serve) {
                if !client.is_done() && client.attempts < budget.attempts {
                    actions.push(Action::SendRequest { client: index, process });
                }
                if client.completed > 0 && budget.duplicates > 0 {
                    actions.push(Action::SendStaleRequest { client: index, process });
                }
            }
        }

        if budget.suspicions > 0 {
            let can_ping = |index: &&usize| {
                let has_joined = cluster.processes[**index].core().member().is_some();
                has_joined && cluster.isolated != Some(node(**index))
            };
            // Try each choice of which joined processes keep pinging. Bit `i` is process `i`.
            let joined = running.iter().filter(can_ping).fold(0u8, |bits, index| bits | 1 << index);
            let subsets =
                (1..=joined).filter(|pinging| pinging & joined == *pinging).filter(|pinging| {
                    let suspected = running.len() - pinging.count_ones() as usize;
                    (1..=usize::from(budget.max_suspected)).contains(&suspected)
                });
            actions.extend(subsets.map(Action::SuspectAllExcept));
        }

        for index in running {
            let process = &cluster.processes[index];
            if budget.failed_forwards > 0 && process.is_forwarding() {
                actions.push(Action::FailForward(index));
            }
            if process.is_backing_off() {
                actions.push(Action::EndBackoff(index));
            }
            if budget.ticks > 0 {
                actions.push(Action::Tick(index));
            }
            if budget.backup_timeouts > 0 && process.is_forwarding() {
                actions.push(Action::BackupTimeout(index));
            }
            if budget.restarts > 0 {
                actions.push(Action::Restart(index));
            }
            if budget.node_id_clashes > 0 {
                actions.push(Action::StartWithSameNodeId(index));
            }
        }

        if budget.service_restarts > 0 {
            actions.push(Action::RestartService);
        }
        if budget.isolations > 0 {
            actions.push(Action::IsolatePrimary);
        }
        actions
    }

    fn successor(&self, &action: &Action) -> Self {
        let mut cluster = self.cluster.clone();
        let budget = &mut cluster.budget;
        let allowed = match action {
            Action::Duplicate { .. } | Action::SendStaleRequest { .. } => {
                spend(&mut budget.duplicates)
            }
            Action::FailForward(_) => spend(&mut budget.failed_forwards),
            Action::Tick(_) => spend(&mut budget.ticks),
            Action::BackupTimeout(_) => spend(&mut budget.backup_timeouts),
            Action::SuspectAllExcept(_) => spend(&mut budget.suspicions),
            Action::Restart(_) => spend(&mut budget.restarts),
            Action::StartWithSameNodeId(_) => spend(&mut budget.node_id_clashes),
            Action::RestartService => spend(&mut budget.service_restarts),
            Action::IsolatePrimary => spend(&mut budget.isolations),
            Action::SendRequest { .. } | Action::Deliver { .. } | Action::EndBackoff(_) => true,
        };
        assert!(allowed, "{action:?} exceeds the budget");

        match action {
            Action::SendRequest { client, process } => {
                let op_index = cluster.clients[client].completed;
                cluster.send_request(client, op_index, process);
            }
            Action::SendStaleRequest { client, process } => {
                let op_index = cluster.clients[client].completed - 1;
                cluster.send_request(client, op_index, process);
            }
            Action::Deliver { message, process } => {
                let message = cluster.messages.remove(message);
                cluster.deliver(&message, process);
            }
            Action::Duplicate { message, process } => {
                let message = cluster.messages[message].clone();
                cluster.deliver(&message, process);
            }
            Action::FailForward(process) => cluster.fail_forward(process),
            Action::EndBackoff(process) => cluster.end_backoff(process),
            Action::Tick(process) => cluster.tick(process),
            Action::BackupTimeout(process) => cluster.time_out_backup(process),
            Action::SuspectAllExcept(pinging) => {
                let bits = 0..cluster.processes.len();
                let pinging: Vec<usize> = bits.filter(|index| pinging & 1 << index != 0).collect();
                cluster.suspect_all_except(&pinging);
            }
            Action::Restart(process) => {
                cluster.kill(process);
                cluster.start_new_incarnation(cluster.processes[process].node);
            }
            Action::StartWithSameNodeId(process) => {
                cluster.start_new_incarnation(cluster.processes[process].node);
            }
            Action::RestartService => cluster.restart_service(),
            Action::IsolatePrimary => cluster.isolated = cluster.primary(),
        }

        cluster.canonicalize();
        Self { cluster, last_view: self.last_view }
    }

    fn key(&self) -> impl Hash {
        self.cluster.digest
    }

    fn describe(&self, &action: &Action) -> String {
        let cluster = &self.cluster;
        let node = |process: usize| cluster.processes[process].node;
        let request = |client: usize, age: usize| {
            let state = &cluster.clients[client];
            format!("{:?} from client {client}", state.program[state.completed - age])
        };
        let name = |endpoint| match endpoint {
            Endpoint::Service => "the view service".into(),
            Endpoint::Server(node) => node.to_string(),
            Endpoint::Process(process) => node(process).to_string(),
            Endpoint::Client(client) => format!("client {client}"),
        };

        let event = match action {
            Action::SendRequest { client, process } => {
                format!("{} gets {}", node(process), request(client, 0))
            }
            Action::SendStaleRequest { client, process } => {
                format!("{} gets a late copy of {}", node(process), request(client, 1))
            }
            Action::Deliver { message, .. } | Action::Duplicate { message, .. } => {
                let Message { from, to, payload, .. } = &cluster.messages[message];
                format!("{} gets {payload:?} from {}", name(*to), name(*from))
            }
            Action::FailForward(at) => format!("the forward of {} fails", node(at)),
            Action::EndBackoff(at) => format!("{} ends its backoff", node(at)),
            Action::Tick(at) => format!("{} pings", node(at)),
            Action::BackupTimeout(at) => format!("{} reports its backup as lost", node(at)),
            Action::SuspectAllExcept(bits) => {
                let pinging = (0..cluster.processes.len()).filter(|at| bits & 1 << at != 0);
                format!("all but {:?} miss their pings", pinging.map(node).collect::<Vec<_>>())
            }
            Action::Restart(at) => format!("{} restarts empty", node(at)),
            Action::StartWithSameNodeId(at) => format!("a second process starts as {}", node(at)),
            Action::RestartService => "the view service restarts".into(),
            Action::IsolatePrimary => "the primary is isolated".into(),
        };
        format!("in {}: {event}", cluster.view())
    }
}

impl ModelCheck {
    /// Explores at most `view_changes` view changes from `cluster`.
    pub(crate) fn new(cluster: ModelState, view_changes: u64) -> Self {
        Self { last_view: cluster.view().number.0.saturating_add(view_changes), cluster }
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let violation = match &self.cluster {
            cluster if !cluster.history.is_linearizable() => {
                "linearizability: the last reply fits no order"
            }
            cluster if cluster.has_lost_session => "no lost writes: a client's session was lost",
            cluster if cluster.has_stateless_primary => "valid role: the new primary has no state",
            _ => return Ok(()),
        };
        Err(format!("{violation}\n{}", self.cluster.describe()))
    }

    /// Checks every state within `depth` steps. Each goal must hold in one of them.
    pub(crate) fn explore(self, depth: usize, goals: &[Goal]) {
        let mut missing = goals.to_vec();
        let explored = simulator::explore(self, depth, |state| {
            missing.retain(|(_, is_reached)| !is_reached(&state.cluster));
            state.check()
        });
        println!("{explored} states");
        for (goal, _) in missing {
            simulator::report_other_choice(&format!("the search reaches a state in which {goal}"));
        }
    }

    /// Takes up to `steps` random steps, and checks each state.
    pub(crate) fn random_walk(mut self, seed: u64, steps: usize) -> Self {
        let mut picker = ActionPicker::new(seed);
        for _ in 0..steps {
            let actions = self.actions();
            let Some(action) = actions.get(picker.choose(&self.cluster, &actions)) else { break };
            simulator::event!("{}", self.describe(action));
            self = self.successor(action);
            self.check().unwrap_or_else(|violation| panic!("{violation}"));
        }
        self
    }
}

/// Picks the actions of one walk. The seed decides which actions are frequent and which messages
/// are slow.
pub(crate) struct ActionPicker {
    rng: Rng,
    salt: u64,
    weights: [u64; ACTION_KINDS],
}

/// The number of action kinds with their own weight.
const ACTION_KINDS: usize = 8;
/// One in this many messages is slow.
const SLOW_ONE_IN: u64 = 4;

impl ActionPicker {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let salt = rng.next_u64();
        let weights = std::array::from_fn(|_| rng.pick(&[1, 4, 16]));
        Self { rng, salt, weights }
    }

    /// Returns the index of a randomly chosen action.
    pub(crate) fn choose(&mut self, cluster: &ModelState, actions: &[Action]) -> usize {
        let weights: Vec<u64> = actions.iter().map(|action| self.weight(cluster, action)).collect();
        let mut remaining = self.rng.below(weights.iter().sum::<u64>().max(1));
        weights
            .iter()
            .take_while(|weight| {
                let is_past = remaining >= **weight;
                remaining = remaining.saturating_sub(**weight);
                is_past
            })
            .count()
    }

    /// Returns the relative probability of `action`: a fixed base weight times this walk's weight
    /// for the action's kind.
    fn weight(&self, cluster: &ModelState, action: &Action) -> u64 {
        let (base_weight, kind) = match action {
            Action::Deliver { message, .. } => {
                let message = &cluster.messages[*message];
                let is_slow = (message.digest ^ self.salt).is_multiple_of(SLOW_ONE_IN);
                (if is_slow { 2 } else { 100 }, 0)
            }
            Action::SendRequest { .. } => (40, 1),
            Action::Tick(_) | Action::EndBackoff(_) => (20, 2),
            Action::Duplicate { .. } | Action::SendStaleRequest { .. } => (4, 3),
            Action::SuspectAllExcept(_) => (1, 4),
            Action::FailForward(_) => (6, 5),
            Action::BackupTimeout(_) => (6, 6),
            Action::Restart(_)
            | Action::StartWithSameNodeId(_)
            | Action::RestartService
            | Action::IsolatePrimary => (1, 7),
        };
        base_weight * self.weights[kind]
    }
}
