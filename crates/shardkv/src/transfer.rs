//! Copies a shard in chunks while it is being written.
//!
//! ```text
//!   ◀──────── the old owner serves ────────▶ Freeze ◀───────── no group serves ──────────▶
//!   Start ── History ── Keys ── Changes ───────┴─── Changes ── Sessions ── Attachment ── End
//! ```
//!
//! The keys are copied in byte order. Keys written or deleted during the copy are sent again as
//! changes, in version order. The sessions and the [`Attachment`] are copied after the freeze, when
//! they can no longer change.
//!
//! A higher layer may make the table keep a *history*, a list of its latest changes. The entries from
//! before the migration are copied first, and later entries along with the changed keys. The history
//! drops old entries, so the changed keys are found by a separate *change tracker*.

use bytes::Bytes;
use paxosrsm::state_machine::{decode, encode};
use protocol::codec;
use serde::{Deserialize, Serialize};
use shardmaster::{ExpiredClients, ShardId, ShardMap};
use table::{Change, Entry, History, MAX_KEY, MAX_VALUE, Version};

use crate::{attachment::Attachment, session::SessionItem, shard::Shard};

/// The largest valid version. It is never reached in practice, and rules out an overflow.
const MAX_VERSION: u64 = 1 << 62;
/// The approximate encoded size of an item in bytes, excluding its key and value.
const ITEM_OVERHEAD: usize = 24;

/// How far a copy has come. Each variant implies that the earlier stages are complete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TransferCursor {
    /// Nothing has been copied.
    #[default]
    Start,
    /// The change history is being copied.
    History {
        /// The history is copied up to this version.
        last_copied: Version,
        /// Changes are tracked after this version.
        tracked_since: Version,
    },
    /// The keys are being copied, in ascending order.
    Keys {
        /// The keys below this one are copied.
        next_key: Bytes,
        /// A key that changes after this version will be sent again.
        tracked_since: Version,
    },
    /// The keys that have changed during the copy are being sent again.
    Changes {
        /// The changed keys are copied up to this version.
        last_change: Version,
        /// The change history is copied up to this version.
        last_in_history: Version,
    },
    /// This many items of the sessions are copied.
    Sessions(usize),
    /// This many items of the attachment are copied.
    Attachment(usize),
    /// The copy is complete.
    End,
}

/// One entry of a [`TransferChunk`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferItem {
    /// A key, and what is stored under it.
    Key(Bytes, Entry),
    /// A key that was deleted during the copy.
    Deleted(Bytes),
    /// A part of a client's session.
    Session(SessionItem<kvpaxos::Response>),
    /// An encoded [`Attachment::Item`].
    Attachment(Bytes),
    /// The versions that the shard keeps besides those of its keys.
    LastVersions {
        /// The version of the shard's last write.
        last_write: Version,
        /// The version of the shard's last deletion.
        last_deletion: Version,
        /// The start of the shard's change history, if it has one.
        history_start: Option<Version>,
    },
    /// A change in the shard's history.
    Change(Change),
    /// What a wrapper of the group knows of the shard. The wrapper adds it to the last chunk, and reads it
    /// there. Since cluster version 2.
    Metadata(Bytes),
}

/// A part of a shard, installed with one log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferChunk {
    /// The entries to install.
    pub items: Vec<TransferItem>,
    /// The cursor after this chunk. [`TransferCursor::Start`] tells the receiver to discard its
    /// copy.
    pub next: TransferCursor,
    /// Whether nothing is left to copy until the next write or the freeze.
    pub is_caught_up: bool,
    /// The expired clients. The old owner may have discarded their responses, so the new owner
    /// must refuse their retries too.
    pub expired: ExpiredClients,
    /// The old owner's highest layer. A group with a different top layer refuses the first chunk, so
    /// that the shard is not frozen for it.
    pub top_layer: u8,
}

impl<A: Attachment> Shard<A> {
    /// Returns the chunk that starts at `from`.
    pub(crate) fn chunk(
        &self,
        from: TransferCursor,
        is_frozen: bool,
        max_bytes: usize,
    ) -> TransferChunk {
        let tracked_since = self.tracked_since();
        let is_outdated = match from {
            TransferCursor::History { tracked_since: since, .. }
            | TransferCursor::Keys { tracked_since: since, .. } => since != tracked_since,
            TransferCursor::Changes { last_change, .. } => last_change < tracked_since,
            _ => false,
        };
        if is_outdated {
            // The tracker was reset, usually after an overflow. It has forgotten changes that the copy
            // may lack.
            return TransferChunk { next: TransferCursor::Start, ..TransferChunk::default() };
        }

        let mut writer = ChunkWriter { items: Vec::new(), bytes_left: max_bytes, is_full: false };
        let next = self.fill_chunk(from, is_frozen, &mut writer);
        let is_caught_up = !writer.is_full && matches!(next, TransferCursor::Changes { .. });
        TransferChunk { items: writer.items, next, is_caught_up, ..TransferChunk::default() }
    }

