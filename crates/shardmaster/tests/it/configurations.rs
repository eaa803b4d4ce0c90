//! Joins, leaves and moves, the draining of groups, and the retention of configurations.
//!
//! `report(master, gid, num, load)` says that group `gid` has *installed* configuration `num`: it
//! has received its shards. A group that has left is *draining* while others may need its data.

use std::collections::BTreeMap;

use paxosrsm::{Service, StateMachine, sessions};
use protocol::{Gid, NodeId};

use crate::fixture::{
    IDENTITY, apply, assert_applied, assert_refused, group, join, leave, members, report,
};
use shardmaster::{
    Change, Command, ConfigNum, GroupIdentity, GroupMembers, GroupReport, JoiningGroup, Query,
    QueryResult, Refusal, Response, Scheme, ShardId, ShardMap, ShardMaster,
    limits::{MAX_CONFIGS, MIN_RETAINED_CONFIGS},
};

#[test]
fn only_the_latest_100_configurations_are_retained_without_groups() {
    let mut master = ShardMaster::new(Scheme::HashTag, 1);
    for created in 2..MIN_RETAINED_CONFIGS + 3 {
        let latest =
            assert_applied(&mut master, Change::SetSharding { scheme: Scheme::HashTag, shards: 1 })
                .num;
        let retained = (latest.0 - master.oldest().0 + 1) as usize;
        assert_eq!(retained, created.min(MIN_RETAINED_CONFIGS), "of {created} configurations");
    }
}

#[test]
fn conditional_change_needs_the_latest_configuration() {
    let mut master = ShardMaster::new(Scheme::HashTag, 10);
    let late_join = Command::ChangeIf(assert_applied(&mut master, join(&[1])).num, join(&[1000]));
    assert_eq!(master.apply(late_join.clone()), Response::Changed(ConfigNum(2)));
    let latest = assert_applied(&mut master, leave(&[1000])).num;
    assert_eq!(master.apply(late_join), Response::Refused(Refusal::Outdated(latest)));
}

#[test]
fn invalid_change_creates_no_configuration() {
    let mut master = ShardMaster::new(Scheme::HashTag, 10);
    assert_applied(&mut master, join(&[1, 2]));

    assert_refused(&mut master, join(&[2]), Refusal::GroupExists(Gid(2)));
    assert_refused(&mut master, join(&[3, 2]), Refusal::GroupExists(Gid(2)));
    assert_refused(&mut master, join(&[0]), Refusal::InvalidGroup(Gid(0)));
    assert_refused(&mut master, join(&[]), Refusal::InvalidGroupCount);
    let too_many: Vec<u32> = (3..).take(shardmaster::limits::MAX_GROUPS_PER_CHANGE + 1).collect();
    assert_refused(&mut master, join(&too_many), Refusal::InvalidGroupCount);

    assert_refused(&mut master, leave(&[3]), Refusal::NoSuchGroup(Gid(3)));
    assert_refused(&mut master, leave(&[1, 3]), Refusal::NoSuchGroup(Gid(3)));
    assert_refused(&mut master, leave(&[]), Refusal::InvalidGroupCount);

    let owner = master.latest().owner(ShardId(0));
    assert_refused(
        &mut master,
        Change::Move(ShardId(0), owner),
        Refusal::AlreadyOwned(ShardId(0), owner),
    );
    assert_refused(&mut master, Change::Move(ShardId(0), Gid(9)), Refusal::NoSuchGroup(Gid(9)));
    assert_refused(&mut master, Change::Move(ShardId(0), Gid(0)), Refusal::NoSuchGroup(Gid(0)));
    assert_refused(
        &mut master,
        Change::Move(ShardId(10), Gid(1)),
        Refusal::NoSuchShard(ShardId(10)),
    );

    let no_members = Change::Join(BTreeMap::from([(Gid(3), group(GroupMembers::new()))]));
    assert_refused(&mut master, no_members, Refusal::InvalidGroup(Gid(3)));
}

