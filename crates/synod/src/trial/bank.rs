//! The transactional workload: transfers between accounts, audits of their sum, and transactions
//! on append-only lists, whose history is checked for strict serializability.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use histcheck::{Operation, Serial, Step, Verb, serializable};
use protocol::Rng;
use serde_json::{Value, json};
use shardkv::{
    Answer, Command, Question, Seen,
    clerk::{Parcel, Said},
};
use tokio::task::JoinSet;
use txn2pc::{Body, Client, Error, Op, Out, Receipt, Ruling, Txn};

use super::{
    Recorder,
    cluster::{TIMEOUT, wait},
    failed,
    verdict::Check,
};
use crate::failure::Failure;

/// What every account has in the beginning.
const EACH: i64 = 100;
/// Accounts are kept in so many branches, each in a shard of its own: a transaction touches 64 at most,
/// and the auditor looks at all of them.
const BRANCHES: u64 = 30;
/// The share of transfers that are interactive transactions.
const INTERACTIVE_PER_MILLE: u64 = 250;
/// The append-only lists.
const LEDGERS: u64 = 8;
/// The longest a teller thinks between two transfers.
const THINKING: Duration = Duration::from_millis(6);
/// How long the auditor rests.
const RESTING: Duration = Duration::from_millis(100);

/// The state that tellers and auditor share.
#[derive(Default)]
struct Books {
    is_closed: Cell<bool>,
    transfers: Cell<u64>,
    /// How many of the acknowledged transfers were interactive transactions.
    interactive: Cell<u64>,
    audits: Cell<u64>,
    /// The first sum of all accounts that was wrong.
    wrong_sum: Cell<Option<i64>>,
    history: RefCell<Vec<Operation>>,
    /// Transactions with an unknown outcome; those on lists have an index into `history`.
    in_doubt: RefCell<Vec<(Receipt, Option<usize>)>>,
}

impl Books {
    /// Looks up every unknown outcome, and waits until no transaction is prepared.
    async fn resolve(&self, client: &Client) -> Result<(), Failure> {
        for (receipt, index) in self.in_doubt.take() {
            let is_committed = match client.resolve(&receipt).await {
                Ok(Some(Ruling::Done)) => true,
                Ok(Some(Ruling::NotDone)) => false,
                // The client's session has expired.
                Ok(Some(Ruling::Forgotten) | None) => continue,
                other => return Err(failed(format!("cannot resolve {receipt}: {other:?}"))),
            };
            match index {
                Some(index) => settle(&mut self.history.borrow_mut()[index], is_committed),
                None => self.transfers.update(|count| count + u64::from(is_committed)),
            }
        }
        let poll = async || nothing_prepared(client).await.then_some(());
        wait("prepared transactions to end", poll).await
    }

    /// Adds up all accounts in one consistent read.
    async fn audit(&self, client: &Client, accounts: u64) -> Result<(), Failure> {
        let balances = client.get_many((0..accounts).map(account).collect()).await?;
        let sum = Some(balances.iter().map(|seen| money(seen.value.as_deref())).sum::<i64>());
        self.wrong_sum.update(|first| first.or(sum.filter(|sum| *sum != accounts as i64 * EACH)));
        self.audits.update(|count| count + 1);
        Ok(())
    }
}

/// It was done, at some time up to now, or was not. What it saw nobody heard.
fn settle(operation: &mut Operation, done: bool) {
    if let histcheck::Action::Txn { steps } = &mut operation.action {
        steps.retain(|step| step.verb != Verb::Read);
    }
    operation.outcome = match done {
        true => histcheck::Outcome::Ok(histcheck::Answer::Done),
        false => histcheck::Outcome::Fail,
    };
    operation.finish = Some(u64::MAX);
}

/// A bank at work.
pub(crate) struct Bank {
    accounts: u64,
    connections: shardkv::Connections,
    seed: u64,
    books: Rc<Books>,
    tasks: JoinSet<()>,
}

fn account(number: u64) -> Bytes {
    Bytes::from(format!("{{branch/{}}}/{number}", number % BRANCHES))
}

fn money(value: Option<&[u8]>) -> i64 {
    value.and_then(|value| str::from_utf8(value).ok()?.parse().ok()).unwrap_or_default()
}

/// A client for requests whose failure ends the run.
fn patient_client(connections: &shardkv::Connections, seed: u64) -> Client {
    let mut store = shardkv::Client::new(connections.clone(), seed);
    store.budget = TIMEOUT;
    Client::over(store, seed)
}

