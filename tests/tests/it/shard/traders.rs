//! Clients with transactions: lists that only grow, accounts whose sum never changes, looks at many keys, a
//! number that each reads and makes one larger; some die in the middle.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use histcheck::{Action, Answer, Operation, Outcome, Step, Verb};
use serde_json::{Value, json};
use shardkv::{Birth, Body, Cond, Op, Out, Seen};
use txn2pc::{AckAt, Driven, Failure, Outcome as Told, Receipt, Resolver, Ruling};

use super::{Callback, Io, Sharded};
use sim::Checked;

const ACCOUNTS: u64 = 6;
const COUNTER: &str = "counter";

/// How far an account may be in debt, so that money is sometimes missing.
const DEBT: i64 = -20;

/// A number that goes from nothing to the one below this, and then is deleted.
const TURN: u64 = 5;

#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// Reads and appends to lists. It has this index in the history.
    Lists(usize),
    Transfer,
    /// Adds up all accounts.
    Audit,
    ReadCounter,
    /// Increments the counter if it is unchanged since the client read it.
    Increment,
}

#[derive(Default)]
pub struct Traders {
    /// Every transaction on lists. Its outcome is unknown until it ends.
    pub history: Vec<Operation>,
    /// Committed transfers and audits.
    pub committed: u64,
    /// The clients that have finished their last transaction.
    pub done: usize,
    /// The transactions under way, by client and birth.
    pub open: BTreeMap<(usize, Birth), Kind>,
    /// Transactions whose clients died.
    doubts: Vec<(Kind, Receipt)>,
    /// How often the number was made larger, and how often perhaps.
    counts: (u64, u64),
}

impl Traders {
    /// Whether the number is what those who made it larger say.
    pub(crate) fn counted(&self, value: &[u8]) -> Checked {
        let number: u64 = String::from_utf8_lossy(value).parse().unwrap_or_default();
        let (told, perhaps) = self.counts;
        if (number + TURN - told % TURN) % TURN <= perhaps {
            return Ok(());
        }
        Err(format!(
            "T3 lost update: {told} counted, {perhaps} perhaps, and the number is {number}"
        ))
    }
}

impl Sharded {
    /// Draws a transaction, and whether it needs votes. The last one reads all lists.
    fn choose(&mut self, io: &mut Io, is_last: bool) -> (Kind, Body, bool) {
        let (rng, lists) = (&mut io.rng, self.shape.load.mix.keys.clamp(2, 8));
        let index = self.traders.history.len();
        let step = |verb, list, with| Step { verb, key: format!("list {list}").into(), with };
        let of = |ops| Body { conds: Vec::new(), ops };
        let (steps, votes): (Vec<_>, _) = match rng.below(20) {
            _ if is_last => ((0..lists).map(|at| step(Verb::Read, at, json!([]))).collect(), true),
            0..6 => {
                let sum = 1 + rng.below(15) as i64;
                let add = |delta| Op::Add { delta, min: DEBT, max: i64::MAX };
                let ops = [-sum, sum].map(|delta| (account(rng.below(ACCOUNTS)), add(delta)));
                return (Kind::Transfer, of(ops.into()), true);
            }
            6 => {
                let all = (0..ACCOUNTS).map(|at| (account(at), Op::Get));
                return (Kind::Audit, of(all.collect()), false);
            }
            7 => return (Kind::ReadCounter, Body::one(COUNTER.into(), Op::Get), false),
            choice => {
                let votes = choice >= 10;
                let steps = (0..1 + rng.below(5)).map(|at| match votes && rng.chance(600) {
                    true => step(Verb::Append, rng.below(lists), json!(format!("{index}.{at}"))),
                    false => step(Verb::Read, rng.below(lists), json!([])),
                });
                (steps.collect(), votes)
            }
        };
        let (body, id) = (body(&steps), index as u64 + 1);
        self.traders.history.push(Operation::asked(id, id, io.now.0, Action::Txn { steps }));
        (Kind::Lists(index), body, votes)
    }

    /// Schedules the next transaction of `client`: an increment, if it has just read the `counter`.
    pub fn trade_soon(&mut self, io: &mut Io, client: usize, counter: Option<Seen>) {
        self.within(io, self.shape.load.think, move |store, io| store.trade(io, client, counter));
    }

    fn trade(&mut self, io: &mut Io, client: usize, counter: Option<Seen>) {
        if !self.prepare_client(io, client) {
            return self.trade_soon(io, client, counter);
        }
        let is_last = io.now >= self.storm_until;
        if is_last && let Some((kind, receipt)) = self.traders.doubts.pop() {
            return self.resolve(io, client, kind, receipt);
        }
        let (kind, body, votes) = match counter.filter(|_| !is_last) {
            Some(seen) => (Kind::Increment, one_more(&seen), true),
            None => self.choose(io, is_last),
        };
        let ack_at = if io.rng.chance(500) { AckAt::Votes } else { AckAt::HomeSettled };
        let birth = Birth(io.now.0 / 1000);
        self.traders.open.insert((client, birth), kind);
        let then: Callback<Told> = Box::new(move |store, io, told| {
            store.traders.open.remove(&(client, birth));
            if matches!(told, Told::Nameless | Told::Forgotten) {
                store.rare.saw("client expired");
                store.register(io, client);
            }
            let counter = store.record(io.now.0, kind, told);
            if is_last { store.traders.done += 1 } else { store.trade_soon(io, client, counter) }
        });
        let receipt = self.transact(io, client, (birth, body, votes.then_some(ack_at)), then);
        if is_last || !io.rng.chance(self.shape.deadly) {
            return;
        }
        self.within(io, Duration::from_millis(3), move |store, io| {
            if store.traders.open.remove(&(client, birth)).is_some() {
                store.kill(client, |_| false);
                store.rare.saw("client died in a transaction");
                // Transfers are left to the wardens.
                let receipt = receipt.filter(|_| !matches!(kind, Kind::Transfer));
                store.traders.doubts.extend(receipt.map(|receipt| (kind, receipt)));
                let successor = store.add_client(None);
                store.trade_soon(io, successor, None);
            }
        });
    }

