//! The planner's rules, one situation at a time.

use std::assert_matches;

use cluster::{
    overview::{Contacts, MAX_SILENCE},
    planner::{FORM_AFTER, RemovalRefusal, Severity, Step, findings, plan},
    registry::{Change, FIRST_SET, GroupId},
    room::{Resource, Shortage},
};
use paxos::MembershipChange;
use paxosrsm::memory::MemoryUse;
use protocol::{Gid, NodeId};

use crate::model::{DOWN_AFTER, Model, QUOTA_BYTES, ROUND, entry};

const GROUP_1: GroupId = GroupId::Shards(FIRST_SET);
const GROUP_2: GroupId = GroupId::Shards(Gid(2));

/// Settles, and returns the steps that concern `group` or the registry's nodes, as the log has them.
fn story(model: &mut Model, group: GroupId) -> Vec<String> {
    let others: Vec<_> = GroupId::of_set(FIRST_SET)
        .filter(|other| *other != group)
        .map(|other| format!("{other}:"))
        .collect();
    let steps = model.settle().into_iter().map(|step| step.to_string());
    steps.filter(|step| !others.iter().any(|other| step.starts_with(other))).collect()
}

#[track_caller]
fn assert_finding(model: &mut Model, severity: Severity, text: &str) {
    let found: Vec<_> = findings(&model.observe())
        .into_iter()
        .map(|finding| (finding.severity, finding.text))
        .collect();
    assert_matches!(&found[..], [(s, t)] if *s == severity && t.contains(text));
}

#[test]
fn two_nodes_are_a_voter_and_a_learner() {
    let mut model = Model::settled(3, "-");
    model.join("");
    assert_finding(&mut model, Severity::InProgress, "group 1 is getting another node");
    assert_eq!(
        story(&mut model, GROUP_1),
        ["assigned node 2 to group 1", "group 1: added node 2 as a learner"]
    );
    assert_eq!(findings(&model.observe()), []);
    model.join("");
    model.settle();
    for group in GroupId::of_set(FIRST_SET) {
        assert_eq!(model.voters(group), [1, 2, 3]);
    }
}

#[test]
fn store_gets_its_first_group_only_with_all_voters() {
    let mut model = Model::founded(3, "---");
    model.down.insert(NodeId(3));
    model.settle();
    assert!(model.shards.joined.is_empty());
    model.down.clear();
    model.settle();
    assert!(model.shards.joined.contains_key(&FIRST_SET));
}

#[test]
fn three_spares_form_a_group_after_ten_seconds() {
    let mut model = Model::settled(3, "-----");
    model.join("");
    assert_eq!(model.run(FORM_AFTER), []);
    model.settle();
    assert_eq!(model.voters(GROUP_2), [4, 5, 6]);
    assert!(model.shards.joined.contains_key(&Gid(2)));
}

#[test]
fn spare_is_kept_back_for_a_silent_node() {
    let mut model = Model::settled(3, "-----");
    model.down.insert(NodeId(2));
    model.join("");
    model.settle();
    assert_eq!((model.voters(GROUP_1), model.registry.sets.len()), (vec![1, 3, 4], 1));
}

#[test]
fn new_set_waits_for_its_node_until_there_is_another() {
    let mut model = Model::settled(3, "---");
    let spares = [(); 3].map(|()| model.join(""));
    model.run(FORM_AFTER + ROUND);
    model.down.insert(spares[2]);
    model.settle();
    assert!(model.registry.dropped.is_empty() && model.shards.joined.len() == 1);
    assert_finding(&mut model, Severity::Remark, "the new group 2 waits, because node 6 is down");
    model.join("");
    model.settle();
    assert_eq!(model.voters(GroupId::Shards(Gid(3))), [4, 5, 7]);
}

#[test]
fn new_set_that_waits_gives_its_nodes_to_a_repair() {
    let mut model = Model::settled(3, "---");
    let spares = [(); 3].map(|()| model.join(""));
    model.run(FORM_AFTER + ROUND);
    model.down.extend([spares[2], NodeId(3)]);
    model.settle();
    assert_eq!(model.voters(GROUP_1), [1, 2, 4]);
}

#[test]
fn node_that_works_now_and_then_is_replaced() {
    let mut model = Model::settled(3, "----");
    for _ in 0..DOWN_AFTER.as_secs() {
        model.down.insert(NodeId(2));
        model.run(3 * ROUND);
        model.down.clear();
        model.run(ROUND);
    }
    assert_eq!(model.voters(GROUP_1), [1, 3, 4]);
}

