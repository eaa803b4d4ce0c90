//! The bank workload, which tests transactions as Jepsen's bank and list-append workloads do.
//!
//! Workers transfer money between accounts while an auditor checks the total. They also run
//! transactions on append-only lists, whose history is checked for strict serializability.
//!
//! The constants mixed into the seed are arbitrary. They give each client its own random sequence.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use history_checker::{Operation, Serializability, StepKind, TxnStep, check_serializable};
use protocol::Rng;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use txn2pc::{
    Client, Command, Connections, GlobalTxnStatus, MiniTransaction, Op, OpResult, Query,
    QueryResult, ReadResult, Txn, TxnHandle,
    layer::{ShardReply, ShardRequest},
};

use crate::{
    Check, Error, Recorder, check_failed,
    cluster::{TIMEOUT, wait_for},
};

const INITIAL_BALANCE: i64 = 100;
const MAX_TRANSFER_AMOUNT: u64 = 20;
const ACCOUNTS_PER_SETUP_TXN: usize = 200;
/// The number of hash tags that the accounts use. A tag, the `{...}` in a key, selects its shard.
const HASH_TAGS: u64 = 30;
/// The share of transfers that are interactive transactions.
const INTERACTIVE_PER_MILLE: u64 = 250;
/// The number of append-only lists in use at a time.
const LISTS: u64 = 8;
/// The number of list transactions after which a new list replaces the oldest one. The history
/// keeps every list that was read, so it would grow quadratically if the lists grew without bound.
const TXNS_PER_NEW_LIST: u64 = 32;
const MAX_LIST_TXN_STEPS: u64 = 4;
const LIST_READS_PER_MILLE: u64 = 500;
/// The maximum delay between two transactions of a worker.
const MAX_THINK_TIME: Duration = Duration::from_millis(6);
const AUDIT_INTERVAL: Duration = Duration::from_millis(100);

/// The state that the workers and the auditor share.
#[derive(Default)]
struct SharedState {
    is_stopped: Cell<bool>,
    transfers: Cell<u64>,
    /// The number of acknowledged transfers that were interactive transactions.
    interactive_transfers: Cell<u64>,
    audits: Cell<u64>,
    /// The first incorrect total that an audit found.
    wrong_sum: Cell<Option<i64>>,
    history: RefCell<Vec<Operation>>,
    in_doubt: RefCell<Vec<InDoubt>>,
}

/// A transaction with an unknown outcome.
struct InDoubt {
    handle: TxnHandle,
    /// The index of a list transaction in the history. `None` for a transfer.
    history_index: Option<usize>,
}

impl SharedState {
    /// Looks up every unknown outcome, and waits until no transaction is prepared.
    async fn resolve_in_doubt(&self, client: &Client) -> Result<(), Error> {
        for InDoubt { handle, history_index } in self.in_doubt.take() {
            let is_committed = match client.resolve(&handle).await {
                Ok(Some(GlobalTxnStatus::Committed)) => true,
                Ok(Some(GlobalTxnStatus::Aborted)) => false,
                // The client's session has expired.
                Ok(Some(GlobalTxnStatus::Forgotten) | None) => continue,
                other => return Err(check_failed(format!("cannot resolve {handle}: {other:?}"))),
            };
            if let Some(index) = history_index {
                record_resolved(&mut self.history.borrow_mut()[index], is_committed);
            } else if is_committed {
                self.transfers.update(|count| count + 1);
            }
        }

        let poll = async || has_no_prepared_txns(client).await.then_some(());
        wait_for("prepared transactions to end", poll).await
    }

    /// Adds up all accounts in one consistent read.
    async fn audit(&self, client: &Client, accounts: u64) -> Result<(), Error> {
        let balances = client.get_many((0..accounts).map(account_key).collect()).await?;
        let sum: i64 = balances.iter().map(|read| parse_balance(read.value.as_deref())).sum();
        if sum != accounts as i64 * INITIAL_BALANCE && self.wrong_sum.get().is_none() {
            self.wrong_sum.set(Some(sum));
        }
        self.audits.update(|count| count + 1);
        Ok(())
    }
}

