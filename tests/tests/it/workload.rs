//! Decides what the simulated clients of any store do next: at random, or as a script orders.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use histcheck::{Action, Operation};
use protocol::{Rng, Time};
use sim::Checked;

use crate::history::{History, Mix};

/// The settings of the clients.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Clients that perform random operations.
    pub clients: usize,
    pub mix: Mix,
    /// The longest pause between two operations of a client.
    pub think: Duration,
    /// Requests and replies that are lost, per mille each.
    pub loss: u64,
    /// Requests and replies that take up to five seconds, per mille.
    pub stragglers: u64,
    /// How long a client waits for a reply before it retries.
    pub patience: Duration,
    /// The chance that slow operations are abandoned, per mille.
    pub hasty: u64,
}

impl Load {
    /// Scripted clients only, on reliable links.
    pub const NONE: Self = Self {
        clients: 0,
        mix: Mix::PLAIN,
        think: Duration::from_millis(1),
        loss: 0,
        stragglers: 0,
        patience: Duration::from_millis(300),
        hasty: 0,
    };

    /// Draws settings with at most so many clients and keys.
    pub fn random(rng: &mut Rng, clients: u64, keys: u64) -> Self {
        Self {
            clients: 1 + rng.below(clients) as usize,
            mix: Mix { keys: 1 + rng.below(keys), reads: 100 + rng.below(600), ..Mix::PLAIN },
            think: Duration::from_millis(6 << rng.below(5)),
            loss: if rng.chance(600) { 1 << rng.below(8) } else { 0 },
            stragglers: 0,
            patience: Duration::from_millis(60 << rng.below(4)),
            hasty: [0, 0, 300, 700][rng.below(4) as usize],
        }
    }
}

#[derive(Debug)]
pub struct Workload {
    pub load: Load,
    pub history: History,
    /// What a script has ordered and the client has not begun.
    pub orders: BTreeMap<usize, Action>,
    /// The clients that have random operations left. The last is a get after the faults have ended.
    pub random: BTreeSet<usize>,
    pub storm_until: Time,
}

impl Workload {
    /// A workload in which the first `random` clients perform random operations.
    pub fn new(load: Load, random: usize, storm_until: Time) -> Self {
        let (history, orders) = Default::default();
        Self { load, history, orders, random: (0..random).collect(), storm_until }
    }

    /// Records the beginning of the next operation of `client`, if it has one, and returns it.
    pub fn begin(&mut self, client: usize, now: Time, rng: &mut Rng) -> Option<Action> {
        let action = if !self.random.contains(&client) {
            self.orders.remove(&client)?
        } else if now < self.storm_until {
            self.history.choose(client, &self.load.mix, rng)
        } else {
            self.random.remove(&client);
            Action::Get { key: Mix::key(rng.below(self.load.mix.keys)) }
        };
        self.history.begin(client, now.0, action.clone());
        Some(action)
    }

    pub fn open(&self, client: usize) -> Option<&Operation> {
        self.history.clients[client].open.as_ref()
    }

    /// Whether faults still occur and the operation of `client` has taken longer than `limit`.
    pub fn is_overdue(&self, client: usize, now: Time, limit: Duration) -> bool {
        now < self.storm_until
            && self.open(client).is_some_and(|it| now.since(Time(it.call)) > limit)
    }

    /// The operations under way, for the report of a run that is stuck.
    pub fn waits(&self) -> Vec<String> {
        let open = self.history.clients.iter().filter_map(|client| client.open.as_ref());
        open.map(Operation::to_string).collect()
    }

    pub fn at_rest(&self) -> Checked {
        let is_idle = self.random.is_empty() && self.orders.is_empty() && self.waits().is_empty();
        if is_idle { Ok(()) } else { Err("clients are not done".into()) }
    }
}
