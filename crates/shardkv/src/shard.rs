//! One shard: its keys, its clocks, what it remembers of clients, and what is prepared on it.
//!
//! Everything here moves with the shard. Nothing here knows which group has it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use kvpaxos::Version;
use lockmgr::StartTimestamp;
use protocol::mutants;
use serde::{Deserialize, Serialize};
use shardmaster::ShardId;

use crate::{
    Map, OpResult, TxnId,
    plan::{StoredValue, Write, append_bytes},
    session::Sessions,
};

/// A prepared part of a transaction: it waits for the others, and keeps everybody else away from what
/// it touches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// Every shard of the transaction, in order.
    pub participants: Vec<ShardId>,
    /// How old the transaction is.
    pub start_ts: StartTimestamp,
    /// What it will write here.
    pub writes: Vec<(Bytes, Write)>,
    /// What else it touches here: nobody may change it.
    pub reads: Vec<Bytes>,
    /// What it was told when it was prepared.
    pub results: Vec<OpResult>,
}

/// Who keeps a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum KeyLock {
    /// Will write it: nobody else may even look.
    Exclusive(TxnId),
    /// Have looked at it: nobody may write it.
    Shared(BTreeSet<TxnId>),
}

/// What has changed since somebody began to copy the shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChangeTracker {
    /// The clock when the copying began.
    pub(crate) since: Version,
    /// Keys by their latest change.
    pub(crate) by_version: BTreeMap<Version, Bytes>,
    /// Keys that are gone, and when they went.
    deleted: Map<Bytes, Version>,
}

/// Keys that are gone and noted, at most, beyond as many as are there. A copier that is away for so
/// long begins again.
const MAX_TRACKED_DELETIONS: usize = 65_536;

impl ChangeTracker {
    fn record(
        &mut self,
        key: &Bytes,
        old_version: Option<Version>,
        new_version: Version,
        is_deleted: bool,
    ) {
        if let Some(old_version) = old_version.or_else(|| self.deleted.swap_remove(key)) {
            self.by_version.remove(&old_version);
        }
        if is_deleted {
            self.deleted.insert(key.clone(), new_version);
        }
        self.by_version.insert(new_version, key.clone());
    }
}

/// Operations on a shard in this life of its replica. No part of the state: it goes nowhere, and all
/// are equal.
#[derive(Debug, Default)]
pub(crate) struct OpCounter(AtomicU64);

