//! What a shardmaster can be told and asked, and what it says to that.

use std::collections::{BTreeMap, BTreeSet};

use paxosrsm::{ClientId, impl_codec};
use protocol::NodeId;
use serde::{Deserialize, Serialize};

use crate::{ConfigNum, ExpiredClients, Gid, Members, Scheme, ShardAssignment, ShardId, ShardMap};

/// A change of who serves what. Each that is carried out makes one configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// These groups are there from now on, and take their share.
    Join(BTreeMap<Gid, Members>),
    /// These groups give all they have to the others.
    Leave(BTreeSet<Gid>),
    /// This shard goes to this group. A later join or leave may move it again.
    Move(ShardId, Gid),
    /// Keys are spread like this over so many shards. Only before the first group joins.
    SetSharding(Scheme, u16),
    /// Up to four shards go from groups with much work to those with little, if it is worth it.
    Rebalance,
}

/// What changes a shardmaster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Makes the next configuration.
    Change(Change),
    /// Work is balanced by itself from now on, or no longer.
    SetAutoRebalance(bool),
    /// A group says how far it is.
    Report(Report),
    /// A client wants a name.
    Register,
    /// [`TICK_INTERVAL`](crate::TICK_INTERVAL) has passed.
    Tick,
}

/// How far a group is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Which.
    pub gid: Gid,
    /// It has everything that this configuration gives it.
    pub installed: ConfigNum,
    /// Operations a second on its shards, lately.
    pub load: Vec<(ShardId, u32)>,
}

/// What a command answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// There is a new configuration.
    Changed(ConfigNum),
    /// Nothing was done, and nothing will be.
    Refused(Refusal),
    /// It is noted.
    Ok,
    /// The client's name.
    Registered(ClientId),
}

/// Why a command was not carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// It is there already.
    #[error("{0} is there already")]
    GroupExists(Gid),
    /// There is no such group.
    #[error("there is no {0}: see who is there with `members`")]
    NoSuchGroup(Gid),
    /// There is no such shard.
    #[error("there is no {0}")]
    NoSuchShard(ShardId),
    /// The shard is with that group already.
    #[error("{0} is with {1} already")]
    AlreadyOwned(ShardId, Gid),
    /// The store has begun already.
    #[error("the number of shards is decided before the first group joins, and stays")]
    ShardingFixed,
    /// A group's number or members cannot be.
    #[error("{0} cannot be: a group has a number from 1 on, and 1 to 9 replicas with addresses")]
    InvalidGroup(Gid),
    /// Nobody is named, or too many are.
    #[error("name 1 to 64 groups at once, and no more than 1024 in all")]
    InvalidGroupCount,
    /// The table of configurations is full, and a group needs the oldest.
    #[error("there are too many configurations that {0} has not seen yet: is it running?")]
    HistoryFull(Gid),
    /// Work is not moved now.
    #[error("nothing is moved: {0}")]
    NoRebalance(NoRebalance),
    /// Another node has the same number.
    #[error(
        "node {} is known under another address: each node of a store has a number of its own; if it has \
         moved, all its groups leave and come again together", .0.0
    )]
    DuplicateNodeId(NodeId),
    /// It has left, and others still need it where it was.
    #[error(
        "{0} has left, and is still needed where it was: let it join with the same nodes, or wait"
    )]
    MembersChanged(Gid),
    /// The requested configuration was discarded; this is the oldest one that is kept.
    #[error("that configuration was forgotten: {0} is the oldest there is")]
    ConfigDiscarded(ConfigNum),
}

/// Why work is left where it is. See [`load`](crate::rebalance).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NoRebalance {
    /// No group has much more than the others.
    #[error("no group has more than 1.25 times the work of the average")]
    Balanced,
    /// It has not been so for long.
    #[error("one group has more work than the others, but not for half a minute yet")]
    ImbalanceTooRecent,
    /// The last moves were a moment ago.
    #[error("shards were moved less than half a minute ago")]
    Cooldown,
    /// No move would help.
    #[error("no shard can be moved that would lower the most work that a group has")]
    NoUsefulMove,
    /// One may be dead.
    #[error("{0} has not said lately what it does: is it running?")]
    NoRecentReport(Gid),
}

/// What a shardmaster can be asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// This configuration; the newest if none is named or there is none of that number yet.
    Map(Option<ConfigNum>),
    /// A group has come so far: what comes next?
    NextConfig {
        /// Which group.
        gid: Gid,
        /// The configuration that it has come to.
        current: ConfigNum,
    },
    /// Has each of these groups everything that this configuration gave it?
    Installed(Vec<(Gid, ConfigNum)>),
    /// Who is there, and how far is everybody?
    Overview,
}

/// What it answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryResult {
    /// The configuration.
    Map(ShardMap),
    /// That configuration was forgotten; this is the oldest there is.
    ConfigDiscarded(ConfigNum),
    /// The next configuration, if there is one, and the client ids that have expired.
    NextConfig(Option<ShardMap>, ExpiredClients),
    /// Whether each has, in their order.
    Installed(Vec<bool>),
    /// Who is there, and how far.
    Overview(Overview),
}

/// Who is there, and how far.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overview {
    /// The newest configuration.
    pub map: ShardMap,
    /// The oldest that is kept.
    pub oldest: ConfigNum,
    /// Up to which configuration each group has everything, if it ever said so.
    pub installed: BTreeMap<Gid, ConfigNum>,
    /// Operations a second on each group, lately.
    pub load: BTreeMap<Gid, u64>,
    /// What a rebalance would do now, or why nothing.
    pub rebalance_plan: Result<Vec<(ShardId, Gid)>, NoRebalance>,
    /// Whether work is balanced by itself.
    pub is_auto_rebalance_on: bool,
    /// How many client ids are valid.
    pub clients: u64,
}

impl Overview {
    /// Whether everything is where `num` wants it: whoever left with it or before may be stopped for
    /// ever. False as long as a shard waits for a group.
    #[must_use]
    pub fn is_installed(&self, num: ConfigNum) -> bool {
        let has_installed =
            |gid: &Gid| self.installed.get(gid).is_some_and(|installed| *installed >= num);
        let is_orphaned = |assignment: &ShardAssignment| {
            !assignment.gid.is_some() && assignment.previous_owner.is_some()
        };
        let has_left = |gid: &Gid| self.map.removed.get(gid).is_some_and(|it| it.left_at <= num);
        self.map.groups.iter().all(|(gid, group)| group.joined_at > num || has_installed(gid))
            && !self.map.assignments.iter().any(is_orphaned)
            // Who came later has nothing yet, and may have to ask one of them for it.
            && !self.map.draining_groups(&self.installed).iter().any(|gid| has_left(gid) || !has_installed(gid))
    }

    /// The groups that have left, and that others still need.
    #[must_use]
    pub fn draining_groups(&self) -> BTreeSet<Gid> {
        self.map.draining_groups(&self.installed)
    }
}

impl_codec!(Command, Response, Query, QueryResult);
