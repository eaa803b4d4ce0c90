//! Bounds what transactions make a group keep.
//!
//! Every transaction leaves a status, even one that only reads. So the leader refuses it before it is
//! logged, unless the group has the [space](Space) for it. Its bulky results need none: they have a limit
//! of their own, which is equal in the whole store, and they are the first to go when space runs short.

#![deny(clippy::disallowed_methods)]

use bytes::Bytes;
use paxosrsm::{
    StateMachine,
    memory::{Priority, Space},
};
use shardkv::{ShardId, layer::Shard};
use table::MAX_VALUE;

use crate::{
    command::{Command, Decision},
    commit::{
        locks::LOCKED_KEY_BYTES,
        participant::Participant,
        votes::{ShardTxns, TxnStatus},
    },
    txn::{MAX_PARTICIPANTS, MiniTransaction, Op, OpResult, TxnId},
};

/// The memory of a status in a new session in bytes, without its results and participants.
const STATUS_BYTES: usize = 320;
/// The memory of a key in a table in bytes, without its contents and its value.
const STORED_KEY_BYTES: usize = 64;
/// The bulky results are checked whenever they have grown by their limit divided by this.
const CHECKS_PER_LIMIT: usize = 16;

impl Participant {
    /// See [`StateMachine::needed_space`].
    pub(crate) fn space_for(&self, command: &Command) -> Space {
        let finish_if =
            |adds_status| if adds_status { Space::Reserve(Priority::Finish) } else { Space::None };
        match command {
            // A retry only asks for the stored result.
            Command::Exec { id, body, .. } if self.has_status(*id, body) => Space::None,
            Command::Exec { id, body, .. } | Command::Prepare { id, body, .. } => {
                self.space_for_votes(*id, body)
            }
            // Only an abort in a shard that has not voted adds a status. A decision frees more than
            // it adds.
            Command::Decide { decisions, .. } => {
                let adds_status = |decision: &Decision| {
                    !decision.commit && self.is_absent(decision.id, decision.shard)
                };
                finish_if(decisions.iter().any(adds_status))
            }
            Command::ForceVote { id, shard, .. } => finish_if(self.is_absent(*id, *shard)),
            Command::Forget(_) | Command::Shrink(_) => Space::None,
            Command::Shardkv(command) => self.group.needed_space(command),
        }
    }

    /// Returns the space for the part of a transaction whose shards have yet to vote on it.
    fn space_for_votes(&self, id: TxnId, body: &MiniTransaction) -> Space {
        // A shard that has voted only repeats its vote, and one that is served elsewhere gets `WrongGroup`.
        let is_new = |key: &Bytes| self.is_absent(id, self.group.map().shard_of(key));
        if !body.keys().any(is_new) {
            return Space::None;
        }

        // The transaction needs the space of its most demanding operation.
        let mut lowest = None;
        for (key, op) in &body.ops {
            if !is_new(key) {
                continue;
            }
            let Some(shard) = self.group.shard_for_key(key) else { continue };
            match op.needed_space(shard.table(), key) {
                Space::Headroom => return Space::Headroom,
                // Reads do not lower the priority of a transaction that also changes a key of this group.
                Space::None | Space::Reserve(Priority::Read) => {}
                Space::Reserve(priority) => lowest = Some(priority.min(lowest.unwrap_or(priority))),
            }
        }
        Space::Reserve(lowest.unwrap_or(Priority::Read))
    }

    /// Returns whether `shard` is served here, and would store a new status for transaction `id`.
    fn is_absent(&self, id: TxnId, shard: ShardId) -> bool {
        let is_expired = self.group.is_expired(id.client);
        let served = self.group.serving(shard);
        served.is_some_and(|shard| shard.attachment.status(id, is_expired) == TxnStatus::Absent)
    }

    /// See [`StateMachine::growth_bytes`].
    pub(crate) fn growth_of(&self, command: &Command) -> usize {
        let status_bytes = |participants: &[ShardId]| STATUS_BYTES + size_of_val(participants);
        match command {
            Command::Exec { body, .. } => {
                let shards = (body.compares.len() + body.ops.len()).min(MAX_PARTICIPANTS);
                let new_keys =
                    body.ops.iter().filter(|(_, op)| !matches!(op, Op::Get | Op::Delete));
                shards * STATUS_BYTES + new_keys.count() * STORED_KEY_BYTES
            }
            Command::Prepare { body, participants, .. } => {
                let keys = body.compares.len() + body.ops.len();
                keys.min(participants.len()) * status_bytes(participants)
                    + keys * (LOCKED_KEY_BYTES + size_of::<OpResult>())
                    + self.stored_bytes_in_intent(body)
            }
            Command::Decide { decisions, .. } => {
                let aborts = decisions.iter().filter(|decision| !decision.commit);
                aborts.map(|decision| status_bytes(&decision.participants)).sum()
            }
            Command::ForceVote { participants, .. } => status_bytes(participants),
            Command::Forget(_) | Command::Shrink(_) => 0,
            Command::Shardkv(command) => self.group.growth_bytes(command),
        }
    }

    /// Returns the size of the stored values that the intent of `body` may hold. It holds those that it
    /// reads, and those that it appends to while it also sets their deadline.
    fn stored_bytes_in_intent(&self, body: &MiniTransaction) -> usize {
        let mut bytes = 0;
        for (key, op) in &body.ops {
            if matches!(op, Op::Get | Op::Expire(_))
                && let Some(value) = self.stored(key).value
            {
                bytes += value.len();
            }
        }
        bytes.min(MAX_VALUE)
    }

    /// Keeps the bulky results within [`max_result_bytes`](crate::Limits::max_result_bytes).
    pub(crate) fn limit_results(&mut self) {
        if self.result_growth <= self.max_result_bytes / CHECKS_PER_LIMIT {
            return;
        }

        self.result_growth = 0;
        if self.has_more_results_than(self.max_result_bytes as u64) {
            // The results of vanished clients must leave room. Otherwise each new result would exceed the
            // limit again, and be discarded before its client can ask a second time.
            self.trim_results(self.max_result_bytes as u64 / 4 * 3);
        }
    }

    pub(crate) fn has_more_results_than(&self, max_bytes: u64) -> bool {
        let sizes = self.group.served_shards().map(|(_, shard)| result_bytes(shard) as u64);
        sizes.sum::<u64>() > max_bytes
    }

    /// Shrinks the bulky results to `max_bytes`, at the cost of the shards that have the most.
    pub(crate) fn trim_results(&mut self, max_bytes: u64) {
        let Some(cap) = self.cap(result_bytes, max_bytes) else { return };
        let served: Vec<ShardId> = self.group.served_shards().map(|(shard, _)| shard).collect();
        for shard in served {
            let freed =
                self.update_served(shard, |state| state.attachment.statuses.trim_results(cap));
            self.freed_bytes += freed as u64;
        }
    }
}

fn result_bytes(shard: &Shard<ShardTxns>) -> usize {
    shard.attachment.statuses.result_bytes()
}
