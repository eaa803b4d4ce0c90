//! Clients with transactions: lists that only grow, accounts whose sum never changes, looks at many keys, a
//! number that each reads and makes one larger; some die in the middle.

use std::time::Duration;

use bytes::Bytes;
use histcheck::{Action, Operation, Outcome, Step, Verb};
use protocol::{Rng, Time};
use serde_json::json;
use shardkv::{Birth, Body, Op, Seen};
use txn2pc::{AckAt, Failure, Look, Outcome as Told, Receipt, Ruling};

mod words;

use words::{COUNTER, account, body, list, number_of, one_more, recorded, settle};

use super::{
    Alarm, Shape,
    clients::Around,
    deals::{Deals, Ended},
};

/// How far an account may be in debt, so that money is sometimes missing.
const DEBT: i64 = -20;

/// A number that goes from nothing to the one below this, and then is deleted.
const TURN: u64 = 5;

/// What a trader wants.
#[derive(Clone, Debug)]
enum Wish {
    /// A transaction that is recorded; whether it only looks, and may do so without a vote.
    Lists(Vec<Step>, bool),
    /// From one account to another.
    Transfer(u64, u64, i64),
    /// The sum of all accounts.
    Audit,
    /// The number; to make it one larger then, if it is still the same.
    See,
    Count(Seen),
    /// How this one ended whose client died; where it is in the history, or that it counted.
    Doubt(Option<usize>),
}

#[derive(Debug)]
struct Open {
    id: u64,
    deal: u64,
    wish: Wish,
    since: Time,
}

#[derive(Debug)]
struct Trader {
    agent: u64,
    /// What it is called in the history.
    name: u64,
    open: Option<Open>,
    /// What it does next because of what it saw.
    then: Option<Wish>,
    done: bool,
}

/// All of them, and what they heard.
#[derive(Debug)]
pub struct Traders {
    traders: Vec<Trader>,
    /// Every transaction on lists that ended.
    pub history: Vec<Operation>,
    /// How many transfers were done, and how many audits.
    pub transfers: u64,
    /// Audits that showed the whole.
    pub audits: u64,
    /// The first audit that was wrong.
    pub trouble: Option<String>,
    /// Transactions whose clients died, and where they are in the history.
    doubts: Vec<(Option<usize>, Receipt)>,
    /// How often the number was made larger, and how often perhaps.
    counts: (u64, u64),
    last: (u64, u64),
    shape: Shape,
    storm_until: Time,
    rng: Rng,
}

impl Traders {
    pub(crate) fn new(shape: &Shape, seed: u64, storm_until: Time, deals: &mut Deals) -> Self {
        let mut rng = Rng::new(seed).fork(0x7_4A_DE);
        let trader = |name| Trader {
            agent: deals.hire(rng.next_u64(), None),
            name,
            open: None,
            then: None,
            done: false,
        };
        let traders: Vec<Trader> = (1..=shape.traders as u64).map(trader).collect();
        let last = (0, traders.len() as u64);
        Self {
            traders,
            history: Vec::new(),
            transfers: 0,
            audits: 0,
            trouble: None,
            doubts: Vec::new(),
            counts: (0, 0),
            last,
            shape: shape.clone(),
            storm_until,
            rng,
        }
    }

    /// Everything recorded, with what is still under way as unknown.
    pub fn record(&self) -> Vec<Operation> {
        let mut record = self.history.clone();
        record.extend(self.traders.iter().filter_map(|trader| {
            let open = trader.open.as_ref()?;
            let Wish::Lists(steps, _) = &open.wish else { return None };
            let action = Action::Txn { steps: steps.clone() };
            Some(Operation::asked(open.id, trader.name, open.since.0, action))
        }));
        record
    }

    pub(crate) fn at_rest(&self) -> Result<(), String> {
        match self.traders.iter().filter(|it| it.open.is_some() || !it.done).count() {
            0 => Ok(()),
            busy => Err(format!("{busy} traders are not done")),
        }
    }

    /// Who is not done, for people.
    pub(crate) fn waits(&self) -> Vec<String> {
        let busy = self.traders.iter().filter(|it| it.open.is_some() || !it.done);
        busy.map(|it| format!("{it:?}")).collect()
    }

