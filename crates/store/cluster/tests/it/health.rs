//! The verdicts on a group and on a sharded store.

use cluster::{
    health::{self, GroupStatus, NoReply, Report, ShardCounts, check_stop},
    registry::{GroupId, Registry},
    tolerance::Links,
};
use paxos::{Member, Membership, PeerHealth};
use paxosrsm::{
    consensus::Role,
    memory::{MemoryUse, Overhead},
    message::NodeStatus,
};
use protocol::{DiskHealth, DiskId, Gid, NodeId};

/// Builds a group with one letter for each member. Node 1 is the leader, unless it is down, and
/// remembers all others as caught up.
///
/// `u` is up, `d` is down, `s` is silent, `?` answers only the leader, and `c` is cut off from the
/// leader. `h` has a hung disk, `t` one that has just stalled, `z` a slow one, `f` a full one, `w` a wiped
/// one, and `x` a different state. `l` is a learner, and `b` is far behind.
fn group(gid: u32, letters: &str) -> GroupStatus {
    let members: Vec<_> = (1..).map(NodeId).zip(letters.chars()).collect();
    let member = |node: NodeId| Member::new(DiskId(node.0.into()), format!("host:{}", node.0));
    let with_letter = |is_selected: fn(char) -> bool| {
        let nodes = members.iter().filter(move |(_, letter)| is_selected(*letter));
        nodes.map(|(node, _)| (*node, member(*node))).collect()
    };
    let voters = with_letter(|letter| letter != 'l');
    let learners = with_letter(|letter| letter == 'l');
    let membership = Membership { learners, ..Membership::founded(voters) };

    let peers = members[1..].iter().map(|&(node, letter)| {
        let last_contact = Some(std::time::Duration::ZERO);
        let lag = (!"ds".contains(letter)).then_some(if letter == 'b' { 1000 } else { 0 });
        PeerHealth {
            node,
            last_contact,
            lag,
            is_disk_stalled: letter == 't',
            ..PeerHealth::default()
        }
    });
    let nodes = members.iter().map(|&(node, letter)| {
        let mut status = NodeStatus::default();
        let replica = &mut status.replica;
        replica.me = node;
        replica.disk = match letter {
            'h' => DiskHealth::Hung,
            'z' | 't' => DiskHealth::Stalled,
            _ => DiskHealth::Fast,
        };
        replica.is_full = letter == 'f';
        replica.applied_hash = u64::from(letter == 'x');
        let consensus = &mut replica.consensus;
        consensus.membership = (letter != 'w').then(|| membership.clone().into());
        consensus.member = Some(member(if letter == 'w' { NodeId(99) } else { node }));
        consensus.leader = (letter != 'c').then_some(NodeId(1));
        if node.0 == 1 {
            consensus.role = Role::Leader;
            consensus.peers = peers.clone().collect();
        }
        let no_reply = NoReply { cause: "no reply".to_owned(), is_port_closed: letter != 's' };
        (node, if "ds?".contains(letter) { Err(no_reply) } else { Ok(status) })
    });
    let can_read = !letters.starts_with(['d', 's']);
    GroupStatus { gid: Gid(gid), can_read, ..GroupStatus::of_replies(nodes.collect()) }
}

#[test]
fn leaders_memory_of_a_log_counts_only_if_the_member_still_has_its_disk() {
    for (letters, behind) in [("uuu", Some(0)), ("uuw", None), ("uu?", None)] {
        let health = group(0, letters).member_health(NodeId(3));
        assert_eq!((health.behind, health.committed), (behind, behind), "{letters}");
    }
}

#[test]
fn group_is_judged_against_all_voters() {
    for (letters, start, end) in [
        ("uuu", "healthy: node 1 leads, 3 of 3", "1 more can fail"),
        ("uuuud", "healthy: node 1 leads, 4 of 5", "1 more can fail"),
        ("u", "degraded", "one more failure stops it"),
        ("uud", "degraded", "one more failure stops it"),
        ("uuc", "degraded", "node 3 has no contact with the leader"),
        ("udc", "degraded", "node 3 has no contact with the leader"),
        ("uub", "degraded", "node 3 is catching up"),
        ("uuh", "degraded", "the disk of node 3 hangs"),
        ("zzz", "healthy: node 1 leads, 3 of 3", "the disk of node 3 is slow"),
        ("uut", "degraded: node 1 leads, 3 of 3", "the disk of node 3 is slow"),
        ("udz", "degraded: node 1 leads, 2 of 3", "the disk of node 3 is slow"),
        ("udh", "not serving: no majority", "the disk of node 3 hangs"),
        ("fuu", "alarm: node 1 is out of space", ""),
        ("uuf", "alarm: node 3 is out of space", ""),
        ("uux", "alarm: nodes 1 and 3 have different states", ""),
        ("u??", "degraded: node 1 leads, 1 of 3", "node 3 is not reached"),
        ("sss", "not serving: no leader that answers", "node 3 is not reached"),
        ("sdu", "not serving: no leader that answers", "node 2 is not reached"),
        ("uuw", "degraded", "node 3 has lost its disk, and cannot vote again"),
        ("udw", "not serving: no majority", "cannot vote again"),
        ("uudl", "degraded: node 1 leads, 2 of 3", "node 4 is a learner"),
        ("uddll", "not serving: no majority", "node 5 is a learner"),
        ("udd", "not serving: no majority", "1 of 3 nodes up"),
        ("duu", "not serving: no leader", "node 1 is not reached"),
    ] {
        let sentence = group(0, letters).health().to_string();
        assert!(sentence.starts_with(start) && sentence.ends_with(end), "{letters}: {sentence}");
    }
}

