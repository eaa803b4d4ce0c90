//! The client's side of a watch, without I/O: its position, and what it asks next.
//!
//! The position advances only as changes are handed out, and queries start from the position. A
//! lost reply, a failover or a restart from a saved position therefore repeats or skips nothing.

use std::{
    collections::{BTreeSet, VecDeque},
    fmt,
    str::FromStr,
    time::Duration,
};

use itertools::Itertools;
use paxosrsm::state_machine::{encode, fingerprint};
use protocol::{ClusterId, Time};
use shardkv::task::{Call, CallId, GroupByOwner, Input, PendingCalls, Task};
use shardmaster::{ShardId, limits::MAX_SHARDS};

use super::{Changes, ChangesQuery};
use crate::{Change, Error, KeyRange, Version};

/// The point from which a watch continues. It converts to and from text, to be saved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    /// The store that has issued the versions.
    pub cluster: ClusterId,
    /// A hash of the watched range. The watcher of another range has not seen these changes.
    pub range_hash: u64,
    /// The lowest of the watched shards, which are consecutive.
    pub first_shard: ShardId,
    /// The last version seen in each shard.
    pub versions: Vec<Version>,
}

/// The reason why a watch cannot continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchEnded {
    /// The store has discarded a change that the watcher has not seen.
    #[error(
        "the watch has fallen too far behind, and changes are no longer kept: start a new watch, \
         then list the keys"
    )]
    Compacted,
    /// The position is of another store, or of another range.
    #[error("the position is of another store or prefix: start a new watch, then list the keys")]
    ForeignPosition,
}

/// The state of one watch.
#[derive(Clone, Debug)]
pub struct WatchProgress {
    range: KeyRange,
    position: Position,
    /// The changes that have arrived and are not handed out yet.
    pending: VecDeque<(ShardId, Change)>,
    /// The versions that the position takes once `pending` is empty.
    examined: Vec<(ShardId, Version)>,
    /// Sets of shards that their presumed owner does not serve. Each is asked for on its own, so
    /// that the search for its owner does not delay the other shards.
    moved: BTreeSet<Vec<ShardId>>,
    /// A query begins after this shard, so that a busy shard cannot fill every reply.
    last_read: ShardId,
    is_compacted: bool,
    /// The shards that no reply has read to their end since [`begin_catch_up`](Self::begin_catch_up).
    unconfirmed: BTreeSet<ShardId>,
    /// The open queries, each with its shards. The reply to any other query is ignored.
    queries: PendingCalls<Vec<ShardId>>,
    /// Whether every shard is in an open query.
    has_all_queries: bool,
    /// The error of a query, until the watcher is told.
    pub(crate) failure: Option<Error>,
}

impl Task for WatchProgress {
    type Request = ChangesQuery;
    type Reply = Result<Changes, Error>;

    fn step(
        &mut self,
        _: Time,
        input: Input<Self::Reply>,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call<ChangesQuery>> {
        let Input::Reply(id, reply) = input else { return self.open_queries(by_owner) };
        if let Some(shards) = self.queries.take(id) {
            self.has_all_queries = false;
            match reply {
                Ok(changes) => {
                    self.failure = None;
                    self.on_reply(&shards, changes);
                }
                Err(error) => {
                    self.failure = Some(error);
                    self.on_reply(&shards, Changes::default());
                }
            }
        }
        Vec::new()
    }

    /// A query starts from the position, so it waits until all changes that have arrived are handed out.
    fn deadline(&self) -> Option<Time> {
        (!self.has_all_queries && self.pending.is_empty()).then_some(Time::ZERO)
    }

    fn is_finished(&self) -> bool {
        self.is_compacted
    }
}

impl WatchProgress {
    /// Begins a watch at `current`, the present position of its shards, or resumes it from `saved`.
    ///
    /// # Errors
    ///
    /// If `saved` does not belong to the same store and range.
    pub fn new(
        range: KeyRange,
        current: Position,
        saved: Option<Position>,
    ) -> Result<Self, WatchEnded> {
        if saved.as_ref().is_some_and(|saved| !saved.has_same_scope(&current)) {
            return Err(WatchEnded::ForeignPosition);
        }
        Ok(Self {
            range,
            position: saved.unwrap_or(current),
            pending: VecDeque::new(),
            examined: Vec::new(),
            moved: BTreeSet::new(),
            last_read: ShardId::default(),
            is_compacted: false,
            unconfirmed: BTreeSet::new(),
            queries: PendingCalls::default(),
            has_all_queries: false,
            failure: None,
        })
    }

    /// Hands out the next change, or `None` if a reply is needed first.
    ///
    /// # Errors
    ///
    /// [`WatchEnded::Compacted`], after all changes that have arrived.
    pub fn next_change(&mut self) -> Result<Option<Change>, WatchEnded> {
        if let Some((shard, change)) = self.pending.pop_front() {
            self.position.set(shard, change.version);
            return Ok(Some(change));
        }

        // All changes of the replies are handed out, so the position may pass those of other keys.
        for (shard, version) in self.examined.drain(..) {
            self.position.set(shard, version);
        }
        if self.is_compacted { Err(WatchEnded::Compacted) } else { Ok(None) }
    }

    /// Puts each shard into exactly one open query. A second query would repeat its changes.
    fn open_queries(&mut self, by_owner: GroupByOwner<'_>) -> Vec<Call<ChangesQuery>> {
        // The open queries stay only if their shards still form a set.
        let sets = self.shard_sets(by_owner);
        self.queries.retain(|open| sets.contains(open));

        let missing: Vec<_> =
            sets.into_iter().filter(|set| !self.queries.any(|open| open == set)).collect();
        let mut calls = Vec::new();
        for set in missing {
            let query = self.query(&set);
            calls.push(self.queries.issue(set, Duration::ZERO, query));
        }
        self.has_all_queries = true;
        calls
    }