    /// Whether the number is what those who made it larger say.
    pub(crate) fn counted(&self, value: &[u8]) -> Result<(), String> {
        let number: u64 = String::from_utf8_lossy(value).parse().unwrap_or_default();
        let (told, perhaps) = self.counts;
        if (number + TURN - told % TURN) % TURN <= perhaps {
            return Ok(());
        }
        Err(format!(
            "T3 lost update: {told} counted, {perhaps} perhaps, and the number is {number}"
        ))
    }

    pub(crate) fn start(&self, around: &mut Around<'_>) {
        for number in 0..self.traders.len() {
            let pause = around.io.rng.between(Duration::ZERO, Duration::from_millis(50));
            around.alarms.set(around.io, pause, Alarm::Trade(number));
        }
    }

    fn choose(&mut self, last: bool) -> Wish {
        let rng = &mut self.rng;
        let (lists, accounts) = (self.shape.load.mix.keys.clamp(2, 8), 6);
        if last {
            let all =
                (0..lists).map(|at| Step { verb: Verb::Read, key: list(at), with: json!([]) });
            return Wish::Lists(all.collect(), false);
        }
        match rng.below(10) {
            0..=2 => {
                let (from, to) = (rng.below(accounts), rng.below(accounts));
                Wish::Transfer(from, to, 1 + rng.below(15) as i64)
            }
            3 if rng.chance(500) => Wish::Audit,
            3 => Wish::See,
            kind => {
                let only_looks = kind == 4;
                let steps = (0..1 + rng.below(5)).map(|at| {
                    let key = list(rng.below(lists));
                    if only_looks || rng.chance(400) {
                        return Step { verb: Verb::Read, key, with: json!([]) };
                    }
                    Step {
                        verb: Verb::Append,
                        key,
                        with: json!(format!("{}.{at}", self.last.0 + 1)),
                    }
                });
                Wish::Lists(steps.collect(), only_looks)
            }
        }
    }

    /// A trader begins its next transaction.
    pub(crate) fn next(&mut self, number: usize, deals: &mut Deals, around: &mut Around<'_>) {
        let now = around.io.now;
        if self.traders[number].done || self.traders[number].open.is_some() {
            return;
        }
        let doubt = if now >= self.storm_until { self.doubts.pop() } else { None };
        let last = now >= self.storm_until && doubt.is_none();
        let then = self.traders[number].then.take().filter(|_| !last);
        let wish = match (&doubt, then) {
            (Some((at, _)), _) => Wish::Doubt(*at),
            (None, Some(wish)) => wish,
            (None, None) => self.choose(last),
        };
        let (agent, birth) = (self.traders[number].agent, Birth(now.0 / 1000));
        let ack_at = [AckAt::Votes, AckAt::Votes, AckAt::HomeSettled, AckAt::HomeSettled]
            [self.rng.below(4) as usize];
        let keys =
            |steps: &[Step]| steps.iter().map(|step| Bytes::copy_from_slice(&step.key)).collect();
        let deal = match &wish {
            Wish::Lists(steps, true) => deals.look(agent, keys(steps), around),
            Wish::Doubt(_) => {
                doubt.as_ref().and_then(|(_, receipt)| deals.doubt(agent, receipt.clone(), around))
            }
            Wish::See => deals.look(agent, vec![Bytes::from(COUNTER)], around),
            Wish::Count(seen) => {
                deals.txn(agent, (birth, one_more(seen), ack_at), around).map(|(deal, _)| deal)
            }
            Wish::Audit => deals.look(agent, (0..6).map(account).collect(), around),
            Wish::Lists(steps, false) => {
                deals.txn(agent, (birth, body(steps), ack_at), around).map(|(deal, _)| deal)
            }
            Wish::Transfer(from, to, sum) => {
                let add = |delta| Op::Add { delta, min: DEBT, max: i64::MAX };
                let ops = vec![(account(*from), add(-sum)), (account(*to), add(*sum))];
                let body = Body { conds: Vec::new(), ops };
                deals.txn(agent, (birth, body, ack_at), around).map(|(deal, _)| deal)
            }
        };
        let Some(deal) = deal else {
            // It waits for a map or a name.
            self.doubts.extend(doubt);
            return around.alarms.set(around.io, Duration::from_millis(10), Alarm::Trade(number));
        };
        self.last.0 += 1;
        self.traders[number].done = last;
        self.traders[number].open = Some(Open { id: self.last.0, deal, wish, since: now });
        if !last && doubt.is_none() && self.rng.chance(self.shape.deadly) {
            let when = self.rng.between(Duration::ZERO, Duration::from_millis(3));
            around.alarms.set(around.io, when, Alarm::Die(number, deal));
        }
    }

