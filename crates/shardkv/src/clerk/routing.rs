//! Finds the replica for each attempt: the leader of the group that serves the request's shards.
//!
//! The cached shard map names the owner. But while a shard migrates, its old owner serves it until the
//! freeze. Suppose that shard 1 moves from group 2 to group 1:
//!
//! 1. Group 1 answers `WrongGroup`, and names group 2. The router notes a *redirect* of shard 1 to group 2.
//! 2. Requests for shard 1 go to group 2, until group 2 has frozen the shard and answers `WrongGroup` too.
//! 3. The router removes the redirect, and requests go to group 1 again.
//!
//! A group whose members are newer than those in the map answers with its members, and the router
//! corrects the cached map.

use std::{cmp::Ordering, sync::Arc, time::Duration};

use paxosrsm::{
    Members,
    clerk::{Backoff, LeaderHints, MAX_BACKOFF, MIN_BACKOFF},
};
use protocol::{NodeId, Rng};
use shardmaster::{ConfigNum, Gid, ShardId, ShardMap};

use super::{Clerk, PendingRequest};
use crate::{clerk::request::Route, command::WrongGroup, hash_map::Map};

/// How many times one request is redirected to the old owner of a migrating shard. After that, the
/// request waits at the new owner, and tries the old one only once in this many attempts.
const MAX_REDIRECTS: u32 = 8;

/// How many times a request retries at a group that is behind the cached map. The clerk then fetches
/// the map again, in case the shardmaster no longer has that map.
const MAX_WAITS: u32 = 16;

/// What to do next for a request. See [`Step`](super::Step).
pub(super) enum Next {
    Send { delay: Duration, membership: u64 },
    FetchMap { newer_than: ConfigNum, delay: Duration },
    Split,
}

/// What one request has tried so far.
#[derive(Clone, Debug)]
pub(super) struct Search {
    route: Route,
    /// Whether a new map was requested because the shards seemed to be in several groups.
    has_rechecked_map: bool,
    backoff: Backoff,
    /// Attempts that ended without a result or a usable leader hint.
    failed_attempts: usize,
    /// How many times the new owner did not have the shard yet.
    redirects: u32,
    /// How many times the group was behind the cached map.
    waits: u32,
    /// The group of the last attempt.
    pub(super) gid: Gid,
    /// The replica of the last attempt.
    pub(super) to: NodeId,
}

impl Search {
    pub(super) fn new(route: Route) -> Self {
        Self {
            route,
            has_rechecked_map: false,
            backoff: Backoff::default(),
            failed_attempts: 0,
            redirects: 0,
            waits: 0,
            gid: Gid::default(),
            to: NodeId::default(),
        }
    }
}

/// What a client knows of the groups and their leaders.
#[derive(Clone, Debug)]
pub(super) struct Router {
    map: Option<Arc<ShardMap>>,
    /// The last answer of the shardmaster's leader, without the corrections in `map`.
    latest_map: Option<Arc<ShardMap>>,
    /// The presumed leader of each group.
    leaders: Map<Gid, NodeId>,
    /// Ignores leader hints that name a replica which was recently unreachable.
    hint_filter: LeaderHints,
    /// Overrides of the map: the old owners that still serve migrating shards.
    redirects: Map<ShardId, Gid>,
    rng: Rng,
}

