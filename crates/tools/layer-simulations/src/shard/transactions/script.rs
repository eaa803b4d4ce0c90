//! Helpers for scripted scenarios with transactions.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use txn2pc::{
    AbortReason, AckAt, Compare, Error, MiniTransaction, Op, OpResult, TxnId, layer::Outcome,
};

use super::workload::reads_of;
use crate::{
    shard::{Io, ShardedStore, clients::NO_TIMEOUT},
    sim_cluster::SimCluster,
};

/// How long a script waits for the outcome of a transaction.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The value of a key; `None` if it is absent.
pub type Value = Option<String>;

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// A transaction that appends one unique token to several keys, so that its effect can be traced.
#[derive(Clone, Debug)]
pub struct TaggedTxn {
    pub id: u64,
    keys: BTreeSet<String>,
    token: String,
}

impl TaggedTxn {
    /// Returns `Some(true)` if each of the transaction's keys in `values` has the token once, and
    /// `Some(false)` if none has it. `None` means that atomicity is violated.
    fn is_applied(&self, values: &BTreeMap<&str, String>) -> Option<bool> {
        let counts: Vec<usize> = values
            .iter()
            .filter(|(key, _)| self.keys.contains(**key))
            .map(|(_, value)| value.matches(&self.token).count())
            .collect();
        if counts.iter().all(|count| *count == 0) {
            Some(false)
        } else if counts.iter().all(|count| *count == 1) {
            Some(true)
        } else {
            None
        }
    }
}

/// Builds an unconditional transaction.
pub fn txn_of(ops: &[(&str, Op)]) -> MiniTransaction {
    MiniTransaction {
        compares: Vec::new(),
        ops: ops.iter().map(|(key, op)| (bytes(key), op.clone())).collect(),
    }
}

pub fn put_op(value: &str) -> Op {
    Op::Put(bytes(value))
}

pub fn append_op(tail: &str) -> Op {
    Op::Append(bytes(tail))
}

/// Returns the results of the gets of a committed transaction, or an empty list for other outcomes.
pub fn committed_reads(outcome: &Outcome) -> Vec<Value> {
    let Outcome::Committed(results) = outcome else { return Vec::new() };
    let text = |value: Bytes| String::from_utf8_lossy(&value).into_owned();
    reads_of(results.clone()).map(|read| read.value.map(text)).collect()
}

/// How a client runs the body of a scripted transaction.
enum TxnCall {
    /// As a transaction, without retrying after an abort.
    Once,
    /// As a snapshot read of its keys.
    SnapshotRead,
}

/// A scripted transaction that has not begun.
struct QueuedTxn {
    client: usize,
    body: MiniTransaction,
    call: TxnCall,
}

/// A scripted transaction that has begun.
pub struct BegunTxn {
    pub client: usize,
    pub body: MiniTransaction,
    /// `TxnId::NONE` until the client sends the transaction.
    pub txn_id: TxnId,
}

/// The transactions that a script has submitted, by id.
#[derive(Default)]
pub struct ScriptedTxns {
    last_id: u64,
    queued: BTreeMap<u64, QueuedTxn>,
    pub begun: BTreeMap<u64, BegunTxn>,
    /// `None` if the client has given up without learning the outcome.
    pub outcomes: BTreeMap<u64, Option<Outcome>>,
}

impl ScriptedTxns {
    /// Notes the id under which `client` sends its latest transaction.
    pub(super) fn note_id(&mut self, client: usize, id: TxnId) {
        if let Some(latest) = self.begun.values_mut().rfind(|begun| begun.client == client) {
            latest.txn_id = id;
        }
    }
}

impl ShardedStore {
    /// Begins all transactions that the script has submitted since the last poll.
    pub fn begin_scripted_txns(&mut self, io: &mut Io) {
        for (id, queued) in std::mem::take(&mut self.txns.scripted.queued) {
            let QueuedTxn { client, body, call } = queued;
            let begun = BegunTxn { client, body: body.clone(), txn_id: TxnId::NONE };
            self.txns.scripted.begun.insert(id, begun);

            let mut caller = self.clients[client].txn2pc.clone();
            caller.timeout = NO_TIMEOUT;
            let run = async move {
                match call {
                    TxnCall::Once => caller.txn_once(body).await,
                    TxnCall::SnapshotRead => {
                        let reads = caller.get_many(body.keys().cloned().collect()).await?;
                        Ok(reads.into_iter().map(OpResult::Read).collect())
                    }
                }
            };

            self.spawn(client, run, move |store, _, result| {
                let outcome = match result {
                    Ok(results) => Some(Outcome::Committed(results)),
                    Err(Error::Aborted(reason)) => Some(Outcome::Aborted(reason)),
                    Err(Error::OutcomeUnknown(_) | Error::Forgotten(_)) => None,
                    Err(_) => Some(Outcome::Aborted(AbortReason::Preempted)),
                };
                store.txns.scripted.outcomes.insert(id, outcome);
            });
        }
        self.run_processes(io);
    }
}

