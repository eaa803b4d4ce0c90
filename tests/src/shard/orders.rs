//! Transactions that a script orders, and how they ended.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use protocol::Time;
use shardkv::{Birth, Body, Op, Out, TxnId};
use txn2pc::{AckAt, Look, Outcome};

use super::{
    clients::Around,
    deals::{Deals, Ended},
};

/// One thing that a script wants.
#[derive(Clone, Debug)]
enum Wish {
    Txn(Body, AckAt),
    Look(Vec<Bytes>),
    /// Somebody writes what a look is for all the time: the same in a transaction, as old as the look.
    Read(Vec<Bytes>, Birth),
}

/// All of them.
#[derive(Debug, Default)]
pub struct Orders {
    last: u64,
    waiting: VecDeque<(u64, u64, Wish)>,
    /// By agent and deal: which order, when it began, and the keys that it looks at.
    open: BTreeMap<(u64, u64), (u64, Birth, Vec<Bytes>)>,
    names: BTreeMap<u64, TxnId>,
    told: BTreeMap<u64, (Time, Ended)>,
    /// Every key that a transaction wanted to write.
    written: BTreeSet<Bytes>,
}

impl Orders {
    fn add(&mut self, agent: u64, wish: Wish) -> u64 {
        self.last += 1;
        self.waiting.push_back((self.last, agent, wish));
        self.last
    }

    /// The number that the next order will have.
    pub fn upcoming(&self) -> u64 {
        self.last + 1
    }

    /// Whether a transaction wrote this key, or tried to: the judge of single operations knows nothing
    /// of that.
    pub fn touched(&self, key: &[u8]) -> bool {
        self.written.contains(key)
    }

    /// A transaction of this agent. Its number here.
    pub fn txn(&mut self, agent: u64, body: Body, ack_at: AckAt) -> u64 {
        let ops = body.ops.iter().filter(|(_, op)| !op.only_looks());
        self.written.extend(ops.map(|(key, _)| key.clone()));
        self.add(agent, Wish::Txn(body, ack_at))
    }

    /// A look at several keys at once.
    pub fn look(&mut self, agent: u64, keys: Vec<Bytes>) -> u64 {
        self.add(agent, Wish::Look(keys))
    }

    /// Under which name a transaction went, if it has begun.
    pub fn name(&self, order: u64) -> Option<TxnId> {
        self.names.get(&order).copied()
    }

    /// Whether it has ended.
    pub fn is_told(&self, order: u64) -> bool {
        self.told.contains_key(&order)
    }

    /// How a transaction ended, and when its client heard of it.
    pub fn outcome(&self, order: u64) -> Option<(Time, Outcome)> {
        match self.told.get(&order)? {
            (at, Ended::Txn(outcome)) => Some((*at, outcome.clone())),
            _ => None,
        }
    }

    /// What a look showed.
    pub fn seen(&self, order: u64) -> Option<Vec<Option<Bytes>>> {
        match self.told.get(&order)? {
            (_, Ended::Look(Look::Seen(seen))) => {
                Some(seen.iter().map(|seen| seen.value.clone()).collect())
            }
            (_, Ended::Txn(Outcome::Committed(outs))) => {
                let seen = |out: &Out| match out {
                    Out::Seen(seen) => Some(seen.value.clone()),
                    _ => None,
                };
                outs.iter().map(seen).collect()
            }
            _ => None,
        }
    }

    /// Begins what can begin.
    pub(crate) fn pulse(&mut self, deals: &mut Deals, around: &mut Around<'_>) {
        for (order, agent, wish) in std::mem::take(&mut self.waiting) {
            let mut birth = Birth(around.io.now.0 / 1000 + order);
            let mut looks = Vec::new();
            let deal = match &wish {
                Wish::Txn(body, ack_at) => {
                    let begun = deals.txn(agent, (birth, body.clone(), *ack_at), around);
                    begun.map(|(deal, id)| {
                        self.names.insert(order, id);
                        deal
                    })
                }
                Wish::Look(keys) => {
                    looks = keys.clone();
                    deals.look(agent, keys.clone(), around)
                }
                Wish::Read(keys, born) => {
                    birth = *born;
                    let ops = keys.iter().map(|key| (key.clone(), Op::Get)).collect();
                    let body = Body { conds: Vec::new(), ops };
                    deals.txn(agent, (birth, body, AckAt::Votes), around).map(|(deal, _)| deal)
                }
            };
            match deal {
                Some(deal) => drop(self.open.insert((agent, deal), (order, birth, looks))),
                None => self.waiting.push_back((order, agent, wish)),
            }
        }
    }

    pub(crate) fn ended(&mut self, now: Time, (agent, deal, ended): &(u64, u64, Ended)) {
        let Some((order, birth, looks)) = self.open.remove(&(*agent, *deal)) else { return };
        if let Ended::Look(Look::Restless) = ended {
            return self.waiting.push_back((order, *agent, Wish::Read(looks, birth)));
        }
        self.told.insert(order, (now, ended.clone()));
    }
}
