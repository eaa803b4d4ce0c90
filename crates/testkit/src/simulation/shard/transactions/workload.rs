//! The random transaction workload, in which some clients crash mid-transaction.
//!
//! Each kind of transaction checks one invariant:
//!
//! - **Serializability:** the history of list appends and reads is strictly serializable.
//! - **Constant total:** transfers between accounts keep the sum of the balances at zero.
//! - **No lost updates:** a counter reflects every committed read-modify-write increment.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use histcheck::{Completion, Invocation, Operation, StepKind, TxnStep};
use protocol::Time;
use serde_json::{Value, json};
use sim::CheckResult;
use txn2pc::{
    AbortReason, AckAt, Compare, GlobalTxnStatus, MiniTransaction, Op, OpResult,
    Outcome as TxnOutcome, ReadResult, RequestDriver, Resolver, StartTimestamp, TxnHandle,
};

use crate::simulation::shard::{Callback, Io, ShardedStore};

const ACCOUNTS: u64 = 6;
const COUNTER: &str = "counter";

/// The overdraft limit, tight enough that some transfers fail.
const MIN_BALANCE: i64 = -20;

/// An increment that would reach this value deletes the counter, which then counts as 0.
const COUNTER_MODULUS: u64 = 5;

#[derive(Clone, Copy, Debug)]
pub(crate) enum TxnKind {
    /// Reads and appends to lists. Holds the transaction's index in the history.
    Lists(usize),
    Transfer,
    /// Adds up all accounts.
    Audit,
    ReadCounter,
    /// Increments the counter if it is unchanged since the client read it.
    Increment,
}

#[derive(Default)]
pub(crate) struct TxnWorkload {
    /// Every transaction on lists. Its outcome is unknown until it ends.
    pub history: Vec<Operation>,
    /// Committed transfers and audits.
    pub committed: u64,
    /// The clients that have finished their last transaction.
    pub finished_clients: usize,
    /// The running transactions, by client and start timestamp.
    pub pending: BTreeMap<(usize, StartTimestamp), TxnKind>,
    /// The transactions whose clients crashed.
    in_doubt: Vec<(TxnKind, TxnHandle)>,
    committed_increments: u64,
    /// The number of increments whose outcome is unknown.
    unknown_increments: u64,
}

impl TxnWorkload {
    /// Adds a transaction on lists to the history, with an unknown outcome.
    pub(crate) fn invoke(&mut self, steps: Vec<TxnStep>, began: Time) -> &mut Operation {
        let id = self.history.len() as u64 + 1;
        self.history.push(Operation::invoked(id, id, began.0, Invocation::Txn { steps }));
        self.history.last_mut().expect("it was just added")
    }

    /// Checks the counter's final value against the recorded increments.
    pub(crate) fn check_counter(&self, value: &[u8]) -> CheckResult {
        let number: u64 = String::from_utf8_lossy(value).parse().unwrap_or_default();
        let (committed, unknown) = (self.committed_increments, self.unknown_increments);
        // The counter may exceed the committed increments by at most the unknown ones.
        let excess = (number + COUNTER_MODULUS - committed % COUNTER_MODULUS) % COUNTER_MODULUS;
        if excess <= unknown {
            return Ok(());
        }
        Err(format!(
            "no lost updates: the counter is {number} after {committed} committed and {unknown} \
             unknown increments"
        ))
    }
}

impl ShardedStore {
    pub(crate) fn list_count(&self) -> u64 {
        self.params.workload.mix.keys.clamp(2, 8)
    }