    /// A trader dies in the middle, and another one comes in its place.
    pub(crate) fn die(
        &mut self,
        (number, deal): (usize, u64),
        deals: &mut Deals,
        around: &mut Around<'_>,
    ) {
        let it = &mut self.traders[number];
        if it.open.as_ref().is_none_or(|open| open.deal != deal) {
            return;
        }
        let receipt = deals.receipt(it.agent, deal);
        deals.dismiss(it.agent);
        it.agent = deals.hire(self.rng.next_u64(), None);
        around.rare.saw("client died in a transaction");
        let place = match &it.open {
            Some(Open { wish: Wish::Lists(..), .. }) => Some(Some(self.history.len())),
            Some(Open { wish: Wish::Count(_), .. }) => Some(None),
            _ => None,
        };
        self.doubts.extend(place.zip(receipt));
        self.end(number, None, around);
    }

    /// A deal of somebody came to its end.
    pub(crate) fn ended(
        &mut self,
        (agent, deal, ended): (u64, u64, Ended),
        deals: &mut Deals,
        around: &mut Around<'_>,
    ) {
        let mine = |it: &Trader| {
            it.agent == agent && it.open.as_ref().is_some_and(|open| open.deal == deal)
        };
        let Some(number) = self.traders.iter().position(mine) else { return };
        if matches!(ended, Ended::Txn(Told::Nameless | Told::Forgotten)) {
            around.rare.saw("client expired");
            deals.rename(agent, around);
        }
        self.end(number, Some(ended), around);
    }

    fn end(&mut self, number: usize, ended: Option<Ended>, around: &mut Around<'_>) {
        let Some(Open { id, wish, since, .. }) = self.traders[number].open.take() else { return };
        let now = around.io.now.0;
        match (wish, ended) {
            (Wish::Lists(steps, _), ended) => {
                let name = self.traders[number].name;
                let (steps, outcome) = recorded(steps, ended);
                let unknown = outcome == Outcome::Unknown;
                let asked = Operation::asked(id, name, since.0, Action::Txn { steps });
                let finish = (!unknown).then_some(now);
                self.history.push(Operation { finish, outcome, ..asked });
                if unknown {
                    self.last.1 += 1;
                    self.traders[number].name = self.last.1;
                }
            }
            (Wish::Transfer(..), Some(Ended::Txn(Told::Committed(_)))) => self.transfers += 1,
            (Wish::Transfer(..), Some(Ended::Txn(Told::Aborted(Failure::Conflict(_))))) => {
                around.rare.saw("transactions conflicted");
            }
            (Wish::See, Some(Ended::Look(Look::Seen(mut seen)))) => {
                self.traders[number].then = seen.pop().map(Wish::Count);
            }
            (Wish::Count(_), Some(Ended::Txn(Told::Committed(_)))) => self.counts.0 += 1,
            (Wish::Count(_), Some(Ended::Txn(Told::Forgotten)))
            | (
                Wish::Doubt(None),
                Some(Ended::Doubt(Some(Ruling::Forgotten | Ruling::Open) | None)),
            ) => {
                self.counts.1 += 1;
            }
            (Wish::Doubt(None), Some(Ended::Doubt(ruling))) => {
                self.counts.0 += u64::from(ruling == Some(Ruling::Done));
            }
            (Wish::Doubt(Some(at)), Some(Ended::Doubt(ruling))) => {
                if let Some(done) = settle(&mut self.history[at], ruling, now) {
                    around.rare.saw(if done {
                        "unknown outcome told later: done"
                    } else {
                        "unknown outcome told later: not done"
                    });
                }
            }
            (Wish::Audit, Some(Ended::Look(Look::Seen(seen)))) => {
                let sum: i64 = seen.iter().map(number_of).sum();
                self.audits += 1;
                if sum != 0 && self.trouble.is_none() {
                    self.trouble = Some(format!("T2 conserved: an audit found {sum} at {now} ns"));
                }
            }
            _ => {}
        }
        let pause = around.io.rng.between(Duration::from_micros(1), self.shape.load.think);
        around.alarms.set(around.io, pause, Alarm::Trade(number));
    }
}