#[test]
fn given_owners_replace_only_the_balancing_of_the_first_join() {
    let Change::Join(groups) = join(&[1, 2]) else { panic!("expected Join") };
    let start = |owners: &[Gid]| ShardMaster::with_owners(Scheme::HashTag, groups.clone(), owners);
    let owners = |map: &ShardMap| map.assignments.iter().map(|shard| shard.gid).collect::<Vec<_>>();
    let mut joined = ShardMaster::new(Scheme::HashTag, 4);
    let balanced = owners(&assert_applied(&mut joined, join(&[1, 2])));
    assert_eq!(start(&balanced), Ok(joined));
    assert_eq!(owners(start(&[Gid(2); 3]).expect("valid owners").latest()), [Gid(2); 3]);
    assert_eq!(start(&[Gid(3)]), Err(Refusal::NoSuchGroup(Gid(3))));
    assert_eq!(start(&[]), Err(Refusal::InvalidShardCount));
}

#[test]
fn configuration_records_previous_owners() {
    let mut master = ShardMaster::new(Scheme::HashTag, 4);
    let first = assert_applied(&mut master, join(&[1]));
    assert!(
        first
            .assignments
            .iter()
            .all(|assignment| assignment.gid == Gid(1) && !assignment.previous_owner.is_some())
    );

    let moved = assert_applied(&mut master, join(&[2]));
    let reassigned: Vec<_> =
        moved.assignments.iter().filter(|assignment| assignment.gid == Gid(2)).collect();
    assert_eq!(reassigned.len(), 2);
    assert!(
        reassigned
            .iter()
            .all(|assignment| assignment.previous_owner == Gid(1)
                && assignment.since == ConfigNum(2))
    );

    // When all groups leave, they keep draining, and each shard remembers its last owner.
    let no_groups = assert_applied(&mut master, leave(&[1, 2]));
    assert!(
        no_groups.groups.is_empty()
            && no_groups.assignments.iter().all(|assignment| !assignment.gid.is_some())
    );
    assert_eq!(no_groups.removed.keys().collect::<Vec<_>>(), [&Gid(1), &Gid(2)]);

    let with_group_3 = assert_applied(&mut master, join(&[3]));
    assert!(
        with_group_3
            .assignments
            .iter()
            .all(|assignment| assignment.gid == Gid(3) && assignment.previous_owner.is_some())
    );
    assert_eq!(with_group_3.members(Gid(1)), Some(&members(1)));

    // Once the current groups have installed their shards, the next change drops groups 1 and 2.
    assert_eq!(assert_applied(&mut master, join(&[4])).removed.len(), 2);
    report(&mut master, 3, 5, &[]);
    report(&mut master, 4, 5, &[]);
    assert!(assert_applied(&mut master, join(&[5])).removed.is_empty());
}

fn poll(master: &ShardMaster, gid: u32, current: u64) -> QueryResult {
    let gid = Gid(gid);
    let current = ConfigNum(current);
    master.query(Query::NextConfig { gid, current, identity: IDENTITY, membership: 0 })
}

/// Returns the number of the configuration that group `gid` must adopt after `current`.
#[track_caller]
fn next_config(master: &ShardMaster, gid: u32, current: u64) -> Option<u64> {
    match poll(master, gid, current) {
        QueryResult::NextConfig(map, _) => map.map(|map| map.num.0),
        other => panic!("group {gid} has lost no state, but gets {other:?}"),
    }
}

fn is_installed(master: &ShardMaster, num: u64) -> bool {
    let QueryResult::Overview(overview) = master.query(Query::Overview) else {
        panic!("expected Overview")
    };
    overview.is_installed(ConfigNum(num))
}