#[test]
fn outages_far_apart_do_not_add_up() {
    let mut model = Model::settled(3, "----");
    for _ in 0..3 {
        model.down.insert(NodeId(2));
        assert_eq!(model.run(DOWN_AFTER - ROUND), []);
        model.down.clear();
        assert_eq!(model.run(2 * DOWN_AFTER), []);
    }
}

#[test]
fn spare_replaces_a_node_that_stays_down() {
    let mut model = Model::settled(3, "----");
    model.down.insert(NodeId(2));
    assert_eq!(model.run(DOWN_AFTER - 2 * ROUND), []);
    assert_finding(&mut model, Severity::Waiting, "node 2 is down, and a spare replaces it in 1s");
    let expected = [
        "chose node 4 to replace node 2",
        "group 1: added node 4 as a learner",
        "group 1: removed node 2",
        "retired node 2",
        "group 1: promoted node 4",
    ];
    assert_eq!(story(&mut model, GROUP_1), expected);
}

#[test]
fn silent_node_stays_without_a_spare() {
    let mut model = Model::settled(3, "---");
    model.down.insert(NodeId(2));
    assert_eq!(model.settle(), []);
    assert_finding(&mut model, Severity::Blocked, "node 2 is down: start it again, or add a node");
}

#[test]
fn new_leader_counts_silence_from_its_election() {
    let mut model = Model::settled(3, "----");
    model.down.insert(NodeId(2));
    assert_eq!(model.run(DOWN_AFTER - ROUND), []);
    model.contacts = Contacts::new(DOWN_AFTER);
    assert_eq!(model.run(DOWN_AFTER), []);
    assert_ne!(model.run(ROUND), []);
}

#[test]
fn empty_disk_replaces_its_predecessor_at_once() {
    let mut model = Model::settled(3, "---");
    model.wipe(NodeId(2));
    model.run(MAX_SILENCE + 4 * ROUND);
    assert_eq!(model.voters(GROUP_1), [1, 3, 4]);
}

#[test]
fn nothing_is_removed_without_a_majority() {
    let mut model = Model::settled(3, "--------");
    model.down.extend([NodeId(4), NodeId(5)]);
    assert_eq!(model.settle(), []);
    assert_finding(&mut model, Severity::Blocked, "group 2 has no majority: start nodes 4, 5");
    assert_eq!(model.remove(NodeId(4)), Err(RemovalRefusal::NoMajority(Gid(2))));
}

#[test]
fn recovered_group_gets_new_nodes() {
    let mut model = Model::settled(3, "--------");
    model.down.extend([NodeId(4), NodeId(5)]);
    model.groups.insert(GROUP_2, model.groups[&GROUP_2].forced(NodeId(6)).into());
    model.run(DOWN_AFTER / 2);
    assert_eq!(model.voters(GROUP_2), [6, 7, 8]);
    assert_eq!(model.registry.displaced, [NodeId(4), NodeId(5)].into());
}

#[test]
fn removal_promotes_the_spare_before_it_removes_a_live_node() {
    let mut model = Model::settled(3, "----");
    model.remove(NodeId(1)).unwrap();
    let expected = [
        "group 1: added node 4 as a learner",
        "group 1: promoted node 4",
        "group 1: removed node 1",
        "retired node 1",
    ];
    assert_eq!(story(&mut model, GROUP_1), expected);
    assert_eq!(model.remove(NodeId(1)), Ok(()), "a repeat succeeds");
    assert_eq!(model.remove(NodeId(9)), Err(RemovalRefusal::NoSuchNode(NodeId(9))));
}

#[test]
fn removal_without_a_spare_dissolves_a_group_but_never_the_first() {
    for (node, voters, spares) in [(5, [1, 2, 3], [4, 6]), (2, [1, 3, 4], [5, 6])] {
        let mut model = Model::settled(3, "------");
        model.remove(NodeId(node)).unwrap();
        model.settle();
        assert_eq!(model.voters(GROUP_1), voters);
        assert_eq!(model.observe().spares().collect::<Vec<_>>(), spares.map(NodeId));
        assert!(model.registry.retired.contains(&NodeId(node)));
    }
}

#[test]
fn removal_that_could_not_finish_is_refused() {
    let mut model = Model::settled(3, "----");
    model.remove(NodeId(1)).unwrap();
    assert_eq!(model.remove(NodeId(2)), Err(RemovalRefusal::NoSpare(NodeId(2))));
    model.settle();
    assert_eq!(model.remove(NodeId(2)), Err(RemovalRefusal::NoSpare(NodeId(2))));
}

