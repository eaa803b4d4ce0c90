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

use crate::shard::{Io, ShardedStore, invariants::final_value, params::Outage};

/// The time within which an available shard answers. It includes one wait for the shardmaster.
const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct FreshWrite {
    keys: Vec<Bytes>,
    /// What the client was told, if anything.
    pub is_committed: Option<bool>,
}

/// A client that keeps writing to the groups that an outage spares.
#[derive(Clone, Copy)]
struct AvailabilityCheck {
    client: usize,
    /// Whether one of these writes has succeeded, so that the client has an id.
    has_id: bool,
}

impl ShardedStore {
    /// Draws a transaction that writes new keys in some of `shards`. Also returns its index.
    pub(super) fn fresh_write(
        &mut self,
        rng: &mut Rng,
        shards: &[ShardId],
    ) -> (usize, MiniTransaction) {
        let index = self.txns.fresh_writes.len();
        let count = 1 + rng.below(3) as usize;
        let keys: Vec<_> = (0..)
            .map(|number| Bytes::from(format!("fresh {index}.{number}")))
            .filter(|key| shards.contains(&self.params.scheme.shard(key, self.params.shards)))
            .take(count)
            .collect();

        let ops = keys.iter().map(|key| (key.clone(), Op::Append("x".into()))).collect();
        self.txns.fresh_writes.push(FreshWrite { keys, is_committed: None });
        (index, MiniTransaction { compares: Vec::new(), ops })
    }

    /// Keeps `client` writing to the groups that the outage spares, until the outage ends.
    pub(super) fn start_availability_check(&mut self, io: &mut Io, client: usize) {
        self.check_availability(io, AvailabilityCheck { client, has_id: false });
    }

    fn schedule_availability_check(&mut self, io: &mut Io, check: AvailabilityCheck) {
        self.schedule_within(io, self.params.workload.max_think_time, move |store, io| {
            store.check_availability(io, check);
        });
    }

    /// Sends one write of an availability check, and schedules the next.
    fn check_availability(&mut self, io: &mut Io, check: AvailabilityCheck) {
        let Some(outage) = self.params.outage.clone() else { return };
        if io.now >= outage.period.end {
            return;
        }

        let AvailabilityCheck { client, has_id } = check;
        let caller = self.clients[client].txn2pc.clone().with_timeout(AVAILABILITY_TIMEOUT);
        let shards = self.spared_shards(&caller, &outage);
        if shards.is_empty() {
            // The client's map may be missing or outdated.
            let fetch = async move { caller.shardkv().latest_map().await };
            self.spawn(client, fetch, move |store, io, _| {
                store.schedule_availability_check(io, check);
            });
            return;
        }

        let (index, txn) = self.fresh_write(&mut io.rng, &shards);
        let is_promised = has_id && outage.is_only_fault && outage.period.contains(&io.now);
        self.spawn(client, write(caller, txn), move |store, io, result| {
            if is_promised {
                let down = &outage.groups;
                assert!(
                    result.is_ok(),
                    "availability: only {down:?} are down, but at {} a write to {shards:?} ends \
                     with {result:?}",
                    io.now
                );
                store.probes.hit("write succeeded during an outage");
            }
            if result.is_ok() {
                store.txns.fresh_writes[index].is_committed = Some(true);
            }

            let has_id = has_id || result.is_ok();
            store.schedule_availability_check(io, AvailabilityCheck { client, has_id });
        });
    }

    /// Returns the shards that the groups outside `outage` serve. Returns none if `client` lacks
    /// the latest map.
    fn spared_shards(&self, client: &txn2pc::Client, outage: &Outage) -> Vec<ShardId> {
        let Some(map) = client.shardkv().map() else { return Vec::new() };
        if self.maps.keys().last() != Some(&map.num) {
            return Vec::new();
        }

        let mut spared = Vec::new();
        for (shard, assignment) in map.shards() {
            let gid = assignment.gid;
            if !outage.groups.contains(&gid) && self.migration_checker.is_serving(gid, shard) {
                spared.push(shard);
            }
        }
        spared
    }
}

/// Runs a fresh write: as a plain append if it has one key, and otherwise as a transaction.
async fn write(client: txn2pc::Client, txn: MiniTransaction) -> Result<(), txn2pc::Error> {
    if let [(key, _)] = &txn.ops[..] {
        client.shardkv().append(key.clone(), "x".into()).await?;
    } else {
        client.txn(txn).await?;
    }
    Ok(())
}

/// Asserts that each fresh write has left all of its keys or none.
pub(super) fn verify(world: &World<ShardedStore>) {
    for write in &world.system.txns.fresh_writes {
        let values: Vec<_> = write.keys.iter().map(|key| final_value(world, key)).collect();
        // If the client was told nothing, the other keys must agree with the first key.
        let is_committed = write.is_committed.unwrap_or(!values[0].is_empty());
        let expected = if is_committed { "x" } else { "" };
        let is_atomic = values.iter().all(|value| value == expected);
        assert!(is_atomic, "atomicity: {write:?} has left {values:?}");
    }
}