    /// Decides what the chunk that starts at `from` carries, and returns the cursor after that chunk.
    ///
    /// The new owner serves the shard as soon as it has installed a chunk that ends at
    /// [`End`](TransferCursor::End). Its copy must then have every write that this group has applied to the
    /// shard or will ever apply, and the final sessions and attachment. The freeze can come between any
    /// two chunks, and until then clients can write between any two chunks.
    ///
    /// [`copy_table`](Self::copy_table), [`copy_sessions`](Self::copy_sessions) and
    /// [`copy_attachment`](Self::copy_attachment) add the three parts of a shard to `writer`. Only the
    /// changes of the table are tracked: an item of the other two parts is never sent again. Each chunk
    /// costs a round trip, so it carries all that is safe to send, until `writer.is_full`.
    fn fill_chunk(
        &self,
        from: TransferCursor,
        is_frozen: bool,
        writer: &mut ChunkWriter,
    ) -> TransferCursor {
        let mut next = self.copy_table(from, writer);

        // While the shard is served, each write changes a session, so the sessions have to wait.
        while is_frozen && !writer.is_full {
            next = match next {
                TransferCursor::Changes { .. } => TransferCursor::Sessions(0),
                TransferCursor::Sessions(copied) => self.copy_sessions(copied, writer),
                TransferCursor::Attachment(copied) => self.copy_attachment(copied, writer),
                _ => break,
            };
        }
        next
    }

    /// Copies the keys and their changes, and returns the cursor that the copy has reached.
    ///
    /// Unless `writer` is full afterwards, the copy has all writes so far, and the cursor is
    /// [`Changes`](TransferCursor::Changes). A cursor of a later stage is returned as it is.
    fn copy_table(&self, mut next: TransferCursor, writer: &mut ChunkWriter) -> TransferCursor {
        while !writer.is_full {
            next = match next {
                TransferCursor::Start => TransferCursor::History {
                    last_copied: Version(0),
                    tracked_since: self.tracked_since(),
                },
                TransferCursor::History { last_copied, tracked_since } => {
                    let last_copied = self.copy_history(last_copied, tracked_since, writer);
                    if writer.is_full {
                        TransferCursor::History { last_copied, tracked_since }
                    } else {
                        TransferCursor::Keys { next_key: Bytes::new(), tracked_since }
                    }
                }
                TransferCursor::Keys { next_key, tracked_since } => {
                    self.copy_keys(&next_key, tracked_since, writer)
                }
                TransferCursor::Changes { last_change, last_in_history } => {
                    return self.copy_changes(last_change, last_in_history, writer);
                }
                _ => break,
            };
        }
        next
    }

    /// Returns the version after which the shard's changes are tracked.
    pub(crate) fn tracked_since(&self) -> Version {
        // Without a change tracker, there are no changes to send after the keys.
        self.changes.since.unwrap_or(self.last_version())
    }

    /// Copies the keys from `start` on. Returns the cursor at which `writer` became full, or else the
    /// start of the changes.
    fn copy_keys(&self, start: &[u8], since: Version, writer: &mut ChunkWriter) -> TransferCursor {
        for (key, entry) in self.table.iter_from(start) {
            if !writer.try_push_key(&key, Some(entry)) {
                return TransferCursor::Keys { next_key: key, tracked_since: since };
            }
        }
        TransferCursor::Changes { last_change: since, last_in_history: since }
    }

    /// Copies the keys that have changed after version `last_change`, and then the history after
    /// version `last_in_history`.
    fn copy_changes(
        &self,
        mut last_change: Version,
        last_in_history: Version,
        writer: &mut ChunkWriter,
    ) -> TransferCursor {
        for (version, key) in self.changes.after(last_change) {
            if !writer.try_push_key(key, self.table.get(key)) {
                return TransferCursor::Changes { last_change, last_in_history };
            }
            last_change = *version;
        }

        let last_in_history = self.copy_history(last_in_history, self.last_version(), writer);
        TransferCursor::Changes { last_change, last_in_history }
    }

    /// Copies the history between two versions, and returns the last version copied.
    fn copy_history(&self, after: Version, upto: Version, writer: &mut ChunkWriter) -> Version {
        let Some(history) = self.table.history() else { return after };

        let mut last_copied = after;
        for change in history.iter_after(after).take_while(|change| change.version <= upto) {
            if !writer.try_push(change.size(), || TransferItem::Change(change.clone())) {
                break;
            }
            last_copied = change.version;
        }
        last_copied
    }

    /// Copies the sessions, without their first `copied` items. Returns the cursor at which `writer`
    /// became full, or else the start of the attachment.
    fn copy_sessions(&self, mut copied: usize, writer: &mut ChunkWriter) -> TransferCursor {
        for item in self.sessions.items(copied) {
            if !writer.try_push(codec::size(&item) as usize, || TransferItem::Session(item)) {
                return TransferCursor::Sessions(copied);
            }
            copied += 1;
        }
        TransferCursor::Attachment(0)
    }

