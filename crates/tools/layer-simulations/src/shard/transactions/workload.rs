//! The random transaction workload, which does all that a caller can do.
//!
//! It sends fixed and interactive transactions, reads for update, exceeds limits, sets short timeouts,
//! drops futures, and crashes. Several *callers* share each client. Each caller runs one
//! transaction at a time.
//!
//! Each kind of transaction checks one invariant:
//!
//! - **Serializability:** the history of list appends and reads is strictly serializable.
//! - **Constant total:** transfers between accounts keep the sum of the balances at zero.
//! - **No lost updates:** a counter reflects every committed read-modify-write increment.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use history_checker::{Completion, Invocation, Operation, StepKind, TxnStep};
use protocol::{Rng, Time};
use serde_json::{Value, json};
use shardkv::ShardId;
use simulator::CheckResult;
use txn2pc::{
    AckAt, Client, Error, GlobalTxnStatus, MiniTransaction, Op, OpResult, ReadResult, Txn,
    TxnHandle,
};

use super::large::large_txn;
use crate::shard::{Io, ShardedStore};

const ACCOUNTS: u64 = 6;
const COUNTER: &str = "counter";

/// The timeout of the calls after the faults. It suffices also on slow hardware.
const LAST_TIMEOUT: Duration = Duration::from_secs(60);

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
    /// Reads the counter, and writes the next number.
    Increment,
    /// Writes new keys. Holds the index of the `FreshWrite`.
    Fresh(usize),
    /// Has many operations, in a run with a limit of memory.
    Large,
}

/// One of the callers that share a client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Caller {
    pub client: usize,
    pub number: usize,
}

/// A transaction whose caller was told that the outcome is unknown.
struct InDoubt {
    kind: TxnKind,
    handle: TxnHandle,
}

type TxnResult = Result<Vec<OpResult>, Error>;

#[derive(Default)]
pub(crate) struct TxnWorkload {
    /// Every transaction on lists. Its outcome is unknown until it ends.
    pub history: Vec<Operation>,
    /// Committed transfers and audits.
    pub committed: u64,
    /// The callers that have not finished, each with its running transaction.
    pub callers: BTreeMap<Caller, Option<TxnKind>>,
    in_doubt: Vec<InDoubt>,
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
        let committed = self.committed_increments;
        let unknown = self.unknown_increments;
        // The counter may exceed the committed increments by at most the unknown ones.
        let excess = (number + COUNTER_MODULUS - committed % COUNTER_MODULUS) % COUNTER_MODULUS;
        if excess > unknown {
            return Err(format!(
                "no lost updates: the counter is {number} after {committed} committed and \
                 {unknown} unknown increments"
            ));
        }
        Ok(())
    }
}

impl ShardedStore {
    pub(crate) fn list_count(&self) -> u64 {
        self.params.workload.mix.keys.clamp(2, 8)
    }

    /// Adds a client, and starts its callers.
    pub(super) fn start_txn_client(&mut self, io: &mut Io) {
        let client = self.add_random_client();
        for number in 0..self.params.callers_per_client {
            self.schedule_txn(io, Caller { client, number });
        }
        self.start_availability_check(io, client);
    }

    fn schedule_txn(&mut self, io: &mut Io, caller: Caller) {
        self.txns.workload.callers.insert(caller, None);
        self.schedule_within(io, self.params.workload.max_think_time, move |store, io| {
            if store.clients[caller.client].is_dead {
                return;
            }
            if io.now < store.fault_phase_end {
                store.begin_random_txn(io, caller);
            } else {
                store.begin_last_txn(io, caller);
            }
        });
    }

