//! Listing: one page from the shards of a group, merged in byte order.

use shardkv::ShardId;
use table::{KeyRange, Scan};

use crate::{QueryResult, Store, store::Lower};

impl<P: Lower> Store<P> {
    /// Reads a page from those of `shards` that are served here.
    ///
    /// The page ends before the first write-locked key, even one that does not exist yet: its
    /// transaction may be acknowledged already. Only a lock on the start key makes the page wait,
    /// like a read of one key, so a listing cannot starve.
    pub(crate) fn scan(&self, shards: &[ShardId], scan: Scan) -> QueryResult {
        if let Some(wrong_group) = self.group().wrong_group_for_all(shards) {
            return QueryResult::WrongGroup(wrong_group);
        }

        let served = || shards.iter().filter_map(|shard| self.group().serving(*shard));
        let lock =
            served().filter_map(|shard| shard.attachment.locks.first_write_lock(&scan.range)).min();
        let locked_key = match lock {
            Some((key, holder)) if *key == scan.range.start => return QueryResult::Blocked(holder),
            lock => lock.map(|(key, _)| key.clone()),
        };

        // If the lock has ended the page, the next page begins at the locked key.
        let range = KeyRange { end: locked_key.clone().or(scan.range.end), ..scan.range };
        let mut page = Scan { range, ..scan }.read(served().map(|shard| shard.table()));
        page.next = page.next.or(locked_key);

        let moved = shards.iter().copied().filter(|shard| !self.group().is_serving(*shard));
        QueryResult::Page(page, moved.collect())
    }
}