    /// Draws a transaction. The returned `bool` is true for two-phase commit, and false for a
    /// snapshot read, which takes no locks. A client's last transaction reads all lists.
    fn random_txn(&mut self, io: &mut Io, is_last: bool) -> (TxnKind, MiniTransaction, bool) {
        let (rng, lists) = (&mut io.rng, self.list_count());
        let index = self.txns.workload.history.len();
        let step = |kind, list, value| TxnStep { kind, key: format!("list {list}").into(), value };
        let txn_of = |ops| MiniTransaction { compares: Vec::new(), ops };
        let (steps, needs_votes): (Vec<_>, _) = match rng.below(20) {
            _ if is_last => {
                ((0..lists).map(|list| step(StepKind::Read, list, json!([]))).collect(), true)
            }
            0..6 => {
                let amount = 1 + rng.below(15) as i64;
                let add = |delta| Op::Add { delta, min: MIN_BALANCE, max: i64::MAX };
                let ops =
                    [-amount, amount].map(|delta| (account_key(rng.below(ACCOUNTS)), add(delta)));
                return (TxnKind::Transfer, txn_of(ops.into()), true);
            }
            6 => {
                let gets = (0..ACCOUNTS).map(|number| (account_key(number), Op::Get));
                return (TxnKind::Audit, txn_of(gets.collect()), false);
            }
            7 => {
                return (
                    TxnKind::ReadCounter,
                    MiniTransaction::single(COUNTER.into(), Op::Get),
                    false,
                );
            }
            choice => {
                let needs_votes = choice >= 10;
                let steps =
                    (0..1 + rng.below(5)).map(|position| match needs_votes && rng.chance(600) {
                        true => step(
                            StepKind::Append,
                            rng.below(lists),
                            json!(format!("{index}.{position}")),
                        ),
                        false => step(StepKind::Read, rng.below(lists), json!([])),
                    });
                (steps.collect(), needs_votes)
            }
        };
        let txn = list_txn(&steps);
        self.txns.workload.invoke(steps, io.now);
        (TxnKind::Lists(index), txn, needs_votes)
    }

    /// Schedules the next transaction of `client`: an increment, if it has just read the `counter`.
    pub fn schedule_txn(&mut self, io: &mut Io, client: usize, counter: Option<ReadResult>) {
        self.schedule_within(io, self.params.workload.max_think_time, move |store, io| {
            store.begin_random_txn(io, client, counter)
        });
    }

    fn begin_random_txn(&mut self, io: &mut Io, client: usize, counter: Option<ReadResult>) {
        if !self.prepare_client(io, client) {
            return self.schedule_txn(io, client, counter);
        }
        let is_last = io.now >= self.fault_phase_end;
        if is_last && let Some((kind, handle)) = self.txns.workload.in_doubt.pop() {
            return self.resolve(io, client, kind, handle);
        }
        let (kind, txn, needs_votes) = match counter.filter(|_| !is_last) {
            Some(read) => (TxnKind::Increment, increment_txn(&read), true),
            None => self.random_txn(io, is_last),
        };
        let ack_at = if io.rng.chance(500) { AckAt::Votes } else { AckAt::DecisionLogged };
        let start_ts = StartTimestamp(io.now.0 / 1000);
        self.txns.workload.pending.insert((client, start_ts), kind);
        let callback: Callback<TxnOutcome> = Box::new(move |store, io, outcome| {
            store.txns.workload.pending.remove(&(client, start_ts));
            if matches!(outcome, TxnOutcome::ClientExpired | TxnOutcome::Forgotten) {
                store.probes.hit("client expired");
                store.register_client(io, client);
            }
            let counter = store.record_outcome(io.now.0, kind, outcome);
            if is_last {
                store.txns.workload.finished_clients += 1
            } else {
                store.schedule_txn(io, client, counter)
            }
        });
        let handle =
            self.begin_txn(io, client, (start_ts, txn, needs_votes.then_some(ack_at)), callback);
        if is_last || !io.rng.chance(self.params.txn_crash_rate) {
            return;
        }
        self.schedule_within(io, Duration::from_millis(3), move |store, io| {
            if store.txns.workload.pending.remove(&(client, start_ts)).is_some() {
                store.kill_client(client, |_| false);
                store.probes.hit("client crashed during a transaction");
                // Transfers are left to the recovery managers.
                let handle = handle.filter(|_| !matches!(kind, TxnKind::Transfer));
                store.txns.workload.in_doubt.extend(handle.map(|handle| (kind, handle)));
                let successor = store.add_client(None);
                store.schedule_txn(io, successor, None);
            }
        });
    }

    /// Resolves the transaction of a crashed client and records its outcome.
    fn resolve(&mut self, io: &mut Io, client: usize, kind: TxnKind, handle: TxnHandle) {
        let callback: Callback<GlobalTxnStatus> = Box::new(move |store, io, status| {
            let (outcome, label) = match status {
                GlobalTxnStatus::Committed => {
                    (TxnOutcome::Committed(Vec::new()), "in-doubt transaction committed")
                }
                GlobalTxnStatus::Aborted => {
                    (TxnOutcome::Aborted(AbortReason::Preempted), "in-doubt transaction aborted")
                }
                GlobalTxnStatus::Undecided | GlobalTxnStatus::Forgotten => {
                    (TxnOutcome::Forgotten, "outcome unknown")
                }
            };
            store.probes.hit(label);
            store.record_outcome(io.now.0, kind, outcome);
            store.schedule_txn(io, client, None);
        });
        // Fencing makes each participant that has not voted yet vote no.
        let should_fence = true;
        let resolver = Resolver::new(handle.id, handle.participants, should_fence);
        self.drive(io, client, resolver, callback, |resolver, _| {
            resolver.status().filter(|_| resolver.is_finished())
        });
    }

