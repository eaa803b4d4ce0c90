//! The shardmaster's commands and queries, with their results.
//!
//! A group has *installed* a configuration once it has received all shards assigned to it. A group
//! that has left is *draining* while other groups may still need its data.

use std::collections::{BTreeMap, BTreeSet};

use paxosrsm::ClientId;
use protocol::NodeId;
use serde::{Deserialize, Serialize};

use crate::{
    ConfigNum, ExpiredClients, Gid, GroupIdentity, GroupMembers, Members, Scheme, ShardAssignment,
    ShardId, ShardMap,
};

/// A change to the assignment of shards. Each accepted change creates one configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Adds these groups and evens out the shard counts.
    ///
    /// If a group has already joined with the same identity and node ids, its addresses are updated
    /// instead. A join that adds no group moves no shard.
    Join(BTreeMap<Gid, JoiningGroup>),
    /// Removes these groups and assigns their shards to the others.
    Leave {
        /// The groups to remove.
        gids: BTreeSet<Gid>,
        /// Whether the last group may leave. No key is then served until another group joins.
        allow_empty: bool,
    },
    /// Assigns a shard to a group. A later change may move it again.
    Move(ShardId, Gid),
    /// Sets how the keys are divided into shards. Valid only before the first join.
    SetSharding {
        /// The function that maps a key to its shard.
        scheme: Scheme,
        /// The number of shards.
        shards: u16,
    },
    /// Moves up to four shards from busy groups to idle ones.
    Rebalance,
    /// Gives up a current or draining group whose disks are lost. It leaves without handing anything
    /// over: **the shards that it has start again without keys.** Its id cannot be used again.
    DeclareLost(Gid),
}

/// A group in a [`Change::Join`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoiningGroup {
    /// The group's replicas.
    pub members: GroupMembers,
    /// Tells the group from an earlier one with the same id, or is [`NO_IDENTITY`]. Each replica of a
    /// group on `paxosrsm` knows the identity, as a part of its [`Members`].
    pub identity: GroupIdentity,
}

/// The identity of a group that has joined without one.
///
/// The shardmaster compares it like any other identity. A group that names a real identity in its
/// requests thus gets no configuration if it has joined without one, and its progress is not recorded.
pub const NO_IDENTITY: GroupIdentity = GroupIdentity(0);

impl JoiningGroup {
    /// Describes a group without an identity, by the id and the address of each replica.
    ///
    /// The shardmaster cannot tell such a group from an earlier one with the same group id. So stop
    /// the earlier group before another one joins with its id.
    #[must_use]
    pub fn new(members: impl IntoIterator<Item = (NodeId, impl ToString)>) -> Self {
        let members = members.into_iter().map(|(node, addr)| (node, addr.to_string())).collect();
        Self { members, identity: NO_IDENTITY }
    }
}

/// A command in the shardmaster's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Creates the next configuration.
    Change(Change),
    /// Turns automatic load-based rebalancing on or off.
    SetAutoRebalance(bool),
    /// Records a group's progress and load. Creates a configuration if the group has new members.
    Report(GroupReport),
    /// Issues a new client id.
    Register {
        /// A random number, which becomes part of the id.
        nonce: u64,
    },
    /// Advances the replicated clock by [`TICK_INTERVAL`](crate::server::TICK_INTERVAL).
    Tick,
    /// Like [`Change`](Self::Change), but only if this is still the latest configuration. A program
    /// that has planned the change long ago cannot undo a later one.
    ChangeIf(ConfigNum, Change),
}

/// A group's report of its members, migration progress and load.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupReport {
    /// The reporting group.
    pub gid: Gid,
    /// The group's identity and present replicas.
    pub members: Members,
    /// The latest configuration that the group has logged.
    pub adopted: ConfigNum,
    /// The latest configuration for which the group has received all its shards.
    pub installed: ConfigNum,
    /// The client ids that the group refuses.
    pub expired: ExpiredClients,
    /// The recent operations per second on each of the group's shards.
    pub load: Vec<(ShardId, u32)>,
}