impl Router {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            map: None,
            latest_map: None,
            leaders: Map::default(),
            hint_filter: LeaderHints::default(),
            redirects: Map::default(),
            rng: Rng::new(seed),
        }
    }

    /// Chooses the group and the replica of the next attempt.
    pub(super) fn attempt(&mut self, search: &mut Search, delay: Duration) -> Next {
        let Some(map) = &self.map else {
            return Next::FetchMap { newer_than: ConfigNum(0), delay };
        };

        let gid = match &search.route {
            Route::Key(key) => self.owner(map, map.shard_of(key)),
            Route::Group(gid) => *gid,
            Route::AllOf(shards) | Route::EachOf(shards) => {
                let mut owners = shards.iter().map(|shard| self.owner(map, *shard));
                let gid = owners.next().unwrap_or(Gid::NONE);
                if owners.any(|other| other != gid) {
                    return Next::Split;
                }
                gid
            }
        };
        let Some(group) = map.group_info(gid).filter(|group| !group.members.is_empty()) else {
            // The shard is unassigned. A later configuration may assign it.
            return Next::FetchMap { newer_than: map.num, delay: delay.max(MAX_BACKOFF) };
        };

        let to = match self.leaders.get(&gid) {
            Some(leader) if group.members.contains_key(leader) => *leader,
            _ => {
                let index = self.rng.below(group.members.len() as u64) as usize;
                let guess = group.members.keys().nth(index).copied().unwrap_or_default();
                self.leaders.insert(gid, guess);
                guess
            }
        };

        search.gid = gid;
        search.to = to;
        Next::Send { delay, membership: group.membership }
    }

    /// Notes that a replica has answered, and whom it takes for the leader.
    pub(super) fn on_reply(&mut self, search: &Search, leader: Option<NodeId>) {
        self.hint_filter.on_reply(search.to);
        if let Some(leader) = self.hint_filter.filter(leader) {
            self.leaders.insert(search.gid, leader);
        }
    }

    pub(super) fn on_unreachable(&mut self, search: &mut Search) -> Next {
        self.hint_filter.on_unreachable(search.to);
        self.try_other_replica(search, None)
    }

    /// Notes a group's new members in the cached map, which needs no shardmaster.
    pub(super) fn on_members(&mut self, search: &mut Search, members: &Members) -> Next {
        let Some(map) = self.map.as_mut().map(Arc::make_mut) else { return self.retry(search) };
        map.update_members(search.gid, members);
        match map.group_info(search.gid) {
            Some(group) if group.identity == members.identity => self.retry(search),
            _ => self.try_other_replica(search, None),
        }
    }

    /// Retries the request after a backoff.
    pub(super) fn retry(&mut self, search: &mut Search) -> Next {
        let delay = search.backoff.after_refusal(&mut self.rng);
        self.attempt(search, delay)
    }

    /// Returns the shards of a request. The shard of a key is unknown until a map is cached.
    pub(super) fn shards_of(&self, search: &Search) -> Vec<ShardId> {
        match &search.route {
            Route::Key(key) => match &self.map {
                Some(map) => vec![map.shard_of(key)],
                None => Vec::new(),
            },
            Route::AllOf(shards) | Route::EachOf(shards) => shards.clone(),
            Route::Group(_) => Vec::new(),
        }
    }

    /// Returns the group to contact for `shard`, ignoring redirects to groups that are lost or no
    /// longer in the map.
    fn owner(&self, map: &ShardMap, shard: ShardId) -> Gid {
        match self.redirects.get(&shard) {
            Some(&gid) if map.members(gid).is_some() && !map.is_lost(gid) => gid,
            _ => map.owner(shard),
        }
    }

    /// Returns the number of the cached map, or 0 if there is none.
    fn cached_config(&self) -> ConfigNum {
        self.map.as_ref().map_or(ConfigNum(0), |map| map.num)
    }

    /// Reroutes a request whose shard has left the group or has not arrived yet.
    pub(super) fn on_wrong_group(&mut self, search: &mut Search, wrong_group: WrongGroup) -> Next {
        let shards = self.shards_of(search);
        let was_redirected =
            shards.iter().any(|shard| self.redirects.get(shard) == Some(&search.gid));
        if was_redirected {
            return self.on_refused_by_old_owner(search, &shards, wrong_group);
        }

        // The shard has not reached its new owner, so an old owner may still serve it.
        if let Some(old_owner) = self.old_owner(&shards, wrong_group) {
            search.redirects += 1;
            if search.redirects <= MAX_REDIRECTS || search.redirects.is_multiple_of(MAX_REDIRECTS) {
                self.redirects.extend(shards.into_iter().map(|shard| (shard, old_owner)));
                return self.attempt(search, Duration::ZERO);
            }
        }

        let cached_config = self.cached_config();
        let should_fetch_map = match wrong_group.config.cmp(&cached_config) {
            Ordering::Greater => true,
            Ordering::Equal => wrong_group.previous_owner == Gid::NONE,
            Ordering::Less => {
                search.waits += 1;
                search.waits.is_multiple_of(MAX_WAITS)
            }
        };
        if should_fetch_map {
            let delay = search.backoff.after_refusal(&mut self.rng);
            return Next::FetchMap { newer_than: cached_config, delay };
        }
        // The group is behind the cached map, or still waits for the shard.
        self.retry(search)
    }

    /// Reroutes a request that was redirected to an old owner in vain. That group has frozen the
    /// shard, or never received it.
    fn on_refused_by_old_owner(
        &mut self,
        search: &mut Search,
        shards: &[ShardId],
        wrong_group: WrongGroup,
    ) -> Next {
        let cached_config = self.cached_config();
        let is_map_stale = wrong_group.config > cached_config;
        self.redirect_to_next_source(search);

        // Some shards may have migrated and others not, so that no group serves them all.
        if shards.len() > 1 && matches!(search.route, Route::AllOf(_)) {
            // The parts are new requests, which would all start from the stale map again.
            if is_map_stale && !search.has_rechecked_map {
                search.has_rechecked_map = true;
                return Next::FetchMap { newer_than: cached_config, delay: Duration::ZERO };
            }
            return Next::Split;
        }

        let jitter = self.rng.between(Duration::ZERO, MIN_BACKOFF);
        if is_map_stale && search.redirects >= MAX_REDIRECTS {
            return Next::FetchMap { newer_than: cached_config, delay: jitter };
        }
        self.attempt(search, jitter)
    }

    /// Returns the group that may still serve a shard which has not reached its new owner.
    fn old_owner(&self, shards: &[ShardId], wrong_group: WrongGroup) -> Option<Gid> {
        let map = self.map.as_ref()?;

        // A new owner that has not adopted the reassignment yet cannot name the old owner, so look the
        // old owner up in the cached map.
        for &shard in shards {
            if map.assignment(shard).is_some_and(|assignment| assignment.since > wrong_group.config)
            {
                return map.sources(shard).next();
            }
        }

        let is_listed = map.members(wrong_group.previous_owner).is_some();
        is_listed.then_some(wrong_group.previous_owner)
    }

    /// Tries the hinted leader or the next replica. Turns to an old owner after all replicas have
    /// failed, and refreshes the map after they have failed twice.
    pub(super) fn try_other_replica(
        &mut self,
        search: &mut Search,
        leader: Option<NodeId>,
    ) -> Next {
        let Some(map) = &self.map else { return self.retry(search) };
        let Some(members) = map.members(search.gid) else { return self.retry(search) };

        if let Some(leader) = leader
            && members.contains_key(&leader)
            && leader != search.to
        {
            self.leaders.insert(search.gid, leader);
            let jitter = self.rng.between(Duration::ZERO, MIN_BACKOFF);
            return self.attempt(search, jitter);
        }

        // Move on to the next replica, unless another request has done so already. Otherwise three
        // requests that fail together would move on by three replicas.
        if self.leaders.get(&search.gid) == Some(&search.to) {
            let following = members.keys().find(|node| **node > search.to);
            if let Some(next) = following.or(members.keys().next()) {
                self.leaders.insert(search.gid, *next);
            }
        }

        search.failed_attempts += 1;
        let cached_config = map.num;
        let is_redirected = self.redirects.values().any(|gid| *gid == search.gid);
        // Give up sooner on an old owner: it may have been shut down for good.
        let max_attempts = if is_redirected { members.len() } else { 2 * members.len() };
        let should_refresh = search.failed_attempts.is_multiple_of(max_attempts);
        // If each attempt runs into its timeout, the request has no time to try every replica
        // twice. So turn to an old owner after trying each replica once.
        let should_redirect = should_refresh || search.failed_attempts == members.len();

        let delay = search.backoff.after_failure(&mut self.rng);
        if should_redirect {
            self.redirect_to_next_source(search);
        }
        if should_refresh {
            return Next::FetchMap { newer_than: cached_config, delay };
        }
        self.attempt(search, delay)
    }

    /// Routes each shard to the next group that may serve it: from the owner back through the
    /// earlier owners, and then to the owner again.
    fn redirect_to_next_source(&mut self, search: &Search) {
        let Some(map) = &self.map else { return };
        for shard in self.shards_of(search) {
            let candidates = std::iter::once(map.owner(shard)).chain(map.sources(shard));
            let next = candidates.skip_while(|gid| *gid != search.gid).nth(1);
            self.redirects.swap_remove(&shard);
            if let Some(next) = next {
                self.redirects.insert(shard, next);
            }
        }
    }
}