#[test]
fn group_receives_each_configuration_since_joining() {
    let mut master = ShardMaster::new(Scheme::HashTag, 4);
    assert_applied(&mut master, join(&[1]));
    assert_applied(&mut master, join(&[2]));
    assert_eq!(
        [next_config(&master, 1, 0), next_config(&master, 1, 1), next_config(&master, 1, 2)],
        [Some(1), Some(2), None]
    );
    assert_eq!([next_config(&master, 2, 0), next_config(&master, 3, 0)], [Some(2), None]);

    // A draining group continues where it was, even if it rejoins.
    assert_applied(&mut master, leave(&[1]));
    assert_eq!([next_config(&master, 1, 0), next_config(&master, 1, 2)], [Some(1), Some(3)]);
    assert_applied(&mut master, join(&[1]));
    assert_eq!([next_config(&master, 1, 0), next_config(&master, 1, 2)], [Some(1), Some(3)]);

    // A group that rejoins after it has drained starts over as a new group.
    report(&mut master, 1, 4, &[]);
    report(&mut master, 2, 4, &[]);
    assert_applied(&mut master, leave(&[1]));
    report(&mut master, 2, 5, &[]);
    assert!(assert_applied(&mut master, join(&[3])).removed.is_empty());
    assert_applied(&mut master, join(&[1]));
    assert_eq!([next_config(&master, 1, 0), next_config(&master, 1, 4)], [Some(7), Some(7)]);
    assert!(!is_installed(&master, 7), "progress from before the rejoin does not count");
}

#[test]
fn group_with_only_copy_keeps_draining() {
    let mut master = ShardMaster::new(Scheme::HashTag, 1);
    assert_applied(&mut master, join(&[1]));
    report(&mut master, 1, 1, &[]);
    assert!(is_installed(&master, 1));

    // No group remains to take the shard.
    assert_applied(&mut master, leave(&[1]));
    report(&mut master, 1, 2, &[]);
    assert!(!is_installed(&master, 2));

    // Group 2 leaves before it has the shard. Both groups 1 and 2 are draining, because either may
    // turn out to be the one that hands the shard to group 3.
    assert_applied(&mut master, join(&[2]));
    assert!(!is_installed(&master, 2), "group 2 has not fetched the shard yet");
    assert_applied(&mut master, join(&[3]));
    assert_applied(&mut master, leave(&[2]));
    report(&mut master, 3, 4, &[]);
    assert!(
        !is_installed(&master, 3) && !is_installed(&master, 4),
        "group 2 still lacks the shard"
    );

    assert_applied(&mut master, join(&[4]));
    assert!(master.latest().removed.contains_key(&Gid(1)), "group 1 is still draining");
    report(&mut master, 2, 5, &[]);
    report(&mut master, 3, 6, &[]);
    report(&mut master, 4, 6, &[]);
    assert!(is_installed(&master, 3) && is_installed(&master, 6));
}

/// A node id cannot have two addresses, and a draining group cannot rejoin with different nodes.
#[test]
fn join_with_conflicting_nodes_is_refused() {
    let mut master = ShardMaster::new(Scheme::HashTag, 10);
    assert_applied(&mut master, join(&[1, 2]));
    for gid in 1..=2 {
        report(&mut master, gid, 1, &[]);
    }
    let (node, _) = members(1).pop_first().expect("the group has members");
    let join_with = |gid: u32, members: GroupMembers| {
        Change::Join(BTreeMap::from([(Gid(gid), group(members))]))
    };
    let duplicate = GroupMembers::from([(node, "another:1".to_owned())]);
    assert_refused(&mut master, join_with(3, duplicate), Refusal::DuplicateNodeId(node));
    assert_applied(&mut master, leave(&[1]));
    assert_refused(&mut master, join_with(1, members(7)), Refusal::MembersChanged(Gid(1)));
    report(&mut master, 2, 2, &[]);
    assert_applied(&mut master, join_with(1, members(7)));
}

/// A group whose disks were replaced would otherwise serve its shards as empty.
#[test]
fn group_that_lost_state_gets_no_configuration() {
    let mut master = ShardMaster::new(Scheme::HashTag, 10);
    assert_applied(&mut master, join(&[1]));
    assert_eq!(next_config(&master, 1, 0), Some(1));
    report(&mut master, 1, 1, &[]);
    assert_applied(&mut master, join(&[2]));
    assert_eq!(next_config(&master, 1, 1), Some(2));
    assert!(poll(&master, 1, 0) == QueryResult::Outdated(ConfigNum(1)), "group 1 had installed 1");
    // A report from before a group has joined proves nothing.
    report(&mut master, 2, 1, &[]);
    assert_eq!(next_config(&master, 2, 0), Some(2));
    let latest = assert_applied(&mut master, Change::DeclareLost(Gid(1))).num;
    assert!(poll(&master, 1, 1) == QueryResult::Outdated(latest), "group 1 was declared lost");
}