impl Bank {
    /// Opens so many accounts, and lets everybody begin, in the present `LocalSet`.
    ///
    /// # Errors
    ///
    /// If the accounts cannot be opened.
    pub(crate) async fn open(
        recorder: &Rc<Recorder>,
        connections: &shardkv::Connections,
        seed: u64,
        accounts: u64,
        tellers: u64,
    ) -> Result<Self, Failure> {
        let founder = patient_client(connections, seed ^ 0xBA4C);
        let all: Vec<u64> = (0..accounts).collect();
        for some in all.chunks(200) {
            let open = |number: &u64| (account(*number), Op::Put(Bytes::from(EACH.to_string())));
            founder.txn(Body { conds: Vec::new(), ops: some.iter().map(open).collect() }).await?;
        }
        let (books, mut tasks) = (Rc::new(Books::default()), JoinSet::new());
        for number in 0..tellers {
            let teller = Teller {
                client: Client::new(connections.clone(), seed ^ (number * 6151 + 3)),
                rng: Rng::new(seed).fork(0x7E11 + number),
                recorder: Rc::clone(recorder),
                books: Rc::clone(&books),
                accounts,
                number,
                written: 0,
            };
            tasks.spawn_local(teller.work());
        }
        let auditor = Client::new(connections.clone(), seed ^ 0xA0D1);
        tasks.spawn_local(audits(auditor, accounts, Rc::clone(&books)));
        Ok(Self { accounts, connections: connections.clone(), seed, books, tasks })
    }

    /// Prepares a transfer and never decides it. Returns how long a read of its account then takes.
    pub(crate) async fn abandon(&self) -> Result<Duration, Failure> {
        let client = patient_client(&self.connections, self.seed ^ 0xDEAD);
        let store = client.store();
        let id = store.open().await?;
        let map = store.newest_map().await?;
        let from = account(0);
        let to = (1..self.accounts).map(account).find(|to| map.shard_of(to) != map.shard_of(&from));
        let to = to.ok_or_else(|| failed("all accounts are in one shard"))?;
        let mut participants = vec![map.shard_of(&from), map.shard_of(&to)];
        participants.sort();
        for (key, delta) in [(from, -1), (to, 1)] {
            let shard = map.shard_of(&key);
            let body = Body::one(key, Op::Add { delta, min: i64::MIN, max: i64::MAX });
            let (floor, birth, participants) =
                (id.seq, client.store().birth(), participants.clone());
            let prepare = Command::Prepare { id, floor, body, participants, birth };
            store.bring(Parcel::Tell(vec![shard], prepare)).await?;
        }
        let started = Instant::now();
        patient_client(&self.connections, self.seed ^ 0x100C).store().get(account(0)).await?;
        Ok(started.elapsed())
    }

    /// The numbers of committed transfers, of the interactive ones among them, and of audits.
    pub(super) fn counts(&self) -> [u64; 3] {
        [&self.books.transfers, &self.books.interactive, &self.books.audits].map(Cell::get)
    }

    /// Stops the bank's clients and checks what they saw.
    pub(super) async fn close(&mut self) -> Vec<Check> {
        let books = &self.books;
        books.is_closed.set(true);
        std::mem::take(&mut self.tasks).join_all().await;
        let client = patient_client(&self.connections, self.seed ^ 0xC105E);
        let audits_under_load = books.audits.get();
        let last_audit = books.audit(&client, self.accounts).await;
        let conserved = match books.wrong_sum.get() {
            Some(sum) => Err(failed(format!("{} accounts added up to {sum}", self.accounts))),
            None if audits_under_load == 0 => Err(failed("no audit succeeded under load")),
            None => last_audit,
        };
        let settled = books.resolve(&client).await;
        let serializable = match serializable(&books.history.borrow()) {
            Serial::Ok(0) => Err(failed("no transaction on lists was answered")),
            Serial::Ok(_) => Ok(()),
            Serial::Illegal(why) => Err(failed(why)),
        };
        vec![
            ("conserved", "every audit found all the money", conserved),
            ("serializable", "one order explains all transactions", serializable),
            ("settled", "no transaction is left prepared, and nothing is locked", settled),
        ]
    }
}

async fn nothing_prepared(client: &Client) -> bool {
    let Ok(map) = client.store().newest_map().await else { return false };
    for gid in map.groups.into_keys() {
        let asked = client.store().bring(Parcel::AskGroup(gid, Question::Intents)).await;
        if !matches!(asked, Ok(Said::Answer(Answer::Intents(all))) if all.is_empty()) {
            return false;
        }
    }
    true
}

