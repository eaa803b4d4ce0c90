//! Whoever drives transactions in a simulated store: the shipped coordinators, looks and wardens, each
//! with a clerk of its own and letters under way.

use std::{collections::BTreeMap, time::Duration};

use paxosrsm::{ClientId, clerk::Heard as Letters};
use protocol::{NodeId, Time};
use shardkv::{
    Birth, Body, Clerk, ShardId, TxnId,
    clerk::{Job, Step, Why},
};
use shardmaster::ShardMap;
use txn2pc::{
    AckAt, Coordinator, Driven, Errand, ErrandNo, Heard, Look, Outcome, Receipt, Resolver, Ruling,
    Snapshot, Sort, Warden,
};

use super::{
    clients::{Around, Want},
    post::{Letter, Owner},
};

/// How long an errand is tried for: a client's, and a warden's.
const PATIENCE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(2));

/// Something that is brought to its end by letters.
#[derive(Debug)]
pub(crate) enum Deal {
    Txn(Box<Coordinator>),
    Look(Box<Snapshot>),
    /// Somebody wants to know how a transaction ended.
    Doubt(Box<Resolver>),
    Watch(Box<Warden>),
}

impl Deal {
    fn heard(&mut self, no: ErrandNo, heard: Heard, sort: Sort<'_>) -> Vec<Errand> {
        match self {
            Self::Txn(deal) => deal.heard(no, heard, sort),
            Self::Look(deal) => deal.heard(no, heard, sort),
            Self::Doubt(deal) => deal.heard(no, heard, sort),
            Self::Watch(deal) => deal.heard(no, heard, sort),
        }
    }
}

/// How a deal ended for whoever began it.
#[derive(Clone, Debug)]
pub(crate) enum Ended {
    Txn(Outcome),
    Look(Look),
    Doubt(Option<Ruling>),
}

/// An errand under way.
#[derive(Debug)]
struct Run {
    job: Job,
    letter: u64,
    until: Time,
    parked: bool,
}

/// Somebody with a clerk of its own.
#[derive(Debug)]
struct Agent {
    clerk: Clerk,
    /// The node that it lives on; `None` for a client.
    from: Option<NodeId>,
    deals: BTreeMap<u64, Deal>,
    runs: BTreeMap<(u64, ErrandNo), Run>,
    /// It has asked for a map, or a name.
    asked: (bool, bool),
}

/// All of them.
#[derive(Debug, Default)]
pub(crate) struct Deals {
    agents: BTreeMap<u64, Agent>,
    next: u64,
    /// What whoever began a deal has not heard yet: agent, deal, and how it ended.
    ended: Vec<(u64, u64, Ended)>,
    /// Deals whose end was told.
    told: std::collections::BTreeSet<(u64, u64)>,
}

impl Deals {
    /// Somebody comes.
    pub(crate) fn hire(&mut self, seed: u64, from: Option<NodeId>) -> u64 {
        self.next += 1;
        let (deals, runs, asked) = (BTreeMap::new(), BTreeMap::new(), (false, false));
        let clerk = Clerk::new(seed);
        self.agents.insert(self.next, Agent { clerk, from, deals, runs, asked });
        self.next
    }

    /// The warden of a node takes his place.
    pub(crate) fn post(&mut self, agent: u64, warden: Warden) {
        self.next += 1;
        if let Some(it) = self.agents.get_mut(&agent) {
            it.deals.insert(self.next, Deal::Watch(Box::new(warden)));
        }
    }

    /// Everything that is not over, for people.
    pub(crate) fn waits(&self) -> Vec<String> {
        let busy = self.agents.iter().filter(|(_, agent)| agent.from.is_none());
        let busy = busy.flat_map(|(number, agent)| {
            agent.deals.iter().map(move |(deal, it)| format!("client {number}, {deal}: {it:?}"))
        });
        busy.collect()
    }

    /// How many transactions a warden has brought to their end.
    pub(crate) fn resolved(&self, agent: u64) -> u64 {
        let deals = self.agents.get(&agent).into_iter().flat_map(|agent| agent.deals.values());
        let resolved = deals.map(|deal| match deal {
            Deal::Watch(warden) => warden.resolved,
            _ => 0,
        });
        resolved.sum()
    }

    /// Somebody dies, with all that he knew.
    pub(crate) fn dismiss(&mut self, agent: u64) {
        self.agents.remove(&agent);
    }

    /// What ended since this was asked last.
    pub(crate) fn ended(&mut self) -> Vec<(u64, u64, Ended)> {
        std::mem::take(&mut self.ended)
    }

