//! The end of the day for a sharded store: has everybody come to rest, and is what was heard one story?

use bytes::Bytes;
use histcheck::{TxnVerdict, check_serializable};
use shardkv::Group;
use shardmaster::ShardMap;
use sim::{CheckResult, View, World};

use super::{Node, ShardedStore};
use crate::{
    code_probes::CodeProbes,
    history::{assert_appended_once, assert_linearizable, count_acknowledged},
};

/// Checks that all migrations have finished and no transaction is still prepared.
pub(super) fn check_quiescent(view: &View<'_, Node>, newest: Option<&ShardMap>) -> CheckResult {
    for group in view.cores().filter_map(|(_, core)| core.machine().group()) {
        newest.map_or(Ok(()), |newest| check_migrations_done(group, newest))?;
        if let Some(id) = group.prepared().first() {
            return Err(format!("{}: transaction {id} is still prepared", group.gid()));
        }
    }
    Ok(())
}

fn check_migrations_done(group: &Group, newest: &ShardMap) -> CheckResult {
    let (gid, map) = (group.gid(), group.map());
    // A group that has left and handed over its shards receives no further configurations.
    if map.num != newest.num && newest.members(gid).is_some() {
        return Err(format!("{gid} is at {}, the newest is {}", map.num, newest.num));
    }
    if let Some((shard, owned)) =
        group.owned().find(|(_, owned)| owned.phase != shardkv::state_machine::Phase::Serving)
    {
        return Err(format!("{gid} has {shard} {:?}", owned.phase));
    }
    if let Some((shard, at, _)) = group.retired().next() {
        return Err(format!("{gid} has not dropped {shard}, which it lost in {at}"));
    }
    let (serving, assigned) = (group.owned().count(), map.shards_of(gid).count());
    if serving != assigned {
        return Err(format!("{gid} serves {serving} shards, and the map gives it {assigned}"));
    }
    Ok(())
}

/// Returns the value of `key` at the group that serves it.
pub(super) fn final_value(world: &World<ShardedStore>, key: &[u8]) -> Bytes {
    let view = world.view();
    let groups = view.cores().filter_map(|(_, core)| core.machine().group());
    let mut serving = groups.filter_map(|group| group.shard_for_key(key));
    serving.next().and_then(|shard| shard.get(key).0.cloned()).unwrap_or_default()
}

/// Asserts that operations are linearizable and transactions serializable.
pub(super) fn verify(world: &World<ShardedStore>) -> CodeProbes {
    let (store, txns) = (&world.system, &world.system.txn_workload);
    let mut operations = store.workload.history.operations();
    operations
        .retain(|op| op.key().is_none_or(|key| !store.scripted_txns.written_keys.contains(key)));
    assert_appended_once(&operations, &|key| Some(final_value(world, key)));
    assert_linearizable(&operations);
    if let Err(reason) = txns.check_counter(&final_value(world, b"counter")) {
        panic!("{reason}");
    }
    if let TxnVerdict::Illegal(reason) = check_serializable(&txns.history) {
        panic!("T1 serializability: {reason}");
    }
    let mut probes = store.probes.clone();
    for group in store.groups.values() {
        probes.add("value chosen by a second leader", group.paxos_checker.takeovers);
    }
    for group in world.view().cores().filter_map(|(_, core)| core.machine().observed()) {
        probes.add("retry answered after a move", group.retries_after_migration);
        probes.add("prepared transaction moved", group.installed_with_prepared);
    }
    probes.add("acknowledged", count_acknowledged(&txns.history) + txns.committed);
    probes
}
