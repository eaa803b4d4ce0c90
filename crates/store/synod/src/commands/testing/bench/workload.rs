//! The requests of each workload of `synod bench` that uses a store.

use std::cell::Cell;

use bytes::Bytes;
use process_cluster::{TxnKeys, check_failed};
use protocol::Rng;
use shardkv::ShardMap;
use txn2pc::{AckAt, MiniTransaction, Op};

use super::flags::{BenchFlags, CommitProtocol, ReadMode, WorkloadKind};
use crate::{
    error::{CliError, Exit},
    features::Feature,
    store::Client,
};

/// The prefix of all keys and locks, which keeps them apart from the user's own keys and locks.
pub(super) const KEY_PREFIX: &str = "synod-bench/";
/// The share of gets in the workload `mixed`.
const MIXED_GETS_PER_MILLE: u64 = 500;

/// The request generator that all clients share.
pub(super) struct Workload {
    flags: BenchFlags,
    value: Bytes,
    pub(super) map: Option<ShardMap>,
    /// `None` if the workload has no transactions.
    txn_keys: Option<TxnKeys>,
    /// For `contended`: the attempts that have begun, including those of the warm-up.
    attempts: Cell<u64>,
    /// The number of these attempts that have committed.
    commits: Cell<u64>,
}

/// Returns the prefix of a workload's keys. Each has its own, because `bank` needs numeric values.
pub(super) fn prefix(kind: WorkloadKind) -> String {
    format!("{KEY_PREFIX}{}/", kind as u8)
}

pub(super) fn key(kind: WorkloadKind, number: u64) -> Bytes {
    Bytes::from(format!("{KEY_PREFIX}{}/{number}", kind as u8))
}

impl Workload {
    pub(super) fn new(flags: &BenchFlags, map: Option<ShardMap>) -> Result<Self, CliError> {
        let mix = flags.txn_mix();
        let too_few = || {
            let message =
                format!("keys are needed in {} groups: raise --keys or --groups", mix.span);
            CliError::new(Exit::Usage, message)
        };
        let txn_keys = match &map {
            Some(map) if flags.workload.is_transactional() => {
                Some(TxnKeys::new(mix, prefix(flags.workload), map).ok_or_else(too_few)?)
            }
            _ => None,
        };
        Ok(Self {
            flags: flags.clone(),
            value: vec![b'v'; flags.size as usize].into(),
            map,
            txn_keys,
            attempts: Cell::new(0),
            commits: Cell::new(0),
        })
    }

    /// Returns how often the closure of a `contended` transaction ran, on average.
    pub(super) fn attempts_per_commit(&self) -> f64 {
        self.attempts.get() as f64 / self.commits.get() as f64
    }

    /// Connects a client. Writes its share of the keys if the workload reads them.
    pub(super) async fn prepare(
        &self,
        client: &mut Client,
        client_number: u64,
    ) -> Result<(), CliError> {
        let BenchFlags { workload, keys, .. } = self.flags;
        if self.txn_keys.is_some() {
            // The first check fetches the shard map, which must not fall into the measurement.
            client.require(Feature::Transactions).await?;
        }
        if matches!(workload, WorkloadKind::Get | WorkloadKind::Mixed) {
            for number in (client_number..keys).step_by(self.flags.clients() as usize) {
                client.put(key(workload, number), self.value.clone()).await?;
            }
        }
        client.get(key(workload, 0)).await?;
        Ok(())
    }

    /// Sends one request and returns its kind.
    pub(super) async fn request(
        &self,
        client: &mut Client,
        rng: &mut Rng,
    ) -> Result<&'static str, CliError> {
        let kind = self.flags.workload;
        let value = self.value.clone();
        if let Some(keys) = &self.txn_keys {
            return Box::pin(self.transaction(client, &keys.draw(rng))).await;
        }

        let key = key(kind, rng.below(self.flags.keys));
        if kind == WorkloadKind::Append {
            client.append(key, value).await?;
            Ok("append")
        } else if kind == WorkloadKind::Get
            || (kind == WorkloadKind::Mixed && rng.chance(MIXED_GETS_PER_MILLE))
        {
            client.get(key).await?.ok_or_else(|| check_failed("a key is missing"))?;
            Ok("get")
        } else {
            client.put(key, value).await?;
            Ok("put")
        }
    }

    /// Runs a transaction on `keys` and returns its kind: `one_group` or `cross_group`.
    async fn transaction(
        &self,
        client: &mut Client,
        keys: &[Bytes],
    ) -> Result<&'static str, CliError> {
        let mut client = client.require(Feature::Transactions).await?.txn2pc().clone();
        if let Some(CommitProtocol::Classic) = self.flags.commit {
            client.ack_at = AckAt::DecisionLogged;
        }

        if self.flags.workload == WorkloadKind::Contended {
            let update = |txn: txn2pc::Txn| async move {
                self.attempts.update(|count| count + 1);
                // Equal values would hide conflicts from a commit that compares values.
                let attempt = self.attempts.get().to_le_bytes().into_iter().cycle();
                let value: Bytes = attempt.take(self.value.len()).collect();
                for key in keys {
                    match self.flags.read {
                        Some(ReadMode::Plain) => txn.get(key.clone()).await?,
                        _ => txn.get_for_update(key.clone()).await?,
                    };
                    txn.put(key.clone(), value.clone());
                }
                Ok(())
            };
            client.run(update).await?;
            self.commits.update(|count| count + 1);
        } else {
            let mut ops = Vec::with_capacity(keys.len());
            for (key, delta) in keys.iter().zip([-1, 1].into_iter().cycle()) {
                let op = match self.flags.workload {
                    WorkloadKind::Bank => Op::Add { delta, min: i64::MIN, max: i64::MAX },
                    _ => Op::Put(self.value.clone()),
                };
                ops.push((key.clone(), op));
            }
            client.txn(MiniTransaction { compares: Vec::new(), ops }).await?;
        }

        let owner = |key: &Bytes| self.map.as_ref().map(|map| map.owner(map.shard_of(key)));
        let is_local = keys.iter().all(|key| owner(key) == owner(&keys[0]));
        Ok(if is_local { "one_group" } else { "cross_group" })
    }
}
