//! The shardmaster's state machine, which creates, retains and discards configurations.
//!
//! 1. An accepted change, or a report of new members, appends one configuration. It never changes.
//! 2. A group gets every configuration since it joined, in order.
//! 3. A configuration is discarded only when no current or draining group needs it.
//!
//! A group has *installed* a configuration once it has received all shards assigned to it. A group
//! that has left is *draining* while other groups may still need its data.
//!
//! This state is an *old copy* if it was restored from an earlier time, and lacks configurations that the
//! groups have adopted. Suppose that it ends at configuration 7, and a group reports 9. The shardmaster then
//! refuses all changes, because a change would create a second, different configuration 8.

#![deny(clippy::disallowed_methods)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use paxosrsm::{
    LazySnapshot, RequestError, Service, SnapshotReader, net::Role, state_machine::read_serde,
};
use protocol::{NodeId, codec};
use serde::{Deserialize, Serialize};

use crate::{
    Change, Command, ConfigNum, Gid, GroupIdentity, GroupInfo, GroupReport, JoiningGroup, Members,
    Overview, Query, QueryResult, Refusal, Response, Scheme, ShardMap,
    client_registry::ClientRegistry,
    load_balancer::LoadBalancer,
    rebalance::balance,
    shard_map::{MAX_ADDRESS_LEN, MAX_GROUPS_PER_CHANGE, MAX_MEMBERS, MAX_SHARDS},
};

/// The maximum number of configurations retained for a lagging group. At this limit, only
/// [`Change::Leave`], `Change::DeclareLost` and reports of new members are accepted.
pub const MAX_CONFIGS: usize = 4096;
/// The number of recent configurations that are retained even if no group needs them.
pub const MIN_RETAINED_CONFIGS: usize = 100;

/// The maximum encoded size of a configuration, which must fit in a log entry of each group.
const MAX_CONFIG_BYTES: u64 = 512 << 10;

/// The memory of a configuration for each byte of its encoding, which has a byte for each small number.
const MEMORY_PER_ENCODED_BYTE: u64 = 6;

/// The maximum encoded size of a command, enough for a join of many groups.
const MAX_COMMAND_BYTES: u64 = 256 << 10;

/// The first byte of a snapshot.
const FORMAT_VERSION: u8 = 6;

/// The history of configurations, the progress of the groups, and the issued client ids.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardMaster {
    /// The retained configurations, consecutive and never empty.
    maps: VecDeque<ShardMap>,
    /// The latest configuration that each group has reported as installed.
    installed: BTreeMap<Gid, ConfigNum>,
    clients: ClientRegistry,
    balancer: LoadBalancer,
    is_auto_rebalance_on: bool,
    /// The replicated clock: the number of [`Command::Tick`]s applied.
    ticks: u64,
    lost_config: Option<LostConfig>,
}

/// A group's report of a configuration that did not exist here. It proves that this state was
/// restored from an old copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LostConfig {
    gid: Gid,
    num: ConfigNum,
}

impl Service for ShardMaster {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type QueryResult = QueryResult;

    const NAME: &'static str = "master";

    fn apply(&mut self, command: Command) -> Response {
        let response = match command {
            Command::ChangeIf(num, _) if num != self.latest().num => {
                Response::Refused(Refusal::Outdated(self.latest().num))
            }
            Command::Change(change) | Command::ChangeIf(_, change) => {
                match self.apply_change(change) {
                    Ok(num) => Response::Changed(num),
                    Err(refusal) => Response::Refused(refusal),
                }
            }
            Command::Register { nonce } => Response::Registered(self.clients.register(nonce)),
            Command::SetAutoRebalance(is_enabled) => {
                self.is_auto_rebalance_on = is_enabled;
                Response::Ok
            }
            Command::Report(report) => {
                self.on_report(&report);
                Response::Ok
            }
            Command::Tick => {
                self.tick();
                Response::Ok
            }
        };

        self.discard_old_configs();
        response
    }

