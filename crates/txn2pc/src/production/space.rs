//! Says which space each command of a transaction needs.
//!
//! Every transaction leaves a status, even one that only reads. So the leader refuses it before it is
//! logged, unless the group has the [space](Space) for it. Its bulky results need none (`results.rs`).

use bytes::Bytes;
use lockmgr::Token;
use paxosrsm::{
    Metered,
    memory::{Priority, Space, Usage},
};
use shardkv::{Group, ShardId, layer::fits_in_place};
use table::{Expiry, MAX_VALUE, Table};

use super::account::LOCKED_KEY_BYTES;
use crate::{
    command::{Command, Decision},
    commit::{
        participant::Participant,
        votes::{ShardTxns, TxnStatus},
    },
    txn::{MAX_PARTICIPANTS, MiniTransaction, Op, OpResult, TxnId, parse_number},
};

/// The memory of a status in a new session in bytes, without its results and participants.
const STATUS_BYTES: usize = 320;
/// The memory of a key in a table in bytes, without its contents and its value.
const STORED_KEY_BYTES: usize = 64;

#[deny(clippy::missing_trait_methods)]
impl Metered for Participant {
    /// All that transactions keep is attached to the shards, which the group counts.
    fn usage(&self) -> Usage {
        self.group.usage()
    }

    fn needed_space(&self, command: &Command) -> Space {
        let reserve_if = |adds_status, priority| {
            if adds_status { Space::Reserve(priority) } else { Space::None }
        };
        match command {
            // A retry only asks for the stored result.
            Command::Exec { id, body, .. } if self.has_status(*id, body) => Space::None,
            Command::Exec { id, body, .. } | Command::Prepare { id, body, .. } => {
                self.space_for_votes(*id, body)
            }
            // Only an abort in a shard that has not voted adds a status. A decision frees more than
            // it adds.
            Command::Decide { decisions, can_wait } => {
                let adds_status = |decision: &Decision| {
                    !decision.commit && self.is_absent(decision.id, decision.shard)
                };
                // Only its coordinator waits for such an abort, and each refused write can have one. So
                // these records must leave room for deletes, and for the resolvers that unlock keys.
                let priority = if *can_wait { Priority::Read } else { Priority::Finish };
                reserve_if(decisions.iter().any(adds_status), priority)
            }
            Command::ForceVote { id, shard, .. } => {
                reserve_if(self.is_absent(*id, *shard), Priority::Finish)
            }
            Command::Forget(_) | Command::Shrink(_) => Space::None,
            Command::Shardkv(command) => self.group.needed_space(command),
        }
    }

    fn growth_bytes(&self, command: &Command) -> usize {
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

    fn is_urgent(command: &Command) -> bool {
        match command {
            // These two release the locks for which other requests wait.
            Command::Decide { .. } | Command::ForceVote { .. } => true,
            Command::Shardkv(command) => Group::<ShardTxns>::is_urgent(command),
            _ => false,
        }
    }

    fn shrink_command(&self, max_bytes: u64) -> Option<Command> {
        if self.has_more_results_than(max_bytes) {
            return Some(Command::Shrink(max_bytes));
        }
        self.group.shrink_command(max_bytes).map(Command::Shardkv)
    }

    fn checksum(&self) -> Option<u64> {
        self.group.checksum()
    }
}

impl Participant {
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
}

impl Op {
    /// Returns the space that the operation on `key` needs, given what `table` stores.
    fn needed_space(&self, table: &Table, key: &[u8]) -> Space {
        let overwrite_with = |len| {
            if fits_in_place(table, key, len) {
                Space::Reserve(Priority::Overwrite)
            } else {
                Space::Headroom
            }
        };

        match self {
            Self::Get => Space::Reserve(Priority::Read),
            // These free nothing, so their statuses must leave room for the deletes that do.
            Self::Delete | Self::Expire(_) if table.get(key).is_none() => {
                Space::Reserve(Priority::Read)
            }
            Self::Put(value) => overwrite_with(value.len()),
            Self::Append(_) => Space::Headroom,
            Self::Delete | Self::Expire(Expiry::Never) => Space::Reserve(Priority::Delete),
            Self::Add { delta, .. } => {
                let number = parse_number(table.get(key).map(|entry| entry.value).as_ref());
                let sum = number.unwrap_or_default().saturating_add(*delta);
                overwrite_with(sum.to_string().len())
            }
            Self::Token(Token(token)) => overwrite_with(token.to_string().len()),
            // A first deadline takes as much memory as a small key.
            Self::Expire(_) if table.get(key).is_some_and(|entry| entry.deadline.is_none()) => {
                Space::Headroom
            }
            Self::Expire(_) => Space::Reserve(Priority::Delete),
        }
    }
}
