//! Helpers that build commands and apply them to a shardmaster.

use paxosrsm::Service;
use protocol::{Gid, NodeId};
use shardmaster::{
    Change, Command, ConfigNum, GroupIdentity, GroupMembers, GroupReport, JoiningGroup, Members,
    Refusal, Response, ShardId, ShardMap, ShardMaster,
};

/// The identity of every group, unless a test replaces one.
pub const IDENTITY: GroupIdentity = GroupIdentity(7);

/// Returns three replicas whose ids and addresses are unique to group `gid`.
pub fn members(gid: u32) -> GroupMembers {
    let member =
        |node: u32| (NodeId((gid * 3 + node) as u16), format!("127.0.0.1:{}", gid * 10 + node));
    (1..=3).map(member).collect()
}

pub fn group(members: GroupMembers) -> JoiningGroup {
    JoiningGroup { members, identity: IDENTITY }
}

pub fn join(gids: &[u32]) -> Change {
    Change::Join(gids.iter().map(|gid| (Gid(*gid), group(members(*gid)))).collect())
}

pub fn leave(gids: &[u32]) -> Change {
    Change::Leave { gids: gids.iter().map(|gid| Gid(*gid)).collect(), allow_empty: true }
}

pub fn apply(master: &mut ShardMaster, change: Change) -> Response {
    master.apply(Command::Change(change))
}

/// Applies a change that must succeed, and returns the new configuration.
#[track_caller]
pub fn assert_applied(master: &mut ShardMaster, change: Change) -> ShardMap {
    let before = master.latest().num;
    assert_eq!(apply(master, change), Response::Changed(before.next()));
    master.latest().clone()
}

#[track_caller]
pub fn assert_refused(master: &mut ShardMaster, change: Change, reason: Refusal) {
    let before = master.clone();
    assert_eq!(apply(master, change), Response::Refused(reason));
    simulator::assert_same!(*master, before, "a refused change must not modify the state");
}

/// Reports that group `gid` has all its shards of configuration `installed`. `load` has pairs of
/// shard id and operations per second.
pub fn report(master: &mut ShardMaster, gid: u32, installed: u64, load: &[(u16, u32)]) {
    let load = load.iter().map(|(shard, load)| (ShardId(*shard), *load)).collect();
    let report = GroupReport {
        gid: Gid(gid),
        members: Members { identity: IDENTITY, ..Members::default() },
        adopted: ConfigNum(installed),
        installed: ConfigNum(installed),
        expired: Default::default(),
        load,
    };
    assert_eq!(master.apply(Command::Report(report)), Response::Ok);
}