async fn audits(client: Client, accounts: u64, books: Rc<Books>) {
    while !books.is_closed.get() {
        // A timeout during a fault is no violation.
        let _ = books.audit(&client, accounts).await;
        tokio::time::sleep(RESTING).await;
    }
    client.quiet().await;
}

struct Teller {
    client: Client,
    rng: Rng,
    recorder: Rc<Recorder>,
    books: Rc<Books>,
    accounts: u64,
    number: u64,
    written: u64,
}

impl Teller {
    async fn work(mut self) {
        while !self.books.is_closed.get() {
            match self.rng.below(8) {
                0 | 1 => self.write_ledgers().await,
                _ => self.transfer().await,
            }
            tokio::time::sleep(self.rng.between(Duration::ZERO, THINKING)).await;
        }
        self.client.quiet().await;
    }

    async fn transfer(&mut self) {
        let (from, to) = (self.rng.below(self.accounts), self.rng.below(self.accounts));
        let sum = 1 + self.rng.below(20) as i64;
        let changes = [(account(from), -sum), (account(to), sum)];
        let result = if self.rng.chance(INTERACTIVE_PER_MILLE) {
            let result = self.client.run(|txn| read_and_write(txn, &changes)).await;
            self.books.interactive.update(|count| count + u64::from(matches!(result, Ok(true))));
            result
        } else {
            let ops = changes.map(|(key, delta)| (key, Op::Add { delta, min: 0, max: i64::MAX }));
            self.client.txn(Body { conds: Vec::new(), ops: ops.into() }).await.map(|_| true)
        };
        match result {
            Ok(is_paid) => self.books.transfers.update(|count| count + u64::from(is_paid)),
            Err(Error::Unknown(receipt)) => self.books.in_doubt.borrow_mut().push((receipt, None)),
            // There was not enough, or nobody could be reached: nothing happened.
            Err(_) => {}
        }
    }

    /// Reads and writes a few lists, and puts on record what was seen.
    async fn write_ledgers(&mut self) {
        self.written += 1;
        let steps = (0..1 + self.rng.below(4)).map(|at| {
            let key = format!("ledger/{}", self.rng.below(LEDGERS)).into_bytes();
            match self.rng.chance(500) {
                true => Step { verb: Verb::Read, key, with: json!([]) },
                false => {
                    let item = format!("{}.{}.{at}", self.number, self.written);
                    Step { verb: Verb::Append, key, with: json!(item) }
                }
            }
        });
        let mut steps: Vec<Step> = steps.collect();
        let op = |step: &Step| {
            let key = Bytes::copy_from_slice(&step.key);
            match &step.with {
                Value::String(item) => (key, Op::Append(Bytes::from(format!("{item};")))),
                _ => (key, Op::Get),
            }
        };
        let body = Body { conds: Vec::new(), ops: steps.iter().map(op).collect() };
        let asked = self.recorder.now();
        let ended = self.client.txn(body).await;
        let now = self.recorder.now();
        if let Ok(outs) = &ended {
            for (step, out) in steps.iter_mut().zip(outs) {
                if let Out::Seen(seen) = out {
                    step.with = items(seen);
                }
            }
        }
        let operation = self.recorder.txn(asked, steps);
        let operation = match ended {
            Ok(_) => operation.answered(now, histcheck::Answer::Done),
            Err(Error::Unknown(receipt)) => {
                let place = self.books.history.borrow().len();
                self.books.in_doubt.borrow_mut().push((receipt, Some(place)));
                operation
            }
            Err(Error::Forgotten(_)) => operation,
            Err(_) => operation.refused(now),
        };
        self.recorder.note(operation.clone());
        self.books.history.borrow_mut().push(operation);
    }
}

/// An interactive transfer: reads the payer optimistically and the payee under a lock.
/// Returns whether the payer had enough.
async fn read_and_write(txn: Txn, changes: &[(Bytes, i64); 2]) -> Result<bool, Error> {
    let [(from, debit), (to, credit)] = changes;
    let rest = money(txn.get(from.clone()).await?.as_deref()) + debit;
    if rest >= 0 {
        txn.put(from.clone(), Bytes::from(rest.to_string()));
        let balance = money(txn.get_for_update(to.clone()).await?.as_deref()) + credit;
        txn.put(to.clone(), Bytes::from(balance.to_string()));
    }
    Ok(rest >= 0)
}

/// `a;b;` as a list.
fn items(seen: &Seen) -> Value {
    let text = seen.value.as_ref().map(|value| String::from_utf8_lossy(value).into_owned());
    let text = text.unwrap_or_default();
    Value::Array(text.split_terminator(';').map(|item| json!(item)).collect())
}
