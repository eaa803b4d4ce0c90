//! Everything outside the nodes of a simulated run: the clock, the network and the fault rates.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use protocol::{NodeId, Rng, Time};

use super::{
    Coverage, State,
    history::{History, ProposalId},
};
use crate::{Message, core::invariants::InvariantChecker, raw_node::slot_of_index};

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
        if self.next_time()? > now {
            return None;
        }
        self.items.pop_first().map(|(_, item)| item)
    }
}

/// The rates of the faults that can hit any message, write or call, per mille.
#[derive(Default)]
pub(super) struct FaultRates {
    pub(super) loss: u64,
    pub(super) duplication: u64,
    pub(super) long_delay: u64,
    /// The rate at which a message for a crashed node is reported to its sender.
    pub(super) true_report: u64,
    /// The rate at which a message that has arrived is reported as lost.
    pub(super) false_report: u64,
    pub(super) disk_stall: u64,
    pub(super) slow_load: u64,
    pub(super) refused_snapshot: u64,
    pub(super) crash: u64,
    /// The rate of crashes right after a node has learned of a membership.
    pub(super) crash_at_change: u64,
}

/// Something that the world does at a scheduled time.
pub(super) enum Step {
    Deliver(Message),
    SendRequests,
    InjectFault,
    Operate,
    /// Gives a node its own disk back, in case no peer is left that could refuse the empty one.
    RestoreDisk(NodeId),
}

/// Everything outside the nodes.
pub(super) struct World<'a> {
    pub(super) now: Time,
    pub(super) rng: Rng,
    pub(super) rates: FaultRates,
    pub(super) history: History,
    pub(super) checker: InvariantChecker,
    /// The number of commands and reads that were acknowledged to their clients.
    pub(super) operations: u64,
    /// How often a node has reported itself as the new leader.
    pub(super) elections: u64,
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
    /// Reports one event of the run.
    pub(super) fn trace(&self, event: fmt::Arguments<'_>) {
        tracing::trace!("{:>12}  {event}", self.now.to_string());
    }

    /// Returns a random time within the next `millis` milliseconds.
    pub(super) fn within(&mut self, millis: u64) -> Time {
        self.now.plus(self.rng.between(Duration::from_micros(10), Duration::from_millis(millis)))
    }

    /// Returns the number of the membership that follows from the commands up to `index`.
    pub(super) fn membership_at(&self, index: u64) -> u64 {
        let membership = self.checker.memberships().at(slot_of_index(index));
        membership.map_or(0, |membership| membership.number)
    }

    /// Schedules the delivery of `message`, which may be lost, duplicated or late.
    pub(super) fn send(&mut self, message: &Message) {
        self.report.messages += 1;
        let is_cut = self.cut_links.contains(&(message.from(), message.to()));
        if is_cut || self.rng.chance(self.rates.loss) {
            self.trace(format_args!("  a message to {} is lost", message.to()));
            return;
        }

        // Each copy is decoded from bytes, so that the run also tests the encoding.
        let bytes = message.to_bytes();
        let copies = if self.rng.chance(self.rates.duplication) { 2 } else { 1 };
        for _ in 0..copies {
            let is_late = self.rng.chance(self.rates.long_delay);
            let at = self.within(if is_late { MAX_DELAY_MILLIS } else { self.latency_millis });
            let message = Message::from_bytes(&bytes).expect("a node's message can be decoded");
            self.steps.insert(at, Step::Deliver(message));
        }
    }
}