    /// Draws the kind and the body of a transaction, and notes that it has begun.
    fn random_txn(&mut self, io: &mut Io) -> (TxnKind, MiniTransaction) {
        let rng = &mut io.rng;
        let txn_of = |ops| MiniTransaction { compares: Vec::new(), ops };
        if let Some(memory) = &self.params.memory
            && rng.chance(500)
        {
            return (TxnKind::Large, large_txn(rng, memory.put_rate));
        }

        // An outage soon leaves the few shared keys locked, so such a run writes more new keys.
        match rng.below(if self.params.outage.is_some() { 60 } else { 22 }) {
            0..6 => {
                let amount = 1 + rng.below(15) as i64;
                let add = |delta| Op::Add { delta, min: MIN_BALANCE, max: i64::MAX };
                let debit = (account_key(rng.below(ACCOUNTS)), add(-amount));
                let credit = (account_key(rng.below(ACCOUNTS)), add(amount));
                (TxnKind::Transfer, txn_of(vec![debit, credit]))
            }
            6 => {
                let gets = (0..ACCOUNTS).map(|number| (account_key(number), Op::Get));
                (TxnKind::Audit, txn_of(gets.collect()))
            }
            7 => {
                self.txns.workload.unknown_increments += 1;
                (TxnKind::Increment, MiniTransaction::default())
            }
            choice @ 8..20 => {
                let index = self.txns.workload.history.len();
                let is_read_only = choice < 10;
                let step_count = 1 + rng.below(5);
                let mut steps = Vec::new();
                for position in 0..step_count {
                    let is_append = !is_read_only && rng.chance(600);
                    let list = rng.below(self.list_count());
                    steps.push(if is_append {
                        append_step(list, format!("{index}.{position}"))
                    } else {
                        read_step(list)
                    });
                }
                self.invoke_lists(steps, io.now)
            }
            _ => {
                let shards: Vec<_> = (0..self.params.shards).map(ShardId).collect();
                let (index, txn) = self.fresh_write(rng, &shards);
                (TxnKind::Fresh(index), txn)
            }
        }
    }

    fn invoke_lists(&mut self, steps: Vec<TxnStep>, now: Time) -> (TxnKind, MiniTransaction) {
        let index = self.txns.workload.history.len();
        let txn = list_txn(&steps);
        self.txns.workload.invoke(steps, now);
        (TxnKind::Lists(index), txn)
    }

    /// Returns a handle of the client with this `index` that has random timeouts and options.
    fn random_caller(&self, index: usize, rng: &mut Rng) -> Client {
        let mut client = self.clients[index].txn2pc.clone();
        if self.params.outage.is_some() || rng.chance(self.params.workload.abandon_rate) {
            client = client.with_timeout(Duration::from_millis(20 << rng.below(4)));
            client.timeout = Duration::from_millis(5 << rng.below(7));
        }
        client.ack_at = if rng.chance(500) { AckAt::Votes } else { AckAt::DecisionLogged };
        client
    }

    fn begin_random_txn(&mut self, io: &mut Io, caller: Caller) {
        let (kind, mut txn) = self.random_txn(io);
        let rng = &mut io.rng;
        let client = self.random_caller(caller.client, rng);
        if rng.chance(40) {
            // Only the request to this key's group is refused. The other groups may vote yes.
            let long_key = vec![b'a' + rng.below(26) as u8; table::MAX_KEY + 1];
            txn.ops.push((long_key.into(), Op::Append("x".into())));
        }

        // An impatient caller drops the future of its call.
        let call = random_call(client.clone(), kind, txn, rng);
        let patience =
            if rng.chance(50) { Some(Duration::from_micros(100 << rng.below(10))) } else { None };
        let impatient_call = async move {
            match patience {
                Some(patience) => client.shardkv().environment().timeout(patience, call).await,
                None => Some(call.await),
            }
        };

        self.txns.workload.callers.insert(caller, Some(kind));
        self.spawn(caller.client, impatient_call, move |store, io, result| {
            match result {
                Some(result) => store.record_result(io.now, kind, result),
                None => store.probes.hit("future of a transaction dropped"),
            }
            store.schedule_txn(io, caller);
        });

        if io.rng.chance(self.params.txn_crash_rate) {
            self.schedule_within(io, Duration::from_millis(3), move |store, io| {
                store.crash_txn_client(io, caller);
            });
        }
    }