    fn query(&self, query: Query) -> QueryResult {
        match query {
            Query::Map(num) => {
                let latest = self.latest();
                let num = num.map_or(latest.num, |num| num.min(latest.num));
                match self.map(num) {
                    Some(map) => QueryResult::Map(map.clone()),
                    None => QueryResult::ConfigDiscarded(self.oldest()),
                }
            }
            Query::NextConfig { gid, current, identity, membership } => {
                let is_listed = self.is_listed(gid, identity);
                if is_listed && let Some(num) = self.outdated_by(gid, current) {
                    return QueryResult::Outdated(num);
                }

                let next = if is_listed && !self.has_newer_membership(gid, membership) {
                    self.next_config(gid, current).cloned()
                } else {
                    None
                };
                QueryResult::NextConfig(next, self.clients.expired())
            }
            Query::Installed(groups) => QueryResult::Installed(
                groups.into_iter().map(|(gid, num)| self.has_installed(gid, num)).collect(),
            ),
            Query::Overview => QueryResult::Overview(self.overview()),
            Query::LocalMap => QueryResult::Map(self.latest().clone()),
            Query::IsValid(client) => QueryResult::IsValid(self.clients.is_valid(client)),
        }
    }

    fn allows_stale_read(query: &Query) -> bool {
        *query == Query::LocalMap
    }

    fn validate_command(sender: Option<NodeId>, command: &Command) -> Result<(), RequestError> {
        match command {
            _ if codec::size(command) > MAX_COMMAND_BYTES => Err(RequestError::TooLarge),
            // Only the leader advances the clock.
            Command::Tick => Err(RequestError::Malformed),
            // A false report could make an old owner delete the only copy of a shard.
            Command::Report(_) if sender.is_none() => Err(RequestError::Malformed),
            _ => Ok(()),
        }
    }

    /// A client may only get an id.
    fn role_for(command: &Command) -> Role {
        if matches!(command, Command::Register { .. }) { Role::Client } else { Role::Admin }
    }

    /// A repeated `Register` merely wastes an id, a late report cannot undo a newer one's progress,
    /// and a repeated `ChangeIf` is outdated.
    fn is_idempotent(command: &Command) -> bool {
        matches!(command, Command::Register { .. } | Command::Report(_) | Command::ChangeIf(..))
    }

    fn memory_bytes(&self) -> u64 {
        // The configurations are about equally large.
        let map_bytes = MEMORY_PER_ENCODED_BYTE * codec::size(self.latest());
        self.maps.len() as u64 * map_bytes + self.clients.memory_bytes() as u64
    }

    fn snapshot(&self) -> LazySnapshot {
        LazySnapshot::from_serde(FORMAT_VERSION, self.clone())
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        let master: Self = read_serde(FORMAT_VERSION, input)?;

        let mut pairs = master.maps.iter().zip(master.maps.iter().skip(1));
        let is_contiguous = pairs.all(|(previous, next)| previous.num.next() == next.num);
        let has_shards = master.maps.front().is_some_and(|map| !map.assignments.is_empty());
        (has_shards && is_contiguous).then_some(master)
    }
}

impl ShardMaster {
    /// Creates a shardmaster without groups that partitions keys into `shards` shards by `scheme`.
    #[must_use]
    pub fn new(scheme: Scheme, shards: u16) -> Self {
        let first = ShardMap::initial(scheme, shards.clamp(1, MAX_SHARDS));
        Self {
            maps: VecDeque::from([first]),
            installed: BTreeMap::new(),
            clients: ClientRegistry::default(),
            balancer: LoadBalancer::default(),
            is_auto_rebalance_on: false,
            ticks: 0,
            lost_config: None,
        }
    }

