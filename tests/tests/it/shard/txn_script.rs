//! Scenes with transactions: who wants what of several groups at once, and how it ended.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use shardkv::{Compare, MiniTransaction, Op, StartTimestamp};
use shardmaster::Scheme;
use txn2pc::{AckAt, Outcome};

use super::{Callback, Io, Params, ShardedStore, txn_workload::reads_of};
use crate::sim_cluster::{SimCluster, reliable_plan};

/// How long anybody in a script waits for something that must happen.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// How long nodes wait for each other where messages get lost, and clients for nodes.
const LOSSY_TIMEOUTS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(80));

/// A value, or that there is none.
pub type Value = Option<String>;

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// A transaction that adds the same token to several keys, a token that nobody else has.
#[derive(Clone, Debug)]
pub struct TaggedTxn {
    /// Its number.
    pub id: u64,
    keys: BTreeSet<String>,
    token: String,
}

impl TaggedTxn {
    /// Whether it is there: once at each of its keys that were seen, or at none of them. `None` if it is
    /// neither.
    fn is_applied(&self, values: &BTreeMap<&str, String>) -> Option<bool> {
        let counts = values.iter().filter(|(key, _)| self.keys.contains(**key));
        let counts: Vec<usize> =
            counts.map(|(_, value)| value.matches(&self.token).count()).collect();
        let is_everywhere = !counts.is_empty() && counts.iter().all(|counts| *counts == 1);
        (is_everywhere || counts.iter().all(|counts| *counts == 0)).then_some(is_everywhere)
    }
}

/// Operations without a condition.
pub fn txn_of(ops: &[(&str, Op)]) -> MiniTransaction {
    MiniTransaction {
        compares: Vec::new(),
        ops: ops.iter().map(|(key, op)| (bytes(key), op.clone())).collect(),
    }
}

/// Set it to this.
pub fn put_op(value: &str) -> Op {
    Op::Put(bytes(value))
}

/// Add to its end.
pub fn append_op(tail: &str) -> Op {
    Op::Append(bytes(tail))
}

/// What the gets among these showed.
pub fn read_values(outcome: &Outcome) -> Vec<Value> {
    let Outcome::Committed(results) = outcome else { return Vec::new() };
    let text = |value: Bytes| String::from_utf8_lossy(&value).into_owned();
    reads_of(results.clone()).map(|read| read.value.map(text)).collect()
}

/// The transactions that a script has ordered, by their numbers.
#[derive(Default)]
pub struct ScriptedTxns {
    last_id: u64,
    /// Those that have not begun, with the arguments of `Sharded::begin_txn`.
    queued: BTreeMap<u64, (usize, StartTimestamp, MiniTransaction, Option<AckAt>)>,
    outcomes: BTreeMap<u64, Outcome>,
    /// The keys that they write. The check of single operations skips them.
    pub written_keys: BTreeSet<Bytes>,
}

impl ShardedStore {
    pub fn begin_scripted_txns(&mut self, io: &mut Io) {
        for (id, (client, start_ts, txn, ack_at)) in self.scripted_txns.queued.clone() {
            if !self.prepare_client(io, client) {
                continue;
            }
            self.scripted_txns.queued.remove(&id);
            let locking_read = (client, start_ts, txn.clone(), Some(AckAt::Votes));
            let callback: Callback<Outcome> = Box::new(move |store, _, outcome| {
                // Like the shipped client, it repeats a contended read as a transaction.
                if ack_at.is_none() && matches!(outcome, Outcome::Aborted(_)) {
                    store.scripted_txns.queued.insert(id, locking_read);
                } else {
                    store.scripted_txns.outcomes.insert(id, outcome);
                }
            });
            self.begin_txn(io, client, (start_ts, txn, ack_at), callback);
        }
    }
}

impl SimCluster<ShardedStore> {
    /// A store of this many groups, each with its share of ten keys.
    pub fn with_joined_groups(groups: u32, seed: u64, loss: u64) -> Self {
        let mut params = Params::new(groups, 3, 10);
        let mut plan = reliable_plan(seed);
        (params.scheme, params.load.loss, plan.profile.loss) = (Scheme::FirstByte, loss, loss);
        if loss > 0 {
            // Where much gets lost nobody waits long before he says it again: a call takes less than a
            // millisecond, and a decision two of them.
            (plan.profile.call_timeout, params.load.timeout) = LOSSY_TIMEOUTS;
        }
        let mut cluster = Self::new(params, plan);
        cluster.join(&(1..=groups).collect::<Vec<_>>());
        cluster.wait_until_installed();
        cluster
    }

    /// So many clients with transactions.
    pub fn add_txn_clients(&mut self, count: usize) -> Vec<usize> {
        (0..count).map(|_| self.world.system.add_client(None)).collect()
    }

    fn enqueue_txn(&mut self, client: usize, txn: MiniTransaction, ack_at: Option<AckAt>) -> u64 {
        let (now, txns) = (self.world.now(), &mut self.world.system.scripted_txns);
        let writes = txn.ops.iter().filter(|(_, op)| *op != Op::Get);
        txns.written_keys.extend(writes.map(|(key, _)| key.clone()));
        txns.last_id += 1;
        txns.queued.insert(
            txns.last_id,
            (client, StartTimestamp(now.0 / 1000 + txns.last_id), txn, ack_at),
        );
        txns.last_id
    }

