//! The room that a set needs once shards have moved, and the remarks about nodes that are too small.

use protocol::{Gid, NodeId};

use crate::{
    overview::Overview,
    registry::{GroupId, Phase},
    room::Room,
};

/// Returns the room that each node of a new set needs for its share of the keys.
pub(super) fn for_new_set(view: &Overview) -> Room {
    let sets = view.registry.sets.keys().copied();
    share(view, sets, with_phase(view, Phase::Serving).count() + 1)
}

/// Returns the room that each node of `gid` needs once the sets that drain, and `drain`, are gone.
pub(super) fn after_drain(view: &Overview, gid: Gid, drain: Gid) -> Room {
    let staying = with_phase(view, Phase::Serving).filter(|it| *it != drain).count();
    let mut needed = share(view, with_phase(view, Phase::Draining).chain([drain]), staying);
    needed += view.needed_room(gid);
    needed
}

fn with_phase(view: &Overview, phase: Phase) -> impl Iterator<Item = Gid> {
    view.registry.sets.iter().filter(move |(_, set)| set.phase == phase).map(|(gid, _)| *gid)
}

/// Returns one of `parts` equal shares of the data of `sets`.
fn share(view: &Overview, sets: impl Iterator<Item = Gid>, parts: usize) -> Room {
    let add = |sum: Room, gid| {
        sum.zip_with(view.needed_room(gid), |sum, bytes| sum + bytes / parts.max(1) as u64)
    };
    sets.fold(Room::default(), add)
}

/// Returns a sentence for each node that is too small for a set: a spare, or a node to which the set is
/// being copied. A spare is named with the first such set.
pub(super) fn remarks(view: &Overview) -> impl Iterator<Item = (Gid, String)> {
    let registry = &view.registry;
    let needs: Vec<_> = registry.sets.keys().map(|gid| (*gid, view.needed_room(*gid))).collect();
    let remark = move |node: NodeId| {
        let is_copied_to = |gid| {
            let leader = view.leader(GroupId::Shards(gid));
            registry.set_of(node) == Some(gid)
                && leader.is_some_and(|it| !it.membership.is_voter(node))
        };
        let (gid, shortage) = needs.iter().find_map(|&(gid, needed)| {
            let shortage = view.room(node).shortage(needed)?;
            (registry.is_spare(node) || is_copied_to(gid)).then_some((gid, shortage))
        })?;
        let role = if registry.is_spare(node) { ", a spare," } else { "" };
        let id = node.0;
        let remedy = shortage.resource.remedy();
        let text = format!(
            "node {id}{role} is too small for {gid}: it {shortage}; restart it with {remedy}"
        );
        Some((gid, text))
    };
    registry.nodes.keys().copied().filter(|node| registry.is_staying(*node)).filter_map(remark)
}
