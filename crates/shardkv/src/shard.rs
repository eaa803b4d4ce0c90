//! One shard: its keys, its clocks, what it remembers of clients, and what is prepared on it.
//!
//! Everything here moves with the shard. Nothing here knows which group has it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use kvpaxos::Version;
use lockmgr::Birth;
use protocol::planted;
use serde::{Deserialize, Serialize};
use shardmaster::ShardId;

use crate::{
    Map, Out, TxnId,
    plan::{Stored, Write, grown},
    session::Sessions,
};

/// A prepared part of a transaction: it waits for the others, and keeps everybody else away from what
/// it touches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// Every shard of the transaction, in order.
    pub participants: Vec<ShardId>,
    /// How old the transaction is.
    pub birth: Birth,
    /// What it will write here.
    pub writes: Vec<(Bytes, Write)>,
    /// What else it touches here: nobody may change it.
    pub reads: Vec<Bytes>,
    /// What it was told when it was prepared.
    pub outs: Vec<Out>,
}

/// Who keeps a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Hold {
    /// Will write it: nobody else may even look.
    Alone(TxnId),
    /// Have looked at it: nobody may write it.
    Together(BTreeSet<TxnId>),
}

/// What has changed since somebody began to copy the shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Changes {
    /// The clock when the copying began.
    pub(crate) since: Version,
    /// Keys by their latest change.
    pub(crate) by_version: BTreeMap<Version, Bytes>,
    /// Keys that are gone, and when they went.
    gone: Map<Bytes, Version>,
}

/// Keys that are gone and noted, at most, beyond as many as are there. A copier that is away for so
/// long begins again.
const MAX_GONE: usize = 65_536;

impl Changes {
    fn note(&mut self, key: &Bytes, before: Option<Version>, now: Version, is_gone: bool) {
        if let Some(before) = before.or_else(|| self.gone.swap_remove(key)) {
            self.by_version.remove(&before);
        }
        if is_gone {
            self.gone.insert(key.clone(), now);
        }
        self.by_version.insert(now, key.clone());
    }
}

/// Operations on a shard in this life of its replica. No part of the state: it goes nowhere, and all
/// are equal.
#[derive(Debug, Default)]
pub(crate) struct Work(AtomicU64);