    /// Returns whether the reply to a query is still needed.
    pub(crate) fn is_open(&self, query: CallId) -> bool {
        self.queries.contains(query)
    }

    /// Returns the sets of shards for which one query each should be open. `by_owner` partitions shards
    /// by their presumed owner.
    pub fn shard_sets(
        &self,
        by_owner: impl Fn(&[ShardId]) -> Vec<Vec<ShardId>>,
    ) -> Vec<Vec<ShardId>> {
        let moved: BTreeSet<_> = self.moved.iter().flatten().collect();
        let settled = self.position.shards().filter(|shard| !moved.contains(shard)).collect_vec();
        let sets = by_owner(&settled).into_iter().filter(|set| !set.is_empty());
        sets.chain(self.moved.iter().cloned()).collect()
    }

    /// Returns the query for one of the [`shard_sets`](Self::shard_sets).
    ///
    /// # Panics
    ///
    /// If a reply has arrived since [`next_change`](Self::next_change) last returned `None`.
    #[must_use]
    pub fn query(&self, shards: &[ShardId]) -> ChangesQuery {
        assert!(self.pending.is_empty(), "a query would fetch the pending changes again");
        let Position { first_shard, versions, .. } = &self.position;
        let version = |shard: &ShardId| (*shard, versions[usize::from(shard.0 - first_shard.0)]);
        let mut after = shards.iter().map(version).collect_vec();

        // Begin after the shard at which the last reply has ended.
        after.rotate_left(shards.partition_point(|shard| *shard <= self.last_read));
        ChangesQuery { range: self.range.clone(), after, can_wait: !self.moved.contains(shards) }
    }

    /// Handles the reply to the open query for `shards`. A failed query counts as an empty reply.
    pub fn on_reply(&mut self, shards: &[ShardId], mut reply: Changes) {
        // The shards that the group does not serve get a query of their own.
        self.moved.remove(shards);
        reply.moved.retain(|shard| shards.contains(shard));
        if !reply.moved.is_empty() {
            self.moved.insert(reply.moved.into_iter().sorted().collect());
        }

        if let Some(&(shard, _)) = reply.examined.last() {
            self.last_read = shard;
        }
        if !reply.is_partial {
            for (shard, _) in &reply.examined {
                self.unconfirmed.remove(shard);
            }
        }

        self.pending.extend(reply.changes);
        self.examined.extend(reply.examined);
        self.is_compacted |= reply.is_compacted;
    }

    /// Begins to wait for a complete reply for each shard. The open queries no longer count, because
    /// their replies may be of any age.
    pub fn begin_catch_up(&mut self) {
        self.queries.retain(|_| false);
        self.has_all_queries = false;
        self.unconfirmed = self.position.shards().collect();
    }

    /// Returns whether all changes from before [`begin_catch_up`](Self::begin_catch_up) have arrived.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        self.unconfirmed.is_empty()
    }

    /// Returns the position after the last change that was handed out.
    #[must_use]
    pub fn position(&self) -> &Position {
        &self.position
    }

    /// Returns whether a change has arrived that is not handed out yet.
    #[must_use]
    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }
}

impl Position {
    /// Creates the position of a watch of `range` that has seen `versions`, from `first_shard` on.
    #[must_use]
    pub fn new(
        cluster: ClusterId,
        range: &KeyRange,
        first_shard: ShardId,
        versions: Vec<Version>,
    ) -> Self {
        let mut encoded = Vec::new();
        encode(range, &mut encoded);
        Self { cluster, range_hash: fingerprint(0, &encoded), first_shard, versions }
    }

    /// Returns whether both positions are of the same store, range and shards.
    fn has_same_scope(&self, other: &Self) -> bool {
        self.cluster == other.cluster
            && self.range_hash == other.range_hash
            && self.first_shard == other.first_shard
            && self.versions.len() == other.versions.len()
    }

    fn shards(&self) -> impl Iterator<Item = ShardId> {
        let count = u16::try_from(self.versions.len()).unwrap_or(u16::MAX);
        (self.first_shard.0..self.first_shard.0.saturating_add(count)).map(ShardId)
    }

    /// Sets the last version seen in `shard`. Ignores a shard that is not watched.
    fn set(&mut self, shard: ShardId, version: Version) {
        let index = usize::from(shard.0.wrapping_sub(self.first_shard.0));
        if let Some(seen) = self.versions.get_mut(index) {
            *seen = version;
        }
    }
}

/// Writes `CLUSTER:RANGE:SHARD:VERSION,...` with a final period, which shows that nothing is cut off.
impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let versions = self.versions.iter().map(|version| version.0).format(",");
        write!(f, "{}:{:x}:{}:{versions}.", self.cluster, self.range_hash, self.first_shard.0)
    }
}

impl FromStr for Position {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        parse_position(text).ok_or("this is not the position of a watch")
    }
}

fn parse_position(text: &str) -> Option<Position> {
    let (cluster, range, first, versions) = text.strip_suffix('.')?.split(':').collect_tuple()?;
    // With too many versions, the last part keeps its commas and is no number.
    let versions = versions.splitn(MAX_SHARDS.into(), ',');
    Some(Position {
        cluster: ClusterId(u64::from_str_radix(cluster, 16).ok()?),
        range_hash: u64::from_str_radix(range, 16).ok()?,
        first_shard: ShardId(first.parse().ok()?),
        versions: versions.map(|number| number.parse().map(Version)).try_collect().ok()?,
    })
}
