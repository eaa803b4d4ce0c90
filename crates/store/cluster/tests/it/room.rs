//! The planner and nodes that are too small for the data of a set.

use std::assert_matches;

use cluster::{
    planner::{RemovalRefusal, findings},
    registry::{FIRST_SET, GroupId},
    room::Room,
};
use paxosrsm::memory::MemoryUse;
use protocol::{Gid, NodeId};

use crate::model::{Model, QUOTA_BYTES};

const GROUP_1: GroupId = GroupId::Shards(FIRST_SET);
const SMALL: Room = Room { memory_bytes: 300, ..Room::UNLIMITED };

/// Returns a settled cluster whose groups each have `bytes` of data, and memory for 1,000.
fn filled(zones: &str, bytes: u64) -> Model {
    let mut model = Model::settled(3, zones);
    let resident_bytes = 0;
    let limit_bytes = 2000;
    let data_limit_bytes = QUOTA_BYTES;
    model.memory = Some(MemoryUse {
        resident_bytes,
        limit_bytes,
        data_bytes: bytes,
        data_limit_bytes,
        ..MemoryUse::default()
    });
    model.group_bytes = bytes;
    model
}

fn texts(model: &mut Model) -> String {
    findings(&model.observe())
        .into_iter()
        .map(|finding| finding.text)
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
fn removal_is_refused_with_both_sizes_if_the_spare_is_too_small() {
    for (room, expected) in [
        (SMALL, "needs 800 B of memory for data, and has 300 B; restart it with more memory"),
        (Room { quota_bytes: 500, ..Room::UNLIMITED }, "needs 800 B of quota, and has 500 B"),
        (Room { disk_bytes: 999, ..Room::UNLIMITED }, "needs 2.5 KiB of disk space, and has 999 B"),
    ] {
        let mut model = filled("----", 800);
        model.rooms.insert(NodeId(4), room);
        let refusal = model.remove(NodeId(3)).unwrap_err().to_string();
        assert!(refusal.contains("node 4") && refusal.contains(expected), "{refusal}");
        let texts = texts(&mut model);
        assert!(texts.starts_with("node 4, a spare, is too small") && texts.contains(expected));
        model.remove(NodeId(4)).expect("the spare itself can go");
    }
}

#[test]
fn spare_with_the_same_limits_replaces_a_node_of_a_full_set() {
    for bytes in [QUOTA_BYTES + 50, 2 * QUOTA_BYTES] {
        let mut model = filled("----", bytes);
        assert_eq!((texts(&mut model), model.remove(NodeId(3))), (String::new(), Ok(())));
    }
}

#[test]
fn repair_prefers_a_spare_that_fits_to_one_in_the_right_zone() {
    let mut model = filled("abcca", 800);
    model.rooms.insert(NodeId(4), SMALL);
    model.down.insert(NodeId(3));
    model.settle();
    assert_eq!(model.voters(GROUP_1), [1, 2, 5]);
}

#[test]
fn repair_takes_no_spare_that_would_be_full_and_says_what_it_lacks() {
    // The second spare lacks only a tenth, which a set that is full anyway would overlook.
    for room in [SMALL, Room { memory_bytes: 730, ..Room::UNLIMITED }] {
        let mut model = filled("----", 800);
        model.rooms.insert(NodeId(4), room);
        model.down.insert(NodeId(3));
        model.settle();
        assert_eq!(model.voters(GROUP_1), [1, 2, 3]);
        let texts = texts(&mut model);
        assert!(texts.contains("node 4, a spare, is too small for group 1"), "{texts}");
        assert!(texts.contains("add a node to replace it"), "{texts}");

        model.rooms.remove(&NodeId(4));
        model.settle();
        assert_eq!(model.voters(GROUP_1), [1, 2, 4]);
    }
}

#[test]
fn machine_that_returns_empty_and_too_small_does_not_take_its_place_back() {
    let mut model = filled("---", 800);
    let successor = model.wipe(NodeId(3));
    model.rooms.insert(successor, SMALL);
    model.settle();
    assert!(model.registry.is_spare(successor));
}

#[test]
fn spares_form_a_set_only_if_its_share_of_the_keys_fits() {
    for (bytes, sets) in [(600, 2), (800, 1)] {
        let mut model = filled("---", bytes);
        for _ in 0..3 {
            let spare = model.join("");
            model.rooms.insert(spare, SMALL);
        }
        model.settle();
        assert_eq!(model.registry.sets.len(), sets, "with {bytes} bytes");
    }
}

#[test]
fn drain_is_refused_if_none_of_its_nodes_could_take_over() {
    let mut model = filled("------", 250);
    model.rooms.extend([4, 5, 6].map(|node| (NodeId(node), SMALL)));
    let refusal = model.remove(NodeId(3)).unwrap_err();
    assert_matches!(refusal, RemovalRefusal::SmallSuccessor { gid: Gid(1), shortage, .. }
            if shortage.needed_bytes == 500);
    model.rooms.remove(&NodeId(6));
    model.remove(NodeId(3)).unwrap();
    model.memory.as_mut().unwrap().data_bytes = 500;
    model.settle();
    assert_eq!(model.voters(GROUP_1), [1, 2, 6]);
}

#[test]
fn store_does_not_grow_by_nodes_that_are_too_small_until_they_have_room() {
    let mut model = filled("-", 800);
    for _ in 0..2 {
        let node = model.join("");
        model.rooms.insert(node, SMALL);
    }
    model.settle();
    assert_eq!(model.voters(GROUP_1), [1]);
    assert!(texts(&mut model).contains("node 2, a spare, is too small"));
    model.rooms.clear();
    model.settle();
    assert_eq!(model.voters(GROUP_1), [1, 2, 3]);
}

#[test]
fn step_for_a_poor_spread_names_the_small_spare_of_the_missing_zone() {
    for others in ["", "a"] {
        let mut model = filled(&format!("aab{others}"), 800);
        let spare = model.join("c");
        model.rooms.insert(spare, SMALL);
        model.settle();
        let texts = texts(&mut model);
        let step = format!("zone a: restart node {} with more memory", spare.0);
        assert!(texts.contains(&step), "{texts}");
    }
}
