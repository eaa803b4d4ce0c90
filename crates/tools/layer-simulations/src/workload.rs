//! Supplies the operations of simulated clients, at random or from a script.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use history_checker::{Invocation, Operation};
use protocol::{Rng, Time};
use simulator::CheckResult;

use crate::history::{History, OperationMix};

/// The parameters of the clients.
#[derive(Clone, Copy, Debug)]
pub struct WorkloadParams {
    /// The number of clients that perform random operations.
    pub clients: usize,
    pub mix: OperationMix,
    /// The longest pause between two operations of a client.
    pub max_think_time: Duration,
    /// The share of requests and of replies that are lost, per mille.
    pub loss: u64,
    /// The share of requests and replies that take up to five seconds, per mille.
    pub stragglers: u64,
    /// How long a client waits for a reply before it retries.
    pub timeout: Duration,
    /// The chance that a client gives up on an overdue operation, per mille.
    pub abandon_rate: u64,
}

impl WorkloadParams {
    /// Scripted clients only, on reliable links.
    pub const SCRIPTED: Self = Self {
        clients: 0,
        mix: OperationMix::DEFAULT,
        max_think_time: Duration::from_millis(1),
        loss: 0,
        stragglers: 0,
        timeout: Duration::from_millis(300),
        abandon_rate: 0,
    };

    /// Draws parameters with at most `clients` clients and `keys` keys.
    pub fn random(rng: &mut Rng, clients: u64, keys: u64) -> Self {
        Self {
            clients: 1 + rng.below(clients) as usize,
            mix: OperationMix {
                keys: 1 + rng.below(keys),
                read_rate: 100 + rng.below(600),
                ..OperationMix::DEFAULT
            },
            max_think_time: Duration::from_millis(6 << rng.below(5)),
            loss: if rng.chance(600) { 1 << rng.below(8) } else { 0 },
            stragglers: 0,
            timeout: Duration::from_millis(60 << rng.below(4)),
            abandon_rate: rng.pick(&[0, 0, 300, 700]),
        }
    }
}

#[derive(Debug)]
pub struct Workload {
    pub params: WorkloadParams,
    pub history: History,
    /// The operations that a script has submitted and that have not begun, by client.
    pub scripted: BTreeMap<usize, Invocation>,
    /// The clients that have random operations left. Each client's last operation is a get, after
    /// the fault phase.
    pub random_clients: BTreeSet<usize>,
    pub fault_phase_end: Time,
}

impl Workload {
    /// Creates a workload in which the first `random_count` clients perform random operations.
    pub fn new(params: WorkloadParams, random_count: usize, fault_phase_end: Time) -> Self {
        Self {
            params,
            history: History::default(),
            scripted: BTreeMap::new(),
            random_clients: (0..random_count).collect(),
            fault_phase_end,
        }
    }

    /// Records the beginning of the next operation of `client`, if it has one, and returns it.
    pub fn begin(&mut self, client: usize, now: Time, rng: &mut Rng) -> Option<Invocation> {
        let action = if !self.random_clients.contains(&client) {
            self.scripted.remove(&client)?
        } else if now < self.fault_phase_end {
            self.history.random_action(client, &self.params.mix, rng)
        } else {
            self.random_clients.remove(&client);
            Invocation::Get { key: OperationMix::key(rng.below(self.params.mix.keys)) }
        };
        self.history.begin(client, now.0, action.clone());
        Some(action)
    }

    pub fn pending(&self, client: usize) -> Option<&Operation> {
        self.history.clients[client].pending.as_ref()
    }

    /// Returns whether the operation of `client` has exceeded `limit`. Always false after the fault
    /// phase.
    pub fn is_overdue(&self, client: usize, now: Time, limit: Duration) -> bool {
        now < self.fault_phase_end
            && self.pending(client).is_some_and(|op| now.since(Time(op.call_time)) > limit)
    }

    /// Describes the pending operations, for the report of a stuck run.
    pub fn describe_pending(&self) -> Vec<String> {
        let pending = self.history.clients.iter().filter_map(|client| client.pending.as_ref());
        pending.map(Operation::to_string).collect()
    }

    pub fn check_quiescent(&self) -> CheckResult {
        let is_idle = self.random_clients.is_empty()
            && self.scripted.is_empty()
            && self.describe_pending().is_empty();
        if !is_idle {
            return Err("clients are not done".into());
        }
        Ok(())
    }
}