    /// Creates a shardmaster whose configuration 1 has the `joining` groups and assigns shard `i`
    /// to `owners[i]`. Use it where the first assignment must not depend on [`balance`].
    ///
    /// # Errors
    ///
    /// If the join or the number of shards is invalid, or an owner is not among the groups.
    pub fn with_owners(
        scheme: Scheme,
        joining: BTreeMap<Gid, JoiningGroup>,
        owners: &[Gid],
    ) -> Result<Self, Refusal> {
        if !(1..=usize::from(MAX_SHARDS)).contains(&owners.len()) {
            return Err(Refusal::InvalidShardCount);
        }
        if let Some(gid) = owners.iter().find(|gid| !joining.contains_key(gid)) {
            return Err(Refusal::NoSuchGroup(*gid));
        }

        let mut master = Self::new(scheme, owners.len() as u16);
        let mut groups = BTreeMap::new();
        master.join(&mut groups, joining)?;
        master.append_config(owners, groups)?;
        Ok(master)
    }

    /// Returns the latest configuration.
    #[must_use]
    pub fn latest(&self) -> &ShardMap {
        self.maps.back().expect("the history is never empty")
    }

    /// Returns the number of the oldest retained configuration.
    #[must_use]
    pub fn oldest(&self) -> ConfigNum {
        self.maps[0].num
    }

    /// Returns configuration `num`, if it exists and is retained.
    #[must_use]
    pub fn map(&self, num: ConfigNum) -> Option<&ShardMap> {
        let index = num.0.checked_sub(self.maps[0].num.0)?;
        self.maps.get(usize::try_from(index).ok()?)
    }

    /// Takes back a configuration that a group has adopted and that this old copy lacks. Call it
    /// before any replica runs the state, with the configurations in ascending order.
    ///
    /// The history has no gaps. If it ends at 7 and `map` is 9, all configurations up to 7 are discarded.
    pub fn restore_config(&mut self, map: ShardMap) {
        if map.num <= self.latest().num {
            return;
        }
        if map.num != self.latest().num.next() {
            self.maps.clear();
        }

        self.installed.retain(|gid, num| map.since(*gid).is_some_and(|since| since <= *num));
        if self.lost_config.is_some_and(|lost| lost.num <= map.num) {
            self.lost_config = None;
        }
        self.maps.push_back(map);
    }

    /// Appends the configuration that results from `change`, or refuses and changes nothing.
    fn apply_change(&mut self, change: Change) -> Result<ConfigNum, Refusal> {
        self.check_can_append(&change)?;

        let latest = self.latest();
        let mut owners = latest.owners();
        let mut groups = latest.groups.clone();
        match change {
            Change::Join(joining) => {
                self.join(&mut groups, joining)?;
                // A join that only updates addresses moves no shard.
                if groups.len() > latest.groups.len() {
                    balance(&mut owners, &groups.keys().copied().collect());
                }
            }
            Change::Leave { gids, allow_empty } => {
                if !(1..=MAX_GROUPS_PER_CHANGE).contains(&gids.len()) {
                    return Err(Refusal::InvalidGroupCount);
                }
                for gid in gids {
                    if groups.remove(&gid).is_none() {
                        return Err(Refusal::NoSuchGroup(gid));
                    }
                }
                if groups.is_empty() && !allow_empty {
                    return Err(Refusal::LastGroup);
                }
                balance(&mut owners, &groups.keys().copied().collect());
            }
            Change::Move(shard, to) => {
                let owner =
                    owners.get_mut(usize::from(shard.0)).ok_or(Refusal::NoSuchShard(shard))?;
                if !groups.contains_key(&to) {
                    return Err(Refusal::NoSuchGroup(to));
                }
                if *owner == to {
                    return Err(Refusal::AlreadyOwned(shard, to));
                }
                *owner = to;
            }
            Change::SetSharding { scheme, shards } => return self.set_sharding(scheme, shards),
            Change::DeclareLost(gid) => return self.declare_lost(gid, owners, groups),
            Change::Rebalance => {
                let moves = self.balancer.plan(latest, self.ticks).map_err(Refusal::NoRebalance)?;
                for (shard, to) in &moves {
                    owners[usize::from(shard.0)] = *to;
                }
                let before = self.latest().clone();
                self.balancer.on_moved(&before, &moves, self.ticks);
            }
        }

        self.append_config(&owners, groups)
    }