#[test]
fn three_removals_at_once_share_one_draining_group() {
    let mut model = Model::settled(3, "------");
    for node in [1, 2, 4] {
        model.remove(NodeId(node)).unwrap();
    }
    assert_eq!(model.remove(NodeId(5)), Err(RemovalRefusal::NoSpare(NodeId(5))));
    model.settle();
    assert_eq!(model.voters(GROUP_1), [3, 5, 6]);
}

#[test]
fn either_of_two_nodes_can_be_removed() {
    for (node, other) in [(1, 2), (2, 1)] {
        let mut model = Model::settled(3, "--");
        model.remove(NodeId(node)).unwrap();
        model.settle();
        assert_eq!((model.voters(GROUP_1), model.registry.nodes.len()), (vec![other], 1));
    }
}

#[test]
fn sets_span_the_zones_but_repair_does_not_wait_for_one() {
    let mut model = Model::settled(3, "aabbcc");
    assert_eq!((model.voters(GROUP_1), model.voters(GROUP_2)), (vec![1, 3, 5], vec![2, 4, 6]));
    let [_, same_zone] = ["a", "b"].map(|zone| model.join(zone));
    model.down.insert(NodeId(3));
    model.settle();
    assert_eq!(model.registry.set_of(same_zone), Some(FIRST_SET));
    model.down.insert(NodeId(5));
    model.settle();
    assert_finding(&mut model, Severity::Remark, "group 1 does not survive the loss of zone a");
}

#[test]
fn groups_learn_a_new_address() {
    let mut model = Model::settled(3, "---");
    model.change(Change::Move { node: NodeId(2), address: "new:1".into(), zone: String::new() });
    assert_eq!(story(&mut model, GROUP_1), ["group 1: moved node 2 to new:1"]);
}

/// Node 2 restarts at the address of node 1, whose machine returns empty at that of node 2.
#[test]
fn repair_gets_past_addresses_that_have_changed_hands() {
    for is_move_first in [true, false] {
        let mut model = Model::settled(3, "---");
        let [first, second] =
            [1, 2].map(|node| model.registry.nodes[&NodeId(node)].address.clone());
        let mut changes = [
            Change::Move { node: NodeId(2), address: first, zone: String::new() },
            Change::Register(entry(99, &second, "")),
        ];
        if !is_move_first {
            changes.reverse();
        }
        model.down.insert(NodeId(1));
        for change in changes {
            model.change(change);
        }
        model.join("");
        model.settle();
        assert_eq!(findings(&model.observe()), [], "{:?}", model.groups[&GROUP_1]);
    }
}

/// The leader would refuse to take the address of a member that its majority needs.
#[test]
fn unreached_member_gives_its_address_up_when_three_have_rotated() {
    let mut model = Model::settled(3, "---");
    let before = model.registry.nodes.clone();
    for (node, next) in [(1, 2), (2, 3), (3, 1)] {
        let address = before[&NodeId(next)].address.clone();
        model.change(Change::Move { node: NodeId(node), address, zone: String::new() });
    }
    for index in 0..2 {
        let mut view = model.observe();
        let leader = view.groups.get_mut(&GROUP_1).unwrap().leader.as_mut().unwrap();
        leader.peers[index].lag = None;
        let unreached = leader.peers[index].node;
        let change = plan(&view).into_iter().find_map(|step| match step {
            Step::Members { group: GROUP_1, change, .. } => Some(change),
            _ => None,
        });
        assert_eq!(change, Some(MembershipChange::Move { node: unreached, addr: String::new() }));
    }
}

#[test]
fn swap_does_not_wait_for_a_move_to_the_address_of_a_dead_member() {
    let mut model = Model::settled(5, "-----");
    let before = model.registry.nodes.clone();
    model.down.insert(NodeId(4));
    for (node, other) in [(1, 4), (2, 3), (3, 2)] {
        let address = before[&NodeId(other)].address.clone();
        model.change(Change::Move { node: NodeId(node), address, zone: String::new() });
    }
    model.run(4 * ROUND);
    let view = model.observe();
    let member = view.leader(GROUP_1).unwrap().membership.member(NodeId(2)).unwrap();
    assert_eq!(member.address, before[&NodeId(3)].address);
}

