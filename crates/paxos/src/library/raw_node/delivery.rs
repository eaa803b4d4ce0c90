//! Turns the core's decided slots into single commands, each with its index and its client.
//!
//! An *index* holds the slot in its high bits, and the command's place in the batch, counted from 1, in
//! its low 16 bits. So the second command of slot 3 has the index 3 * 65,536 + 2.
//!
//! An index does not tell whether its command is the last of its slot. After a restart or a snapshot,
//! the core therefore delivers that whole slot again, and the commands that the state already holds are
//! skipped. For the same reason, compaction keeps the slot.

use std::collections::VecDeque;

use bytes::Bytes;
use protocol::Responder;

use super::RawNode;
use crate::{
    Event, RequestError, Slot, Value,
    config::MAX_BATCH_COMMANDS,
    core::{LocalRequest, Output},
};

/// The low bits of an index, which hold the command's place in its batch.
const PLACE_BITS: u32 = 16;

/// Returns the slot of the command at `index`.
pub(crate) fn slot_of(index: u64) -> Slot {
    Slot(index >> PLACE_BITS)
}

/// The commands and reads that the program has yet to receive.
#[derive(Default)]
pub(super) struct Delivery {
    /// The index of the last command in the program's state.
    pub(super) applied: u64,
    /// The remaining commands of the current slot.
    commands: VecDeque<Command>,
    /// The later slots and the reads, in the core's order.
    outputs: VecDeque<Output>,
    /// The slot below which the program has allowed a compaction, until the log has committed that far.
    compact_below: Option<Slot>,
    /// The highest such slot that the log has reached. Only a peer's hold keeps earlier slots.
    pub(super) compactable: Slot,
    /// The value of `applied` at the last `CompactionDue`.
    last_due: u64,
}

/// One command of a decided slot.
struct Command {
    index: u64,
    bytes: Bytes,
    /// The request that proposed the command, if this node got that request.
    responder: Option<Responder>,
}

impl Delivery {
    pub(super) fn new(applied: u64) -> Self {
        Self { applied, ..Self::default() }
    }

    pub(super) fn push(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    /// Returns whether the current slot has commands left.
    pub(super) fn has_commands(&self) -> bool {
        !self.commands.is_empty()
    }

    /// Splits the batch of a decided slot into its commands.
    fn unpack(&mut self, slot: Slot, value: &Value, responders: Vec<Responder>) {
        // Only a faulty leader proposes a malformed batch. All nodes skip it alike.
        let commands = value.commands().unwrap_or_default();
        let indexes = ((slot.0 << PLACE_BITS) + 1..).take(MAX_BATCH_COMMANDS);
        let mut responders = responders.into_iter();
        for (index, bytes) in indexes.zip(commands) {
            self.commands.push_back(Command { index, bytes, responder: responders.next() });
        }
    }

    pub(super) fn allow_compaction(&mut self, index: u64) {
        let applied = self.applied;
        assert!(index <= applied, "`compact({index})` is beyond the last command, {applied}");
        self.compact_below = self.compact_below.max(Some(slot_of(index)));
    }
}

impl<C> RawNode<C> {
    /// Returns the next event that uses the program's state, unless that state is being replaced.
    pub(super) fn next_delivery(&mut self) -> Option<Event<C>> {
        if self.download.installing.is_some() {
            return None;
        }

        loop {
            if let Some(event) = self.next_command() {
                return Some(event);
            }
            match self.delivery.outputs.pop_front() {
                Some(Output::Decided { slot, value, responders }) => {
                    self.delivery.unpack(slot, &value, responders);
                }
                Some(Output::ReadReady { responder, .. }) => {
                    if let Some(client) = self.take_client(&responder) {
                        return Some(Event::ReadReady { client });
                    }
                }
                Some(_) => {}
                None => return self.next_compaction(),
            }
        }
    }

    /// Returns the event for the next command of the current slot. Commands that the program's
    /// state already holds are skipped.
    fn next_command(&mut self) -> Option<Event<C>> {
        while let Some(Command { index, bytes, responder }) = self.delivery.commands.pop_front() {
            let client = responder.and_then(|responder| self.take_client(&responder));
            if index > self.delivery.applied {
                self.delivery.applied = index;
                let group = self.group().expect("only a member gets commands");
                return Some(Event::Committed { group, index, command: bytes, client });
            }
            if let Some(client) = client {
                // The command is part of a snapshot, so its result is not known here.
                return Some(Event::Failed { client, error: RequestError::OutcomeUnknown });
            }
        }
        None
    }

    /// Passes the program's `compact` on to the core, once the log has caught up with the state. The
    /// slots that a peer holds stay until its hold ends.
    pub(super) fn submit_compaction(&mut self) {
        let committed = self.core().delivered().min(self.core().chosen_log().committed());
        if let Some(slot) = self.delivery.compact_below.take_if(|slot| *slot <= committed) {
            self.delivery.compactable = self.delivery.compactable.max(slot);
            self.holds.retention.on_snapshot(self.delivery.compactable, self.log.appended_bytes);
        }

        self.end_exceeded_holds();
        if let Some(upto) = self.holds.retention.take_compaction() {
            self.submit(LocalRequest::Compact(upto));
        }
    }

    /// Returns `CompactionDue` if the log has grown enough and holds new commands. A state that was
    /// rebuilt from a peer's log is due at once, because it exists only in memory.
    fn next_compaction(&mut self) -> Option<Event<C>> {
        let Delivery { applied, last_due, .. } = self.delivery;
        let floor = self.core().chosen_log().floor();
        let has_grown = self.log.growth >= self.config().compact_after && applied != last_due;
        let is_rebuilt =
            self.core().lacks_snapshot() && slot_of(last_due) < floor && floor <= slot_of(applied);
        if !has_grown && !is_rebuilt {
            return None;
        }

        self.log.growth = 0;
        self.delivery.last_due = applied;
        Some(Event::CompactionDue)
    }

    /// Removes the client that waits for `responder`, unless its request has timed out.
    pub(super) fn take_client(&mut self, responder: &Responder) -> Option<C> {
        self.requests.finish(responder.request_id()?)
    }
}