impl SimCluster<ShardedStore> {
    pub fn add_txn_clients(&mut self, count: usize) -> Vec<usize> {
        (0..count).map(|_| self.world.system.add_client(None)).collect()
    }

    /// Chooses when the later commits of `client` are acknowledged.
    pub fn set_ack_at(&mut self, client: usize, ack_at: AckAt) {
        self.world.system.clients[client].txn2pc.ack_at = ack_at;
    }

    /// Runs `script` in the process of `client`, with its client for transactions, and returns the result.
    pub fn run_async<F>(
        &mut self,
        client: usize,
        script: impl FnOnce(txn2pc::Client) -> F,
    ) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let (sender, mut result) = tokio::sync::oneshot::channel();
        let future = script(self.world.system.clients[client].txn2pc.clone());
        self.world.system.spawn(client, future, |_, _, output| {
            let _ = sender.send(output);
        });

        self.world.with_io(ShardedStore::run_processes);
        self.wait_until(simulator::WATCHDOG_TIMEOUT, "the script to end", |_| !result.is_empty());
        result.try_recv().expect("the script has ended")
    }

    fn enqueue_txn(&mut self, client: usize, body: MiniTransaction, call: TxnCall) -> u64 {
        let writes = body.ops.iter().filter(|(_, op)| *op != Op::Get);
        self.world.system.shared_keys.extend(writes.map(|(key, _)| key.clone()));

        let txns = &mut self.world.system.txns.scripted;
        txns.last_id += 1;
        txns.queued.insert(txns.last_id, QueuedTxn { client, body, call });
        txns.last_id
    }

    pub fn has_begun(&self, id: u64) -> bool {
        !self.world.system.txns.scripted.queued.contains_key(&id)
    }

    /// Submits a transaction without waiting for it, and returns its id.
    pub fn submit_txn(&mut self, client: usize, txn: MiniTransaction) -> u64 {
        self.enqueue_txn(client, txn, TxnCall::Once)
    }

    /// Submits a snapshot read without waiting for it, and returns its id.
    pub fn submit_snapshot_read(&mut self, client: usize, keys: &[&str]) -> u64 {
        let gets: Vec<_> = keys.iter().map(|key| (*key, Op::Get)).collect();
        self.enqueue_txn(client, txn_of(&gets), TxnCall::SnapshotRead)
    }

    pub fn has_outcome(&self, id: u64) -> bool {
        self.world.system.txns.scripted.outcomes.contains_key(&id)
    }

    /// Returns the values that a transaction or snapshot read has read, if it succeeded and read
    /// any.
    pub fn values_read(&self, id: u64) -> Option<Vec<Value>> {
        let values = committed_reads(&self.outcome(id)?);
        if values.is_empty() { None } else { Some(values) }
    }

    pub fn wait_for_outcomes(&mut self, ids: &[u64], timeout: Duration) -> Duration {
        self.wait_until(timeout, "the transactions to finish", |cluster| {
            ids.iter().all(|id| cluster.has_outcome(*id))
        })
    }

    /// Returns the outcome of a transaction, once its client has learned it.
    pub fn outcome(&self, id: u64) -> Option<Outcome> {
        self.world.system.txns.scripted.outcomes.get(&id)?.clone()
    }

    /// Executes a transaction. Retries it if a conflict or a timeout aborted it.
    #[track_caller]
    pub fn execute_txn(&mut self, client: usize, txn: &MiniTransaction) -> Outcome {
        for _ in 0..1000 {
            let id = self.submit_txn(client, txn.clone());
            self.wait_for_outcomes(&[id], WAIT_TIMEOUT);
            match self.outcome(id) {
                Some(Outcome::Aborted(AbortReason::Conflict(_) | AbortReason::Preempted)) => {}
                Some(outcome) => return outcome,
                None => panic!("the transaction has no outcome"),
            }
        }
        panic!("the transaction is aborted in every attempt")
    }

    /// Executes a transaction, asserts that it commits, and returns the results of its gets.
    #[track_caller]
    pub fn commit(&mut self, client: usize, txn: &MiniTransaction) -> Vec<Value> {
        let outcome = self.execute_txn(client, txn);
        let is_committed = matches!(outcome, Outcome::Committed(_));
        assert!(is_committed, "{txn:?} ended with {outcome:?}");
        committed_reads(&outcome)
    }

    /// Reads `keys` atomically, and retries until the read succeeds.
    #[track_caller]
    pub fn snapshot_read(&mut self, client: usize, keys: &[&str]) -> Vec<Value> {
        for _ in 0..1000 {
            let id = self.submit_snapshot_read(client, keys);
            self.wait_for_outcomes(&[id], WAIT_TIMEOUT);
            if let Some(values) = self.values_read(id) {
                return values;
            }
        }
        panic!("the read fails in every attempt")
    }

    /// Submits a transaction that appends a unique token to each of `keys`.
    pub fn submit_tagged(&mut self, client: usize, keys: &[&str]) -> TaggedTxn {
        let token = format!("[{}]", self.world.system.txns.scripted.last_id + 1);
        let keys: BTreeSet<String> = keys.iter().map(|key| (*key).to_owned()).collect();
        let ops: Vec<(&str, Op)> = keys.iter().map(|key| (&key[..], append_op(&token))).collect();
        let id = self.submit_txn(client, txn_of(&ops));
        TaggedTxn { id, keys, token }
    }

    /// Asserts that a snapshot read of `keys` saw each of `txns` completely or not at all.
    pub fn assert_atomic(&self, keys: &[&str], values: &[Value], txns: &[TaggedTxn]) {
        let pairs = keys.iter().zip(values);
        let by_key: BTreeMap<&str, String> =
            pairs.map(|(key, value)| (*key, value.clone().unwrap_or_default())).collect();
        for txn in txns {
            assert!(txn.is_applied(&by_key).is_some(), "{txn:?} is partially applied: {by_key:?}");
        }
    }

    /// Asserts that each of `txns` was atomic and matches the outcome that its client learned, if
    /// any. Returns the number of committed transactions.
    pub fn verify_tagged(&mut self, client: usize, txns: &[TaggedTxn]) -> usize {
        let keys: BTreeSet<&str> =
            txns.iter().flat_map(|txn| txn.keys.iter().map(String::as_str)).collect();
        let keys: Vec<&str> = keys.into_iter().collect();
        let mut by_key = BTreeMap::new();
        for batch in keys.chunks(20) {
            let values =
                self.snapshot_read(client, batch).into_iter().map(Option::unwrap_or_default);
            by_key.extend(batch.iter().copied().zip(values));
        }

        let mut committed = 0;
        for txn in txns {
            let applied = txn.is_applied(&by_key);
            let outcome = self.outcome(txn.id);
            let is_consistent = match &outcome {
                Some(Outcome::Committed(_)) => applied == Some(true),
                Some(Outcome::Aborted(_)) => applied == Some(false),
                _ => applied.is_some(),
            };
            assert!(
                is_consistent,
                "{txn:?}: applied is {applied:?}, but the outcome was {outcome:?}"
            );
            if applied == Some(true) {
                committed += 1;
            }
        }
        committed
    }

    /// Atomically swaps the values of two keys, either of which may be absent.
    pub fn swap(&mut self, client: usize, first: &str, second: &str) {
        let values = self.snapshot_read(client, &[first, second]);
        let is_unchanged = |value: &Value| match value {
            Some(value) => Compare::Value(bytes(value)),
            None => Compare::Absent,
        };
        let set_to = |value: &Value| value.as_deref().map_or(Op::Delete, put_op);

        let txn = MiniTransaction {
            compares: vec![
                (bytes(first), is_unchanged(&values[0])),
                (bytes(second), is_unchanged(&values[1])),
            ],
            ops: vec![(bytes(first), set_to(&values[1])), (bytes(second), set_to(&values[0]))],
        };
        self.commit(client, &txn);
    }
}
