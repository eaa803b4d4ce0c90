//! Everything outside the nodes of a simulated run: the clock, the network and the fault rates.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use protocol::{NodeId, Rng, Time};

use super::{
    Coverage, State,
    history::{History, ProposalId},
};
use crate::Message;

/// The longest delay of a message. It exceeds most timeouts, and often spans a restart.
const MAX_DELAY_MILLIS: u64 = 4000;

/// Items in the order of their times. Items with equal times keep the order of insertion.
pub(super) struct Schedule<T> {
    items: BTreeMap<(Time, u64), T>,
    inserted: u64,
}

impl<T> Schedule<T> {
    pub(super) fn new() -> Self {
        Self { items: BTreeMap::new(), inserted: 0 }
    }

    pub(super) fn insert(&mut self, at: Time, item: T) {
        self.inserted += 1;
        self.items.insert((at, self.inserted), item);
    }

    pub(super) fn next_time(&self) -> Option<Time> {
        self.items.first_key_value().map(|((at, _), _)| *at)
    }

    pub(super) fn pop_due(&mut self, now: Time) -> Option<T> {
        self.items.first_entry().filter(|entry| entry.key().0 <= now).map(|entry| entry.remove())
    }
}

/// The rates of the faults that can hit any message, write or call, per mille.
#[derive(Default)]
pub(super) struct FaultRates {
    pub(super) loss: u64,
    pub(super) duplication: u64,
    pub(super) long_delay: u64,
    pub(super) disk_stall: u64,
    pub(super) crash: u64,
}

pub(super) enum Step {
    Deliver(Message),
    SendRequests,
    InjectFault,
}

/// Everything outside the nodes.
pub(super) struct World<'a> {
    pub(super) now: Time,
    pub(super) rng: Rng,
    pub(super) rates: FaultRates,
    pub(super) history: History,
    pub(super) report: &'a mut Coverage,
    pub(super) new_state: &'a dyn Fn() -> Box<dyn State>,
    /// The proposals with an unknown outcome that their clients have yet to repeat.
    pub(super) to_repeat: Vec<ProposalId>,
    pub(super) steps: Schedule<Step>,
    /// The longest normal delay of a message.
    pub(super) latency_millis: u64,
    /// The sender and receiver of each link that drops all messages.
    pub(super) cut_links: BTreeSet<(NodeId, NodeId)>,
}

impl World<'_> {
    /// Returns a random time within the next `millis` milliseconds.
    pub(super) fn within(&mut self, millis: u64) -> Time {
        self.now.plus(self.rng.between(Duration::from_micros(10), Duration::from_millis(millis)))
    }

    pub(super) fn send(&mut self, message: &Message) {
        self.report.messages += 1;
        let is_cut = self.cut_links.contains(&(message.from(), message.to()));
        if is_cut || self.rng.chance(self.rates.loss) {
            return;
        }
        let bytes = message.to_bytes();
        for _ in 0..=u8::from(self.rng.chance(self.rates.duplication)) {
            let is_late = self.rng.chance(self.rates.long_delay);
            let at = self.within(if is_late { MAX_DELAY_MILLIS } else { self.latency_millis });
            let message = Message::from_bytes(&bytes).expect("a node's message can be decoded");
            self.steps.insert(at, Step::Deliver(message));
        }
    }
}

pub(super) fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}