    /// What an agent needs before it can begin anything; whether it has that.
    fn is_ready(&mut self, agent: u64, around: &mut Around<'_>) -> bool {
        let Some(it) = self.agents.get_mut(&agent) else { return false };
        let (map, name) = (it.clerk.map().is_some(), it.clerk.client().is_some());
        if !map && !std::mem::replace(&mut it.asked.0, true) {
            around.wants.push(Want::DealerMap(agent, Duration::ZERO));
        }
        if !name && !std::mem::replace(&mut it.asked.1, true) {
            around.wants.push(Want::DealerName(agent));
        }
        map && name
    }

    /// Begins a transaction; `None` if the agent has no map or no name yet.
    pub(crate) fn txn(
        &mut self,
        agent: u64,
        (birth, body, ack_at): (Birth, Body, AckAt),
        around: &mut Around<'_>,
    ) -> Option<(u64, TxnId)> {
        if !self.is_ready(agent, around) {
            return None;
        }
        let clerk = &mut self.agents.get_mut(&agent)?.clerk;
        let id = clerk.open()?;
        let coordinator = Coordinator::new(id, birth, body, clerk.map()?, ack_at);
        let begin = |deal: &mut Deal, sort: Sort<'_>| match deal {
            Deal::Txn(deal) => deal.begin(sort),
            _ => Vec::new(),
        };
        Some((self.begin(agent, Deal::Txn(Box::new(coordinator)), begin, around)?, id))
    }

    /// Begins a look at several keys.
    pub(crate) fn look(
        &mut self,
        agent: u64,
        keys: Vec<bytes::Bytes>,
        around: &mut Around<'_>,
    ) -> Option<u64> {
        if !self.is_ready(agent, around) {
            return None;
        }
        let snapshot = Snapshot::new(keys, self.agents.get(&agent)?.clerk.map()?);
        let begin = |deal: &mut Deal, sort: Sort<'_>| match deal {
            Deal::Look(deal) => deal.begin(sort),
            _ => Vec::new(),
        };
        self.begin(agent, Deal::Look(Box::new(snapshot)), begin, around)
    }

    /// Under which name to ask how a transaction ended.
    pub(crate) fn receipt(&self, agent: u64, deal: u64) -> Option<Receipt> {
        match self.agents.get(&agent)?.deals.get(&deal)? {
            Deal::Txn(deal) => {
                Some(Receipt { id: deal.id(), participants: deal.participants().to_vec() })
            }
            _ => None,
        }
    }

    /// Begins to ask how a transaction ended that nobody drives any more.
    pub(crate) fn doubt(
        &mut self,
        agent: u64,
        Receipt { id, participants }: Receipt,
        around: &mut Around<'_>,
    ) -> Option<u64> {
        if !self.is_ready(agent, around) {
            return None;
        }
        let resolver = Resolver::new(id, participants, true);
        let begin = |deal: &mut Deal, sort: Sort<'_>| match deal {
            Deal::Doubt(deal) => deal.begin(sort),
            _ => Vec::new(),
        };
        self.begin(agent, Deal::Doubt(Box::new(resolver)), begin, around)
    }

    /// Begins a deal.
    pub(crate) fn begin(
        &mut self,
        agent: u64,
        mut deal: Deal,
        begin: impl FnOnce(&mut Deal, Sort<'_>) -> Vec<Errand>,
        around: &mut Around<'_>,
    ) -> Option<u64> {
        self.next += 1;
        let it = self.agents.get_mut(&agent)?;
        let errands = begin(&mut deal, &|shards: &[ShardId]| it.clerk.sorted(shards));
        it.deals.insert(self.next, deal);
        let number = self.next;
        self.go((agent, number), errands, around);
        Some(number)
    }

    /// Lets the warden of a node do something.
    pub(crate) fn watch(
        &mut self,
        agent: u64,
        act: impl FnOnce(&mut Warden, Sort<'_>) -> Vec<Errand>,
        around: &mut Around<'_>,
    ) {
        let Some(it) = self.agents.get_mut(&agent) else { return };
        let Some((number, Deal::Watch(warden))) = it.deals.iter_mut().next() else { return };
        let errands = act(warden, &|shards: &[ShardId]| it.clerk.sorted(shards));
        let number = *number;
        self.go((agent, number), errands, around);
    }

    fn go(&mut self, (agent, deal): (u64, u64), errands: Vec<Errand>, around: &mut Around<'_>) {
        for Errand { no, after, parcel } in errands {
            let Some(it) = self.agents.get_mut(&agent) else { return };
            let patience = if it.from.is_none() { PATIENCE.0 } else { PATIENCE.1 };
            let until = around.io.now.plus(after + patience);
            let (job, step) = it.clerk.bring(parcel);
            it.runs.insert((deal, no), Run { job, letter: 0, until, parked: false });
            self.step((agent, deal, no), step, after, around);
        }
    }

    fn step(
        &mut self,
        (agent, deal, no): (u64, u64, ErrandNo),
        step: Step,
        after: Duration,
        around: &mut Around<'_>,
    ) {
        let Some(it) = self.agents.get_mut(&agent) else { return };
        let Some(run) = it.runs.get_mut(&(deal, no)) else { return };
        let heard = match step {
            Step::Done(said) => Heard::Said(said),
            Step::Refused(Why::Spread) => Heard::Spread,
            Step::Refused(Why::TooLarge) => Heard::TooLarge,
            Step::Send(attempt) if around.io.now < run.until => {
                let letter = Letter {
                    from: it.from,
                    to: attempt.to,
                    bytes: attempt.bytes,
                    changes: attempt.changes,
                };
                let owner = Owner::Deal(agent, deal, no);
                let after = after + attempt.after;
                run.letter = around.post.send(around.io, around.alarms, owner, after, letter);
                return;
            }
            Step::Map(_, pause) if around.io.now < run.until => {
                run.parked = true;
                if !std::mem::replace(&mut it.asked.0, true) {
                    around.wants.push(Want::DealerMap(agent, pause));
                }
                return;
            }
            _ => Heard::Nothing,
        };
        it.runs.remove(&(deal, no));
        let Some(machine) = it.deals.get_mut(&deal) else { return };
        let errands = machine.heard(no, heard, &|shards: &[ShardId]| it.clerk.sorted(shards));
        self.look_at(agent, deal);
        self.go((agent, deal), errands, around);
    }

    /// Whoever began a deal hears of its end once; when nothing is left to do it is forgotten.
    fn look_at(&mut self, agent: u64, deal: u64) {
        let Some(it) = self.agents.get_mut(&agent) else { return };
        let Some(machine) = it.deals.get(&deal) else { return };
        let (ended, over) = match machine {
            Deal::Txn(deal) => (deal.outcome().cloned().map(Ended::Txn), deal.is_over()),
            Deal::Look(deal) => (deal.look().cloned().map(Ended::Look), deal.is_over()),
            Deal::Doubt(deal) => {
                let over = deal.is_over();
                (over.then(|| Ended::Doubt(deal.ruling())), over)
            }
            Deal::Watch(_) => return,
        };
        if let Some(ended) = ended
            && self.told.insert((agent, deal))
        {
            self.ended.push((agent, deal, ended));
        }
        if over {
            if let Some(Deal::Txn(coordinator)) = it.deals.remove(&deal) {
                it.clerk.close(coordinator.id());
            }
            self.told.remove(&(agent, deal));
        }
    }

    /// A letter has come to its end.
    pub(crate) fn heard(
        &mut self,
        whose: (u64, u64, ErrandNo),
        (letter, heard): (u64, Letters),
        around: &mut Around<'_>,
    ) {
        let Some(it) = self.agents.get_mut(&whose.0) else { return };
        let run = it.runs.get_mut(&(whose.1, whose.2));
        let Some(run) = run.filter(|run| run.letter == letter && !run.parked) else { return };
        let step = it.clerk.heard(&mut run.job, heard);
        self.step(whose, step, Duration::ZERO, around);
    }

    /// The shardmaster has answered, or nobody did.
    pub(crate) fn told(
        &mut self,
        agent: u64,
        (map, name): (Option<ShardMap>, Option<ClientId>),
        was_name: bool,
        around: &mut Around<'_>,
    ) {
        let Some(it) = self.agents.get_mut(&agent) else { return };
        if was_name {
            it.asked.1 = false;
        } else {
            it.asked.0 = false;
        }
        map.into_iter().for_each(|map| it.clerk.learn(map));
        name.into_iter().for_each(|name| it.clerk.name(name));
        let parked = it.runs.iter().filter(|(_, run)| run.parked);
        let parked: Vec<(u64, ErrandNo)> = parked.map(|(key, _)| *key).collect();
        for (deal, no) in parked {
            let Some(it) = self.agents.get_mut(&agent) else { return };
            let Some(run) = it.runs.get_mut(&(deal, no)) else { continue };
            run.parked = false;
            let step = it.clerk.step(&mut run.job);
            self.step((agent, deal, no), step, Duration::ZERO, around);
        }
    }

    /// This agent was taken for dead, and needs another name.
    pub(crate) fn rename(&mut self, agent: u64, around: &mut Around<'_>) {
        let Some(it) = self.agents.get_mut(&agent) else { return };
        if !std::mem::replace(&mut it.asked.1, true) {
            around.wants.push(Want::DealerName(agent));
        }
    }
}