/// The shard's new owner leaves and rejoins without ever fetching the shard.
#[test]
fn rejoining_does_not_complete_pending_migration() {
    let mut master = ShardMaster::new(Scheme::HashTag, 1);
    assert_applied(&mut master, join(&[1, 2, 3]));
    let owner = master.latest().owner(ShardId(0)).0;
    for gid in 1..=3 {
        report(&mut master, gid, 1, &[]);
    }
    assert_applied(&mut master, leave(&[owner]));
    let left_at = master.latest().num.0;
    let successor = master.latest().owner(ShardId(0)).0;
    let others = (1..=3).filter(|gid| ![owner, successor].contains(gid));
    for gid in others {
        report(&mut master, gid, left_at, &[]);
    }
    assert_applied(&mut master, leave(&[successor]));
    assert_applied(&mut master, join(&[successor]));
    assert!(!is_installed(&master, left_at), "only the original owner has the shard");
}

/// Moves shard 0 between the groups 1 and 2 until configuration `num` exists.
fn move_until(master: &mut ShardMaster, num: usize) {
    while master.latest().num.0 < num as u64 {
        let to = if master.latest().owner(ShardId(0)) == Gid(1) { Gid(2) } else { Gid(1) };
        assert_applied(master, Change::Move(ShardId(0), to));
    }
}

#[test]
fn old_configuration_is_dropped_once_no_group_needs_it() {
    let mut master = ShardMaster::new(Scheme::HashTag, 4);
    assert_applied(&mut master, join(&[3]));
    assert_applied(&mut master, join(&[1, 2]));
    assert_applied(&mut master, leave(&[3]));
    move_until(&mut master, MIN_RETAINED_CONFIGS + 9);
    assert_eq!(master.oldest(), ConfigNum(1), "group 3 drains, and needs its first configuration");

    for (gid, installed, oldest, reason) in [
        (2, 0, 1, "group 3 has not reported"),
        (3, 50, 2, "groups 1 and 2 need nothing from before they joined"),
        (1, 50, 2, "group 2 still needs its first configuration"),
        (2, 5, 5, "group 2 has installed configuration 5"),
        (2, 50, 10, "the latest 100 are retained"),
    ] {
        report(&mut master, gid, installed, &[]);
        assert_eq!(master.oldest(), ConfigNum(oldest), "the oldest configuration: {reason}");
    }

    assert_eq!(
        master.query(Query::Map(Some(ConfigNum(9)))),
        QueryResult::ConfigDiscarded(ConfigNum(10))
    );
}

#[test]
fn published_configurations_never_change() {
    let mut master = ShardMaster::new(Scheme::HashTag, 10);
    let mut history: BTreeMap<ConfigNum, ShardMap> = BTreeMap::new();
    for gid in 1..=6 {
        let map = assert_applied(&mut master, join(&[gid]));
        history.insert(map.num, map);
        for (num, map) in &history {
            assert_eq!(master.query(Query::Map(Some(*num))), QueryResult::Map(map.clone()));
        }
    }
    let latest = QueryResult::Map(master.latest().clone());
    for num in [None, Some(ConfigNum(6)), Some(ConfigNum(7)), Some(ConfigNum(u64::MAX))] {
        assert_eq!(master.query(Query::Map(num)), latest);
    }
}