    /// Replaces the client of `caller` by a new client, if the caller's transaction is still
    /// running.
    fn crash_txn_client(&mut self, io: &mut Io, caller: Caller) {
        if let Some(Some(_)) = self.txns.workload.callers.get(&caller) {
            self.txns.workload.callers.retain(|other, _| other.client != caller.client);
            self.kill_client(caller.client, |_| false);
            self.probes.hit("client crashed during a transaction");
            self.start_txn_client(io);
        }
    }

    /// Resolves the transactions with unknown outcomes, and lets the caller end with a read of all
    /// lists.
    fn begin_last_txn(&mut self, io: &mut Io, caller: Caller) {
        let client = self.clients[caller.client].txn2pc.clone().with_timeout(LAST_TIMEOUT);
        if let Some(InDoubt { kind, handle }) = self.txns.workload.in_doubt.pop() {
            let resolve = async move { client.resolve(&handle).await };
            self.spawn(caller.client, resolve, move |store, io, status| {
                if status == Ok(Some(GlobalTxnStatus::Committed)) {
                    store.probes.hit("in-doubt transaction committed");
                    store.record_outcome(io.now, kind, Some(Vec::new()));
                } else if status == Ok(Some(GlobalTxnStatus::Aborted)) {
                    store.probes.hit("in-doubt transaction aborted");
                    store.record_outcome(io.now, kind, None);
                }
                store.begin_last_txn(io, caller);
            });
            return;
        }

        let steps = (0..self.list_count()).map(read_step).collect();
        let (kind, txn) = self.invoke_lists(steps, io.now);
        self.txns.workload.callers.insert(caller, Some(kind));
        let read = async move { client.txn(txn).await };
        self.spawn(caller.client, read, move |store, io, result| {
            if result.is_ok() {
                store.txns.workload.callers.remove(&caller);
            } else {
                store.schedule_txn(io, caller);
            }
            store.record_result(io.now, kind, result);
        });
    }

    /// Records what the caller of a transaction was told.
    fn record_result(&mut self, now: Time, kind: TxnKind, result: TxnResult) {
        match &result {
            Err(Error::OutcomeUnknown(handle) | Error::Forgotten(handle)) => {
                self.probes.hit("caller got no outcome in time");
                self.txns.workload.in_doubt.push(InDoubt { kind, handle: handle.clone() });
                return;
            }
            Err(Error::Contended | Error::Aborted(txn2pc::AbortReason::Conflict(_))) => {
                self.probes.hit("transactions conflicted");
            }
            Err(Error::TooLarge) => self.probes.hit("transaction refused for its size"),
            Err(Error::Store(shardkv::Error::NoSpace(_))) => {
                self.probes.hit("transaction refused for space");
            }
            Err(Error::Store(shardkv::Error::Unreachable(cause))) if cause.contains("owner of") => {
                self.probes.hit("transaction aborted without a vote");
            }
            _ => {}
        }
        self.record_outcome(now, kind, result.ok());
    }

    /// Records a commit with its `results`, or else an abort.
    fn record_outcome(&mut self, now: Time, kind: TxnKind, results: Option<Vec<OpResult>>) {
        let workload = &mut self.txns.workload;
        let is_committed = results.is_some();
        // A resolver does not learn what the reads returned, and a retry may find them discarded.
        let results =
            results.filter(|results| !results.contains(&OpResult::Discarded)).unwrap_or_default();

        match kind {
            TxnKind::Lists(index) => {
                let operation = &mut workload.history[index];
                operation.return_time = Some(now.0);
                operation.outcome = if is_committed {
                    Completion::Ok(history_checker::ReturnValue::Done)
                } else {
                    Completion::Fail
                };
                let Invocation::Txn { steps } = &mut operation.action else { unreachable!() };
                record_reads(steps, results);
            }
            TxnKind::Transfer | TxnKind::Audit => {
                // A transfer has no gets, so its sum is trivially zero.
                let sum: i64 = reads_of(results).map(|read| parse_number(read.value)).sum();
                assert!(sum == 0, "constant total: an audit found {sum} at {now}");
                if is_committed {
                    workload.committed += 1;
                }
            }
            TxnKind::Increment => {
                workload.unknown_increments -= 1;
                if is_committed {
                    workload.committed_increments += 1;
                }
            }
            TxnKind::Fresh(index) => {
                self.txns.fresh_writes[index].is_committed = Some(is_committed);
            }
            TxnKind::Large => {}
        }
    }
}