    /// Appends a configuration without groups that has this scheme and number of shards.
    fn set_sharding(&mut self, scheme: Scheme, shards: u16) -> Result<ConfigNum, Refusal> {
        if !(1..=MAX_SHARDS).contains(&shards) {
            return Err(Refusal::InvalidShardCount);
        }
        if self.latest().is_sharding_fixed() {
            return Err(Refusal::ShardingFixed);
        }

        let num = self.latest().num.next();
        self.maps.push_back(ShardMap { num, ..ShardMap::initial(scheme, shards) });
        Ok(num)
    }

    /// Appends a configuration in which `gid` has left and has no replicas.
    fn declare_lost(
        &mut self,
        gid: Gid,
        mut owners: Vec<Gid>,
        mut groups: BTreeMap<Gid, GroupInfo>,
    ) -> Result<ConfigNum, Refusal> {
        let latest = self.latest();
        if latest.is_lost(gid) {
            return Err(Refusal::GroupLost(gid));
        }

        // A draining group owns no shards, so only the loss of a current group reassigns any.
        if groups.remove(&gid).is_some() {
            if groups.is_empty() {
                return Err(Refusal::LastGroup);
            }
            balance(&mut owners, &groups.keys().copied().collect());
        }

        let mut next = latest.next(&owners, groups, &self.installed);
        let lost = next.removed.get_mut(&gid).ok_or(Refusal::NoSuchGroup(gid))?;
        lost.info.members.clear();
        self.append(next)
    }

    /// Refuses a change if this state is an old copy, or if the history is full.
    fn check_can_append(&self, change: &Change) -> Result<(), Refusal> {
        if let Some(LostConfig { gid, num }) = self.lost_config {
            return Err(Refusal::OldCopy(gid, num));
        }
        // A full history must not keep the lagging group itself from leaving.
        if self.maps.len() >= MAX_CONFIGS
            && !matches!(change, Change::Leave { .. } | Change::DeclareLost(_))
            && let Some((_, gid)) = self.slowest_group()
        {
            return Err(Refusal::HistoryFull(gid));
        }
        Ok(())
    }

    /// Validates the `joining` groups and adds them to `groups`, or updates their addresses there.
    fn join(
        &self,
        groups: &mut BTreeMap<Gid, GroupInfo>,
        joining: BTreeMap<Gid, JoiningGroup>,
    ) -> Result<(), Refusal> {
        if !(1..=MAX_GROUPS_PER_CHANGE).contains(&joining.len()) {
            return Err(Refusal::InvalidGroupCount);
        }

        let latest = self.latest();
        let draining = latest.draining_groups(&self.installed);
        // Take the joining groups out first, so that the check below does not compare their new
        // addresses with their own old addresses.
        groups.retain(|gid, _| !joining.contains_key(gid));
        let still_draining: Vec<&GroupInfo> = draining
            .iter()
            .filter(|gid| !joining.contains_key(gid))
            .map(|gid| &latest.removed[gid].info)
            .collect();

        for (gid, group) in joining {
            let is_valid = gid.is_some()
                && (1..=MAX_MEMBERS).contains(&group.members.len())
                && group.members.values().all(|addr| (1..=MAX_ADDRESS_LEN).contains(&addr.len()));
            if !is_valid {
                return Err(Refusal::InvalidGroup(gid));
            }
            if latest.is_lost(gid) {
                return Err(Refusal::GroupLost(gid));
            }

            // A node may serve several groups, but all of them must list the same address for it.
            for (node, addr) in &group.members {
                let mut others = groups.values().chain(still_draining.iter().copied());
                if others.any(|other| other.members.get(node).is_some_and(|known| known != addr)) {
                    return Err(Refusal::DuplicateNodeId(*node));
                }
            }

            groups.insert(gid, self.info_after_join(gid, group, &draining)?);
        }
        Ok(())
    }