/// The result of a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The change was applied and created this configuration.
    Changed(ConfigNum),
    /// The change was not applied.
    Refused(Refusal),
    /// The command was applied and has no result.
    Ok,
    /// This client id was issued.
    Registered(ClientId),
}

/// The reason why the shardmaster refused a request. A refusal creates no configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// A joining group is already in the configuration. A repeated join is accepted only if it
    /// names the same identity and node ids, and a new address.
    #[error("{0} has already joined")]
    GroupExists(Gid),
    /// The group is not in the configuration.
    #[error("there is no {0}: the latest configuration lists the groups")]
    NoSuchGroup(Gid),
    /// The shard id is out of range.
    #[error("there is no {0}")]
    NoSuchShard(ShardId),
    /// The target of a move already owns the shard.
    #[error("{0} already belongs to {1}")]
    AlreadyOwned(ShardId, Gid),
    /// [`Change::SetSharding`] came after the first join.
    #[error("the number of shards can only be set before the first group joins")]
    ShardingFixed,
    /// A joining group has an invalid id, replica count or address.
    #[error("{0} is invalid: a group needs an id above 0, and 1 to 9 replicas with addresses")]
    InvalidGroup(Gid),
    /// The change names no group, or too many.
    #[error("a change must name 1 to 64 groups")]
    InvalidGroupCount,
    /// The configuration history is full, and this group still needs the oldest configuration.
    #[error("{0} is too many configurations behind: check that it is running")]
    HistoryFull(Gid),
    /// [`Change::Rebalance`] moved no shard.
    #[error("no shards moved: {0}")]
    NoRebalance(NoRebalance),
    /// A joining node's id is in use with a different address.
    #[error(
        "node {} is already registered with another address: choose an unused id, or, if the node \
         has moved, name all its groups in one join", .0.0
    )]
    DuplicateNodeId(NodeId),
    /// A group that is still draining tried to rejoin with other nodes or another identity.
    #[error(
        "{0} is still draining: rejoin with the same nodes and disks, or wait until it is done"
    )]
    MembersChanged(Gid),
    /// The shard count of a [`Change::SetSharding`] is out of range.
    #[error("the number of shards must be 1 to 4096")]
    InvalidShardCount,
    /// The configuration would not fit in a log entry.
    #[error("the configuration would exceed 512 KiB: wait for migrations, or shorten addresses")]
    ConfigTooLarge,
    /// The requested configuration was discarded. Contains the oldest retained one.
    #[error("the requested configuration was discarded: the oldest available is {0}")]
    ConfigDiscarded(ConfigNum),
    /// A [`Change::Leave`] without `allow_empty` names all remaining groups.
    #[error("no group would be left: join another first, or allow an empty configuration")]
    LastGroup,
    /// This group has reported a configuration that the shardmaster lacks. A change would issue
    /// that number again, with other contents.
    #[error(
        "{0} has adopted {1}, which the shardmaster lacks because it runs on an old copy of its \
         data: restart it on its current directories or, if they are lost, rebuild it from the groups"
    )]
    OldCopy(Gid, ConfigNum),
    /// The group was [declared lost](Change::DeclareLost).
    #[error("{0} was declared lost: use another id for a new group")]
    GroupLost(Gid),
    /// A [`Command::ChangeIf`] has named another configuration than this latest one.
    #[error("the latest configuration is {0} by now")]
    Outdated(ConfigNum),
}

/// The reason why load-based rebalancing moves no shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NoRebalance {
    /// No group has more than 1.25 times the average load.
    #[error("no group has more than 1.25 times the average load")]
    Balanced,
    /// The imbalance has not lasted long enough.
    #[error("the load has been uneven for less than 30 seconds")]
    ImbalanceTooRecent,
    /// The previous rebalance was too recent.
    #[error("shards were moved less than 30 seconds ago")]
    Cooldown,
    /// No permitted move would lower the highest load.
    #[error("no move would lower the load of the busiest group")]
    NoUsefulMove,
    /// This group has not reported recently and may be down.
    #[error("{0} has not reported its load recently: check that it is running")]
    NoRecentReport(Gid),
}