/// The cached shard map.
impl Clerk {
    /// Returns the cached shard map.
    #[must_use]
    pub fn map(&self) -> Option<&Arc<ShardMap>> {
        self.router.map.as_ref()
    }

    /// Caches `map` if it is newer than the cached map.
    pub fn update_map(&mut self, map: ShardMap) {
        if self.router.map.as_ref().is_none_or(|cached| cached.num < map.num) {
            self.router.map = Some(Arc::new(map));
            self.router.redirects.clear();
        }
    }

    /// Caches a map from the shardmaster's leader, even if its number is not higher than that of the
    /// cached map. A shardmaster that was recovered from an old copy uses numbers a second time. Pass
    /// the maps in the order of the leader's answers.
    pub(crate) fn set_latest_map(&mut self, map: impl Into<Arc<ShardMap>>) {
        let map = map.into();
        let has_same_number = self.router.map.as_ref().is_some_and(|cached| cached.num == map.num);
        if !has_same_number || self.router.latest_map.as_ref() != Some(&map) {
            self.router.latest_map = Some(map);
            self.router.map.clone_from(&self.router.latest_map);
            self.router.redirects.clear();
        }
    }

    /// Partitions `shards` by the group believed to serve them.
    #[must_use]
    pub fn group_by_owner(&self, shards: &[ShardId]) -> Vec<Vec<ShardId>> {
        let Some(map) = &self.router.map else { return vec![shards.to_vec()] };
        let mut groups: Map<Gid, Vec<ShardId>> = Map::default();
        for shard in shards {
            groups.entry(self.router.owner(map, *shard)).or_default().push(*shard);
        }
        groups.into_values().collect()
    }

    /// Notes that a request has run out of time. If some but not all replicas of its group have failed
    /// it, later requests are redirected to the next group that may serve the shard. Otherwise requests
    /// with a short timeout would never get past a silent group.
    pub fn on_deadline<R>(&mut self, pending: &PendingRequest<R>) {
        let search = &pending.search;
        let members = self.router.map.as_ref().and_then(|map| map.members(search.gid));
        if members.is_some_and(|members| (1..members.len()).contains(&search.failed_attempts)) {
            self.router.redirect_to_next_source(search);
        }
    }
}