#[test]
fn invalid_and_stale_reports_are_ignored() {
    let mut master = ShardMaster::new(Scheme::HashTag, 4);
    assert_applied(&mut master, join(&[1]));
    let before = master.clone();
    report(&mut master, 9, 1, &[(0, 7)]);
    simulator::assert_same!(master, before, "reports of an unknown group are ignored");
    report(&mut master, 1, 1, &[]);
    report(&mut master, 1, 0, &[]);
    let QueryResult::Overview(overview) = master.query(Query::Overview) else {
        panic!("expected Overview")
    };
    assert!(overview.is_installed(ConfigNum(1)), "progress never decreases");
    assert!(!overview.is_installed(ConfigNum(2)));
}

#[test]
fn full_history_refuses_changes_and_names_the_slowest_group() {
    let mut master = ShardMaster::new(Scheme::HashTag, 2);
    assert_applied(&mut master, join(&[1, 2]));
    move_until(&mut master, MAX_CONFIGS);
    let is_lowest =
        apply(&mut master, join(&[3])) == Response::Refused(Refusal::HistoryFull(Gid(1)));
    simulator::assert_choice(is_lowest, "the lowest id is named among equally slow groups");
    report(&mut master, 1, 2, &[]);
    assert_refused(&mut master, join(&[3]), Refusal::HistoryFull(Gid(2)));
    assert_applied(&mut master.clone(), leave(&[1]));
    for gid in 1..=2 {
        report(&mut master, gid, 5, &[]);
    }
    assert_applied(&mut master, join(&[3]));
}

#[test]
fn sharding_is_fixed_after_first_join() {
    let mut master = ShardMaster::new(Scheme::HashTag, 256);
    assert_refused(
        &mut master,
        Change::SetSharding { scheme: Scheme::FirstByte, shards: 0 },
        Refusal::InvalidShardCount,
    );
    let map =
        assert_applied(&mut master, Change::SetSharding { scheme: Scheme::FirstByte, shards: 10 });
    assert_eq!((map.assignments.len(), map.scheme), (10, Scheme::FirstByte));
    assert_applied(&mut master, join(&[1]));
    assert_refused(
        &mut master,
        Change::SetSharding { scheme: Scheme::HashTag, shards: 16 },
        Refusal::ShardingFixed,
    );
    assert_applied(&mut master, leave(&[1]));
    assert_refused(
        &mut master,
        Change::SetSharding { scheme: Scheme::HashTag, shards: 16 },
        Refusal::ShardingFixed,
    );
}

#[test]
fn draining_group_keeps_its_node_ids_and_identity() {
    let join_at = |gid, addr: &str, identity| {
        let members = GroupMembers::from([(NodeId(1), addr.to_owned())]);
        let identity = GroupIdentity(identity);
        Change::Join([(Gid(gid), JoiningGroup { members, identity })].into())
    };
    let mut master = ShardMaster::new(Scheme::HashTag, 1);
    assert_applied(&mut master, join_at(1, "old:1", 7));
    assert_applied(&mut master, leave(&[1]));
    assert_refused(&mut master, join_at(2, "new:1", 8), Refusal::DuplicateNodeId(NodeId(1)));
    assert_refused(&mut master, join_at(1, "old:1", 8), Refusal::MembersChanged(Gid(1)));
    assert_applied(&mut master, join_at(1, "new:1", 7));
}

#[test]
fn repeated_join_updates_only_addresses() {
    let join_at = |gids: &[u32], node, addr: &str, identity| {
        let members = GroupMembers::from([(NodeId(node), addr.to_owned())]);
        let group = JoiningGroup { members, identity: GroupIdentity(identity) };
        Change::Join(gids.iter().map(|gid| (Gid(*gid), group.clone())).collect())
    };

    let mut master = ShardMaster::new(Scheme::HashTag, 2);
    assert_applied(&mut master, join_at(&[1, 2], 1, "old:1", 7));
    assert_applied(&mut master, join_at(&[3], 3, "old:3", 9));

    // One group gets both shards, so that any balancing would show.
    let unbalance = Change::Move(ShardId(0), master.latest().owner(ShardId(1)));
    let mut expected = assert_applied(&mut master, unbalance);
    expected.num = expected.num.next();
    for group in expected.groups.values_mut().take(2) {
        group.members.insert(NodeId(1), "new:1".to_owned());
    }
    assert_eq!(assert_applied(&mut master, join_at(&[1, 2], 1, "new:1", 7)), expected);

    for (change, refusal) in [
        // Unchanged addresses, another identity, and another node id.
        (join_at(&[1, 2], 1, "new:1", 7), Refusal::GroupExists(Gid(1))),
        (join_at(&[1, 2], 1, "other:1", 8), Refusal::GroupExists(Gid(1))),
        (join_at(&[1, 2], 2, "other:1", 7), Refusal::GroupExists(Gid(1))),
        // Group 2 would keep the node's previous address.
        (join_at(&[1], 1, "other:1", 7), Refusal::DuplicateNodeId(NodeId(1))),
    ] {
        assert_refused(&mut master, change, refusal);
    }
}