    pub fn has_begun(&self, id: u64) -> bool {
        !self.world.system.scripted_txns.queued.contains_key(&id)
    }

    /// Begins a transaction. Its number.
    pub fn submit_txn(&mut self, client: usize, txn: MiniTransaction) -> u64 {
        self.enqueue_txn(client, txn, Some(AckAt::Votes))
    }

    /// Begins to look at several keys at once.
    pub fn submit_snapshot_read(&mut self, client: usize, keys: &[&str]) -> u64 {
        let gets: Vec<_> = keys.iter().map(|key| (*key, Op::Get)).collect();
        self.enqueue_txn(client, txn_of(&gets), None)
    }

    /// Whether the client has heard how it ended.
    pub fn has_outcome(&self, id: u64) -> bool {
        self.world.system.scripted_txns.outcomes.contains_key(&id)
    }

    /// What a look, or a transaction of gets, showed, if it has ended and showed something.
    pub fn values_read(&self, id: u64) -> Option<Vec<Value>> {
        Some(read_values(&self.outcome(id)?)).filter(|values| !values.is_empty())
    }

    /// Waits until all of these have ended.
    pub fn wait_for_outcomes(&mut self, ids: &[u64], timeout: Duration) -> Duration {
        self.wait_until(timeout, "transactions done", |cluster| {
            ids.iter().all(|id| cluster.has_outcome(*id))
        })
    }

    /// How a transaction ended, if its client has heard.
    pub fn outcome(&self, id: u64) -> Option<Outcome> {
        self.world.system.scripted_txns.outcomes.get(&id).cloned()
    }

    /// Does a transaction, from the beginning again while others are in its way.
    pub fn execute_txn(&mut self, client: usize, txn: &MiniTransaction) -> Outcome {
        loop {
            let id = self.submit_txn(client, txn.clone());
            self.wait_for_outcomes(&[id], WAIT_TIMEOUT);
            match self.outcome(id) {
                Some(Outcome::Aborted(
                    txn2pc::AbortReason::Conflict(_) | txn2pc::AbortReason::Preempted,
                )) => {}
                Some(outcome) => return outcome,
                None => panic!("a transaction ended as nothing"),
            }
        }
    }

    /// Does a transaction and demands that it is committed: what its gets showed.
    pub fn commit(&mut self, client: usize, txn: &MiniTransaction) -> Vec<Value> {
        let outcome = self.execute_txn(client, txn);
        let is_committed = matches!(outcome, Outcome::Committed(_));
        assert!(is_committed, "{txn:?} ended with {outcome:?}");
        read_values(&outcome)
    }

    /// What these keys have, all as of one moment.
    pub fn snapshot_read(&mut self, client: usize, keys: &[&str]) -> Vec<Value> {
        loop {
            let id = self.submit_snapshot_read(client, keys);
            self.wait_for_outcomes(&[id], WAIT_TIMEOUT);
            if let Some(values) = self.values_read(id) {
                return values;
            }
        }
    }

    /// Begins a transaction that marks each of these keys.
    pub fn submit_tagged(&mut self, client: usize, keys: &[&str]) -> TaggedTxn {
        let token = format!("[{}]", self.world.system.scripted_txns.last_id + 1);
        let keys: BTreeSet<String> = keys.iter().map(|key| (*key).to_owned()).collect();
        let ops: Vec<(&str, Op)> = keys.iter().map(|key| (&key[..], append_op(&token))).collect();
        let id = self.submit_txn(client, txn_of(&ops));
        TaggedTxn { id, keys, token }
    }

    /// Demands that what was seen of these keys at one moment has each mark everywhere or nowhere.
    pub fn assert_atomic(&self, keys: &[&str], values: &[Value], txns: &[TaggedTxn]) {
        let pairs = keys.iter().zip(values);
        let by_key: BTreeMap<&str, String> =
            pairs.map(|(key, value)| (*key, value.clone().unwrap_or_default())).collect();
        for txn in txns {
            assert!(txn.is_applied(&by_key).is_some(), "half of {txn:?} is there: {by_key:?}");
        }
    }

    /// Demands that every mark is where its client was told that it is: once at each of its keys, or
    /// nowhere; and one or the other if nobody was told. How many are there.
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
            let (applied, outcome) = (txn.is_applied(&by_key), self.outcome(txn.id));
            let is_consistent = match &outcome {
                Some(Outcome::Committed(_)) => applied == Some(true),
                Some(Outcome::Aborted(_)) => applied == Some(false),
                _ => applied.is_some(),
            };
            assert!(is_consistent, "{txn:?}: there {applied:?}, its client heard {outcome:?}");
            committed += usize::from(applied == Some(true));
        }
        committed
    }

    /// What two keys have goes to the other one each; what is not there is not there then.
    pub fn swap(&mut self, client: usize, first: &str, second: &str) {
        let values = self.snapshot_read(client, &[first, second]);
        let compare = |key: &str, value: &Value| {
            let compare =
                value.as_deref().map_or(Compare::Absent, |value| Compare::Value(bytes(value)));
            (bytes(key), compare)
        };
        let op =
            |key: &str, value: &Value| (bytes(key), value.as_deref().map_or(Op::Delete, put_op));
        let compares = vec![compare(first, &values[0]), compare(second, &values[1])];
        let txn =
            MiniTransaction { compares, ops: vec![op(first, &values[1]), op(second, &values[0])] };
        self.commit(client, &txn);
    }
}
