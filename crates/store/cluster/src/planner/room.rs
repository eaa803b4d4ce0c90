//! The room that a set needs once shards have moved.

use protocol::Gid;

use crate::{overview::Overview, registry::Phase, room::Room};

/// Returns the room that each node of a new set needs for its share of the keys.
pub(super) fn for_new_set(view: &Overview) -> Room {
    let all_sets = view.registry.sets.keys().copied();
    let serving_with_new_set = with_phase(view, Phase::Serving).count() + 1;
    share(view, all_sets, serving_with_new_set)
}

/// Returns the room that each node of `gid` needs once the sets that drain, and `drain`, are gone.
pub(super) fn after_drain(view: &Overview, gid: Gid, drain: Gid) -> Room {
    let leaving = with_phase(view, Phase::Draining).chain([drain]);
    let staying = with_phase(view, Phase::Serving).filter(|other| *other != drain).count();

    let mut needed = share(view, leaving, staying);
    needed += view.needed_room(gid);
    needed
}

fn with_phase(view: &Overview, phase: Phase) -> impl Iterator<Item = Gid> {
    view.registry.sets.iter().filter(move |(_, set)| set.phase == phase).map(|(gid, _)| *gid)
}

/// Returns one of `parts` equal shares of the data of `sets`.
fn share(view: &Overview, sets: impl Iterator<Item = Gid>, parts: usize) -> Room {
    let parts = parts.max(1) as u64;
    let mut share = Room::default();
    for gid in sets {
        share = share.zip_with(view.needed_room(gid), |so_far, bytes| so_far + bytes / parts);
    }
    share
}
