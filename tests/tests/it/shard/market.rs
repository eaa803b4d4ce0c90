//! Scenes with transactions: who wants what of several groups at once, and how it ended.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use shardkv::{Birth, Body, Cond, Op};
use shardmaster::Scheme;
use txn2pc::{AckAt, Outcome};

use super::{Callback, Io, Shape, Sharded, traders::reads_of};
use crate::scene::{Scene, calm};

/// How long anybody in a script waits for something that must happen.
const LONG: Duration = Duration::from_secs(20);

/// How long nodes wait for each other where messages get lost, and clients for nodes.
const LOSSY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(80));

/// A value, or that there is none.
pub type Value = Option<String>;

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// A transaction that adds the same token to several keys, a token that nobody else has.
#[derive(Clone, Debug)]
pub struct Mark {
    /// Its number.
    pub order: u64,
    keys: BTreeSet<String>,
    token: String,
}

impl Mark {
    /// Whether it is there: once at each of its keys that were seen, or at none of them. `None` if it is
    /// neither.
    fn is_there(&self, seen: &BTreeMap<&str, String>) -> Option<bool> {
        let times = seen.iter().filter(|(key, _)| self.keys.contains(**key));
        let times: Vec<usize> =
            times.map(|(_, value)| value.matches(&self.token).count()).collect();
        let everywhere = !times.is_empty() && times.iter().all(|times| *times == 1);
        (everywhere || times.iter().all(|times| *times == 0)).then_some(everywhere)
    }
}

/// Operations without a condition.
pub fn ops(all: &[(&str, Op)]) -> Body {
    Body { conds: Vec::new(), ops: all.iter().map(|(key, op)| (bytes(key), op.clone())).collect() }
}

/// Set it to this.
pub fn set(value: &str) -> Op {
    Op::Put(bytes(value))
}

/// Add to its end.
pub fn grow(tail: &str) -> Op {
    Op::Append(bytes(tail))
}

/// What the gets among these showed.
pub fn shown(outcome: &Outcome) -> Vec<Value> {
    let Outcome::Committed(outs) = outcome else { return Vec::new() };
    let text = |value: Bytes| String::from_utf8_lossy(&value).into_owned();
    reads_of(outs.clone()).map(|seen| seen.value.map(text)).collect()
}

/// The transactions that a script has ordered, by their numbers.
#[derive(Default)]
pub struct Orders {
    last: u64,
    /// Those that have not begun, with the arguments of `Sharded::transact`.
    waiting: BTreeMap<u64, (usize, Birth, Body, Option<AckAt>)>,
    outcomes: BTreeMap<u64, Outcome>,
    /// The keys that they write. The check of single operations skips them.
    pub written: BTreeSet<Bytes>,
}

impl Sharded {
    pub fn begin_orders(&mut self, io: &mut Io) {
        for (order, (client, birth, body, ack_at)) in self.orders.waiting.clone() {
            if !self.prepare_client(io, client) {
                continue;
            }
            self.orders.waiting.remove(&order);
            let with_votes = (client, birth, body.clone(), Some(AckAt::Votes));
            let then: Callback<Outcome> = Box::new(move |store, _, outcome| {
                // Like the shipped client, it repeats a contended read as a transaction.
                if ack_at.is_none() && matches!(outcome, Outcome::Aborted(_)) {
                    store.orders.waiting.insert(order, with_votes);
                } else {
                    store.orders.outcomes.insert(order, outcome);
                }
            });
            self.transact(io, client, (birth, body, ack_at), then);
        }
    }
}

impl Scene<Sharded> {
    /// A store of this many groups, each with its share of ten keys.
    pub fn market(groups: u32, seed: u64, loss: u64) -> Self {
        let mut shape = Shape::plain(groups, 3, 10);
        let mut plan = calm(seed);
        (shape.scheme, shape.load.loss, plan.climate.loss) = (Scheme::FirstByte, loss, loss);
        if loss > 0 {
            // Where much gets lost nobody waits long before he says it again: a call takes less than a
            // millisecond, and a decision two of them.
            (plan.climate.patience, shape.load.patience) = LOSSY;
        }
        let mut town = Self::new(shape, plan);
        town.join(&(1..=groups).collect::<Vec<_>>());
        town.installed();
        town
    }

    /// So many clients with transactions.
    pub fn traders(&mut self, count: usize) -> Vec<usize> {
        (0..count).map(|_| self.world.subject.add_client(None)).collect()
    }

    fn submit(&mut self, trader: usize, body: Body, ack_at: Option<AckAt>) -> u64 {
        let (now, orders) = (self.world.now(), &mut self.world.subject.orders);
        let writes = body.ops.iter().filter(|(_, op)| *op != Op::Get);
        orders.written.extend(writes.map(|(key, _)| key.clone()));
        orders.last += 1;
        orders
            .waiting
            .insert(orders.last, (trader, Birth(now.0 / 1000 + orders.last), body, ack_at));
        orders.last
    }

    pub fn has_begun(&self, order: u64) -> bool {
        !self.world.subject.orders.waiting.contains_key(&order)
    }

    /// Begins a transaction. Its number.
    pub fn deal(&mut self, trader: usize, body: Body) -> u64 {
        self.submit(trader, body, Some(AckAt::Votes))
    }