#[test]
fn nodes_of_a_lost_group_are_retired_before_it_is_dropped() {
    let mut model = Model::settled(3, "------");
    model.down.extend([4, 5].map(NodeId));
    let empty = model.wipe(NodeId(5));
    model.shards.joined.remove(&Gid(2));
    model.shards.lost.insert(Gid(2));
    assert_eq!(model.settle().last().unwrap().to_string(), "dissolved group 2");
    assert_eq!(model.registry.retired, [4, 5, 6].map(NodeId).into());
    assert!(model.registry.is_spare(empty));
}

#[test]
fn group_does_not_shrink_while_its_next_node_is_draining() {
    let mut model = Model::settled(3, "-------");
    model.down.insert(NodeId(3));
    model.remove(NodeId(3)).unwrap();
    model.run(2 * ROUND);
    assert_eq!(model.voters(GROUP_1), [1, 2]);
    model.remove(NodeId(7)).unwrap();
    model.remove(NodeId(2)).unwrap();
    model.run(2 * ROUND);
    assert_eq!(model.voters(GROUP_1), [1, 2]);
}

#[test]
fn nodes_whose_volumes_are_mounted_late_stay() {
    let mut model = Model::settled(3, "------");
    let empty = [4, 5].map(|node| model.wipe(NodeId(node)));
    assert_eq!(model.settle(), []);
    assert_finding(
        &mut model,
        Severity::Blocked,
        "no majority: restart nodes 4, 5 with the original --data",
    );
    model.down = empty.into();
    model.settle();
    assert_eq!((model.voters(GROUP_2), &model.registry.retired), (vec![4, 5, 6], &empty.into()));
}

#[test]
fn node_is_taken_back_if_its_empty_successor_has_replaced_nothing() {
    let mut model = Model::settled(3, "---");
    let empty = model.wipe(NodeId(2));
    while model.registry.is_staying(NodeId(2)) {
        model.run(ROUND);
    }
    model.down = [empty].into();
    model.settle();
    assert_eq!((model.voters(GROUP_1), findings(&model.observe())), (vec![1, 2, 3], vec![]));
}

#[test]
fn set_with_too_few_nodes_asks_for_one() {
    let mut model = Model::settled(3, "-------");
    model.down.extend([NodeId(4), NodeId(5)]);
    model.groups.insert(GROUP_2, model.groups[&GROUP_2].forced(NodeId(6)).into());
    model.settle();
    assert_finding(&mut model, Severity::Blocked, "group 2 has only 2 of its 3 nodes: add a node");
}

#[test]
fn drain_that_would_not_fit_is_refused() {
    let refusal = |resource, needed_bytes, bytes| {
        let shortage = Shortage { resource, needed_bytes, bytes };
        Err(RemovalRefusal::NoRoom { draining: Gid(2), receiving: FIRST_SET, shortage })
    };

    for (percent, available_bytes, expected) in [
        (40, u64::MAX, Ok(())),
        (60, u64::MAX, refusal(Resource::Quota, 1200, 900)),
        (40, QUOTA_BYTES, refusal(Resource::Disk, 3200, 1260)),
    ] {
        let mut model = Model::settled(3, "------");
        model.group_bytes = QUOTA_BYTES * percent / 100;
        model.available_bytes = available_bytes;
        assert_eq!(model.remove(NodeId(6)), expected, "{percent} % with {available_bytes} free");
    }

    for (data_bytes, expected) in [(400, Ok(())), (600, refusal(Resource::Memory, 1200, 900))] {
        let mut model = Model::settled(3, "------");
        model.memory = Some(MemoryUse {
            resident_bytes: 0,
            limit_bytes: 2000,
            data_bytes,
            data_limit_bytes: 1000,
            ..MemoryUse::default()
        });
        assert_eq!(model.remove(NodeId(6)), expected, "{data_bytes} bytes in memory");
    }
}

/// Returns six nodes whose data has outgrown one group since node 6 began to leave.
fn stuck_drain() -> Model {
    let mut model = Model::settled(3, "------");
    model.remove(NodeId(6)).unwrap();
    model.group_bytes = QUOTA_BYTES;
    model.settle();
    assert!(model.shards.draining.contains(&Gid(2)));
    model
}

#[test]
fn draining_set_is_repaired_and_further_nodes_form_a_set() {
    let mut model = stuck_drain();
    model.down.insert(NodeId(5));
    for _ in 0..5 {
        model.join("");
    }
    model.settle();
    assert_eq!(model.voters(GROUP_2), [4, 7, 11]);
    assert!(model.shards.joined.contains_key(&Gid(3)));
}

