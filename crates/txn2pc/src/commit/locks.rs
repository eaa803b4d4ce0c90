//! The locks of prepared transactions: a yes vote takes them, and only the decision releases them.
//!
//! A write lock excludes every other access to its key, and a read lock excludes writes. The locks
//! are replicated state of their shard, so they survive a change of leader and a migration. Nothing
//! waits here: a conflicting request is refused. Waiting is left to `waiting.rs`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lockmgr::StartTimestamp;
use serde::{Deserialize, Serialize};
use shardkv::ShardId;
use table::{KeyRange, Write};

use crate::txn::{Access, OpResult, TxnId};

/// One shard's part of a prepared transaction. Its keys stay locked until the decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// All shards of the transaction, sorted.
    pub participants: Vec<ShardId>,
    /// The start timestamp, for wound-wait.
    pub start_ts: StartTimestamp,
    /// The writes to apply on commit. Their keys are locked exclusively.
    pub writes: Vec<(Bytes, Write)>,
    /// The keys that are only read or compared. They have shared locks.
    pub reads: Vec<Bytes>,
    /// The operations' results, computed at prepare time.
    pub results: Vec<OpResult>,
}

/// The lock that prepared transactions hold on a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum KeyLock {
    /// A write lock, which blocks other reads and writes.
    Exclusive(TxnId),
    /// Read locks, which block other writes.
    Shared(BTreeSet<TxnId>),
}

/// The locked keys of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyLocks {
    by_key: BTreeMap<Bytes, KeyLock>,
    /// The memory of the locks, and of the intents that hold them.
    pub(crate) bytes: usize,
}

impl KeyLocks {
    /// Returns a transaction whose lock conflicts with this access to `key`.
    ///
    /// `requester` is the transaction that wants the access, and its own locks are no conflict. A plain
    /// get or put belongs to no transaction.
    pub(crate) fn conflicting_txn(
        &self,
        key: &[u8],
        access: Access,
        requester: Option<TxnId>,
    ) -> Option<TxnId> {
        let is_other = |holder: &TxnId| Some(*holder) != requester;
        match (self.by_key.get(key)?, access) {
            (KeyLock::Exclusive(holder), _) if is_other(holder) => Some(*holder),
            (KeyLock::Shared(holders), Access::Write) => holders.iter().copied().find(is_other),
            (KeyLock::Exclusive(_), _) | (KeyLock::Shared(_), Access::Read) => None,
        }
    }

    /// Returns whether any transaction has locked `key`.
    #[must_use]
    pub fn is_locked(&self, key: &[u8]) -> bool {
        self.by_key.contains_key(key)
    }

    /// Returns the lowest key in `range` that has a write lock, and its holder.
    #[must_use]
    pub fn first_write_lock(&self, range: &KeyRange) -> Option<(&Bytes, TxnId)> {
        let mut locks = self
            .by_key
            .range::<Bytes, _>(&range.start..)
            .take_while(|(key, _)| range.contains(key));
        locks.find_map(|(key, lock)| match lock {
            KeyLock::Exclusive(holder) => Some((key, *holder)),
            KeyLock::Shared(_) => None,
        })
    }

    /// Locks the keys of `intent`. The caller has checked that no other transaction conflicts.
    pub(crate) fn acquire(&mut self, id: TxnId, intent: &Intent) {
        self.bytes += intent.memory_bytes();

        for (key, _) in &intent.writes {
            self.by_key.insert(key.clone(), KeyLock::Exclusive(id));
        }

        for key in &intent.reads {
            match self.by_key.get_mut(key) {
                Some(KeyLock::Shared(holders)) => {
                    holders.insert(id);
                }
                // The transaction's own write lock covers the read.
                Some(KeyLock::Exclusive(_)) => {}
                None => {
                    self.by_key.insert(key.clone(), KeyLock::Shared(BTreeSet::from([id])));
                }
            }
        }
    }

    /// Releases the locks that transaction `id` holds on the keys of `intent`.
    pub(crate) fn release(&mut self, id: TxnId, intent: &Intent) {
        self.bytes -= intent.memory_bytes();

        let written = intent.writes.iter().map(|(key, _)| key);
        for key in written.chain(&intent.reads) {
            let is_unlocked = match self.by_key.get_mut(key) {
                Some(KeyLock::Exclusive(holder)) => *holder == id,
                Some(KeyLock::Shared(holders)) => {
                    holders.remove(&id);
                    holders.is_empty()
                }
                None => false,
            };
            if is_unlocked {
                self.by_key.remove(key);
            }
        }
    }
}