/// Records the outcome of a resolved transaction. Its reads were never returned, so they are
/// dropped, and its completion time is unknown.
fn record_resolved(operation: &mut Operation, is_committed: bool) {
    if let history_checker::Invocation::Txn { steps } = &mut operation.action {
        steps.retain(|step| step.kind != StepKind::Read);
    }
    operation.outcome = if is_committed {
        history_checker::Completion::Ok(history_checker::ReturnValue::Done)
    } else {
        history_checker::Completion::Fail
    };
    operation.return_time = Some(u64::MAX);
}

/// What a bank workload has done.
#[derive(Clone, Copy, Debug)]
pub struct BankCounts {
    /// The number of committed transfers.
    pub transfers: u64,
    /// The number of acknowledged transfers that were interactive transactions.
    pub interactive_transfers: u64,
    /// The number of audits that have read all accounts.
    pub audits: u64,
}

/// A running bank workload.
pub struct Bank {
    accounts: u64,
    connections: Connections,
    seed: u64,
    shared: Rc<SharedState>,
    tasks: JoinSet<()>,
}

fn account_key(number: u64) -> Bytes {
    Bytes::from(format!("{{branch/{}}}/{number}", number % HASH_TAGS))
}

fn parse_balance(value: Option<&[u8]>) -> i64 {
    value.and_then(|value| str::from_utf8(value).ok()?.parse().ok()).unwrap_or_default()
}

/// Creates a client with a long timeout, for requests whose failure ends the run.
fn long_timeout_client(connections: &Connections, seed: u64) -> Client {
    Client::new(connections.clone(), seed).with_timeout(TIMEOUT)
}

async fn create_accounts(client: &Client, accounts: u64) -> Result<(), Error> {
    let balance = Bytes::from(INITIAL_BALANCE.to_string());
    let numbers: Vec<u64> = (0..accounts).collect();
    for chunk in numbers.chunks(ACCOUNTS_PER_SETUP_TXN) {
        let ops = chunk.iter().map(|number| (account_key(*number), Op::Put(balance.clone())));
        client.txn(MiniTransaction { compares: Vec::new(), ops: ops.collect() }).await?;
    }
    Ok(())
}

impl Bank {
    /// Creates the accounts, then starts the workers and the auditor in the current `LocalSet`.
    pub async fn start(
        recorder: &Rc<Recorder>,
        connections: &Connections,
        seed: u64,
        accounts: u64,
        workers: u64,
    ) -> Result<Self, Error> {
        let client = long_timeout_client(connections, seed ^ 0xBA4C);
        create_accounts(&client, accounts).await?;

        let shared = Rc::new(SharedState::default());
        let mut tasks = JoinSet::new();
        for number in 0..workers {
            let worker = TxnWorker {
                client: Client::new(connections.clone(), seed ^ (number * 6151 + 3)),
                rng: Rng::new(seed).fork(0x7E11 + number),
                recorder: Rc::clone(recorder),
                shared: Rc::clone(&shared),
                accounts,
                number,
                list_txns: 0,
            };
            tasks.spawn_local(worker.run());
        }

        let auditor = Client::new(connections.clone(), seed ^ 0xA0D1);
        tasks.spawn_local(run_auditor(auditor, accounts, Rc::clone(&shared)));
        Ok(Self { accounts, connections: connections.clone(), seed, shared, tasks })
    }

    /// Simulates a coordinator crash: prepares a transfer and sends no decision. Returns how long a
    /// read of the locked account then takes.
    pub async fn abandon_transfer(&self) -> Result<Duration, Error> {
        let client = long_timeout_client(&self.connections, self.seed ^ 0xDEAD);
        let store = client.shardkv();
        let id = store.open_request().await?.id();
        let map = store.latest_map().await?;

        let from = account_key(0);
        let to =
            (1..self.accounts).map(account_key).find(|to| map.shard_of(to) != map.shard_of(&from));
        let to = to.ok_or_else(|| check_failed("all accounts are in one shard"))?;
        let mut participants = vec![map.shard_of(&from), map.shard_of(&to)];
        participants.sort();

        for (key, delta) in [(from, -1), (to, 1)] {
            let shard = map.shard_of(&key);
            let prepare = Command::Prepare {
                leader_time: None,
                id,
                // This client has no older unfinished transaction.
                first_incomplete: id.seq,
                body: MiniTransaction::single(key, Op::Add { delta, min: i64::MIN, max: i64::MAX }),
                participants: participants.clone(),
                start: client.txn_start().timestamp.into(),
            };
            client.request(ShardRequest::Command(vec![shard], prepare)).await?;
        }

        let started = Instant::now();
        long_timeout_client(&self.connections, self.seed ^ 0x100C)
            .shardkv()
            .get(account_key(0))
            .await?;
        Ok(started.elapsed())
    }

