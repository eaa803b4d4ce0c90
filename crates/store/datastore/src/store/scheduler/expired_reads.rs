//! Holds a read of expired keys at the leader, which deletes them ahead of the other expired keys.
//!
//! Hiding such a key would not be linearizable: under a leader or in a group whose time is earlier, it
//! would return. So a read only starts later, and still sees exactly what the log has applied.

use bytes::Bytes;
use paxosrsm::scheduler::{Action, Event, Pending};
use table::{Page, Projection, Scan, Timestamp};

use crate::{
    Command, Query, Store,
    store::{Lower, expiry::MAX_KEYS_PER_TICK},
};

/// The maximum total size of the held reads.
const MAX_HELD_BYTES: usize = 16 << 20;
/// The bytes that a held read counts for itself, which bounds their number.
const READ_OVERHEAD_BYTES: usize = 1 << 10;

/// The held reads, oldest first.
#[derive(Debug, Default)]
pub(super) struct ExpiredReads {
    reads: Vec<ExpiredRead>,
    bytes: usize,
}

#[derive(Debug)]
struct ExpiredRead {
    request: Pending,
    query: Query,
    /// The keys that had expired on arrival. If later ones counted too, the read could starve.
    keys: Vec<Bytes>,
    bytes: usize,
}

impl ExpiredReads {
    /// Returns the command that deletes the keys for which the oldest reads wait.
    pub(super) fn next_command(&self) -> Option<Command> {
        // The last keys of a read go first, because `release` forgets deleted keys only from the end.
        let keys = self.reads.iter().flat_map(|read| read.keys.iter().rev());
        let keys: Vec<_> = keys.take(MAX_KEYS_PER_TICK).cloned().collect();
        if keys.is_empty() { None } else { Some(Command::DeleteExpired(keys)) }
    }

    /// Removes all reads, because the replica has stopped leading.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = Pending> {
        std::mem::take(self).reads.into_iter().map(|read| read.request)
    }

    /// Holds a read until its expired `keys` are deleted, or rejects it if too many reads are held.
    pub(super) fn hold(
        &mut self,
        request: Pending,
        query: Query,
        keys: Vec<Bytes>,
        out: &mut Vec<Action>,
    ) {
        // The query is kept both encoded and decoded.
        let mut key_count = keys.len();
        if let Query::Txn2pc(lower) = &query {
            key_count += lower.keys().len();
        }
        let bytes = READ_OVERHEAD_BYTES + 2 * request.bytes.len() + key_count * size_of::<Bytes>();
        if self.bytes + bytes > MAX_HELD_BYTES {
            out.push(Action::Reject(request));
            return;
        }

        self.bytes += bytes;
        self.reads.push(ExpiredRead { request, query, keys, bytes });
    }

    /// Removes the reads that wait for no expired key any more. `now` is `None` if no key is expired.
    pub(super) fn release<P: Lower>(
        &mut self,
        store: &Store<P>,
        now: Option<Timestamp>,
    ) -> Vec<Event<Store<P>>> {
        let is_key_expired = |key: &Bytes| now.is_some_and(|now| store.is_key_expired(key, now));
        for read in &mut self.reads {
            // One expired key keeps the read waiting, so the keys before it need no check yet.
            while read.keys.last().is_some_and(|key| !is_key_expired(key)) {
                read.keys.pop();
            }
        }

        let mut released = Vec::new();
        for read in self.reads.extract_if(.., |read| read.keys.is_empty()) {
            self.bytes -= read.bytes;
            released.push(Event::Query(read.request, read.query));
        }
        released
    }
}

/// Ends a page before its first expired key, which has moved up in place of the deleted ones.
pub(super) fn cut_page(store: &Store<impl Lower>, page: &mut Page, now: Option<Timestamp>) {
    let Some(now) = now else { return };
    if let Some(index) = page.entries.iter().position(|(key, _)| store.is_key_expired(key, now)) {
        page.next = page.entries.drain(index..).next().map(|(key, _)| key);
    }
}

/// Returns the expired keys that `query` would read.
pub(super) fn expired_keys(
    store: &Store<impl Lower>,
    query: &Query,
    now: Option<Timestamp>,
) -> Vec<Bytes> {
    let Some(now) = now else { return Vec::new() };
    let is_key_expired = |key: &Bytes| store.is_key_expired(key, now);

    let keys = match query {
        Query::Txn2pc(query) => query.keys().into_iter().cloned().collect(),
        Query::Scan(shards, scan) => {
            let list = |limit| {
                let scan = Scan { limit, projection: Projection::Keys, ..scan.clone() };
                let page = scan.read(shards.iter().filter_map(|shard| store.table(*shard)));
                page.entries.into_iter().map(|(key, _)| key).collect::<Vec<_>>()
            };
            // If the scan meets an expired key, it waits for those of a whole page. Otherwise a
            // scan with a small limit would take a round for every few expired keys.
            if list(scan.limit).iter().any(is_key_expired) { list(usize::MAX) } else { Vec::new() }
        }
        _ => Vec::new(),
    };
    keys.iter().filter(|key| is_key_expired(key)).cloned().collect()
}
