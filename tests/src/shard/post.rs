//! Letters from outside a node's own log: from clients, and from movers to other groups. They take
//! time, get lost, and stop at a cut like everything else.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use paxosrsm::{
    clerk::Heard,
    message::{Reply, Request},
};
use protocol::{NodeId, Time};
use sim::{Fault, Io, Plan};

use super::{Alarm, Alarms, Node};

/// The shortest time that a late letter takes, and how often that may double: up to two seconds and a half.
const LATE: (Duration, u64) = (Duration::from_micros(300), 14);

/// How long a letter travels.
const TRAVEL: (Duration, Duration) = (Duration::from_micros(50), Duration::from_micros(300));

/// Who wants to know what became of a letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    /// An errand.
    Errand(u64),
    /// A lane of a client.
    Client(usize),
    /// Somebody who drives a transaction: who, which, and which errand.
    Deal(u64, u64, txn2pc::ErrandNo),
}

/// A letter on its way.
#[derive(Clone, Debug)]
pub(crate) struct Letter {
    /// The node whose process wrote it; `None` for a client.
    pub(crate) from: Option<NodeId>,
    pub(crate) to: NodeId,
    pub(crate) bytes: Bytes,
    pub(crate) changes: bool,
}

/// The post.
#[derive(Debug)]
pub(crate) struct Post {
    next: u64,
    waiting: BTreeMap<u64, Owner>,
    /// Lost each way, per mille.
    pub(crate) loss: u64,
    /// Letters that arrive twice, and letters that arrive late, per mille.
    odd: (u64, u64),
    /// How long a writer waits for an answer.
    pub(crate) patience: Duration,
    faults: Vec<(Time, Fault)>,
    storm_until: Time,
}

impl Post {
    /// The post on the day of this plan. What the links between nodes do to messages it does to letters.
    pub(crate) fn new(loss: u64, patience: Duration, plan: &Plan) -> Self {
        let odd = (plan.climate.duplication, plan.climate.stragglers);
        let (faults, storm_until) = (plan.faults.clone(), plan.storm_until);
        Self { next: 0, waiting: BTreeMap::new(), loss, odd, patience, faults, storm_until }
    }

    /// From now on every letter arrives once, and soon.
    pub(crate) fn still(&mut self) {
        (self.loss, self.odd) = (0, (0, 0));
    }

    /// How long a letter travels. When the storm is over nothing is on its way any more.
    fn travel(&self, io: &mut Io<Node>) -> Duration {
        let usual = io.rng.between(TRAVEL.0, TRAVEL.1);
        let late = self.odd.1 > 0 && io.now < self.storm_until && io.rng.chance(self.odd.1);
        if !late {
            return usual;
        }
        (LATE.0 * (1 << io.rng.below(LATE.1))).min(self.storm_until.since(io.now))
    }

    /// Sends a letter after a pause. Its number comes back with what became of it.
    pub(crate) fn send(
        &mut self,
        io: &mut Io<Node>,
        alarms: &mut Alarms,
        owner: Owner,
        after: Duration,
        letter: Letter,
    ) -> u64 {
        self.next += 1;
        let number = self.next;
        self.waiting.insert(number, owner);
        let travel = self.travel(io);
        if self.odd.0 > 0 && io.now < self.storm_until && io.rng.chance(self.odd.0) {
            let again = self.travel(io);
            alarms.set(io, after + again, Alarm::Deliver(number, letter.clone()));
        }
        alarms.set(io, after + travel, Alarm::Deliver(number, letter));
        alarms.set(io, after + self.patience, Alarm::Back(number, Heard::Silence));
        number
    }

    pub(crate) fn deliver(
        &mut self,
        io: &mut Io<Node>,
        alarms: &mut Alarms,
        (number, letter): (u64, Letter),
        down: bool,
    ) {
        let cut = letter.from.is_some_and(|from| self.is_cut(from, letter.to, io.now));
        if cut || io.rng.chance(self.loss) {
            return;
        }
        if down {
            return alarms.set(io, TRAVEL.1, Alarm::Back(number, Heard::Unreachable));
        }
        let request = match letter.changes {
            true => Request::command(letter.bytes),
            false => Request::query(letter.bytes),
        };
        io.request(Duration::ZERO, letter.to, number, request);
    }

    /// A node has answered a letter.
    pub(crate) fn answered(
        &mut self,
        io: &mut Io<Node>,
        alarms: &mut Alarms,
        number: u64,
        reply: Reply<paxos::Reply>,
    ) {
        if io.rng.chance(self.loss) {
            return;
        }
        let heard = match reply {
            Reply::Done(done) => Heard::Done(done.bytes, done.leader),
            Reply::Refused(refused) => Heard::Refused(refused),
            _ => return,
        };
        let travel = io.rng.between(TRAVEL.0, TRAVEL.1);
        alarms.set(io, travel, Alarm::Back(number, heard));
    }

    /// Something happens that was not planned.
    pub(crate) fn struck(&mut self, now: Time, fault: &Fault) {
        self.faults.push((now, fault.clone()));
    }

    /// Every letter of this dealer that is on its way.
    pub(crate) fn of(&self, agent: u64) -> impl Iterator<Item = u64> {
        let mine = move |owner: &Owner| matches!(owner, Owner::Deal(whose, ..) if *whose == agent);
        self.waiting.iter().filter(move |(_, owner)| mine(owner)).map(|(number, _)| *number)
    }

    /// Whose letter it was, if nobody has told him yet what became of it.
    pub(crate) fn take(&mut self, number: u64) -> Option<Owner> {
        self.waiting.remove(&number)
    }

    /// Whether nothing gets from one node to another now. The world knows, and does not say.
    fn is_cut(&self, from: NodeId, to: NodeId, now: Time) -> bool {
        if from == to || now >= self.storm_until {
            return false;
        }
        let mut cut = false;
        for (_, fault) in self.faults.iter().take_while(|(at, _)| *at <= now) {
            match fault {
                Fault::Heal => cut = false,
                Fault::Mend(node) => cut &= *node != from && *node != to,
                Fault::Cut(one, other) => cut |= (*one, *other) == (from, to),
                Fault::Deaf(node) => cut |= *node == to,
                Fault::Partition(groups) => {
                    cut |= !groups.iter().any(|group| group.contains(&from) && group.contains(&to));
                }
                _ => {}
            }
        }
        cut
    }
}
