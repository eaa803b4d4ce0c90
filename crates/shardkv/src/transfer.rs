//! Copies a shard in chunks while it is being written.
//!
//! ```text
//!   ◀── the old owner serves ──▶ Freeze ◀────────── no group serves ──────────▶
//!   Start ── Keys ── Changes ──────┴────── Changes ── Sessions ── Intents ── End
//! ```
//!
//! The keys are stored in an array and copied from the last index to the first. A deletion moves
//! the last key into the gap, so keys only move to lower indexes and the copy misses none. Keys
//! written or deleted during the copy are sent again as changes, in version order. Sessions and
//! prepared transactions are copied after the freeze, when they can no longer change.

use bytes::Bytes;
use kvpaxos::{MAX_KEY, MAX_VALUE, Version};
use paxosrsm::{ClientId, SeqNum};
use protocol::codec;
use serde::{Deserialize, Serialize};
use shardmaster::ExpiredClients;

use crate::{TxnId, participant::Intent, session::RequestRecord, shard::Shard};

/// The maximum size of a chunk. A larger item gets a chunk of its own.
///
/// Client writes to the receiving group wait for the disk behind each chunk. With 256 KiB chunks
/// they were a third slower during a migration.
pub const MAX_CHUNK_BYTES: usize = 64 << 10;
/// The largest valid version. It is never reached in practice, and rules out an overflow.
const MAX_VERSION: u64 = 1 << 62;
/// The approximate encoded size of an item in bytes, excluding its key and value.
const ITEM_OVERHEAD: usize = 24;

/// The position that a copy has reached. Each variant implies that the earlier stages are complete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TransferCursor {
    /// Nothing has been copied.
    #[default]
    Start,
    /// The keys at this index and above are copied. Changes after this version will be sent again.
    Keys(u64, Version),
    /// Changes up to this version are copied.
    Changes(Version),
    /// Session records up to this client and sequence number are copied.
    Sessions(ClientId, SeqNum),
    /// Prepared transactions up to this one are copied.
    Intents(Option<TxnId>),
    /// The copy is complete.
    End,
}

/// One entry of a [`TransferChunk`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferItem {
    /// A key, its value and version.
    Key(Bytes, Bytes, Version),
    /// A key that was deleted during the copy.
    Deleted(Bytes),
    /// A client, its `first_incomplete`, and optionally one of its request records.
    Session(ClientId, SeqNum, Option<(SeqNum, RequestRecord)>),
    /// A prepared transaction.
    Intent(TxnId, Intent),
    /// The versions of the shard's last write and of its last deletion.
    Clocks(Version, Version),
}

/// A part of a shard, installed with one log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferChunk {
    /// The entries to install.
    pub items: Vec<TransferItem>,
    /// The cursor after this chunk. [`TransferCursor::Start`] tells the receiver to discard its
    /// copy.
    pub next: TransferCursor,
    /// The shard's latest version when the chunk was read. Chunks with the same start cursor and
    /// `as_of` hold the same keys.
    pub as_of: Version,
    /// Whether nothing is left to copy until the next write or the freeze.
    pub is_caught_up: bool,
    /// The expired clients. The old owner has discarded their responses, so the new owner must
    /// refuse their retries too.
    pub expired: ExpiredClients,
}

