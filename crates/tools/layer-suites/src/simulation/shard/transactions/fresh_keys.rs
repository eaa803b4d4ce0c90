//! Transactions that write keys which nothing else uses, so that no lock can excuse a failure.
//!
//! - **Atomicity:** at the end, all keys of such a transaction exist or none, as its client was told.
//! - **Availability:** during an outage, a client with an id and the current map can write to all shards
//!   that the other groups serve. It shares its id with the transactions that the outage holds up.

use std::time::Duration;

use bytes::Bytes;
use protocol::Rng;
use shardkv::ShardId;
use simulator::World;
use txn2pc::{MiniTransaction, Op};

use crate::simulation::shard::{Io, ShardedStore, invariants::final_value};

/// The time within which an available shard answers. It includes one wait for the shardmaster.
const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct FreshWrite {
    keys: Vec<Bytes>,
    /// What the client was told, if anything.
    pub is_committed: Option<bool>,
}

impl ShardedStore {
    /// Draws a transaction that writes new keys in some of `shards`. Also returns its index.
    pub(super) fn fresh_write(
        &mut self,
        rng: &mut Rng,
        shards: &[ShardId],
    ) -> (usize, MiniTransaction) {
        let index = self.txns.fresh_writes.len();
        let keys = (0..).map(|number| Bytes::from(format!("fresh {index}.{number}")));
        let keys =
            keys.filter(|key| shards.contains(&self.params.scheme.shard(key, self.params.shards)));
        let keys: Vec<_> = keys.take(1 + rng.below(3) as usize).collect();
        let ops = keys.iter().map(|key| (key.clone(), Op::Append("x".into()))).collect();
        self.txns.fresh_writes.push(FreshWrite { keys, is_committed: None });
        (index, MiniTransaction { compares: Vec::new(), ops })
    }

    /// Keeps `client` writing to the groups that the outage spares, until the outage ends. `has_id` is
    /// whether an earlier one of these writes has succeeded.
    pub(super) fn check_availability(&mut self, io: &mut Io, client: usize, has_id: bool) {
        let Some(outage) = self.params.outage.clone().filter(|it| io.now < it.period.end) else {
            return;
        };
        let repeat = move |store: &mut Self, io: &mut Io, has_id| {
            store.schedule_within(io, store.params.workload.max_think_time, move |store, io| {
                store.check_availability(io, client, has_id);
            });
        };
        let caller = self.clients[client].txn2pc.clone().with_timeout(AVAILABILITY_TIMEOUT);
        let map = caller.shardkv().map().filter(|map| self.maps.keys().last() == Some(&map.num));
        let spared = map.iter().flat_map(|map| map.shards()).filter(|(shard, it)| {
            !outage.groups.contains(&it.gid) && self.migration_checker.is_serving(it.gid, *shard)
        });
        let shards: Vec<_> = spared.map(|(shard, _)| shard).collect();
        if shards.is_empty() {
            let fetch = async move { caller.shardkv().latest_map().await };
            return self.spawn(client, fetch, move |store, io, _| repeat(store, io, has_id));
        }
        let (index, txn) = self.fresh_write(&mut io.rng, &shards);
        let is_promised = has_id && outage.is_only_fault && outage.period.contains(&io.now);
        let write = async move {
            match &txn.ops[..] {
                [(key, _)] => Ok(_ = caller.shardkv().append(key.clone(), "x".into()).await?),
                _ => caller.txn(txn).await.map(drop),
            }
        };
        self.spawn(client, write, move |store, io, result| {
            if is_promised {
                let down = &outage.groups;
                assert!(result.is_ok(), "availability: only {down:?} are down, but at {} a write to {shards:?} ends with {result:?}", io.now);
                store.probes.hit("write succeeded during an outage");
            }
            store.txns.fresh_writes[index].is_committed = result.is_ok().then_some(true);
            repeat(store, io, has_id || result.is_ok());
        });
    }
}

pub(super) fn verify(world: &World<ShardedStore>) {
    for write in &world.system.txns.fresh_writes {
        let values: Vec<_> = write.keys.iter().map(|key| final_value(world, key)).collect();
        let expected = if write.is_committed.unwrap_or(!values[0].is_empty()) { "x" } else { "" };
        assert!(values.iter().all(|it| it == expected), "atomicity: {write:?} has left {values:?}");
    }
}
