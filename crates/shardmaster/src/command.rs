//! What a shardmaster can be told and asked, and what it says to that.

use std::collections::{BTreeMap, BTreeSet};

use paxosrsm::{ClientId, coded};
use protocol::NodeId;
use serde::{Deserialize, Serialize};

use crate::{ConfigNum, Expired, Gid, Members, Place, Scheme, ShardId, ShardMap};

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
    Found(Scheme, u16),
    /// Up to four shards go from groups with much work to those with little, if it is worth it.
    Rebalance,
}

/// What changes a shardmaster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Makes the next configuration.
    Change(Change),
    /// Work is balanced by itself from now on, or no longer.
    Automatic(bool),
    /// A group says how far it is.
    Report(Report),
    /// A client wants a name.
    Register,
    /// [`TICK`](crate::TICK) has passed.
    Tick,
}

/// How far a group is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Which.
    pub gid: Gid,
    /// It has everything that this configuration gives it.
    pub reached: ConfigNum,
    /// Operations a second on its shards, lately.
    pub work: Vec<(ShardId, u32)>,
}

/// What a command answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// There is a new configuration.
    Changed(ConfigNum),
    /// Nothing was done, and nothing will be.
    Refused(Refusal),
    /// It is noted.
    Noted,
    /// The client's name.
    Registered(ClientId),
}

/// Why a command was not carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// It is there already.
    #[error("{0} is there already")]
    Present(Gid),
    /// There is no such group.
    #[error("there is no {0}: see who is there with `members`")]
    Absent(Gid),
    /// There is no such shard.
    #[error("there is no {0}")]
    NoShard(ShardId),
    /// The shard is with that group already.
    #[error("{0} is with {1} already")]
    There(ShardId, Gid),
    /// The store has begun already.
    #[error("the number of shards is decided before the first group joins, and stays")]
    Begun,
    /// A group's number or members cannot be.
    #[error("{0} cannot be: a group has a number from 1 on, and 1 to 9 replicas with addresses")]
    Unsound(Gid),
    /// Nobody is named, or too many are.
    #[error("name 1 to 64 groups at once, and no more than 1024 in all")]
    TooMany,
    /// The table of configurations is full, and a group needs the oldest.
    #[error("there are too many configurations that {0} has not seen yet: is it running?")]
    Full(Gid),
    /// Work is not moved now.
    #[error("nothing is moved: {0}")]
    Calm(Calm),
    /// Another node has the same number.
    #[error(
        "node {} is known under another address: each node of a store has a number of its own; if it has \
         moved, all its groups leave and come again together", .0.0
    )]
    Namesake(NodeId),
    /// It has left, and others still need it where it was.
    #[error(
        "{0} has left, and is still needed where it was: let it join with the same nodes, or wait"
    )]
    Elsewhere(Gid),
    /// The requested configuration was discarded; this is the oldest one that is kept.
    #[error("that configuration was forgotten: {0} is the oldest there is")]
    Gone(ConfigNum),
}

/// Why work is left where it is. See [`load`](crate::load).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Calm {
    /// No group has much more than the others.
    #[error("no group has more than 1.25 times the work of the average")]
    Even,
    /// It has not been so for long.
    #[error("one group has more work than the others, but not for half a minute yet")]
    Young,
    /// The last moves were a moment ago.
    #[error("shards were moved less than half a minute ago")]
    Settling,
    /// No move would help.
    #[error("no shard can be moved that would lower the most work that a group has")]
    Helpless,
    /// One may be dead.
    #[error("{0} has not said lately what it does: is it running?")]
    Silent(Gid),
}

/// What a shardmaster can be asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// This configuration; the newest if none is named or there is none of that number yet.
    Map(Option<ConfigNum>),
    /// A group has come so far: what comes next?
    News {
        /// Which group.
        gid: Gid,
        /// The configuration that it has come to.
        has: ConfigNum,
    },
    /// Has each of these groups everything that this configuration gave it?
    Have(Vec<(Gid, ConfigNum)>),
    /// Who is there, and how far is everybody?
    Overview,
}

/// What it answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The configuration.
    Map(ShardMap),
    /// That configuration was forgotten; this is the oldest there is.
    Gone(ConfigNum),
    /// The next configuration, if there is one, and the client ids that have expired.
    News(Option<ShardMap>, Expired),
    /// Whether each has, in their order.
    Have(Vec<bool>),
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
    pub reached: BTreeMap<Gid, ConfigNum>,
    /// Operations a second on each group, lately.
    pub work: BTreeMap<Gid, u64>,
    /// What a rebalance would do now, or why nothing.
    pub plan: Result<Vec<(ShardId, Gid)>, Calm>,
    /// Whether work is balanced by itself.
    pub automatic: bool,
    /// How many client ids are valid.
    pub clients: u64,
}

impl Overview {
    /// Whether everything is where `num` wants it: whoever left with it or before may be stopped for
    /// ever. False as long as a shard waits for a group.
    #[must_use]
    pub fn is_installed(&self, num: ConfigNum) -> bool {
        let has = |gid: &Gid| self.reached.get(gid).is_some_and(|reached| *reached >= num);
        let waits = |place: &Place| !place.gid.is_some() && place.from.is_some();
        let left = |gid: &Gid| self.map.departed.get(gid).is_some_and(|it| it.left <= num);
        self.map.groups.iter().all(|(gid, joined)| joined.came > num || has(gid))
            && !self.map.places.iter().any(waits)
            // Who came later has nothing yet, and may have to ask one of them for it.
            && !self.map.needed(&self.reached).iter().any(|gid| left(gid) || !has(gid))
    }

    /// The groups that have left, and that others still need.
    #[must_use]
    pub fn needed(&self) -> BTreeSet<Gid> {
        self.map.needed(&self.reached)
    }
}

coded!(Command, Response, Question, Answer);
