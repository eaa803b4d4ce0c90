//! The bytes to reserve for the part of a shard that its new owner lacks.
//!
//! The old owner's log refuses a freeze by this figure, so all replicas and all releases must compute the
//! same. It therefore rests on fixed numbers and encoded sizes, which exceed the estimates of the account.

use protocol::codec;
use serde::Serialize;
use table::{Change, Entry};

use crate::{
    attachment::Attachment,
    session::ShardSessions,
    shard::Shard,
    transfer::{TransferChunk, TransferCursor, TransferItem},
};

/// The bytes for a key or an entry of the history, without its contents.
const KEY_BYTES: u64 = 192;
/// The bytes for a session, for each request that it lists as open, and for each response without its contents.
const SESSION_BYTES: u64 = 320;
const OPEN_REQUEST_BYTES: u64 = 8;
const RESPONSE_BYTES: u64 = 192;

/// A key with a deadline is stored twice.
fn key_bytes(key: &[u8], entry: Option<&Entry>) -> u64 {
    KEY_BYTES + (2 * key.len() + entry.map_or(0, |entry| entry.value.len())) as u64
}

fn change_bytes(change: &Change) -> u64 {
    KEY_BYTES + (change.key.len() + change.write.size()) as u64
}

impl<A: Attachment> Shard<A> {
    /// Returns the bytes for all that follows `from`, unless they exceed `max_bytes`, or the copy lacks keys or
    /// has to start over.
    pub(crate) fn rest_bytes(&self, from: &TransferCursor, max_bytes: u64) -> Option<u64> {
        let &TransferCursor::Changes { last_change, last_in_history } = from else { return None };
        if last_change < self.tracked_since() {
            return None;
        }

        let keys = self
            .changes
            .after(last_change)
            .map(|(_, key)| key_bytes(key, self.table.get(key).as_ref()));
        let history = self
            .table
            .history()
            .into_iter()
            .flat_map(|history| history.iter_after(last_in_history));
        let of_clients = self.sessions.bytes_to_reserve(|_| 0) + self.attachment.bytes_to_reserve();
        let mut parts = [of_clients].into_iter().chain(keys).chain(history.map(change_bytes));
        parts.try_fold(0, |sum: u64, bytes| sum.checked_add(bytes).filter(|sum| *sum <= max_bytes))
    }
}

impl TransferChunk {
    /// Returns the part of the [rest](Shard::rest_bytes) that a chunk of changes carries.
    pub(crate) fn rest_bytes(&self) -> u64 {
        let bytes = self.items.iter().map(|item| match item {
            TransferItem::Key(key, entry) => key_bytes(key, Some(entry)),
            TransferItem::Deleted(key) => key_bytes(key, None),
            TransferItem::Change(change) => change_bytes(change),
            _ => 0,
        });
        bytes.sum()
    }

    /// Returns whether the chunk may make the copy larger.
    pub(crate) fn adds_data(&self) -> bool {
        !self.items.iter().all(|item| matches!(item, TransferItem::Deleted(_)))
    }
}

impl<R: Clone + Serialize> ShardSessions<R> {
    /// Returns the [bytes to reserve](crate::layer::Accounted::bytes_to_reserve) for the sessions. `extra_bytes`
    /// returns what a response points to, beyond its encoded size.
    pub fn bytes_to_reserve(&self, extra_bytes: impl Fn(&R) -> u64) -> u64 {
        let mut bytes = 0;
        for (_, session) in self.iter() {
            bytes += SESSION_BYTES + session.listed_requests() as u64 * OPEN_REQUEST_BYTES;
            for (_, response) in session.responses() {
                bytes += RESPONSE_BYTES + codec::size(response) + extra_bytes(response);
            }
        }
        bytes
    }
}