    /// Copies the attachment, without its first `copied` items, and then the shard's last versions.
    /// Returns the cursor at which `writer` became full, or else [`End`](TransferCursor::End).
    fn copy_attachment(&self, mut copied: usize, writer: &mut ChunkWriter) -> TransferCursor {
        for item in self.attachment.items(copied) {
            let mut bytes = Vec::new();
            encode(&item, &mut bytes);
            if !writer.try_push(bytes.len(), || TransferItem::Attachment(bytes.into())) {
                return TransferCursor::Attachment(copied);
            }
            copied += 1;
        }

        let last_versions = TransferItem::LastVersions {
            last_write: self.last_version(),
            last_deletion: self.table.last_deletion(),
            history_start: self.table.history().map(History::start),
        };
        if !writer.try_push(0, || last_versions) {
            return TransferCursor::Attachment(copied);
        }
        TransferCursor::End
    }

    /// Adds a chunk's items to this copy of shard `id`. Returns `false` and changes nothing if any item
    /// is invalid.
    pub(crate) fn install_chunk(
        &mut self,
        chunk: &TransferChunk,
        id: ShardId,
        map: &ShardMap,
    ) -> bool {
        if chunk.next == TransferCursor::Start {
            // The old owner has reset its change tracker, so the copy restarts from scratch.
            if !chunk.items.is_empty() {
                return false;
            }
            *self = Self::default();
        }

        if !self.are_valid(&chunk.items, |key| map.shard_of(key) == id) {
            return false;
        }
        for item in &chunk.items {
            self.install_item(item.clone());
        }
        true
    }

    /// Returns whether all `items` can be added to this copy, whose keys `owns_key` selects.
    fn are_valid(&self, items: &[TransferItem], owns_key: impl Fn(&[u8]) -> bool) -> bool {
        // The shard's next write takes the version after the one in `LastVersions`. So no key may
        // have a higher version, or that version would be issued twice.
        let mut highest = self.last_version();
        for item in items {
            if let TransferItem::Key(_, entry) = item {
                highest = highest.max(entry.version);
            }
        }

        let is_valid_write = |key: &Bytes, bytes: usize, version: Version| {
            let is_within_limits = key.len() <= MAX_KEY && bytes <= MAX_VALUE;
            is_within_limits && (1..=MAX_VERSION).contains(&version.0) && owns_key(key)
        };
        items.iter().all(|item| match item {
            TransferItem::Key(key, entry) => is_valid_write(key, entry.value.len(), entry.version),
            TransferItem::Change(change) => {
                is_valid_write(&change.key, change.write.size(), change.version)
            }
            TransferItem::Deleted(key) => owns_key(key),
            TransferItem::Session(_) | TransferItem::Metadata(_) => true,
            TransferItem::Attachment(bytes) => {
                decode(bytes).is_some_and(|item| A::is_valid(&item, &owns_key))
            }
            TransferItem::LastVersions { last_write, last_deletion, .. } => {
                last_deletion <= last_write && highest <= *last_write && last_write.0 <= MAX_VERSION
            }
        })
    }

    /// Adds an item that [is valid](Self::are_valid) to this copy.
    fn install_item(&mut self, item: TransferItem) {
        match item {
            TransferItem::Key(key, entry) => self.table.install(key, Some(entry)),
            TransferItem::Deleted(key) => self.table.install(key, None),
            TransferItem::Change(change) => self.table.install_change(change),
            TransferItem::Session(item) => self.sessions.install(item),
            TransferItem::Metadata(_) => {}
            TransferItem::Attachment(bytes) => {
                self.attachment.install(decode(&bytes).expect("the item is valid"));
            }
            TransferItem::LastVersions { last_write, last_deletion, history_start } => {
                self.table.install_last_versions(last_write, last_deletion);
                self.table.install_history_start(history_start);
            }
        }
    }
}

/// Collects items up to the size of a chunk.
struct ChunkWriter {
    items: Vec<TransferItem>,
    bytes_left: usize,
    /// Whether an item did not fit. The chunk must end before that item.
    is_full: bool,
}

impl ChunkWriter {
    /// Adds a key, or its deletion, if it fits.
    fn try_push_key(&mut self, key: &Bytes, entry: Option<Entry>) -> bool {
        let size = key.len() + entry.as_ref().map_or(0, |entry| entry.value.len());
        self.try_push(size, || match entry {
            Some(entry) => TransferItem::Key(key.clone(), entry),
            None => TransferItem::Deleted(key.clone()),
        })
    }

    /// Adds an item if it fits, and returns whether it did. The first item always fits.
    fn try_push(&mut self, size: usize, item: impl FnOnce() -> TransferItem) -> bool {
        let size = size + ITEM_OVERHEAD;
        self.is_full = size > self.bytes_left && !self.items.is_empty();
        if self.is_full {
            return false;
        }

        self.bytes_left = self.bytes_left.saturating_sub(size);
        self.items.push(item());
        true
    }
}