    /// Begins to look at several keys at once.
    pub fn glance(&mut self, trader: usize, keys: &[&str]) -> u64 {
        let gets: Vec<_> = keys.iter().map(|key| (*key, Op::Get)).collect();
        self.submit(trader, ops(&gets), None)
    }

    /// Whether the client has heard how it ended.
    pub fn is_told(&self, order: u64) -> bool {
        self.world.subject.orders.outcomes.contains_key(&order)
    }

    /// What a look, or a transaction of gets, showed, if it has ended and showed something.
    pub fn seen(&self, order: u64) -> Option<Vec<Value>> {
        Some(shown(&self.outcome(order)?)).filter(|values| !values.is_empty())
    }

    /// Waits until all of these have ended.
    pub fn dealt(&mut self, orders: &[u64], limit: Duration) -> Duration {
        self.until(limit, "transactions done", |town| orders.iter().all(|one| town.is_told(*one)))
    }

    /// How a transaction ended, if its client has heard.
    pub fn outcome(&self, order: u64) -> Option<Outcome> {
        self.world.subject.orders.outcomes.get(&order).cloned()
    }

    /// Does a transaction, from the beginning again while others are in its way.
    pub fn trade(&mut self, trader: usize, body: &Body) -> Outcome {
        loop {
            let order = self.deal(trader, body.clone());
            self.dealt(&[order], LONG);
            match self.outcome(order) {
                Some(Outcome::Aborted(txn2pc::Failure::Conflict(_) | txn2pc::Failure::Stopped)) => {
                }
                Some(outcome) => return outcome,
                None => panic!("a transaction ended as nothing"),
            }
        }
    }

    /// Does a transaction and demands that it is committed: what its gets showed.
    pub fn commit(&mut self, trader: usize, body: &Body) -> Vec<Value> {
        let outcome = self.trade(trader, body);
        let done = matches!(outcome, Outcome::Committed(_));
        assert!(done, "{body:?} ended with {outcome:?}");
        shown(&outcome)
    }

    /// What these keys have, all as of one moment.
    pub fn view(&mut self, trader: usize, keys: &[&str]) -> Vec<Value> {
        loop {
            let order = self.glance(trader, keys);
            self.dealt(&[order], LONG);
            if let Some(seen) = self.seen(order) {
                return seen;
            }
        }
    }

    /// Begins a transaction that marks each of these keys.
    pub fn mark(&mut self, trader: usize, keys: &[&str]) -> Mark {
        let token = format!("[{}]", self.world.subject.orders.last + 1);
        let keys: BTreeSet<String> = keys.iter().map(|key| (*key).to_owned()).collect();
        let all: Vec<(&str, Op)> = keys.iter().map(|key| (&key[..], grow(&token))).collect();
        let order = self.deal(trader, ops(&all));
        Mark { order, keys, token }
    }

    /// Demands that what was seen of these keys at one moment has each mark everywhere or nowhere.
    pub fn whole(&self, keys: &[&str], values: &[Value], marks: &[Mark]) {
        let seen = keys.iter().zip(values);
        let seen: BTreeMap<&str, String> =
            seen.map(|(key, value)| (*key, value.clone().unwrap_or_default())).collect();
        for mark in marks {
            assert!(mark.is_there(&seen).is_some(), "half of {mark:?} is there: {seen:?}");
        }
    }

    /// Demands that every mark is where its client was told that it is: once at each of its keys, or
    /// nowhere; and one or the other if nobody was told. How many are there.
    pub fn marked(&mut self, trader: usize, marks: &[Mark]) -> usize {
        let keys: BTreeSet<&str> =
            marks.iter().flat_map(|mark| mark.keys.iter().map(String::as_str)).collect();
        let keys: Vec<&str> = keys.into_iter().collect();
        let mut seen = BTreeMap::new();
        for some in keys.chunks(20) {
            let values = self.view(trader, some).into_iter().map(Option::unwrap_or_default);
            seen.extend(some.iter().copied().zip(values));
        }
        let mut committed = 0;
        for mark in marks {
            let (there, told) = (mark.is_there(&seen), self.outcome(mark.order));
            let fits = match &told {
                Some(Outcome::Committed(_)) => there == Some(true),
                Some(Outcome::Aborted(_)) => there == Some(false),
                _ => there.is_some(),
            };
            assert!(fits, "{mark:?}: there {there:?}, its client heard {told:?}");
            committed += usize::from(there == Some(true));
        }
        committed
    }

    /// What two keys have goes to the other one each; what is not there is not there then.
    pub fn swap(&mut self, trader: usize, one: &str, other: &str) {
        let seen = self.view(trader, &[one, other]);
        let cond = |key: &str, value: &Value| {
            let cond = value.as_deref().map_or(Cond::Absent, |value| Cond::Value(bytes(value)));
            (bytes(key), cond)
        };
        let op = |key: &str, value: &Value| (bytes(key), value.as_deref().map_or(Op::Delete, set));
        let conds = vec![cond(one, &seen[0]), cond(other, &seen[1])];
        let body = Body { conds, ops: vec![op(one, &seen[1]), op(other, &seen[0])] };
        self.commit(trader, &body);
    }
}
