//! Holds a read of due keys at the leader, which deletes them ahead of the other due keys.
//!
//! Hiding such a key would not be linearizable: under a leader or in a group whose time is earlier, it
//! would return. So a read only starts later, and still sees exactly what the log has applied.

use bytes::Bytes;
use paxosrsm::{Codec, Scheduled, Scheduler};
use protocol::Responder;
use table::{Projection, Scan, Timestamp};

use super::StoreScheduler;
use crate::{Command, MAX_KEYS_PER_TICK, Query, QueryResult, Store};

/// The maximum total size of the held reads.
const MAX_HELD_BYTES: usize = 16 << 20;
/// The bytes that a held read counts for itself, which bounds their number.
const READ_OVERHEAD_BYTES: usize = 1 << 10;

/// The held reads, oldest first.
#[derive(Debug, Default)]
pub(super) struct DueReads {
    reads: Vec<DueRead>,
    bytes: usize,
}

#[derive(Debug)]
struct DueRead {
    responder: Responder,
    query: Bytes,
    /// The keys that were due on arrival. If later ones counted too, the read could starve.
    keys: Vec<Bytes>,
    bytes: usize,
}

impl DueReads {
    /// Returns the command that deletes the keys for which the oldest reads wait.
    pub(super) fn next_command(&self) -> Option<Command> {
        let keys = self.reads.iter().flat_map(|read| read.keys.iter().rev());
        let keys = Vec::from_iter(keys.take(MAX_KEYS_PER_TICK).cloned());
        (!keys.is_empty()).then_some(Command::DeleteDue(keys))
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = Responder> {
        std::mem::take(self).reads.into_iter().map(|read| read.responder)
    }
}

impl StoreScheduler {
    /// Returns the query if it reads no due key; otherwise holds or rejects it.
    pub(super) fn admit_read(
        &mut self,
        store: &Store,
        responder: Responder,
        query: Bytes,
    ) -> Option<(Responder, Bytes)> {
        let keys = self.timer.time_if_due().map_or(Vec::new(), |now| due_keys(store, &query, now));
        if keys.is_empty() {
            return Some((responder, query));
        }
        let bytes = READ_OVERHEAD_BYTES + query.len() + size_of_val(&keys[..]);
        if self.due_reads.bytes + bytes > MAX_HELD_BYTES {
            return self.reject(responder);
        }
        self.due_reads.bytes += bytes;
        self.due_reads.reads.push(DueRead { responder, query, keys, bytes });
        None
    }

    /// Starts the held reads whose keys are no longer due.
    pub(super) fn release_reads(&mut self, store: &Store) {
        let now = self.timer.time_if_due();
        let is_ready = |read: &mut DueRead| {
            let last_due =
                now.and_then(|now| read.keys.iter().rposition(|it| store.is_due(it, now)));
            read.keys.truncate(last_due.map_or(0, |index| index + 1));
            read.keys.is_empty()
        };
        for read in self.due_reads.reads.extract_if(.., is_ready) {
            self.due_reads.bytes -= read.bytes;
            let admitted = self.txns.on_query(store.participant(), read.responder, read.query);
            self.ready
                .extend(admitted.map(|(responder, query)| Scheduled::Query(responder, query)));
        }
    }

    /// Ends a page before its first due key, which has moved up in place of the deleted ones.
    pub(super) fn cut_page(&self, store: &Store, result: &mut QueryResult) {
        if let QueryResult::Page(page, _) = result
            && let Some(now) = self.timer.time_if_due()
            && let Some(index) = page.entries.iter().position(|(key, _)| store.is_due(key, now))
        {
            page.next = page.entries.drain(index..).next().map(|(key, _)| key);
        }
    }
}

/// Returns the due keys that `query` would read.
fn due_keys(store: &Store, query: &Bytes, now: Timestamp) -> Vec<Bytes> {
    use txn2pc::Query::{Read, ReadForUpdate, Shardkv, Validate};
    let is_due = |key: &Bytes| store.is_due(key, now);
    let keys = match Query::decode(query) {
        Some(Query::Txn2pc(Shardkv(shardkv::Query::Get(key)))) => vec![key],
        Some(Query::Txn2pc(Read(keys) | ReadForUpdate(.., keys))) => keys,
        Some(Query::Txn2pc(Validate(reads))) => reads.into_iter().map(|(key, ..)| key).collect(),
        Some(Query::Scan(shards, scan)) => {
            let list = |limit| {
                let scan = Scan { limit, projection: Projection::Keys, ..scan.clone() };
                let page = scan.read(shards.iter().filter_map(|shard| store.table(*shard)));
                Vec::from_iter(page.entries.into_iter().map(|(key, _)| key))
            };
            // A full page, or a scan with a small limit would take a round for every few due keys.
            if list(scan.limit).iter().any(is_due) { list(usize::MAX) } else { Vec::new() }
        }
        _ => Vec::new(),
    };
    keys.iter().filter(|key| is_due(key)).cloned().collect()
}
