//! The learner: marks values as chosen, delivers them, and truncates the log. Safety-critical.
//!
//! A [`Watermark`] names chosen slots but not their values. A node's own vote holds the chosen
//! value if it was cast at the watermark's ballot or higher. An older vote may hold a different
//! value, so the node fetches that slot instead.
//!
//! Branches behind `mutants::is_enabled` are deliberate bugs that only mutation tests turn on.

use protocol::{NodeId, PeerReply, Responder, mutants};

use super::{AcceptorState, Entry, Fx, Paxos, Role, acceptor::PAGE_ENTRY_OVERHEAD};
use crate::{
    Ballot, Mode, Slot,
    core::{Fetch, FetchReply, Ignored, LocalReply, Output, Record, Value, Watermark},
};

/// The result of learning a chosen value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LearnResult {
    /// The slot was already marked as chosen, or was truncated.
    AlreadyKnown,
    /// The value matches this node's vote, so it needs no new record.
    Confirmed,
    /// The value is new to this node. The caller must save it.
    New,
    /// A different value is already chosen. See [`Output::Contradiction`].
    Contradiction,
}

impl AcceptorState {
    /// Marks the slots in `start..end` as chosen if their vote is at `ballot` or higher, and passes
    /// them to `on_chosen`.
    #[inline(always)]
    pub(crate) fn mark_chosen(
        &mut self,
        ballot: Ballot,
        start: Slot,
        end: Slot,
        mut on_chosen: impl FnMut(Slot),
    ) {
        let is_covered =
            |entry: &Entry| entry.ballot >= ballot || mutants::is_enabled("unscoped-watermark");
        let mut slot = start.max(self.committed);
        while slot < end {
            slot = match self.slots.get_mut(slot) {
                // Visit only stored slots, because the range comes from a peer and may be huge.
                None => self.slots.first_from(slot).unwrap_or(end),
                Some(entry) if entry.is_chosen => {
                    self.first_unknown(slot.next(), end).unwrap_or(end)
                }
                Some(entry) if is_covered(entry) => {
                    entry.is_chosen = true;
                    self.on_entry_chosen(slot);
                    on_chosen(slot);
                    slot.next()
                }
                Some(_) => slot.next(),
            };
        }
    }

    /// Records that `value` is chosen in `slot`.
    #[inline(always)]
    pub(crate) fn learn(&mut self, slot: Slot, value: &Value) -> LearnResult {
        if slot < self.floor {
            return LearnResult::AlreadyKnown;
        }
        let result = match self.slots.get_mut(slot) {
            Some(entry) if entry.is_chosen && entry.value == *value => {
                return LearnResult::AlreadyKnown;
            }
            Some(entry) if entry.value == *value => {
                entry.is_chosen = true;
                LearnResult::Confirmed
            }
            Some(entry) if entry.is_chosen => return LearnResult::Contradiction,
            Some(entry) => {
                (entry.value, entry.is_chosen) = (value.clone(), true);
                LearnResult::New
            }
            None => {
                let entry = Entry { ballot: Ballot::NONE, value: value.clone(), is_chosen: true };
                self.slots.insert(slot, entry);
                LearnResult::New
            }
        };
        self.on_entry_chosen(slot);
        result
    }

    /// Returns the first slot in `first..end` whose chosen value is not known.
    fn first_unknown(&self, first: Slot, end: Slot) -> Option<Slot> {
        self.chosen_ranges.first_gap(first.max(self.committed), end).map(|(slot, _)| slot)
    }
}

impl Paxos {
    /// Applies a leader's watermark, and records which values must be fetched.
    #[inline(always)]
    pub(super) fn on_watermark(&mut self, ballot: Ballot, watermark: &Watermark, fx: &mut Fx) {
        let start = match self.applied_watermark {
            (applied_ballot, end) if applied_ballot == ballot => watermark.start.max(end),
            _ => watermark.start,
        };
        self.applied_watermark = (ballot, watermark.end);
        self.catch_up.target = self.catch_up.target.max(watermark.end).max(watermark.start);
        match self.config.mode {
            Mode::Append => {
                self.acceptor.mark_chosen(ballot, start, watermark.end, |_| {});
                self.deliver(fx);
            }
            Mode::Explicit => self.learn_instances(ballot, start, watermark, fx),
        }
    }

