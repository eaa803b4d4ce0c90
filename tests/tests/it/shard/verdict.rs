//! The end of the day for a sharded store: has everybody come to rest, and is what was heard one story?

use bytes::Bytes;
use histcheck::{Serial, serializable};
use shardkv::Group;
use shardmaster::ShardMap;
use sim::{Checked, View, World};

use super::{Node, Sharded};
use crate::{
    history::{acknowledged, assert_appended_once, assert_linearizable},
    rare::Rare,
};

/// Checks that every shard is with its group and no transaction is prepared.
pub(super) fn at_rest(view: &View<'_, Node>, newest: Option<&ShardMap>) -> Checked {
    for group in view.cores().filter_map(|(_, core)| core.machine().group()) {
        newest.map_or(Ok(()), |newest| settled(group, newest))?;
        if let Some(id) = group.prepared().first() {
            return Err(format!("{}: transaction {id} is still prepared", group.gid()));
        }
    }
    Ok(())
}

fn settled(group: &Group, newest: &ShardMap) -> Checked {
    let (gid, map) = (group.gid(), group.map());
    // Nobody tells a group anything that left and is not needed any more.
    if map.num != newest.num && newest.members(gid).is_some() {
        return Err(format!("{gid} is at {}, the newest is {}", map.num, newest.num));
    }
    if let Some((shard, held)) =
        group.held().find(|(_, held)| held.phase != shardkv::core::Phase::Serving)
    {
        return Err(format!("{gid} has {shard} {:?}", held.phase));
    }
    if let Some((shard, at, _)) = group.left().next() {
        return Err(format!("{gid} still has {shard}, which {at} gave away"));
    }
    let (serving, owning) = (group.held().count(), map.shards_of(gid).count());
    if serving != owning {
        return Err(format!("{gid} serves {serving} shards, and the map gives it {owning}"));
    }
    Ok(())
}

/// The value that the store has under a key, wherever it is.
pub(super) fn value(world: &World<Sharded>, key: &[u8]) -> Bytes {
    let view = world.view();
    let groups = view.cores().filter_map(|(_, core)| core.machine().group());
    let mut serving = groups.filter_map(|group| group.serving(key));
    serving.next().and_then(|shard| shard.get(key).0.cloned()).unwrap_or_default()
}

/// Asserts that operations are linearizable and transactions serializable.
pub(super) fn verify(world: &World<Sharded>) -> Rare {
    let (store, traders) = (&world.subject, &world.subject.traders);
    let mut operations = store.workload.history.operations();
    operations.retain(|it| it.key().is_none_or(|key| !store.orders.written.contains(key)));
    assert_appended_once(&operations, &|key| Some(value(world, key)));
    assert_linearizable(&operations);
    if let Err(why) = traders.counted(&value(world, b"counter")) {
        panic!("{why}");
    }
    if let Serial::Illegal(why) = serializable(&traders.history) {
        panic!("T1 serializability: {why}");
    }
    let mut rare = store.rare.clone();
    for group in store.groups.values() {
        rare.add("value chosen by a second leader", group.judge.takeovers);
    }
    for group in world.view().cores().filter_map(|(_, core)| core.machine().witnessed()) {
        rare.add("retry answered after a move", group.asked_again);
        rare.add("prepared transaction moved", group.came_prepared);
    }
    rare.add("acknowledged", acknowledged(&traders.history) + traders.committed);
    rare
}