#[test]
fn cancelled_removal_lets_the_draining_set_serve_again() {
    let mut model = stuck_drain();
    model.cancel_removal(NodeId(6)).unwrap();
    assert_eq!(story(&mut model, GROUP_2), ["group 2 joined the sharded store"]);
    assert_eq!((model.voters(GROUP_2), findings(&model.observe())), (vec![4, 5, 6], vec![]));
}

#[test]
fn removal_is_cancelled_only_if_its_successor_is_down() {
    let mut model = Model::settled(3, "----");
    model.remove(NodeId(1)).unwrap();
    assert_eq!(model.cancel_removal(NodeId(1)), Err(RemovalRefusal::TooLate(NodeId(1))));
    model.down.insert(NodeId(4));
    model.run(MAX_SILENCE);
    assert_eq!(model.cancel_removal(NodeId(1)), Ok(()));
    model.settle();
    assert_eq!((model.voters(GROUP_1), model.registry.nodes.len()), (vec![1, 2, 3], 3));
}

#[test]
fn removal_is_not_cancelled_between_a_promotion_and_the_removal() {
    let mut model = Model::settled(3, "--");
    model.remove(NodeId(1)).unwrap();
    model.run(ROUND);
    assert_eq!(model.voters(GROUP_1), [1, 2]);
    assert_eq!(model.cancel_removal(NodeId(1)), Err(RemovalRefusal::TooLate(NodeId(1))));
}

#[test]
fn drain_that_has_outlived_its_removal_is_cancelled_through_any_of_its_nodes() {
    let mut model = stuck_drain();
    model.join("");
    model.settle();
    assert!(model.registry.retired.contains(&NodeId(6)));
    model.cancel_removal(NodeId(4)).unwrap();
    assert_eq!(story(&mut model, GROUP_2), ["group 2 joined the sharded store"]);
}

#[test]
fn wiped_node_of_a_set_that_is_not_full_is_rebuilt() {
    let mut model = Model::settled(5, "---");
    model.wipe(NodeId(2));
    model.settle();
    assert_eq!((model.voters(GROUP_1), findings(&model.observe())), (vec![1, 3, 4], vec![]));
}

#[test]
fn wiped_machine_is_not_given_to_another_set() {
    let mut model = Model::settled(3, "------");
    model.down.insert(NodeId(2));
    model.settle();
    model.wipe(NodeId(5));
    model.settle();
    assert_eq!(model.voters(GROUP_2), [4, 6, 7]);
}

#[test]
fn node_that_always_crashes_before_it_has_caught_up_is_replaced() {
    let mut model = Model::settled(3, "----");
    model.lagging.insert(NodeId(2));
    for _ in 1..DOWN_AFTER.as_secs() {
        model.down.insert(NodeId(2));
        model.observe();
        model.down.clear();
        for _ in 0..10 {
            model.observe();
        }
    }
    model.down.insert(NodeId(2));
    model.run(ROUND);
    assert!(!model.registry.is_staying(NodeId(2)));
}

#[test]
fn spare_goes_to_the_set_with_the_fewest_working_nodes() {
    let mut model = Model::settled(3, "------");
    model.change(Change::Leave { node: NodeId(1), successor: None, drain: None });
    model.down.extend([NodeId(4), NodeId(5)]);
    model.settle();
    model.groups.insert(GROUP_2, model.groups[&GROUP_2].forced(NodeId(6)).into());
    let spare = model.join("");
    model.settle();
    assert_eq!(model.registry.set_of(spare), Some(Gid(2)));
}

#[test]
fn machines_that_lack_their_volumes_form_no_set() {
    let mut model = Model::settled(3, "------");
    let empty = [4, 5].map(|node| model.wipe(NodeId(node)));
    for _ in 0..3 {
        model.join("");
    }
    model.settle();
    assert!(empty.iter().all(|node| model.registry.is_spare(*node)));
}

#[test]
fn set_without_a_majority_is_the_last_to_get_a_spare() {
    let mut model = Model::settled(3, "------");
    for node in [1, 4].map(NodeId) {
        model.change(Change::Leave { node, successor: None, drain: None });
    }
    model.down.extend([NodeId(5), NodeId(6)]);
    model.settle();
    let spare = model.join("");
    model.settle();
    assert_eq!(model.registry.set_of(spare), Some(FIRST_SET));
}