    /// Applies a watermark from `start` on, and its further ranges (`Explicit` mode).
    fn learn_instances(&mut self, ballot: Ballot, start: Slot, watermark: &Watermark, fx: &mut Fx) {
        let mut newly_chosen = Vec::new();
        for &(first, end) in [(start, watermark.end)].iter().chain(&watermark.ranges) {
            self.acceptor.mark_chosen(ballot, first, end, |slot| newly_chosen.push(slot));
        }
        let missing_part =
            |(first, end): &(Slot, Slot)| Some((self.acceptor.first_unknown(*first, *end)?, *end));
        self.catch_up.missing_range = watermark.ranges.iter().find_map(missing_part);
        for slot in newly_chosen {
            self.deliver_instance(slot, fx);
        }
    }

    /// Returns the first slot whose value the application lacks.
    pub(super) fn next_needed(&self) -> Slot {
        match self.config.mode {
            Mode::Append => self.delivered,
            Mode::Explicit => self.acceptor.committed,
        }
    }

    /// Records a chosen value, saves it if it is new, and delivers it.
    #[inline(always)]
    pub(super) fn learn(&mut self, slot: Slot, value: &Value, fx: &mut Fx) {
        self.instances.observe_slot(slot);
        if slot < self.acceptor.floor && slot == self.next_needed() && !self.is_delivery_paused {
            // The application restarted from a snapshot that is older than the log.
            self.delivered = slot.next();
            fx.output_immediately(Output::Decided {
                slot,
                value: value.clone(),
                responders: Vec::new(),
            });
            return self.deliver(fx);
        }
        match self.acceptor.learn(slot, value) {
            LearnResult::AlreadyKnown => return,
            LearnResult::Contradiction => {
                return fx.output_immediately(Output::Contradiction { slot });
            }
            LearnResult::Confirmed => {}
            LearnResult::New => {
                let lsn = fx.save(Record::Learned { slot, value: value.clone() });
                self.record_index.insert(slot, lsn);
            }
        }
        match self.config.mode {
            Mode::Append => self.deliver(fx),
            Mode::Explicit => self.deliver_instance(slot, fx),
        }
    }

    /// Outputs the committed values that the application lacks, in slot order (`Append` mode).
    #[inline(always)]
    pub(super) fn deliver(&mut self, fx: &mut Fx) {
        if self.config.mode != Mode::Append || self.is_delivery_paused {
            return;
        }
        while (self.acceptor.floor..self.acceptor.committed).contains(&self.delivered) {
            self.deliver_next(fx);
        }
        self.deliver_reads(fx);
    }

    fn deliver_next(&mut self, fx: &mut Fx) {
        let slot = self.delivered;
        self.delivered = slot.next();
        let Some(value) = self.acceptor.chosen(slot).cloned() else {
            assert!(
                mutants::is_enabled("commits-across-a-gap"),
                "slot {slot} is committed but its value is unknown"
            );
            return;
        };
        let responders = self.complete_waiters(slot, fx);
        fx.output_immediately(Output::Decided { slot, value, responders });
    }

    /// Outputs the newly chosen value of `slot` (`Explicit` mode).
    fn deliver_instance(&mut self, slot: Slot, fx: &mut Fx) {
        let Some(value) = self.acceptor.chosen(slot).cloned() else { return };
        self.on_instance_decided(slot, &value, fx);
        fx.output_immediately(Output::Decided { slot, value, responders: Vec::new() });
    }

    /// Replies with one page of chosen values.
    #[cold]
    pub(super) fn on_fetch(&mut self, responder: Responder, fetch: &Fetch, fx: &mut Fx) {
        let mut chosen = Vec::new();
        let mut bytes = 0;
        for (slot, entry) in self.acceptor.entries_from(fetch.from) {
            if fetch.from < self.acceptor.floor {
                // The peer needs a snapshot first. Sending values would only slow that download.
                break;
            }
            if !entry.is_chosen {
                continue;
            }
            if !chosen.is_empty() && bytes + entry.value.len() > self.config.max_page_bytes {
                break;
            }
            bytes += entry.value.len() + PAGE_ENTRY_OVERHEAD;
            chosen.push((slot, entry.value.clone()));
        }
        let (committed, floor) = (self.acceptor.committed, self.acceptor.floor);
        let snapshot = self.snapshot;
        fx.reply_immediately(responder, FetchReply { chosen, committed, floor, snapshot });
    }

