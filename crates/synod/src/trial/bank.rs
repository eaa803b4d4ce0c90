//! A bank on trial: accounts over all groups, transfers between them all the time, ledgers that only
//! grow, a book of visits in which everybody counts himself, and an auditor who adds everything up. Money
//! that is made or lost is a fault, however small. Who was not told how something ended asks later.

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
use tokio::task::JoinHandle;
use txn2pc::{Body, Client, Error, Failure as Why, Op, Out, Receipt, Ruling};

use super::{Recorder, watch::wait};
use crate::failure::{Exit, Failure};

/// What every account has in the beginning.
const EACH: i64 = 100;
/// Accounts are kept in so many branches, each in a shard of its own: a transaction touches 64 at most,
/// and the auditor looks at all of them.
const BRANCHES: u64 = 30;
/// Clients that transfer money.
const TELLERS: u64 = 8;
/// Ledgers that they write.
const LEDGERS: u64 = 8;
/// The longest a teller thinks between two transfers.
const THINKING: Duration = Duration::from_millis(6);
/// Where everybody counts himself: he reads the number, and writes the next one.
const VISITS: &str = "visits";
/// How long the auditor rests.
const RESTING: Duration = Duration::from_millis(100);

/// What was seen so far.
#[derive(Default)]
struct Books {
    transfers: Cell<u64>,
    unknown: Cell<u64>,
    audits: Cell<u64>,
    wrong: RefCell<Option<String>>,
    history: RefCell<Vec<Operation>>,
    /// Visits that were counted, and those of which nobody will ever know.
    visits: Cell<u64>,
    perhaps: Cell<u64>,
    /// What nobody was told the end of.
    doubts: RefCell<Vec<(Doubt, Receipt)>>,
}

/// What it was.
#[derive(Clone, Copy)]
enum Doubt {
    Transfer,
    /// Where it is in the history.
    Ledgers(usize),
    Visit,
}

impl Books {
    fn add(counter: &Cell<u64>) {
        counter.set(counter.get() + 1);
    }

    /// Nobody was told how this ended.
    fn doubt(&self, doubt: Doubt, receipt: Receipt) {
        Self::add(&self.unknown);
        self.doubts.borrow_mut().push((doubt, receipt));
    }

    /// Asks for everything that nobody was told the end of, and puts the answers on record. An error is
    /// one that is still open.
    async fn ask_again(&self, client: &Client) -> Result<(), String> {
        let mut open = Ok(());
        for (doubt, receipt) in self.doubts.take() {
            let done = match client.resolve(&receipt).await {
                Ok(Some(Ruling::Done)) => Some(true),
                Ok(Some(Ruling::NotDone)) => Some(false),
                // Its client was silent for so long that it was struck off.
                Ok(Some(Ruling::Forgotten) | None) => None,
                other => {
                    open = Err(format!("how {receipt} ended nobody says: {other:?}"));
                    None
                }
            };
            match (doubt, done) {
                (Doubt::Transfer, Some(true)) => Self::add(&self.transfers),
                (Doubt::Visit, Some(true)) => Self::add(&self.visits),
                (Doubt::Visit, None) => Self::add(&self.perhaps),
                (Doubt::Ledgers(at), Some(done)) => {
                    settle(&mut self.history.borrow_mut()[at], done);
                }
                _ => {}
            }
        }
        open
    }

