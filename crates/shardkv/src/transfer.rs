//! A shard on its way from one group to another, in pieces.
//!
//! ```text
//!   old owner serves on          ┌── freeze: a log entry; from here on it serves nobody
//!   Row ── Row ── Changes ── Changes ──┴── Changes ── Clients ── Intents ── End
//!   every key, from the   what was written         what it remembers, what is
//!   last to the first     meanwhile                prepared, its clocks
//! ```
//!
//! Keys are walked from the end of their row to its beginning. A deletion puts the last key in the
//! place of the one that went, so what the walk has not met only ever moves towards it: nothing is
//! missed. What changed meanwhile comes again, by the shard's own clock.

use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;
use kvpaxos::{MAX_KEY, MAX_VALUE, Version};
use paxosrsm::{ClientId, SeqNum};
use protocol::{codec, mutants};
use serde::{Deserialize, Serialize};
use shardmaster::ExpiredClients;

use crate::{
    TxnId,
    session::RequestRecord,
    shard::{Intent, Shard},
};

/// Bytes of a piece, at most; a single larger item is a piece of its own. Everybody who writes to the group
/// that takes it in waits for the disk behind it, so it is small: with pieces of 256 KiB others got on a
/// third slower while a shard moved.
pub const MAX_CHUNK_BYTES: usize = 64 << 10;
/// No shard is ever written so often.
const MAX_VERSION: u64 = 1 << 62;
/// What an item costs beside its key and value, roughly.
const ITEM_OVERHEAD: usize = 24;

/// How far a copy has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Cursor {
    /// Nothing is there yet.
    #[default]
    Start,
    /// Keys are there from the end of the row down to this place. What was written behind this version
    /// comes again.
    Keys(u64, Version),
    /// So is everything written up to this version.
    Changes(Version),
    /// And clients up to this request of this one.
    Sessions(ClientId, SeqNum),
    /// And what is prepared, up to this transaction.
    Intents(Option<TxnId>),
    /// All of it is there.
    End,
}

/// A part of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    /// A key, its value and version.
    Key(Bytes, Bytes, Version),
    /// A key that is gone.
    Deleted(Bytes),
    /// A client: what it will not ask again, and one of its requests.
    Session(ClientId, SeqNum, Option<(SeqNum, RequestRecord)>),
    /// A prepared transaction.
    Intent(TxnId, Intent),
    /// The clock, and when a key was last deleted.
    Clocks(Version, Version),
}

/// A piece of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferChunk {
    /// What is in it.
    pub items: Vec<Item>,
    /// How far the copy is with it.
    pub next: Cursor,
    /// The clock of the shard when it was read. Two pieces from one place and as of one clock are the same.
    pub as_of: Version,
    /// There is no more until something is written, or until the old owner stops serving.
    pub is_caught_up: bool,
    /// The clients that the old owner refuses, and whose responses the shard may lack.
    pub expired: ExpiredClients,
}

impl Shard {
    /// What comes behind `from`. `is_frozen` says that nothing will change any more: without it there
    /// is nothing behind the changes.
    #[must_use]
    pub fn chunk(&self, from: Cursor, is_frozen: bool, expired: ExpiredClients) -> TransferChunk {
        let mut writer = ChunkWriter {
            items: Vec::new(),
            bytes_left: MAX_CHUNK_BYTES,
            is_full: false,
            is_caught_up: false,
        };
        // Without notes nothing has changed since: the shard was frozen before anybody came.
        let tracked_since = self.changes.as_ref().map_or(self.clock, |changes| changes.since);
        let is_outdated = match from {
            Cursor::Keys(_, since) => since != tracked_since,
            Cursor::Changes(since) => since < tracked_since,
            _ => false,
        };
        if is_outdated {
            // Too much was written to be noted: the copy is worth nothing any more.
            return TransferChunk {
                next: Cursor::Start,
                as_of: self.clock,
                ..TransferChunk::default()
            };
        }
        let mut next = from;
        while !writer.is_full && !writer.is_caught_up && next != Cursor::End {
            next = match next {
                Cursor::Start => Cursor::Keys(self.entries.len() as u64, tracked_since),
                Cursor::Keys(position, since) => self.copy_keys(position, since, &mut writer),
                Cursor::Changes(since) => self.copy_changes(since, is_frozen, &mut writer),
                _ if !is_frozen => break,
                Cursor::Sessions(after, seq) => self.copy_sessions(after, seq, &mut writer),
                Cursor::Intents(after) => self.copy_intents(after, &mut writer),
                Cursor::End => Cursor::End,
            };
        }
        TransferChunk {
            items: writer.items,
            next,
            as_of: self.clock,
            is_caught_up: writer.is_caught_up,
            expired,
        }
    }

    fn copy_keys(&self, position: u64, since: Version, writer: &mut ChunkWriter) -> Cursor {
        let mut index = usize::try_from(position).unwrap_or(usize::MAX).min(self.entries.len());
        while let Some((key, (value, version))) =
            index.checked_sub(1).and_then(|index| self.entries.get_index(index))
        {
            let item = || Item::Key(key.clone(), value.clone(), *version);
            if !writer.try_push(key.len() + value.len(), item) {
                return Cursor::Keys(index as u64, since);
            }
            index -= 1;
        }
        Cursor::Changes(since)
    }