impl Work {
    pub(crate) fn count(&self) {
        self.0.fetch_add(1, Relaxed);
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

impl Clone for Work {
    fn clone(&self) -> Self {
        Self(AtomicU64::new(self.total()))
    }
}

impl PartialEq for Work {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Work {}

/// One shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    #[serde(with = "indexmap::map::serde_seq")]
    pub(crate) entries: Map<Bytes, (Bytes, Version)>,
    /// How often it was written, wherever it was.
    pub(crate) clock: Version,
    /// The clock when a key was last deleted: what is not there has this version, so that what came
    /// and went between two looks is noticed.
    pub(crate) deleted: Version,
    /// What it remembers of clients.
    pub sessions: Sessions,
    pub(crate) intents: BTreeMap<TxnId, Intent>,
    holds: BTreeMap<Bytes, Hold>,
    pub(crate) changes: Option<Changes>,
    #[serde(skip)]
    pub(crate) work: Work,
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
    pub fn content(&self) -> String {
        let entries: BTreeMap<_, _> = self.entries.iter().collect();
        let Self { clock, deleted, sessions, intents, holds, .. } = self;
        format!("{clock:?} {deleted:?} {entries:?} {sessions:?} {intents:?} {holds:?}")
    }

    /// A key as it is.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Stored<'_> {
        self.entries.get(key).map_or((None, self.deleted), |(value, at)| (Some(value), *at))
    }

    /// Writes a key and moves the clock. What is not there cannot be deleted.
    pub(crate) fn write(&mut self, key: &Bytes, write: Write) {
        let now = Version(self.clock.0 + 1);
        let is_gone = write == Write::Delete;
        let before = match write {
            Write::Delete => {
                let Some((_, before)) = self.entries.swap_remove(key) else { return };
                self.deleted = now;
                Some(before)
            }
            Write::Set(value) => {
                let old = self.entries.insert(key.clone(), (value, now));
                old.map(|(_, before)| before)
            }
            Write::Append(tail) => match self.entries.get_mut(key) {
                Some((value, at)) => {
                    *value = grown(std::mem::take(value), &tail);
                    Some(std::mem::replace(at, now))
                }
                None => {
                    self.entries.insert(key.clone(), (tail, now));
                    None
                }
            },
        };
        self.clock = now;
        if let Some(changes) = &mut self.changes {
            changes.note(key, before, now, is_gone);
            if changes.gone.len() > self.entries.len() + MAX_GONE {
                self.note_changes();
            }
        }
    }

    /// From now on what changes is noted, for whoever copies the shard.
    pub(crate) fn note_changes(&mut self) {
        self.changes = Some(Changes { since: self.clock, ..Changes::default() });
    }

    /// Who would be in the way of somebody who wants to write (or only read) this key.
    pub(crate) fn in_the_way(&self, key: &Bytes, writes: bool, id: TxnId) -> Option<TxnId> {
        if planted::is("waits-for-nobody") && !writes {
            return None;
        }
        match self.holds.get(key)? {
            Hold::Alone(other) => Some(*other).filter(|other| *other != id),
            Hold::Together(others) => others.iter().copied().find(|other| writes && *other != id),
        }
    }

    /// A transaction that is prepared and will write a key that begins so.
    pub(crate) fn will_write(&self, prefix: &[u8]) -> Option<TxnId> {
        self.holds.iter().find_map(|(key, hold)| match hold {
            Hold::Alone(id) if key.starts_with(prefix) => Some(*id),
            _ => None,
        })
    }

    /// A transaction is prepared: it keeps what it touches.
    pub(crate) fn prepare(&mut self, id: TxnId, intent: Intent) {
        for (key, _) in &intent.writes {
            self.holds.insert(key.clone(), Hold::Alone(id));
        }
        let reads = if planted::is("lets-go-of-what-it-read") { &[][..] } else { &intent.reads };
        for key in reads {
            match self.holds.get_mut(key) {
                Some(Hold::Together(others)) => drop(others.insert(id)),
                // What it will write it may read as well.
                Some(Hold::Alone(_)) => {}
                None => drop(self.holds.insert(key.clone(), Hold::Together([id].into()))),
            }
        }
        self.intents.insert(id, intent);
    }

    /// A prepared transaction is over: it lets go of everything, and of its intent.
    pub(crate) fn release(&mut self, id: TxnId) -> Option<Intent> {
        let intent = self.intents.remove(&id)?;
        for key in intent.writes.iter().map(|(key, _)| key).chain(&intent.reads) {
            let free = match self.holds.get_mut(key) {
                Some(Hold::Alone(holder)) => *holder == id,
                Some(Hold::Together(others)) => {
                    others.remove(&id);
                    others.is_empty()
                }
                None => false,
            };
            if free {
                self.holds.remove(key);
            }
        }
        Some(intent)
    }

    /// For the planted bug of a replica that forgets what it has voted for.
    pub(crate) fn forget_what_is_prepared(&mut self) {
        for id in std::mem::take(&mut self.intents).into_keys() {
            self.sessions.remove(id);
        }
        self.holds.clear();
    }

    /// Frees a part of what it has, so that no step is long. How many bytes that were.
    pub(crate) fn free(&mut self, keys: usize) -> u64 {
        self.changes = None;
        let left = self.entries.len().saturating_sub(keys);
        let gone = self.entries.drain(left..);
        let freed = gone.map(|(key, (value, _))| (key.len() + value.len()) as u64).sum();
        if left == 0 {
            *self = Self::default();
        }
        freed
    }
}
