//! Delivery: passes what the node hears to its chosen log, and chosen values on to the application.
//!
//! A node learns a chosen value in two ways. A peer may send the value itself. Or a leader's
//! *watermark* names slots that were chosen at the leader's ballot, and the node takes the values from
//! its own votes at that ballot. The application gets the values in slot order: if the node knows slots
//! 0, 1 and 3, then slot 3 waits until slot 2 is known. Only `Explicit` mode delivers each slot at
//! once.

use super::{Fx, Output, Paxos, Watermark};
use crate::{
    Mode, Slot, Value,
    agreement::{Ballot, Chosen, Contradiction},
};

/// How far the application has received the log.
#[derive(Debug)]
pub(super) struct Delivery {
    /// All slots below this one were delivered.
    pub(super) next: Slot,
    /// See [`LocalRequest::PauseDelivery`](super::LocalRequest::PauseDelivery).
    pub(super) is_paused: bool,
    /// The ballot of the latest [`Watermark`].
    checked_ballot: Ballot,
    /// The slot up to which this node's votes have been checked against that watermark. Otherwise a
    /// lagging node would examine all its votes for each message.
    checked_below: Slot,
}

impl Delivery {
    pub(super) fn new(next: Slot) -> Self {
        Self { next, is_paused: false, checked_ballot: Ballot::NONE, checked_below: Slot(0) }
    }

    /// Makes the next watermark check `slot` again, since a proposal may arrive after its watermark.
    pub(super) fn on_vote(&mut self, slot: Slot) {
        self.checked_below = self.checked_below.min(slot);
    }
}

impl Paxos {
    /// Learns from a leader's watermark, and notes which values must be fetched.
    pub(super) fn on_watermark(&mut self, ballot: Ballot, watermark: &Watermark, fx: &mut Fx) {
        // Skip the votes that an earlier watermark of the same ballot has covered.
        let start = if self.delivery.checked_ballot == ballot {
            watermark.start.max(self.delivery.checked_below)
        } else {
            watermark.start
        };
        self.delivery.checked_ballot = ballot;
        self.delivery.checked_below = watermark.end;

        self.catch_up.raise_target(watermark.end);
        self.learn_from_votes(&Chosen { ballot, slots: start..watermark.end }, fx);
        self.learn_instances(ballot, &watermark.ranges, fx);
    }

    /// Learns the values of this node's votes that `chosen` covers.
    pub(super) fn learn_from_votes(&mut self, chosen: &Chosen, fx: &mut Fx) {
        let mut learned = Vec::new();
        for vote in self.acceptor.votes(chosen.slots.clone()) {
            match self.chosen_log.on_chosen(chosen, vote) {
                Ok(true) => learned.push(vote.slot),
                Ok(false) => {}
                Err(Contradiction) => {
                    fx.output_immediately(Output::Contradiction { slot: vote.slot });
                }
            }
        }

        for slot in learned {
            self.on_learned(slot, fx);
        }
    }

    /// Learns a chosen value that a peer has sent.
    pub(super) fn learn_value(&mut self, slot: Slot, value: Value, fx: &mut Fx) {
        self.instances.observe_slot(slot);

        if slot < self.chosen_log.floor() && slot == self.next_needed() && !self.delivery.is_paused
        {
            // The application restarted from a snapshot that is older than the log. The chosen log
            // takes no slots below its floor, so pass the value straight to the application.
            self.delivery.next = slot.next();
            fx.output_immediately(Output::Decided { slot, value, responders: Vec::new() });
            self.deliver(fx);
            return;
        }

        match self.chosen_log.on_value(slot, value) {
            Ok(None) => {}
            Ok(Some(record)) => {
                self.compaction.save(record, fx);
                self.on_learned(slot, fx);
            }
            Err(Contradiction) => fx.output_immediately(Output::Contradiction { slot }),
        }
    }

    fn on_learned(&mut self, slot: Slot, fx: &mut Fx) {
        match self.config.mode {
            Mode::Append => self.deliver(fx),
            Mode::Explicit => self.deliver_instance(slot, fx),
        }
        self.forget_committed(fx);
    }

    /// Outputs the committed values that the application lacks, in slot order (`Append` mode).
    pub(super) fn deliver(&mut self, fx: &mut Fx) {
        if self.config.mode != Mode::Append || self.delivery.is_paused {
            return;
        }

        while (self.chosen_log.floor()..self.chosen_log.committed()).contains(&self.delivery.next) {
            let slot = self.delivery.next;
            self.delivery.next = slot.next();
            let value = self.chosen_log.value(slot).expect("a committed slot has a value").clone();
            let responders = self.take_responders(slot, fx);
            fx.output_immediately(Output::Decided { slot, value, responders });
        }

        self.deliver_reads(fx);
    }

    /// Stops delivery; see [`PauseDelivery`](super::LocalRequest::PauseDelivery).
    pub fn on_pause_delivery(&mut self) {
        self.delivery.is_paused = true;
    }

    /// Returns the first slot whose value the application or the log lacks.
    pub(crate) fn next_needed(&self) -> Slot {
        match self.config.mode {
            Mode::Append => self.delivery.next.min(self.chosen_log.committed()),
            Mode::Explicit => self.chosen_log.committed(),
        }
    }

    /// Returns the first slot not yet delivered to the application.
    #[must_use]
    pub fn delivered(&self) -> Slot {
        self.delivery.next
    }
}