    /// Returns the entry of a joining group in the next configuration. The group is a current one with
    /// new addresses, one of the `draining` ones, or a new one.
    fn info_after_join(
        &self,
        gid: Gid,
        group: JoiningGroup,
        draining: &BTreeSet<Gid>,
    ) -> Result<GroupInfo, Refusal> {
        let JoiningGroup { members, identity } = group;
        let latest = self.latest();
        let joined_at = latest.num.next();
        // Only the identity shows that the nodes at the new addresses have the group's data.
        let is_same_group = |before: &GroupInfo| {
            identity == before.identity && members.keys().eq(before.members.keys())
        };

        if let Some(before) = latest.groups.get(&gid) {
            if !is_same_group(before) || members == before.members {
                return Err(Refusal::GroupExists(gid));
            }
            return Ok(GroupInfo { members, ..*before });
        }

        // A group that rejoins while draining must have the same node ids and identity. It
        // continues from its current configuration.
        if draining.contains(&gid)
            && let Some(before) = latest.group_info(gid)
        {
            if !is_same_group(before) {
                return Err(Refusal::MembersChanged(gid));
            }
            return Ok(GroupInfo { joined_at, members, ..*before });
        }

        Ok(GroupInfo { since: joined_at, joined_at, members, membership: 0, identity })
    }

    /// Returns whether the latest configuration lists group `gid` with this identity.
    fn is_listed(&self, gid: Gid, identity: GroupIdentity) -> bool {
        self.latest().group_info(gid).is_some_and(|group| group.identity == identity)
    }

    /// Returns whether group `gid` has reported a newer membership (list of replicas) than `membership`.
    ///
    /// Replicas with an older membership get no further configuration, and their progress is not recorded.
    /// They may be the old majority of a group that an operator has recovered from one surviving replica.
    fn has_newer_membership(&self, gid: Gid, membership: u64) -> bool {
        self.latest().group_info(gid).is_some_and(|group| group.membership > membership)
    }

    /// Appends the configuration with these owners and groups.
    fn append_config(
        &mut self,
        owners: &[Gid],
        groups: BTreeMap<Gid, GroupInfo>,
    ) -> Result<ConfigNum, Refusal> {
        self.append(self.latest().next(owners, groups, &self.installed))
    }

    /// Appends `next` to the history, unless it is too large.
    fn append(&mut self, next: ShardMap) -> Result<ConfigNum, Refusal> {
        if codec::size(&next) > MAX_CONFIG_BYTES {
            return Err(Refusal::ConfigTooLarge);
        }

        // A new group starts without progress, even if an earlier group had the same id.
        self.installed.retain(|gid, _| next.since(*gid).is_some_and(|since| since < next.num));

        let num = next.num;
        assert_eq!(num, self.latest().num.next(), "configurations are numbered without gaps");
        self.maps.push_back(next);
        Ok(num)
    }

    /// Returns the current or [draining](ShardMap::draining_groups) group that is furthest behind,
    /// and the oldest configuration that it needs.
    ///
    /// That is the one that it has reported as `installed`, but at least its [first](ShardMap::since).
    fn slowest_group(&self) -> Option<(ConfigNum, Gid)> {
        let latest = self.latest();
        let needed_by = |gid: Gid| {
            let installed = self.installed.get(&gid).copied().unwrap_or_default();
            let since = latest.since(gid).unwrap_or_default();
            installed.max(since)
        };

        let draining = latest.draining_groups(&self.installed);
        latest.groups.keys().chain(&draining).map(|&gid| (needed_by(gid), gid)).min()
    }

    /// Discards all configurations before the one that the slowest group needs, except the latest
    /// [`MIN_RETAINED_CONFIGS`]. Without a group, only those remain.
    fn discard_old_configs(&mut self) {
        while self.maps.len() > MIN_RETAINED_CONFIGS
            && self.slowest_group().is_none_or(|(needed, _)| self.oldest() < needed)
        {
            self.maps.pop_front();
        }
    }

