//! Clients that mirror a range with a watch, and sometimes restart from their position.

use std::{collections::BTreeMap, sync::Arc};

use datastore::{
    Client, Watch, WatchError,
    watch::{Position, WatchEnded},
};
use protocol::Time;
use simulator::CheckResult;
use table::{Change, KeyRange, Scan, Timestamp, Version, Write};

use super::{Entries, NO_TIMEOUT, ShardedStore, list};
use crate::shard::process::Process;

pub(super) struct Watcher {
    range: KeyRange,
    start: Position,
    mirror: Entries,
    /// Every change that the watcher has received, by its shard and its version.
    seen: BTreeMap<(u16, Version), Change>,
}

impl Watcher {
    /// Returns whether this watcher must receive `change`, which belongs to `shard`.
    fn covers(&self, shard: u16, change: &Change) -> bool {
        change.version > self.start.versions[usize::from(shard)] && self.range.contains(&change.key)
    }
}

/// Mirrors `range` for ever. It begins anew whenever a group that is short of space has discarded changes.
async fn run_watcher(process: Arc<Process>, client: Client, range: KeyRange) {
    let mut index = None;
    loop {
        let watch = client.watch(range.clone(), None).await.expect("watch: a start");
        let mirror = list(client.clone(), Scan::new(range.clone())).await;
        let start = watch.position().clone();
        let watcher = Watcher { range: range.clone(), start, mirror, seen: BTreeMap::new() };
        let own_index = process.with(move |store, _| store.add_watcher(index, watcher)).await;
        index = Some(own_index);

        let Err(error) = follow(&process, &client, watch, own_index).await;
        process.post(move |store, _| {
            let is_short = store.params.memory.is_some() || store.params.full_disks.is_some();
            let is_compacted = matches!(error, WatchError::Refused(WatchEnded::Compacted));
            assert!(is_short && is_compacted, "watch: ends with {error:?}");
            store.probes.hit("watch fell behind a shrunk history");
            store.data_model.running += 1;
        });
    }
}

/// Applies the changes of `watch` to the mirror with this `index`, until the watch ends.
async fn follow(
    process: &Process,
    client: &Client,
    mut watch: Watch,
    index: usize,
) -> Result<!, WatchError> {
    loop {
        let change = watch.next().await?;
        let restart_range = process.with(move |store, io| {
            store.apply_change(io.now, index, change);
            if io.rng.chance(10) {
                Some(store.data_model.watchers[index].range.clone())
            } else {
                None
            }
        });

        // A restart reads the position back from its text, as a program that has saved it does.
        if let Some(range) = restart_range.await {
            let saved = watch.position().to_string().parse().ok();
            watch = client.watch(range, saved).await?;
        }
    }
}

impl ShardedStore {
    pub(super) fn start_watcher(&mut self, range: KeyRange) {
        let client = self.add_client(None);
        let process = Arc::clone(&self.clients[client].process);
        let watcher = run_watcher(process, self.datastore_client(client, NO_TIMEOUT), range);
        self.spawn(client, watcher, |_, _, ()| {});
    }

    /// Adds a watcher that has listed its range, in place of the one at `index`. Returns its index.
    fn add_watcher(&mut self, index: Option<usize>, watcher: Watcher) -> usize {
        self.data_model.running -= 1;
        let watchers = &mut self.data_model.watchers;
        if let Some(index) = index {
            watchers[index] = watcher;
            index
        } else {
            watchers.push(watcher);
            watchers.len() - 1
        }
    }

    /// Checks a change that the watcher at `index` has received, and applies it to the mirror.
    fn apply_change(&mut self, now: Time, index: usize, change: Change) {
        let watcher = &mut self.data_model.watchers[index];

        // Only expiry deletes a key that has a deadline. The mirror began with a listing, so it may
        // already be newer than the change.
        if change.write == Write::Delete
            && let Some(entry) = watcher.mirror.get(&change.key)
            && entry.version < change.version
            && let Some(deadline) = entry.deadline
        {
            let wall_time = Timestamp(0).plus(self.params.epoch + now.since(Time::ZERO));
            assert!(deadline <= wall_time, "expiry: {change:?} is before {deadline:?}");
            self.probes.hit("key expired");
        }

        let shard = self.params.scheme.shard(&change.key, self.params.shards).0;
        let latest = watcher.seen.range(..(shard + 1, Version(0))).next_back();
        let is_in_order = latest.is_none_or(|(latest, _)| *latest < (shard, change.version));
        assert!(is_in_order, "watch: {change:?} is late");

        watcher.seen.insert((shard, change.version), change.clone());
        change.apply_to(&mut watcher.mirror);
    }
}

/// Checks that the mirrors equal `stored`, and that no watcher has missed a change.
pub(super) fn check(watchers: &[Watcher], stored: &Entries) -> CheckResult {
    let Some(all) = watchers.iter().find(|watcher| watcher.range == KeyRange::default()) else {
        return Ok(());
    };

    // The watcher of all keys sees the versions of each shard without a gap.
    for (shard, version) in all.seen.keys() {
        let previous = Version(version.0 - 1);
        if previous != all.start.versions[usize::from(*shard)]
            && !all.seen.contains_key(&(*shard, previous))
        {
            return Err(format!("watch: {previous:?} of shard {shard} was skipped"));
        }
    }

    for watcher in watchers {
        let in_range = stored.iter().filter(|(key, _)| watcher.range.contains(key));
        if !watcher.mirror.iter().eq(in_range) {
            return Err(format!("watch: the mirror of {:?} differs from the store", watcher.range));
        }

        let is_common = |((shard, _), change): &(&(u16, Version), &Change)| {
            watcher.covers(*shard, change) && all.covers(*shard, change)
        };
        if !watcher.seen.iter().filter(is_common).eq(all.seen.iter().filter(is_common)) {
            return Err(format!("watch: the watcher of {:?} saw other changes", watcher.range));
        }
    }
    Ok(())
}
