//! Clients that mirror a range with the real [`WatchProgress`], and sometimes restart from their
//! position.

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use datastore::{
    Command, Query, QueryResult, Response, ShardCommand, ShardQuery,
    watch::{Changes, ChangesQuery, Position, WatchProgress},
};
use protocol::ClusterId;
use shardkv::ShardId;
use sim::CheckResult;
use table::{Change, KeyRange, Scan, Version, Write};

use super::{Callback, Entries, Io, ShardedStore, wall_time};

pub(super) struct Watcher {
    client: usize,
    range: KeyRange,
    start: Position,
    progress: WatchProgress,
    /// The number of the open query for each set of shards.
    open: BTreeMap<Vec<ShardId>, u64>,
    mirror: Entries,
    seen: BTreeMap<(u16, Version), Change>,
}

impl ShardedStore {
    /// Starts the watch, lists its range, and then applies its changes.
    pub(super) fn start_watcher(&mut self, io: &mut Io, range: KeyRange) {
        let client = self.add_client(None);
        let request = |it: Vec<_>| ShardCommand(it.clone(), Command::StartWatch(it));
        let on_replies: Callback<Vec<_>> = Box::new(move |store, io, replies| {
            let clocks = BTreeMap::from_iter(replies.into_iter().flat_map(|reply| match reply {
                Response::Clocks(clocks) => clocks,
                other => panic!("the start of a watch is answered with {other:?}"),
            }));
            let versions = clocks.into_values().collect();
            let start = Position::new(ClusterId(1), &range, ShardId(0), versions);
            let progress = WatchProgress::new(range.clone(), start.clone(), None).expect("a start");
            let scan = Scan::new(range.clone());
            let on_listed: Callback<Entries> = Box::new(move |store, io, mirror| {
                let (open, seen) = Default::default();
                let watchers = &mut store.data_model.watchers;
                watchers.push(Watcher { client, range, start, progress, open, mirror, seen });
                store.data_model.running -= 1;
                store.run_watcher(io, store.data_model.watchers.len() - 1);
            });
            store.list(io, client, (scan, Entries::new()), on_listed);
        });
        let sets = (vec![self.all_shards()], Vec::new());
        self.ask_owners(io, client, Rc::new(request), sets, on_replies);
    }

    /// Applies the changes that have arrived, and opens the next queries.
    fn run_watcher(&mut self, io: &mut Io, index: usize) {
        let watcher = &mut self.data_model.watchers[index];
        while let Some(change) = watcher.progress.next_change().expect("watch: within the history")
        {
            if change.write == Write::Delete
                && let Some(entry) = watcher.mirror.get(&change.key)
                && let Some(deadline) = entry.deadline.filter(|_| entry.version < change.version)
            {
                assert!(deadline <= wall_time(io.now), "expiry: {change:?} is before {deadline:?}");
                self.probes.hit("key expired");
            }
            let shard = self.params.scheme.shard(&change.key, self.params.shards).0;
            let latest = watcher.seen.range(..(shard + 1, Version(0))).next_back();
            assert!(
                latest.map(|it| *it.0) < Some((shard, change.version)),
                "watch: {change:?} is late"
            );
            watcher.seen.insert((shard, change.version), change.clone());
            change.apply_to(&mut watcher.mirror);
            if io.rng.chance(10) {
                let saved = watcher.progress.position().to_string().parse().ok();
                let resumed =
                    WatchProgress::new(watcher.range.clone(), watcher.start.clone(), saved);
                (watcher.progress, watcher.open) = (resumed.expect("a position"), BTreeMap::new());
            }
        }
        let (client, clerk) = (watcher.client, &self.clients[watcher.client].clerk);
        let sets = watcher.progress.shard_sets(|shards| clerk.group_by_owner(shards));
        watcher.open.retain(|open, _| sets.contains(open));
        for set in sets {
            let watcher = &mut self.data_model.watchers[index];
            if !watcher.open.contains_key(&set) {
                let (number, query) = (self.pending.next_id(), watcher.progress.query(&set));
                watcher.open.insert(set.clone(), number);
                let on_reply: Callback<Changes> = Box::new(move |store, io, changes| {
                    let watcher = &mut store.data_model.watchers[index];
                    if watcher.open.get(&set) == Some(&number) {
                        store.probes.add("watched shard moved", changes.moved.len() as u64);
                        watcher.open.remove(&set);
                        watcher.progress.on_reply(&set, changes);
                        store.run_watcher(io, index);
                    }
                });
                self.schedule_within(io, Duration::from_micros(100), move |store, io| {
                    store.read_changes(io, client, query, on_reply)
                });
            }
        }
    }

    fn read_changes(
        &mut self,
        io: &mut Io,
        client: usize,
        query: ChangesQuery,
        on_reply: Callback<Changes>,
    ) {
        let asked = Vec::from_iter(query.after.iter().map(|(shard, _)| *shard));
        let (shards, can_wait) = (asked.clone(), query.can_wait);
        let request = move |shards: Vec<ShardId>| {
            let mut part = query.clone();
            part.after.retain(|(shard, _)| shards.contains(shard));
            ShardQuery(shards, Query::Changes(part))
        };
        let changes = move |reply| match reply {
            Some(QueryResult::Changes(changes)) => changes,
            _ => Changes { moved: asked.clone(), ..Changes::default() },
        };
        if can_wait {
            let on_reply: Callback<_> =
                Box::new(move |store, io, reply| on_reply(store, io, changes(reply)));
            return self.request(io, client, request(shards), on_reply);
        }
        let on_replies: Callback<Vec<_>> = Box::new(move |store, io, replies| {
            let mut all = Changes::default();
            replies.into_iter().for_each(|reply| all.extend(changes(Some(reply))));
            on_reply(store, io, Changes { moved: Vec::new(), ..all });
        });
        self.ask_owners(io, client, Rc::new(request), (vec![shards], Vec::new()), on_replies);
    }
}

/// Checks that the mirrors equal `stored`, and that no watcher has missed a change.
pub(super) fn check(watchers: &[Watcher], stored: &Entries) -> CheckResult {
    let Some(all) = watchers.iter().find(|it| it.range == KeyRange::default()) else {
        return Ok(());
    };
    for (shard, version) in all.seen.keys() {
        let previous = Version(version.0 - 1);
        if previous != all.start.versions[usize::from(*shard)]
            && !all.seen.contains_key(&(*shard, previous))
        {
            return Err(format!("watch: {previous:?} of shard {shard} was skipped"));
        }
    }
    for watcher in watchers {
        if !watcher.mirror.iter().eq(stored.iter().filter(|(key, _)| watcher.range.contains(key))) {
            return Err(format!("watch: the mirror of {:?} differs from the store", watcher.range));
        }
        let is_common = |((shard, version), change): &(&(u16, Version), &Change)| {
            let has_begun = |it: &Watcher| *version > it.start.versions[usize::from(*shard)];
            has_begun(watcher) && has_begun(all) && watcher.range.contains(&change.key)
        };
        if !watcher.seen.iter().filter(is_common).eq(all.seen.iter().filter(is_common)) {
            return Err(format!("watch: the watcher of {:?} saw other changes", watcher.range));
        }
    }
    Ok(())
}