/// A read of the shardmaster's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Returns this configuration, or the latest one if the number is `None` or does not exist yet.
    Map(Option<ConfigNum>),
    /// Returns the configuration that a group must adopt next.
    NextConfig {
        /// The group that asks.
        gid: Gid,
        /// The group's current configuration.
        current: ConfigNum,
        /// The group's identity.
        identity: GroupIdentity,
        /// The number of the group's membership.
        membership: u64,
    },
    /// Returns for each pair whether the group has installed the configuration.
    Installed(Vec<(Gid, ConfigNum)>),
    /// Returns an [`Overview`].
    Overview,
    /// Returns the newest configuration at the replica that is asked. The query needs no leader,
    /// and its result may be outdated.
    LocalMap,
    /// Returns whether this shardmaster has issued the client id, and the id has not expired.
    IsValid(ClientId),
}

/// The result of a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryResult {
    /// The requested configuration.
    Map(ShardMap),
    /// The requested configuration was discarded. Contains the oldest retained one.
    ConfigDiscarded(ConfigNum),
    /// The next configuration, if there is one, and the client ids that have expired.
    NextConfig(Option<ShardMap>, ExpiredClients),
    /// The result of [`Query::Installed`], in the order of the pairs.
    Installed(Vec<bool>),
    /// The result of [`Query::Overview`].
    Overview(Overview),
    /// The answer to [`Query::NextConfig`] for a group that must stop serving if its log lacks this
    /// configuration. It has been declared lost, or others have gone on in its name.
    Outdated(ConfigNum),
    /// The answer to [`Query::IsValid`].
    IsValid(bool),
}

impl QueryResult {
    /// Returns the newest configuration among `results`, ignoring any without groups.
    #[must_use]
    pub fn newest_map(results: Vec<Self>) -> Option<ShardMap> {
        let maps = results.into_iter().filter_map(|result| match result {
            // A map from before the first join may have the wrong number of shards, so a client
            // would compute wrong shard ids from it.
            Self::Map(map) if !map.groups.is_empty() => Some(map),
            _ => None,
        });
        maps.max_by_key(|map| map.num)
    }
}

/// The latest configuration, with the progress and load of each group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overview {
    /// The latest configuration.
    pub map: ShardMap,
    /// The oldest retained configuration.
    pub oldest: ConfigNum,
    /// The latest configuration that each group has reported as installed.
    pub installed: BTreeMap<Gid, ConfigNum>,
    /// The recent operations per second of each group.
    pub load: BTreeMap<Gid, u64>,
    /// The moves that a rebalance would make now, or the reason why there are none.
    pub rebalance_plan: Result<Vec<(ShardId, Gid)>, NoRebalance>,
    /// Whether load is rebalanced automatically.
    pub is_auto_rebalance_on: bool,
    /// The number of valid client ids.
    pub clients: u64,
}

impl Overview {
    /// Returns whether all migrations up to configuration `num` are complete.
    ///
    /// If so, groups that left in or before `num` can be shut down permanently. The result is false
    /// while a shard has lost its owner and has no new one, and if `num` does not exist yet.
    #[must_use]
    pub fn is_installed(&self, num: ConfigNum) -> bool {
        if num > self.map.num {
            return false;
        }

        let is_orphaned = |assignment: &ShardAssignment| {
            assignment.gid == Gid::NONE && assignment.previous_owner.is_some()
        };
        if self.map.assignments.iter().any(is_orphaned) {
            return false;
        }

        let has_installed =
            |gid: &Gid| self.installed.get(gid).is_some_and(|installed| *installed >= num);
        for (gid, group) in &self.map.groups {
            if group.joined_at <= num && !has_installed(gid) {
                return false;
            }
        }

        // A draining group blocks completion if it left by `num`, because its data is still needed,
        // or if it left later and has not installed `num` itself.
        let has_left =
            |gid: &Gid| self.map.removed.get(gid).is_some_and(|group| group.left_at <= num);
        self.draining_groups().iter().all(|gid| !has_left(gid) && has_installed(gid))
    }

    /// Returns the groups that have left but may still have to hand over shards.
    #[must_use]
    pub fn draining_groups(&self) -> BTreeSet<Gid> {
        self.map.draining_groups(&self.installed)
    }
}