    /// Learns a page of chosen values and schedules the next fetch.
    #[cold]
    pub(super) fn on_fetch_reply(
        &mut self,
        origin: &PeerReply<()>,
        reply: FetchReply,
        fx: &mut Fx,
    ) {
        if !self.catch_up.finish_fetch(origin.call()) {
            return self.ignore(Ignored::Unsolicited, fx);
        }
        let is_new =
            |slot: Slot| slot >= self.next_needed() && self.acceptor.chosen(slot).is_none();
        let has_new_values = reply.chosen.iter().any(|(slot, _)| is_new(*slot));
        for (slot, value) in &reply.chosen {
            self.learn(*slot, value, fx);
        }
        if let Some((first, end)) = self.catch_up.missing_range {
            self.catch_up.missing_range =
                self.acceptor.first_unknown(first, end).map(|slot| (slot, end));
        }
        if self.next_needed() < reply.floor {
            return self.on_peer_truncated(origin.from(), &reply, fx);
        }
        if has_new_values {
            self.catch_up.skip_delay();
        } else {
            // This peer has nothing new: try another one after the usual delay.
            self.catch_up.rotate_peer();
        }
    }

    /// Handles a peer that has already truncated the missing slots.
    fn on_peer_truncated(&mut self, from: NodeId, reply: &FetchReply, fx: &mut Fx) {
        match (self.config.mode, reply.snapshot) {
            // All members have released these slots with `Done`, so their values are not needed.
            (Mode::Explicit, _) => self.truncate_log(reply.floor, fx),
            (Mode::Append, Some(upto)) if upto > self.delivered => {
                fx.output_immediately(Output::NeedSnapshot { from, upto })
            }
            (Mode::Append, _) => self.catch_up.rotate_peer(),
        }
    }

    /// Truncates the log after the application saved a snapshot of all slots below `upto`. Keeps
    /// some trailing slots for lagging peers.
    pub(super) fn on_compact(&mut self, responder: Responder, upto: Slot, fx: &mut Fx) {
        // After a restart, the log may not yet be truncated for the current snapshot.
        if upto <= self.delivered && self.snapshot.is_none_or(|current| current <= upto) {
            self.snapshot = Some(upto);
            self.truncate_log(self.first_trailing_slot(upto), fx);
        }
        fx.reply_immediately(responder, LocalReply::Ack);
    }

    /// Returns the first slot to keep when compacting up to `upto`.
    fn first_trailing_slot(&self, upto: Slot) -> Slot {
        let lowest =
            Slot(upto.0.saturating_sub(self.config.trailing_slots)).max(self.acceptor.floor);
        let (mut floor, mut budget) = (upto, self.config.trailing_bytes);
        while floor > lowest {
            let previous = Slot(floor.0 - 1);
            let size = self.acceptor.entry(previous).map_or(0, |entry| entry.value.len());
            let Some(remaining) = budget.checked_sub(size) else { break };
            (floor, budget) = (previous, remaining);
        }
        floor.max(lowest)
    }

    /// Commits all slots below `upto` after the application installed a snapshot of them. The
    /// promise and later votes are kept.
    pub(super) fn on_install(&mut self, responder: Responder, upto: Slot, fx: &mut Fx) {
        self.is_delivery_paused = false;
        if upto > self.delivered {
            self.snapshot = Some(upto);
            self.delivered = upto;
            self.truncate_log(upto, fx);
            self.catch_up.skip_delay();
        }
        self.deliver(fx);
        fx.reply_immediately(responder, LocalReply::Ack);
    }

    /// Discards all slots below `floor`. Their records are deleted only after a `Checkpoint`
    /// record, which preserves the promise, is durable.
    #[cold]
    pub(super) fn truncate_log(&mut self, floor: Slot, fx: &mut Fx) {
        self.acceptor.truncate_below(floor);
        self.record_index.truncate_below(floor);
        let floor = self.acceptor.floor;
        if let Role::Leader(leader) = &mut self.role {
            leader.skip_committed(floor);
        }
        self.fail_proposals_below(floor, fx);
        self.forget_instances(floor, fx);
        let lsn = fx.save(Record::Checkpoint {
            promised: self.acceptor.promised,
            floor: self.acceptor.floor,
            committed: self.acceptor.committed,
        });
        self.grants.checkpoint(fx);
        self.known_votes.save(fx);
        fx.truncate_log(self.record_index.first_needed(lsn));
    }
}