impl Shard {
    /// Returns the chunk that starts at `from`. Only a frozen shard can be copied beyond
    /// [`TransferCursor::Changes`].
    #[must_use]
    pub fn chunk(
        &self,
        from: TransferCursor,
        is_frozen: bool,
        expired: ExpiredClients,
    ) -> TransferChunk {
        let mut writer = ChunkWriter {
            items: Vec::new(),
            bytes_left: MAX_CHUNK_BYTES,
            is_full: false,
            is_caught_up: false,
        };
        // Without a change tracker, there are no changes to send after the keys.
        let tracked_since = self.changes.as_ref().map_or(self.clock, |changes| changes.since);
        let is_outdated = match from {
            TransferCursor::Keys(_, since) => since != tracked_since,
            TransferCursor::Changes(since) => since < tracked_since,
            _ => false,
        };
        if is_outdated {
            // The tracker overflowed and was reset, so the copy must restart.
            return TransferChunk {
                next: TransferCursor::Start,
                as_of: self.clock,
                ..TransferChunk::default()
            };
        }
        let mut next = from;
        while !writer.is_full && !writer.is_caught_up && next != TransferCursor::End {
            next = match next {
                TransferCursor::Start => {
                    TransferCursor::Keys(self.entries.len() as u64, tracked_since)
                }
                TransferCursor::Keys(position, since) => {
                    self.copy_keys(position, since, &mut writer)
                }
                TransferCursor::Changes(since) => self.copy_changes(since, is_frozen, &mut writer),
                _ if !is_frozen => break,
                TransferCursor::Sessions(after, seq) => self.copy_sessions(after, seq, &mut writer),
                TransferCursor::Intents(after) => self.copy_intents(after, &mut writer),
                TransferCursor::End => TransferCursor::End,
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

    fn copy_keys(&self, position: u64, since: Version, writer: &mut ChunkWriter) -> TransferCursor {
        let mut index = usize::try_from(position).unwrap_or(usize::MAX).min(self.entries.len());
        while let Some((key, (value, version))) =
            index.checked_sub(1).and_then(|index| self.entries.get_index(index))
        {
            let item = || TransferItem::Key(key.clone(), value.clone(), *version);
            if !writer.try_push(key.len() + value.len(), item) {
                return TransferCursor::Keys(index as u64, since);
            }
            index -= 1;
        }
        TransferCursor::Changes(since)
    }

    fn copy_changes(
        &self,
        since: Version,
        is_frozen: bool,
        writer: &mut ChunkWriter,
    ) -> TransferCursor {
        let mut last_copied = since;
        let changes = self.changes.iter().flat_map(|changes| changes.after(since));
        for (version, key) in changes {
            let added = match self.get(key) {
                (Some(value), current) => writer.try_push(key.len() + value.len(), || {
                    TransferItem::Key(key.clone(), value.clone(), current)
                }),
                (None, _) => writer.try_push(key.len(), || TransferItem::Deleted(key.clone())),
            };
            if !added {
                return TransferCursor::Changes(last_copied);
            }
            last_copied = *version;
        }
        if is_frozen {
            return TransferCursor::Sessions(ClientId::lowest(0), SeqNum(0));
        }
        writer.is_caught_up = true;
        TransferCursor::Changes(last_copied)
    }

    fn copy_sessions(
        &self,
        after: ClientId,
        seq: SeqNum,
        writer: &mut ChunkWriter,
    ) -> TransferCursor {
        let mut last_copied = (after, seq);
        // The last client of the previous chunk may have more records.
        for (client, session) in self.sessions.iter_from(after) {
            if client > after {
                if !writer
                    .try_push(0, || TransferItem::Session(client, session.first_incomplete, None))
                {
                    return TransferCursor::Sessions(last_copied.0, last_copied.1);
                }
                last_copied = (client, SeqNum(0));
            }
            let last_seq = last_copied.1;
            for (seq, record) in session.records.iter().filter(|(seq, _)| *seq > last_seq) {
                let item = || {
                    TransferItem::Session(
                        client,
                        session.first_incomplete,
                        Some((*seq, record.clone())),
                    )
                };
                if !writer.try_push(encoded_size(record), item) {
                    return TransferCursor::Sessions(client, last_copied.1);
                }
                last_copied.1 = *seq;
            }
        }
        TransferCursor::Intents(None)
    }

    fn copy_intents(&self, after: Option<TxnId>, writer: &mut ChunkWriter) -> TransferCursor {
        let mut last_copied = after;
        for (id, intent) in self.intents.iter().filter(|(id, _)| Some(**id) > after) {
            if !writer.try_push(encoded_size(intent), || TransferItem::Intent(*id, intent.clone()))
            {
                return TransferCursor::Intents(last_copied);
            }
            last_copied = Some(*id);
        }
        if !writer.try_push(0, || TransferItem::Clocks(self.clock, self.last_deletion)) {
            return TransferCursor::Intents(last_copied);
        }
        TransferCursor::End
    }

    /// Applies a chunk. Returns `false` and changes nothing if any item is invalid.
    pub(crate) fn install_chunk(
        &mut self,
        chunk: &TransferChunk,
        owns_key: impl Fn(&Bytes) -> bool,
    ) -> bool {
        let versions = chunk.items.iter().filter_map(|item| match item {
            TransferItem::Key(.., version) => Some(*version),
            _ => None,
        });
        let latest = versions.max().unwrap_or_default().max(self.clock);
        let is_valid = |item: &TransferItem| match item {
            TransferItem::Key(key, value, version) => {
                let is_within_limits = key.len() <= MAX_KEY && value.len() <= MAX_VALUE;
                is_within_limits && (1..=MAX_VERSION).contains(&version.0) && owns_key(key)
            }
            TransferItem::Deleted(key) => owns_key(key),
            TransferItem::Session(..) => true,
            TransferItem::Intent(_, intent) => {
                !intent.participants.is_empty()
                    && intent.writes.iter().all(|(key, _)| owns_key(key))
                    && intent.reads.iter().all(&owns_key)
            }
            TransferItem::Clocks(clock, deleted) => {
                deleted <= clock && latest <= *clock && clock.0 <= MAX_VERSION
            }
        };
        if !chunk.items.iter().all(is_valid) {
            return false;
        }
        for item in &chunk.items {
            match item.clone() {
                TransferItem::Key(key, value, version) => {
                    self.entries.insert(key, (value, version));
                    self.clock = self.clock.max(version);
                }
                TransferItem::Deleted(key) => drop(self.entries.swap_remove(&key)),
                TransferItem::Session(client, first_incomplete, record) => {
                    self.sessions.install(client, first_incomplete, record);
                }
                TransferItem::Intent(id, intent) => self.prepare(id, intent),
                TransferItem::Clocks(clock, deleted) => {
                    (self.clock, self.last_deletion) = (clock, deleted)
                }
            }
        }
        true
    }
}

fn encoded_size<T: Serialize>(value: &T) -> usize {
    usize::try_from(codec::size(value)).unwrap_or(usize::MAX)
}

/// Collects items up to [`MAX_CHUNK_BYTES`].
struct ChunkWriter {
    items: Vec<TransferItem>,
    bytes_left: usize,
    is_full: bool,
    is_caught_up: bool,
}

impl ChunkWriter {
    /// Adds an item if it fits, and returns whether it did. The first item always fits.
    fn try_push(&mut self, size: usize, item: impl FnOnce() -> TransferItem) -> bool {
        let size = size + ITEM_OVERHEAD;
        self.is_full = size > self.bytes_left && !self.items.is_empty();
        if !self.is_full {
            self.bytes_left = self.bytes_left.saturating_sub(size);
            self.items.push(item());
        }
        !self.is_full
    }
}