    /// Finds out how the transaction of a dead client ended.
    fn resolve(&mut self, io: &mut Io, client: usize, kind: Kind, receipt: Receipt) {
        let then: Callback<Ruling> = Box::new(move |store, io, ruling| {
            let (told, label) = match ruling {
                Ruling::Done => (Told::Committed(Vec::new()), "unknown outcome told later: done"),
                Ruling::NotDone => {
                    (Told::Aborted(Failure::Stopped), "unknown outcome told later: not done")
                }
                Ruling::Open | Ruling::Forgotten => (Told::Forgotten, "outcome unknown"),
            };
            store.rare.saw(label);
            store.record(io.now.0, kind, told);
            store.trade_soon(io, client, None);
        });
        let resolver = Resolver::new(receipt.id, receipt.participants, true);
        self.drive(io, client, resolver, then, |it, _| it.ruling().filter(|_| it.is_over()));
    }

    /// Records an outcome. Returns the counter, if the transaction has read it.
    fn record(&mut self, now: u64, kind: Kind, told: Told) -> Option<Seen> {
        let traders = &mut self.traders;
        match (kind, told) {
            (Kind::Lists(at), Told::Aborted(_) | Told::Nameless) => {
                let operation = &mut traders.history[at];
                (operation.finish, operation.outcome) = (Some(now), Outcome::Fail);
            }
            (Kind::Lists(at), Told::Committed(outs)) => {
                let operation = &mut traders.history[at];
                (operation.finish, operation.outcome) = (Some(now), Outcome::Ok(Answer::Done));
                let Action::Txn { steps } = &mut operation.action else { unreachable!() };
                // A resolver does not learn what the reads returned.
                steps.retain(|step| step.verb != Verb::Read || !outs.is_empty());
                let reads = steps.iter_mut().filter(|step| step.verb == Verb::Read);
                reads
                    .zip(reads_of(outs))
                    .for_each(|(step, it)| step.with = items(it.value.as_ref()));
            }
            (Kind::Transfer | Kind::Audit, Told::Committed(outs)) => {
                let sum: i64 = reads_of(outs).map(|seen| number_of(&seen)).sum();
                assert!(sum == 0, "T2 conserved: an audit found {sum} at {now} ns");
                traders.committed += 1;
            }
            (Kind::Transfer, Told::Aborted(Failure::Conflict(_))) => {
                self.rare.saw("transactions conflicted")
            }
            (Kind::ReadCounter, Told::Committed(outs)) => return reads_of(outs).next(),
            (Kind::Increment, Told::Committed(_)) => traders.counts.0 += 1,
            (Kind::Increment, Told::Forgotten) => traders.counts.1 += 1,
            _ => {}
        }
        None
    }
}

/// The results of the gets among `outs`.
pub fn reads_of(outs: Vec<Out>) -> impl Iterator<Item = Seen> {
    outs.into_iter().filter_map(|out| if let Out::Seen(seen) = out { Some(seen) } else { None })
}

fn number_of(seen: &Seen) -> i64 {
    seen.value.as_ref().map_or(0, |it| String::from_utf8_lossy(it).parse().expect("a number"))
}

fn account(number: u64) -> Bytes {
    Bytes::from(format!("account {number}"))
}

/// `[1][2]` as a list.
fn items(value: Option<&Bytes>) -> Value {
    let text = String::from_utf8_lossy(value.map_or(&[][..], |value| value)).into_owned();
    let items = text.split_inclusive(']').map(|item| json!(item.trim_matches(['[', ']'])));
    Value::Array(items.collect())
}

/// The next number, if nobody was faster.
fn one_more(seen: &Seen) -> Body {
    let cond = match &seen.value {
        Some(_) => Cond::Version(seen.version),
        None => Cond::Absent,
    };
    let next = number_of(seen) as u64 + 1;
    let op = if next == TURN { Op::Delete } else { Op::Put(Bytes::from(next.to_string())) };
    let key = Bytes::from(COUNTER);
    Body { conds: vec![(key.clone(), cond)], ops: vec![(key, op)] }
}

fn body(steps: &[Step]) -> Body {
    let op = |step: &Step| {
        let key = Bytes::copy_from_slice(&step.key);
        match (step.verb, &step.with) {
            (Verb::Append, Value::String(item)) => {
                (key, Op::Append(Bytes::from(format!("[{item}]"))))
            }
            _ => (key, Op::Get),
        }
    };
    Body { conds: Vec::new(), ops: steps.iter().map(op).collect() }
}