/// Enters the lists that a transaction has read into its `steps`. Without `results`, it removes the
/// reads from the steps, so that the checker assumes nothing about them.
fn record_reads(steps: &mut Vec<TxnStep>, results: Vec<OpResult>) {
    if results.is_empty() {
        steps.retain(|step| step.kind != StepKind::Read);
        return;
    }

    let reads = steps.iter_mut().filter(|step| step.kind == StepKind::Read);
    for (step, read) in reads.zip(reads_of(results)) {
        step.value = parse_list(read.value.as_ref());
    }
}

/// Draws one of the calls with which `client` can run `body`.
fn random_call(
    client: Client,
    kind: TxnKind,
    body: MiniTransaction,
    rng: &mut Rng,
) -> BoxFuture<'static, TxnResult> {
    let is_read_only = body.ops.iter().all(|(_, op)| *op == Op::Get);
    let choice = rng.below(8);
    let rng = Rng::new(rng.next_u64());

    async move {
        match (kind, choice) {
            (TxnKind::Increment, _) => {
                let for_update = choice < 4;
                client.run(|txn| increment(txn, for_update)).await
            }
            (TxnKind::Large, _) => client.txn(body).await,
            (_, 0..3) => client.run(|txn| run_interactively(txn, body.clone(), rng.clone())).await,
            (_, 3..7) if is_read_only => {
                let reads = client.get_many(body.keys().cloned().collect()).await?;
                Ok(reads.into_iter().map(OpResult::Read).collect())
            }
            (_, 3) => client.txn_once(body).await,
            _ => client.txn(body).await,
        }
    }
    .boxed()
}

/// Runs the operations of `body` one by one, and returns the values read. Some keys are read for update.
async fn run_interactively(txn: Txn, body: MiniTransaction, mut rng: Rng) -> TxnResult {
    let mut reads = Vec::new();
    for (key, op) in body.ops {
        if key.len() <= table::MAX_KEY && rng.chance(400) {
            txn.get_for_update(key.clone()).await?;
        }
        match op {
            Op::Append(tail) => txn.append(key, tail),
            Op::Add { delta, min, max } => txn.add(key, delta, (min, max)),
            _ => reads.push(ReadResult { value: txn.get(key).await?, ..ReadResult::default() }),
        }
    }
    Ok(reads.into_iter().map(OpResult::Read).collect())
}

async fn increment(txn: Txn, for_update: bool) -> TxnResult {
    let value =
        if for_update { txn.get_for_update(COUNTER).await? } else { txn.get(COUNTER).await? };
    match parse_number(value) as u64 + 1 {
        COUNTER_MODULUS => txn.delete(COUNTER),
        next => txn.put(COUNTER, next.to_string()),
    }
    Ok(Vec::new())
}

fn append_step(list: u64, item: String) -> TxnStep {
    TxnStep { kind: StepKind::Append, key: format!("list {list}").into(), value: json!(item) }
}

/// Returns a step that reads a list. Its value is entered when the transaction ends.
fn read_step(list: u64) -> TxnStep {
    TxnStep { kind: StepKind::Read, key: format!("list {list}").into(), value: json!([]) }
}

/// Returns the results of the gets among `results`.
pub(super) fn reads_of(results: Vec<OpResult>) -> impl Iterator<Item = ReadResult> {
    results.into_iter().filter_map(|result| match result {
        OpResult::Read(read) => Some(read),
        _ => None,
    })
}

fn parse_number(value: Option<Bytes>) -> i64 {
    value.as_ref().map_or(0, |value| String::from_utf8_lossy(value).parse().expect("a number"))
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