    /// Whether as many have counted themselves as the number says.
    async fn visited(&self, client: &Client) -> Result<(), String> {
        let seen = client.store().get(Bytes::from(VISITS)).await;
        let seen = seen.map_err(|error| format!("the number of visits cannot be read: {error}"))?;
        let number =
            seen.map_or(0, |(value, version)| money(&Seen { value: Some(value), version }));
        let (least, perhaps) = (self.visits.get(), self.perhaps.get());
        if (least..=least + perhaps).contains(&number.unsigned_abs()) {
            return Ok(());
        }
        Err(format!(
            "{least} have counted themselves, {perhaps} perhaps, and the number is {number}"
        ))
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
pub struct Bank {
    accounts: u64,
    connections: shardkv::Connections,
    seed: u64,
    stop: Rc<Cell<bool>>,
    books: Rc<Books>,
    people: Vec<JoinHandle<()>>,
}

/// What came out.
pub struct Closing {
    /// Transfers that were done, those of unknown outcome, and audits.
    pub counts: (u64, u64, u64),
    /// Whether each audit found all the money.
    pub conserved: Result<(), String>,
    /// Whether there is an order of all transactions on ledgers.
    pub serializable: Result<(), String>,
    /// Whether no transaction is left prepared.
    pub settled: Result<(), String>,
}

fn account(number: u64) -> Bytes {
    Bytes::from(format!("{{branch/{}}}/{number}", number % BRANCHES))
}

fn money(seen: &Seen) -> i64 {
    let text = seen.value.as_ref().map(|value| String::from_utf8_lossy(value).into_owned());
    text.and_then(|text| text.parse().ok()).unwrap_or_default()
}

impl Bank {
    /// Opens so many accounts, and lets everybody begin, in the present `LocalSet`.
    ///
    /// # Errors
    ///
    /// If the accounts cannot be opened.
    pub async fn open(
        recorder: &Rc<Recorder>,
        connections: &shardkv::Connections,
        seed: u64,
        accounts: u64,
    ) -> Result<Self, Failure> {
        let founder = Client::new(connections.clone(), seed ^ 0xBA4C);
        let all: Vec<u64> = (0..accounts).collect();
        for some in all.chunks(200) {
            let open = |number: &u64| (account(*number), Op::Put(Bytes::from(EACH.to_string())));
            founder.txn(Body { conds: Vec::new(), ops: some.iter().map(open).collect() }).await?;
        }
        let (stop, books) = (Rc::new(Cell::new(false)), Rc::new(Books::default()));
        let mut people = Vec::new();
        for number in 0..TELLERS {
            let teller = Teller {
                client: Client::new(connections.clone(), seed ^ (number * 6151 + 3)),
                rng: Rng::new(seed).fork(0x7E11 + number),
                recorder: Rc::clone(recorder),
                books: Rc::clone(&books),
                accounts,
                number,
                written: 0,
            };
            people.push(tokio::task::spawn_local(teller.work(Rc::clone(&stop))));
        }
        let auditor = Client::new(connections.clone(), seed ^ 0xA0D1);
        let audits = audits(auditor, accounts, Rc::clone(&books), Rc::clone(&stop));
        people.push(tokio::task::spawn_local(audits));
        Ok(Self { accounts, connections: connections.clone(), seed, stop, books, people })
    }

    /// A client dies after it has asked everybody to prepare a transfer, and before it says how that
    /// ended. Under which name it went.
    ///
    /// # Errors
    ///
    /// If it does not come that far.
    pub async fn abandon(&self) -> Result<Receipt, Failure> {
        let client = Client::new(self.connections.clone(), self.seed ^ 0xDEAD);
        let store = client.store();
        let id = store.open().await?;
        let map = store.newest_map().await?;
        let from = account(0);
        let to = (1..self.accounts).map(account).find(|to| map.shard_of(to) != map.shard_of(&from));
        let to = to.ok_or_else(|| Failure::new(Exit::Failed, "all accounts are in one shard"))?;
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
        Ok(Receipt { id, participants })
    }

    /// Somebody wants to see an account that [`abandon`](Self::abandon) has left locked. How long it takes
    /// him.
    ///
    /// # Errors
    ///
    /// If nobody lets him in time.
    pub async fn look_in(&self) -> Result<Duration, Failure> {
        let (client, begun) =
            (Client::new(self.connections.clone(), self.seed ^ 0x100C), Instant::now());
        client.store().get(account(0)).await?;
        Ok(begun.elapsed())
    }

    /// Everybody finishes what he is at.
    pub async fn rest(&mut self) {
        self.stop.set(true);
        for person in self.people.drain(..) {
            // A panic has shown its own message, and the audit will tell.
            let _ = person.await;
        }
    }

    /// Judges the books.
    pub async fn close(mut self) -> Closing {
        self.rest().await;
        let client = Client::new(self.connections.clone(), self.seed ^ 0xC105E);
        let books = &self.books;
        if let Err(why) = audit(&client, self.accounts).await {
            books.wrong.borrow_mut().get_or_insert(format!("the last audit: {why}"));
        }
        let told = books.ask_again(&client).await;
        let visited = books.visited(&client).await;
        let serializable = match serializable(&books.history.borrow()) {
            Serial::Ok(0) => Err("no transaction on ledgers was answered".into()),
            Serial::Ok(_) => visited,
            Serial::Illegal(why) => Err(why),
        };
        let conserved = match (books.wrong.borrow().clone(), books.audits.get()) {
            (Some(wrong), _) => Err(wrong),
            (None, 0) => Err("nobody could add it up".into()),
            (None, _) => Ok(()),
        };
        let settled = wait("transactions are still prepared", async || {
            nothing_prepared(&client).await.then_some(())
        });
        let settled = settled.await.map_err(|failure| failure.why).and(told);
        let counts = (books.transfers.get(), books.unknown.get(), books.audits.get());
        Closing { counts, conserved, serializable, settled }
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

/// Adds up all accounts as of one moment.
async fn audit(client: &Client, accounts: u64) -> Result<(), String> {
    let all = (0..accounts).map(account).collect();
    let seen = client.get_many(all).await.map_err(|error| error.to_string())?;
    let (sum, wanted) = (seen.iter().map(money).sum::<i64>(), accounts as i64 * EACH);
    if sum == wanted { Ok(()) } else { Err(format!("there are {sum}, and should be {wanted}")) }
}

async fn audits(client: Client, accounts: u64, books: Rc<Books>, stop: Rc<Cell<bool>>) {
    while !stop.get() {
        match audit(&client, accounts).await {
            Ok(()) => books.audits.set(books.audits.get() + 1),
            Err(why) if why.starts_with("there are") => {
                books.wrong.borrow_mut().get_or_insert(why);
            }
            // Nobody answered in time: that is no finding.
            Err(_) => {}
        }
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
    async fn work(mut self, stop: Rc<Cell<bool>>) {
        while !stop.get() {
            match self.rng.below(8) {
                0 | 1 => self.write_ledgers().await,
                2 => self.visit().await,
                _ => self.transfer().await,
            }
            tokio::time::sleep(self.rng.between(Duration::ZERO, THINKING)).await;
        }
        self.client.quiet().await;
    }

    async fn transfer(&mut self) {
        let (from, to) = (self.rng.below(self.accounts), self.rng.below(self.accounts));
        let sum = 1 + self.rng.below(20) as i64;
        let add = |delta| Op::Add { delta, min: 0, max: i64::MAX };
        let ops = vec![(account(from), add(-sum)), (account(to), add(sum))];
        match self.client.txn(Body { conds: Vec::new(), ops }).await {
            Ok(_) => Books::add(&self.books.transfers),
            Err(Error::Unknown(receipt)) => self.books.doubt(Doubt::Transfer, receipt),
            // There was not enough, or nobody could be reached: nothing happened.
            Err(_) => {}
        }
    }

    /// Reads a number and writes the next one: who overwrites another one's visit would be found out.
    async fn visit(&self) {
        let counted = self.client.run(|txn| async move {
            let seen = txn.get(VISITS).await?.unwrap_or_default();
            let number: u64 = String::from_utf8_lossy(&seen).parse().unwrap_or_default();
            txn.put(VISITS, (number + 1).to_string());
            Ok(())
        });
        match counted.await {
            Ok(()) => Books::add(&self.books.visits),
            Err(Error::Unknown(receipt) | Error::Forgotten(receipt)) => {
                self.books.doubt(Doubt::Visit, receipt);
            }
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
                self.books.doubt(Doubt::Ledgers(place), receipt);
                operation
            }
            Err(Error::Forgotten(_)) => operation,
            Err(Error::Aborted(Why::Conflict(_)) | _) => operation.refused(now),
        };
        self.recorder.note(operation.clone());
        self.books.history.borrow_mut().push(operation);
    }
}

/// `a;b;` as a list.
fn items(seen: &Seen) -> Value {
    let text = seen.value.as_ref().map(|value| String::from_utf8_lossy(value).into_owned());
    let text = text.unwrap_or_default();
    Value::Array(text.split_terminator(';').map(|item| json!(item)).collect())
}