impl OpCounter {
    pub(crate) fn increment(&self) {
        self.0.fetch_add(1, Relaxed);
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

impl Clone for OpCounter {
    fn clone(&self) -> Self {
        Self(AtomicU64::new(self.total()))
    }
}

impl PartialEq for OpCounter {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for OpCounter {}

/// One shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    #[serde(with = "indexmap::map::serde_seq")]
    pub(crate) entries: Map<Bytes, (Bytes, Version)>,
    /// How often it was written, wherever it was.
    pub(crate) clock: Version,
    /// The clock when a key was last deleted: what is not there has this version, so that what came
    /// and went between two looks is noticed.
    pub(crate) last_deletion: Version,
    /// What it remembers of clients.
    pub sessions: Sessions,
    pub(crate) intents: BTreeMap<TxnId, Intent>,
    locks: BTreeMap<Bytes, KeyLock>,
    pub(crate) changes: Option<ChangeTracker>,
    #[serde(skip)]
    pub(crate) op_count: OpCounter,
}

impl Shard {
    /// How many keys it has.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// How often it was written, wherever it was.
    #[must_use]
    pub fn clock(&self) -> Version {
        self.clock
    }

    /// Whether it has no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Transactions that are prepared here.
    pub fn intents(&self) -> impl Iterator<Item = (&TxnId, &Intent)> {
        self.intents.iter()
    }

    /// Everything that moves with it, in an order that two owners share: for tests.
    #[must_use]
    #[inline] // Compiled only into the tests that call it.
    pub fn debug_dump(&self) -> String {
        let entries: BTreeMap<_, _> = self.entries.iter().collect();
        let Self { clock, last_deletion, sessions, intents, locks, .. } = self;
        format!("{clock:?} {last_deletion:?} {entries:?} {sessions:?} {intents:?} {locks:?}")
    }

    /// A key as it is.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> StoredValue<'_> {
        self.entries
            .get(key)
            .map_or((None, self.last_deletion), |(value, version)| (Some(value), *version))
    }

    /// Writes a key and moves the clock. What is not there cannot be deleted.
    pub(crate) fn write(&mut self, key: &Bytes, write: Write) {
        let new_version = Version(self.clock.0 + 1);
        let is_deleted = write == Write::Delete;
        let old_version = match write {
            Write::Delete => {
                let Some((_, old_version)) = self.entries.swap_remove(key) else { return };
                self.last_deletion = new_version;
                Some(old_version)
            }
            Write::Set(value) => {
                let old = self.entries.insert(key.clone(), (value, new_version));
                old.map(|(_, old_version)| old_version)
            }
            Write::Append(tail) => match self.entries.get_mut(key) {
                Some((value, version)) => {
                    *value = append_bytes(std::mem::take(value), &tail);
                    Some(std::mem::replace(version, new_version))
                }
                None => {
                    self.entries.insert(key.clone(), (tail, new_version));
                    None
                }
            },
        };
        self.clock = new_version;
        if let Some(changes) = &mut self.changes {
            changes.record(key, old_version, new_version, is_deleted);
            if changes.deleted.len() > self.entries.len() + MAX_TRACKED_DELETIONS {
                self.track_changes();
            }
        }
    }

    /// From now on what changes is noted, for whoever copies the shard.
    pub(crate) fn track_changes(&mut self) {
        self.changes = Some(ChangeTracker { since: self.clock, ..ChangeTracker::default() });
    }

    /// Who would be in the way of somebody who wants to write (or only read) this key.
    pub(crate) fn conflicting_txn(&self, key: &Bytes, is_write: bool, id: TxnId) -> Option<TxnId> {
        if mutants::is_enabled("reads-ignore-locks") && !is_write {
            return None;
        }
        match self.locks.get(key)? {
            KeyLock::Exclusive(holder) => Some(*holder).filter(|holder| *holder != id),
            KeyLock::Shared(holders) => {
                holders.iter().copied().find(|holder| is_write && *holder != id)
            }
        }
    }

    /// A transaction that is prepared and will write a key that begins so.
    pub(crate) fn writer_of_prefix(&self, prefix: &[u8]) -> Option<TxnId> {
        self.locks.iter().find_map(|(key, lock)| match lock {
            KeyLock::Exclusive(id) if key.starts_with(prefix) => Some(*id),
            _ => None,
        })
    }

    /// A transaction is prepared: it keeps what it touches.
    pub(crate) fn prepare(&mut self, id: TxnId, intent: Intent) {
        for (key, _) in &intent.writes {
            self.locks.insert(key.clone(), KeyLock::Exclusive(id));
        }
        let reads =
            if mutants::is_enabled("takes-no-read-locks") { &[][..] } else { &intent.reads };
        for key in reads {
            match self.locks.get_mut(key) {
                Some(KeyLock::Shared(holders)) => drop(holders.insert(id)),
                // What it will write it may read as well.
                Some(KeyLock::Exclusive(_)) => {}
                None => drop(self.locks.insert(key.clone(), KeyLock::Shared([id].into()))),
            }
        }
        self.intents.insert(id, intent);
    }

    /// A prepared transaction is over: it lets go of everything, and of its intent.
    pub(crate) fn release(&mut self, id: TxnId) -> Option<Intent> {
        let intent = self.intents.remove(&id)?;
        for key in intent.writes.iter().map(|(key, _)| key).chain(&intent.reads) {
            let is_unlocked = match self.locks.get_mut(key) {
                Some(KeyLock::Exclusive(holder)) => *holder == id,
                Some(KeyLock::Shared(holders)) => {
                    holders.remove(&id);
                    holders.is_empty()
                }
                None => false,
            };
            if is_unlocked {
                self.locks.remove(key);
            }
        }
        Some(intent)
    }

    /// For the mutant of a replica that forgets what it has voted for.
    pub(crate) fn forget_prepared(&mut self) {
        for id in std::mem::take(&mut self.intents).into_keys() {
            self.sessions.remove(id);
        }
        self.locks.clear();
    }

    /// Frees a part of what it has, so that no step is long. How many bytes that were.
    pub(crate) fn free(&mut self, max_keys: usize) -> u64 {
        self.changes = None;
        let remaining = self.entries.len().saturating_sub(max_keys);
        let removed = self.entries.drain(remaining..);
        let freed = removed.map(|(key, (value, _))| (key.len() + value.len()) as u64).sum();
        if remaining == 0 {
            *self = Self::default();
        }
        freed
    }
}