    /// Records a group's progress, load and members. Progress never goes back.
    fn on_report(&mut self, report: &GroupReport) {
        let GroupReport { gid, members, adopted, installed, expired, load } = report;
        self.clients.skip(*expired);

        // A report of an unknown configuration shows that this state is an old copy. This check comes
        // first, because an old copy may not list the reporting group at all.
        let highest = *adopted.max(installed);
        if highest > self.latest().num {
            self.lost_config = Some(LostConfig { gid: *gid, num: highest });
            return;
        }
        if !self.is_listed(*gid, members.identity)
            || self.has_newer_membership(*gid, members.number)
            || self.latest().is_lost(*gid)
        {
            return;
        }

        let map = self.maps.back().expect("the history is never empty");
        self.balancer.on_report(map, *gid, self.ticks, load);
        let recorded = self.installed.entry(*gid).or_default();
        *recorded = (*recorded).max(*installed);
        self.on_members(*gid, members);
    }

    /// Appends a configuration with a group's new members, in which no shard moves. A full history
    /// does not prevent that, because the lagging group may be waiting for these addresses.
    fn on_members(&mut self, gid: Gid, members: &Members) {
        let latest = self.latest();
        if self.lost_config.is_some() || latest.members(gid) == Some(&members.addrs) {
            return;
        }

        let mut next = latest.next(&latest.owners(), latest.groups.clone(), &self.installed);
        if next.update_members(gid, members) {
            // If the configuration is too large, a later report tries again.
            let _ = self.append(next);
        }
    }

    fn tick(&mut self) {
        self.ticks += 1;
        self.clients.tick();
        self.balancer.tick(self.maps.back().expect("the history is never empty"), self.ticks);
        if self.is_auto_rebalance_on {
            // A refusal only means that no shard should move now.
            let _ = self.apply_change(Change::Rebalance);
        }
    }

    /// Returns the configuration that a group must adopt after `current`, if it exists yet.
    ///
    /// A group starts with its [first](ShardMap::since), and then skips none, also while it drains.
    /// An unknown group gets none.
    fn next_config(&self, gid: Gid, current: ConfigNum) -> Option<&ShardMap> {
        let since = self.latest().since(gid)?;
        self.map(current.next().max(since))
    }

    /// Returns a configuration that shows a group at `current` to be an old copy, if there is one.
    ///
    /// That is the latest one if the group was [declared lost](ShardMap::is_lost). Otherwise it is the
    /// one that it has `installed`, if that is after `current` and not before its [first](ShardMap::since).
    /// Such a group has lost its state. If it started over, it would serve its shards as empty.
    fn outdated_by(&self, gid: Gid, current: ConfigNum) -> Option<ConfigNum> {
        let latest = self.latest();
        if latest.is_lost(gid) {
            return Some(latest.num);
        }

        let since = latest.since(gid)?;
        let installed = *self.installed.get(&gid)?;
        let is_behind = installed >= since && installed > current;
        is_behind.then_some(installed)
    }

    /// Returns whether a group has installed configuration `num`, or no longer needs to.
    fn has_installed(&self, gid: Gid, num: ConfigNum) -> bool {
        let is_installed = self.installed.get(&gid).is_some_and(|installed| *installed >= num);
        // A group that is no longer listed, or whose id a later group has taken, has finished draining.
        // It needs no further shard.
        let has_drained = gid.is_some() && self.latest().since(gid).is_none_or(|since| since > num);
        // An old copy of this state must answer no. It does not list the groups that joined later, and
        // would mistake them for drained groups.
        let is_known = num <= self.latest().num && self.lost_config.is_none();
        is_known && (is_installed || has_drained || self.latest().is_lost(gid))
    }

    fn overview(&self) -> Overview {
        let map = self.latest().clone();
        Overview {
            oldest: self.oldest(),
            installed: self.installed.clone(),
            load: self.balancer.group_loads(&map),
            rebalance_plan: self.balancer.plan(&map, self.ticks),
            is_auto_rebalance_on: self.is_auto_rebalance_on,
            clients: self.clients.valid_count(),
            map,
        }
    }
}
