//! Reports of a group's new members.

use std::assert_matches;

use paxosrsm::Service;
use shardmaster::{
    Change, Command, ConfigNum, ExpiredClients, Gid, GroupIdentity, GroupReport, Members, Query,
    QueryResult, Refusal, Scheme, ShardId, ShardMaster, limits::MAX_CONFIGS,
};

use crate::fixture::{IDENTITY, assert_applied, assert_refused, join, leave, members, report};

/// Returns membership `number`, with the replicas that group `like` starts with.
fn membership(number: u64, like: u32) -> Members {
    Members { identity: IDENTITY, number, addrs: members(like) }
}

/// Reports the members of group 1, and returns whether that created a configuration.
fn report_members(master: &mut ShardMaster, members: Members) -> bool {
    let before = master.latest().num;
    master.apply(Command::Report(GroupReport {
        gid: Gid(1),
        members,
        adopted: ConfigNum(0),
        installed: ConfigNum(0),
        expired: ExpiredClients::default(),
        load: Vec::new(),
    }));
    master.latest().num > before
}

/// Returns a shardmaster whose groups 1 and 2 have one shard each.
fn two_groups() -> ShardMaster {
    let mut master = ShardMaster::new(Scheme::HashTag, 2);
    assert_applied(&mut master, join(&[1, 2]));
    master
}

#[test]
fn newer_members_make_a_configuration_in_which_no_shard_moves() {
    let mut master = two_groups();
    // One group gets both shards, so that any balancing would show.
    let unbalance = Change::Move(ShardId(0), master.latest().owner(ShardId(1)));
    let before = assert_applied(&mut master, unbalance);
    // The number jumps after a lost majority.
    for (number, like) in [(1, 8), (1 << 40, 9)] {
        assert!(report_members(&mut master, membership(number, like)));
        assert_eq!(master.latest().members(Gid(1)), Some(&members(like)));
        assert_eq!(master.latest().assignments, before.assignments);
    }
    assert_eq!(master.map(before.num), Some(&before));
}

#[test]
fn other_members_make_no_configuration() {
    let mut master = two_groups();
    assert!(report_members(&mut master, membership(5, 8)));
    let foreign = Members { identity: GroupIdentity(8), ..membership(9, 9) };
    let empty = Members { addrs: Default::default(), ..membership(9, 9) };
    // Older, as old, and a promotion, which changes no address.
    for members in [membership(4, 9), membership(5, 9), membership(6, 8), foreign, empty] {
        assert!(!report_members(&mut master, members.clone()), "{members:?}");
    }
}

/// Otherwise the old majority of a recovered group could get ahead of it, and so stop it.
#[test]
fn outdated_replicas_get_no_configuration_and_report_no_progress() {
    let mut master = two_groups();
    assert!(report_members(&mut master, membership(5, 8)));
    report(&mut master, 1, 2, &[]);
    for (membership, gets_one) in [(0, false), (5, true)] {
        let gid = Gid(1);
        let current = ConfigNum(1);
        let identity = IDENTITY;
        let result = master.query(Query::NextConfig { gid, current, identity, membership });
        assert_matches!(result, QueryResult::NextConfig(map, _) if map.is_some() == gets_one);
    }
}

#[test]
fn draining_group_reports_members() {
    let mut master = two_groups();
    assert_applied(&mut master, leave(&[1]));
    assert!(report_members(&mut master, membership(1, 9)));
    assert_eq!(master.latest().removed[&Gid(1)].info.members, members(9));
    report(&mut master, 2, 3, &[]);
    assert!(!report_members(&mut master, membership(2, 8)), "nobody needs the group any more");
}

/// The lagging group may be waiting for a shard of the group whose members have changed.
#[test]
fn full_history_accepts_members() {
    let mut master = two_groups();
    let next_move = |master: &ShardMaster| {
        Change::Move(ShardId(0), Gid(3 - master.latest().owner(ShardId(0)).0))
    };
    while master.latest().num < ConfigNum(MAX_CONFIGS as u64) {
        let change = next_move(&master);
        assert_applied(&mut master, change);
    }
    report(&mut master, 2, 2, &[]);
    let change = next_move(&master);
    assert_refused(&mut master, change, Refusal::HistoryFull(Gid(1)));
    assert!(report_members(&mut master, membership(1, 9)));
}

#[test]
fn old_copy_ignores_members() {
    let mut master = two_groups();
    report(&mut master, 2, 7, &[]);
    assert!(!report_members(&mut master, membership(1, 9)));
}