/// Returns whether a server accepts the command without a session.
fn is_accepted(sender: Option<NodeId>, command: Command) -> bool {
    let caller = net::Caller {
        node: sender,
        role: net::Role::Node,
        version: paxosrsm::ClusterVersion::NEWEST,
    };
    let command = sessions::Command::Idempotent(command);
    sessions::Sessions::<ShardMaster>::validate_command(caller, &command).is_ok()
}

/// Without a session, a delayed `on` could undo a later `off`.
#[test]
fn switching_automatic_rebalancing_needs_a_session() {
    assert!(is_accepted(None, Command::Register { nonce: 0 }));
    assert!(!is_accepted(None, Command::SetAutoRebalance(true)));
}

#[test]
fn only_nodes_may_report() {
    let report = GroupReport {
        gid: Gid(1),
        members: Default::default(),
        adopted: ConfigNum(1),
        installed: ConfigNum(1),
        expired: Default::default(),
        load: Vec::new(),
    };
    assert!(is_accepted(Some(NodeId(11)), Command::Report(report.clone())));
    assert!(!is_accepted(None, Command::Report(report)));
}

#[test]
fn last_group_leaves_only_if_that_is_allowed() {
    let mut master = ShardMaster::new(Scheme::HashTag, 4);
    assert_applied(&mut master, join(&[1, 2]));
    assert_applied(&mut master, Change::Leave { gids: [Gid(1)].into(), allow_empty: false });

    let last_leaves = Change::Leave { gids: [Gid(2)].into(), allow_empty: false };
    assert_refused(&mut master, last_leaves, Refusal::LastGroup);

    let last_leaves = Change::Leave { gids: [Gid(2)].into(), allow_empty: true };
    assert!(assert_applied(&mut master, last_leaves).groups.is_empty());
}

#[test]
fn report_of_missing_configuration_stops_all_changes() {
    // The copy does not know group 9.
    for gid in [1, 9] {
        let mut master = ShardMaster::new(Scheme::HashTag, 4);
        assert_applied(&mut master, join(&[1]));

        // The group still waits for a shard of configuration 2.
        master.apply(Command::Report(GroupReport {
            gid: Gid(gid),
            members: shardmaster::Members::default(),
            adopted: ConfigNum(2),
            installed: ConfigNum(1),
            expired: shardmaster::ExpiredClients::default(),
            load: Vec::new(),
        }));

        for change in [join(&[2]), leave(&[1]), Change::Rebalance] {
            assert_refused(&mut master, change, Refusal::OldCopy(Gid(gid), ConfigNum(2)));
        }
    }
}

#[test]
fn configuration_that_does_not_exist_is_not_installed() {
    let master = ShardMaster::new(Scheme::HashTag, 4);
    let QueryResult::Overview(overview) = master.query(Query::Overview) else {
        panic!("expected Overview")
    };
    assert!(overview.is_installed(ConfigNum(0)) && !overview.is_installed(ConfigNum(1)));
    // The old owner of a shard would drop what may be its only copy.
    let new_owner = Query::Installed(vec![(Gid(2), ConfigNum(1))]);
    assert_eq!(master.query(new_owner), QueryResult::Installed(vec![false]));
}