    pub(crate) fn counts(&self) -> BankCounts {
        BankCounts {
            transfers: self.shared.transfers.get(),
            interactive_transfers: self.shared.interactive_transfers.get(),
            audits: self.shared.audits.get(),
        }
    }

    /// Stops the workers and the auditor, and checks their results.
    pub async fn stop_and_check(&mut self) -> Vec<Check> {
        let shared = &self.shared;
        shared.is_stopped.set(true);
        std::mem::take(&mut self.tasks).join_all().await;

        let client = long_timeout_client(&self.connections, self.seed ^ 0xC105E);
        let audits_under_load = shared.audits.get();
        let last_audit = shared.audit(&client, self.accounts).await;
        let conserved = match shared.wrong_sum.get() {
            Some(sum) => Err(check_failed(format!("{} accounts added up to {sum}", self.accounts))),
            None if audits_under_load == 0 => Err(check_failed("no audit succeeded under load")),
            None => last_audit,
        };

        let resolved = shared.resolve_in_doubt(&client).await;
        let serializable = match check_serializable(&shared.history.borrow()) {
            Serializability::Ok(0) => Err(check_failed("no list transaction completed")),
            Serializability::Ok(_) => Ok(()),
            Serializability::Incomplete(_) => {
                Err(check_failed("some transactions cannot be checked"))
            }
            Serializability::Illegal(violation) => Err(check_failed(violation)),
        };

        vec![
            Check::new("conserved", "every audit found the correct total", conserved),
            Check::new("serializable", "the transactions have a valid serial order", serializable),
            Check::new(
                "settled",
                "no transaction is left prepared, and nothing is locked",
                resolved,
            ),
        ]
    }
}

async fn has_no_prepared_txns(client: &Client) -> bool {
    let Ok(map) = client.shardkv().latest_map().await else { return false };
    for gid in map.groups.into_keys() {
        let reply = client.request(ShardRequest::GroupQuery(gid, Query::PreparedTxns)).await;
        match reply {
            Ok(ShardReply::QueryResult(QueryResult::PreparedTxns(txns))) if txns.is_empty() => {}
            _ => return false,
        }
    }
    true
}

async fn run_auditor(client: Client, accounts: u64, shared: Rc<SharedState>) {
    while !shared.is_stopped.get() {
        // A timeout during a fault is not a violation.
        let _ = shared.audit(&client, accounts).await;
        tokio::time::sleep(AUDIT_INTERVAL).await;
    }
    client.drain().await;
}

/// A client that runs transfers and list transactions in a loop.
struct TxnWorker {
    client: Client,
    rng: Rng,
    recorder: Rc<Recorder>,
    shared: Rc<SharedState>,
    accounts: u64,
    number: u64,
    list_txns: u64,
}

impl TxnWorker {
    async fn run(mut self) {
        while !self.shared.is_stopped.get() {
            // A quarter of the transactions use the lists.
            match self.rng.below(8) {
                0 | 1 => self.run_list_txn().await,
                _ => self.transfer().await,
            }
            tokio::time::sleep(self.rng.between(Duration::ZERO, MAX_THINK_TIME)).await;
        }
        self.client.drain().await;
    }

    async fn transfer(&mut self) {
        let from = self.rng.below(self.accounts);
        let to = self.rng.below(self.accounts);
        let amount = 1 + self.rng.below(MAX_TRANSFER_AMOUNT) as i64;
        let changes = [(account_key(from), -amount), (account_key(to), amount)];

        let result = if self.rng.chance(INTERACTIVE_PER_MILLE) {
            let result = self.client.run(|txn| interactive_transfer(txn, &changes)).await;
            if matches!(result, Ok(true)) {
                self.shared.interactive_transfers.update(|count| count + 1);
            }
            result
        } else {
            let ops = changes.map(|(key, delta)| (key, Op::Add { delta, min: 0, max: i64::MAX }));
            self.client
                .txn(MiniTransaction { compares: Vec::new(), ops: ops.into() })
                .await
                .map(|_| true)
        };

        match result {
            Ok(true) => self.shared.transfers.update(|count| count + 1),
            Err(txn2pc::Error::OutcomeUnknown(handle)) => {
                self.shared.in_doubt.borrow_mut().push(InDoubt { handle, history_index: None });
            }
            // The balance was too low, or the transfer has failed or is forgotten. Either way the
            // sum of the accounts must stay the same.
            Ok(false) | Err(_) => {}
        }
    }