    /// Records an outcome. Returns the counter, if the transaction has read it.
    fn record_outcome(
        &mut self,
        now: u64,
        kind: TxnKind,
        outcome: TxnOutcome,
    ) -> Option<ReadResult> {
        let workload = &mut self.txns.workload;
        match (kind, outcome) {
            (TxnKind::Lists(index), TxnOutcome::Aborted(_) | TxnOutcome::ClientExpired) => {
                let operation = &mut workload.history[index];
                operation.return_time = Some(now);
                operation.outcome = Completion::Fail;
            }
            (TxnKind::Lists(index), TxnOutcome::Committed(results)) => {
                let operation = &mut workload.history[index];
                operation.return_time = Some(now);
                operation.outcome = Completion::Ok(histcheck::ReturnValue::Done);
                let Invocation::Txn { steps } = &mut operation.action else { unreachable!() };
                // A resolver does not learn what the reads returned.
                steps.retain(|step| step.kind != StepKind::Read || !results.is_empty());
                let reads = steps.iter_mut().filter(|step| step.kind == StepKind::Read);
                reads
                    .zip(reads_of(results))
                    .for_each(|(step, read)| step.value = parse_list(read.value.as_ref()));
            }
            (TxnKind::Transfer | TxnKind::Audit, TxnOutcome::Committed(results)) => {
                // A transfer has no gets, so its sum is trivially zero.
                let sum: i64 = reads_of(results).map(|read| parse_number(&read)).sum();
                assert!(sum == 0, "constant total: an audit found {sum} at {now} ns");
                workload.committed += 1;
            }
            (TxnKind::Transfer, TxnOutcome::Aborted(AbortReason::Conflict(_))) => {
                self.probes.hit("transactions conflicted")
            }
            (TxnKind::ReadCounter, TxnOutcome::Committed(results)) => {
                return reads_of(results).next();
            }
            (TxnKind::Increment, TxnOutcome::Committed(_)) => workload.committed_increments += 1,
            (TxnKind::Increment, TxnOutcome::Forgotten) => workload.unknown_increments += 1,
            _ => {}
        }
        None
    }
}

/// Returns the results of the gets among `results`.
pub(super) fn reads_of(results: Vec<OpResult>) -> impl Iterator<Item = ReadResult> {
    results
        .into_iter()
        .filter_map(|result| if let OpResult::Read(read) = result { Some(read) } else { None })
}

fn parse_number(read: &ReadResult) -> i64 {
    read.value.as_ref().map_or(0, |value| String::from_utf8_lossy(value).parse().expect("a number"))
}

fn account_key(number: u64) -> Bytes {
    Bytes::from(format!("account {number}"))
}

/// Parses a value such as `[1][2]` into a JSON list.
pub(crate) fn parse_list(value: Option<&Bytes>) -> Value {
    let text = String::from_utf8_lossy(value.map_or(&[][..], |value| value)).into_owned();
    let items = text.split_inclusive(']').map(|item| json!(item.trim_matches(['[', ']'])));
    Value::Array(items.collect())
}

/// Builds a transaction that increments the counter if it is unchanged since `read`.
fn increment_txn(read: &ReadResult) -> MiniTransaction {
    let compare = match &read.value {
        Some(_) => Compare::Version(read.version),
        None => Compare::Absent,
    };
    let next = parse_number(read) as u64 + 1;
    let op =
        if next == COUNTER_MODULUS { Op::Delete } else { Op::Put(Bytes::from(next.to_string())) };
    let key = Bytes::from(COUNTER);
    MiniTransaction { compares: vec![(key.clone(), compare)], ops: vec![(key, op)] }
}

pub(super) fn list_txn(steps: &[TxnStep]) -> MiniTransaction {
    let op = |step: &TxnStep| {
        let key = Bytes::copy_from_slice(&step.key);
        match (step.kind, &step.value) {
            (StepKind::Append, Value::String(item)) => {
                (key, Op::Append(Bytes::from(format!("[{item}]"))))
            }
            _ => (key, Op::Get),
        }
    };
    MiniTransaction { compares: Vec::new(), ops: steps.iter().map(op).collect() }
}