#[test]
fn replica_is_ready_only_if_it_votes_under_a_leader_that_has_replied() {
    for (letters, may_stay_learner, obstacle) in [
        ("uuu", false, None),
        ("uul", true, None),
        ("uull", true, Some("the replica does not vote yet")),
        ("uul", false, Some("the replica does not vote yet")),
        ("uub", false, Some("the replica has not caught up")),
        ("uuc", false, Some("the replica reaches no leader")),
        ("duu", false, Some("the replica reaches no leader")),
        ("zzz", false, None),
        ("uuh", false, Some("the disk hangs")),
    ] {
        assert_eq!(group(0, letters).obstacle(NodeId(3), may_stay_learner), obstacle, "{letters}");
    }
}

/// Returns whether node 2 of `group` is safe to stop.
fn is_safe(group: GroupStatus) -> bool {
    let groups = vec![(Some(GroupId::Locks), group)];
    let report = Report { groups, ..Report::unreachable("") };
    check_stop(&Registry::default(), &report, NodeId(2)).is_ok()
}

#[test]
fn node_is_safe_to_stop_if_the_other_voters_that_have_caught_up_are_a_majority() {
    for letters in ["uuu", "zzz", "fff", "uff", "ufu", "udu", "ulud", "uuuud", "uuubu"] {
        assert!(is_safe(group(0, letters)), "{letters}");
    }
    for letters in [
        "uu", "uut", "uuf", "uud", "uus", "uu?", "uub", "uuc", "uuh", "uuw", "uudl", "uuudb",
        "duuuu",
    ] {
        assert!(!is_safe(group(0, letters)), "{letters}");
    }
    // The leader still remembers node 3 as caught up.
    let mut returned = group(0, "uuu");
    let (_, reply) = &mut returned.nodes[0];
    let leader = &mut reply.as_mut().unwrap().replica;
    leader.consensus.committed.0 = 1000;
    leader.applied.0 = 1000;
    assert!(!is_safe(returned));
    assert!(check_stop(&Registry::default(), &Report::unreachable(""), NodeId(2)).is_err());
}

#[test]
fn leader_whose_disk_has_stalled_counts_only_if_all_disks_are_slow() {
    for (letters, is_expected) in [("tuu", false), ("tuz", false), ("tzz", true)] {
        assert_eq!(is_safe(group(0, letters)), is_expected, "{letters}");
    }
}

#[test]
fn node_that_may_be_needed_for_a_majority_with_room_is_not_safe_to_stop() {
    for (letters, is_expected) in [("ubf", false), ("u?f", false), ("udf", true)] {
        assert_eq!(is_safe(group(0, letters)), is_expected, "{letters}");
    }
}

#[test]
fn only_voters_that_reach_each_other_count_toward_what_a_group_survives() {
    for (letters, cuts, margin) in [
        ("uuu", &[][..], "1 more can fail"),
        ("uuu", &[(2, 3)], "one more failure stops it"),
        ("uuuuu", &[(2, 3)], "1 more can fail"),
        ("uuuuu", &[(2, 3), (2, 4), (5, 2)], "1 more can fail"),
        ("uuuuu", &[(2, 3), (4, 5)], "one more failure stops it"),
    ] {
        let ids = 1..=letters.len() as u16;
        let reached = |from| ids.clone().filter(move |to| !cuts.contains(&(from, *to))).map(NodeId);
        let links =
            Links(ids.clone().map(|from| (NodeId(from), reached(from).collect())).collect());
        let sentence = GroupStatus { links: Some(links), ..group(0, letters) }.health().to_string();
        assert!(sentence.ends_with(margin), "{letters} {cuts:?}: {sentence}");
    }
}

#[test]
fn dead_group_stops_store_only_if_shards_are_unserved() {
    let groups = [group(0, "uuu"), group(1, "uuu"), group(2, "ddd")];
    for (unserved, state) in [(0, "degraded"), (1, "not serving")] {
        let counts = ShardCounts { unserved, ..ShardCounts::default() };
        let sentence = health::of_sharded(&groups, counts).to_string();
        assert!(sentence.starts_with(&format!("{state}: group 2 has no majority")), "{sentence}");
    }
}

#[test]
fn memory_of_a_full_node_is_explained_once_a_quarter_of_the_reserve_is_not_keys() {
    let describe = |session_bytes| {
        health::describe_overhead(MemoryUse {
            overhead: Overhead { session_bytes, ..Overhead::default() },
            data_bytes: 128 << 20,
            data_limit_bytes: 128 << 20,
            ..MemoryUse::default()
        })
    };
    assert_eq!(describe(4 << 20), None);
    assert!(describe(5 << 20).is_some_and(|text| text.contains("5.0 MiB are sessions")));
}

#[test]
fn memory_is_explained_only_if_much_of_it_is_not_keys() {
    let describe = |session_bytes, pending_bytes, cache_bytes| {
        let overhead = Overhead { session_bytes, pending_bytes, cache_bytes };
        let memory = MemoryUse { overhead, data_limit_bytes: 100 << 20, ..MemoryUse::default() };
        health::describe_overhead(memory)
    };
    assert_eq!(describe(5 << 20, 1 << 20, 4 << 20), None);
    let text = describe(20 << 20, 60 << 20, 1 << 20).expect("a description");
    assert!(text.starts_with("of its data, 60.0 MiB are locks, prepared transactions"), "{text}");
    assert!(text.contains("20.0 MiB are sessions") && !text.contains("watches"), "{text}");
}