    /// Reads and appends to random lists in one transaction, and records the result.
    async fn run_list_txn(&mut self) {
        self.list_txns += 1;
        let mut steps = self.random_list_steps();
        let body = MiniTransaction { compares: Vec::new(), ops: steps.iter().map(to_op).collect() };

        let invoked_at = self.recorder.now();
        let outcome = self.client.txn(body).await;
        let now = self.recorder.now();
        if let Ok(results) = &outcome {
            fill_in_reads(&mut steps, results);
        }

        let operation = self.recorder.new_txn(invoked_at, steps);
        let operation = match outcome {
            Ok(_) => operation.completed(now, history_checker::ReturnValue::Done),
            Err(txn2pc::Error::OutcomeUnknown(handle)) => {
                let history_index = Some(self.shared.history.borrow().len());
                self.shared.in_doubt.borrow_mut().push(InDoubt { handle, history_index });
                operation
            }
            Err(txn2pc::Error::Forgotten(_)) => operation,
            Err(_) => operation.failed(now),
        };
        self.recorder.record(operation.clone());
        self.shared.history.borrow_mut().push(operation);
    }

    fn random_list_steps(&mut self) -> Vec<TxnStep> {
        let oldest_list = self.shared.history.borrow().len() as u64 / TXNS_PER_NEW_LIST;
        let count = 1 + self.rng.below(MAX_LIST_TXN_STEPS);

        let mut steps = Vec::new();
        for index in 0..count {
            let key = format!("ledger/{}", oldest_list + self.rng.below(LISTS)).into_bytes();
            if self.rng.chance(LIST_READS_PER_MILLE) {
                steps.push(TxnStep { kind: StepKind::Read, key, value: json!([]) });
            } else {
                let item = format!("{}.{}.{index}", self.number, self.list_txns);
                steps.push(TxnStep { kind: StepKind::Append, key, value: json!(item) });
            }
        }
        steps
    }
}

/// Returns the key and the operation that execute a step of a list transaction.
fn to_op(step: &TxnStep) -> (Bytes, Op) {
    let key = Bytes::copy_from_slice(&step.key);
    match &step.value {
        Value::String(item) => (key, Op::Append(Bytes::from(format!("{item};")))),
        _ => (key, Op::Get),
    }
}

/// Gives each read in `steps` the list that it has returned, and removes the steps whose result was
/// discarded.
fn fill_in_reads(steps: &mut Vec<TxnStep>, results: &[OpResult]) {
    for (step, result) in steps.iter_mut().zip(results) {
        if let OpResult::Read(read) = result {
            step.value = parse_list(read);
        }
    }

    let mut results = results.iter();
    steps.retain(|_| results.next() != Some(&OpResult::Discarded));
}

/// Transfers money interactively: reads the payer optimistically and the payee under a lock.
/// Returns whether the balance was sufficient.
async fn interactive_transfer(
    txn: Txn,
    changes: &[(Bytes, i64); 2],
) -> Result<bool, txn2pc::Error> {
    let [(from, debit), (to, credit)] = changes;
    let remaining = parse_balance(txn.get(from.clone()).await?.as_deref()) + debit;
    if remaining < 0 {
        return Ok(false);
    }
    txn.put(from.clone(), Bytes::from(remaining.to_string()));

    let balance = parse_balance(txn.get_for_update(to.clone()).await?.as_deref()) + credit;
    txn.put(to.clone(), Bytes::from(balance.to_string()));
    Ok(true)
}

/// Parses a value such as `a;b;` into a JSON array.
fn parse_list(read: &ReadResult) -> Value {
    let text = String::from_utf8_lossy(read.value.as_deref().unwrap_or_default());
    Value::Array(text.split_terminator(';').map(|item| json!(item)).collect())
}