    fn copy_changes(&self, since: Version, is_frozen: bool, writer: &mut ChunkWriter) -> Cursor {
        let mut last_copied = since;
        let changes = self
            .changes
            .iter()
            .flat_map(|changes| changes.by_version.range((Excluded(since), Unbounded)));
        for (version, key) in changes {
            let added = match self.get(key) {
                (Some(value), current) => writer.try_push(key.len() + value.len(), || {
                    Item::Key(key.clone(), value.clone(), current)
                }),
                (None, _) => writer.try_push(key.len(), || Item::Deleted(key.clone())),
            };
            if !added {
                return Cursor::Changes(last_copied);
            }
            last_copied = *version;
        }
        if is_frozen {
            return Cursor::Sessions(ClientId(0), SeqNum(0));
        }
        writer.is_caught_up = true;
        Cursor::Changes(last_copied)
    }

    fn copy_sessions(&self, after: ClientId, seq: SeqNum, writer: &mut ChunkWriter) -> Cursor {
        if mutants::is_enabled("migrates-without-sessions") {
            return Cursor::Intents(None);
        }
        let mut last_copied = (after, seq);
        // The client that the last piece ended with may have more requests.
        for (client, session) in self.sessions.iter_after(ClientId(after.0.saturating_sub(1))) {
            if client > after {
                if !writer.try_push(0, || Item::Session(client, session.first_incomplete, None)) {
                    return Cursor::Sessions(last_copied.0, last_copied.1);
                }
                last_copied = (client, SeqNum(0));
            }
            let last_seq = last_copied.1;
            for (seq, record) in session.records.iter().filter(|(seq, _)| *seq > last_seq) {
                let item = || {
                    Item::Session(client, session.first_incomplete, Some((*seq, record.clone())))
                };
                if !writer.try_push(encoded_size(record), item) {
                    return Cursor::Sessions(client, last_copied.1);
                }
                last_copied.1 = *seq;
            }
        }
        Cursor::Intents(None)
    }

    fn copy_intents(&self, after: Option<TxnId>, writer: &mut ChunkWriter) -> Cursor {
        let mut last_copied = after;
        for (id, intent) in self.intents.iter().filter(|(id, _)| Some(**id) > after) {
            if !writer.try_push(encoded_size(intent), || Item::Intent(*id, intent.clone())) {
                return Cursor::Intents(last_copied);
            }
            last_copied = Some(*id);
        }
        if !writer.try_push(0, || Item::Clocks(self.clock, self.last_deletion)) {
            return Cursor::Intents(last_copied);
        }
        Cursor::End
    }

    /// Takes a piece in. `owns_key` says whether a key belongs to this shard.
    /// Returns false, and takes nothing, if the piece is invalid.
    pub(crate) fn install_chunk(
        &mut self,
        chunk: &TransferChunk,
        owns_key: impl Fn(&Bytes) -> bool,
    ) -> bool {
        let versions = chunk.items.iter().filter_map(|item| match item {
            Item::Key(.., version) => Some(*version),
            _ => None,
        });
        let latest = versions.max().unwrap_or_default().max(self.clock);
        let is_valid = |item: &Item| match item {
            Item::Key(key, value, version) => {
                let is_within_limits = key.len() <= MAX_KEY && value.len() <= MAX_VALUE;
                is_within_limits && (1..=MAX_VERSION).contains(&version.0) && owns_key(key)
            }
            Item::Deleted(key) => owns_key(key),
            Item::Session(..) => true,
            Item::Intent(_, intent) => {
                !intent.participants.is_empty()
                    && intent.writes.iter().all(|(key, _)| owns_key(key))
                    && intent.reads.iter().all(&owns_key)
            }
            Item::Clocks(clock, deleted) => {
                deleted <= clock && latest <= *clock && clock.0 <= MAX_VERSION
            }
        };
        if !chunk.items.iter().all(is_valid) {
            return false;
        }
        for item in &chunk.items {
            match item.clone() {
                Item::Key(key, value, version) => {
                    self.entries.insert(key, (value, version));
                    self.clock = self.clock.max(version);
                }
                Item::Deleted(key) => drop(self.entries.swap_remove(&key)),
                Item::Session(client, first_incomplete, record) => {
                    self.sessions.install(client, first_incomplete, record)
                }
                Item::Intent(..) if mutants::is_enabled("migrates-without-intents") => {}
                Item::Intent(id, intent) => self.prepare(id, intent),
                Item::Clocks(clock, deleted) => (self.clock, self.last_deletion) = (clock, deleted),
            }
        }
        true
    }
}

fn encoded_size<T: Serialize>(value: &T) -> usize {
    usize::try_from(codec::size(value)).unwrap_or(usize::MAX)
}

/// A piece in the making.
struct ChunkWriter {
    items: Vec<Item>,
    /// Bytes that may still be added.
    bytes_left: usize,
    is_full: bool,
    is_caught_up: bool,
}

impl ChunkWriter {
    /// Adds an item if there is room for it; the first always fits. Whether it was added.
    fn try_push(&mut self, size: usize, item: impl FnOnce() -> Item) -> bool {
        let size = size + ITEM_OVERHEAD;
        self.is_full = size > self.bytes_left && !self.items.is_empty();
        if !self.is_full {
            self.bytes_left = self.bytes_left.saturating_sub(size);
            self.items.push(item());
        }
        !self.is_full
    }
}
