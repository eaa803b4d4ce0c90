//! Letters from outside a node's own log: from clients, and from movers to other groups. They take
//! time, get lost, and stop at a cut like everything else.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use paxosrsm::{
    Ask, Clerk,
    clerk::{Heard, Next, Try},
    message::{Reply, Request},
};
use protocol::{Gid, NodeId, Time};
use sim::Fault;

use super::{Callback, Io, Sharded};

/// How long a client tries to reach the shardmaster.
pub const PATIENCE: Duration = Duration::from_secs(2);

/// The shortest time that a late letter takes, and how often that may double: up to two seconds and a half.
const LATE: (Duration, u64) = (Duration::from_micros(300), 14);

/// How long a letter travels.
const TRAVEL: (Duration, Duration) = (Duration::from_micros(50), Duration::from_micros(300));

/// The requests under way, by their tickets.
#[derive(Default)]
pub struct Post {
    last: u64,
    pub waiting: BTreeMap<u64, Callback<Heard>>,
    /// The requests that have not arrived yet. One that is removed from here is lost.
    pub in_transit: BTreeSet<u64>,
}

pub fn command(bytes: Bytes) -> Ask {
    Ask { changes: true, bytes }
}

pub fn query(bytes: Bytes) -> Ask {
    Ask { changes: false, bytes }
}

impl Sharded {
    /// How long a letter travels. When the storm is over nothing is on its way any more.
    fn travel(&self, io: &mut Io) -> Duration {
        if io.now < self.storm_until && io.rng.chance(self.climate.stragglers) {
            return (LATE.0 * (1 << io.rng.below(LATE.1))).min(self.storm_until.since(io.now));
        }
        io.rng.between(TRAVEL.0, TRAVEL.1)
    }

    /// Sends one attempt from a node, or from a client if `from` is `None`. Returns its ticket.
    pub fn send(
        &mut self,
        io: &mut Io,
        from: Option<NodeId>,
        it: Try,
        then: Callback<Heard>,
    ) -> u64 {
        self.post.last += 1;
        let ticket = self.post.last;
        self.post.waiting.insert(ticket, then);
        self.post.in_transit.insert(ticket);
        self.complete(io, it.after + self.shape.load.patience, ticket, Heard::Silence);
        let is_duplicated = io.now < self.storm_until && io.rng.chance(self.climate.duplication);
        for copy in 0..=u8::from(is_duplicated) {
            let (delay, it) = (it.after + self.travel(io), it.clone());
            self.after(io, delay, move |store, io| {
                if copy > 0 || store.post.in_transit.remove(&ticket) {
                    store.deliver(io, from, it, ticket);
                }
            });
        }
        ticket
    }

    fn deliver(
        &mut self,
        io: &mut Io,
        from: Option<NodeId>,
        Try { to, ask, .. }: Try,
        ticket: u64,
    ) {
        let is_cut = from.is_some_and(|from| self.is_cut(from, to, io.now));
        if is_cut || io.rng.chance(self.shape.load.loss) {
            return;
        }
        if self.hosts.down.contains(&to) {
            return self.complete(io, TRAVEL.1, ticket, Heard::Unreachable);
        }
        let request =
            if ask.changes { Request::command(ask.bytes) } else { Request::query(ask.bytes) };
        io.request(Duration::ZERO, to, ticket, request);
    }

    pub fn on_reply(&mut self, io: &mut Io, ticket: u64, reply: Reply<paxos::Reply>) {
        let heard = match reply {
            _ if io.rng.chance(self.shape.load.loss) => return,
            Reply::Done(done) => Heard::Done(done.bytes, done.leader),
            Reply::Refused(refused) => Heard::Refused(refused),
            _ => return,
        };
        let delay = io.rng.between(TRAVEL.0, TRAVEL.1);
        self.complete(io, delay, ticket, heard);
    }

    /// Ends an attempt after `delay`, unless it has ended by then.
    fn complete(&mut self, io: &mut Io, delay: Duration, ticket: u64, heard: Heard) {
        self.after(io, delay, move |store, io| {
            if let Some(then) = store.post.waiting.remove(&ticket) {
                then(store, io, heard);
            }
        });
    }

    /// Lets `clerk` retry until `deadline`. `then` gets the clerk back, and the answer if one came.
    pub fn retry(
        &mut self,
        io: &mut Io,
        from: Option<NodeId>,
        (attempt, mut clerk): (Try, Clerk),
        deadline: Time,
        then: Callback<(Clerk, Option<Bytes>)>,
    ) {
        let on_result: Callback<Heard> =
            Box::new(move |store, io, heard| match clerk.heard(heard) {
                Next::Try(next) if io.now < deadline => {
                    store.retry(io, from, (next, clerk), deadline, then)
                }
                Next::Try(_) => {
                    clerk.give_up();
                    then(store, io, (clerk, None));
                }
                Next::Done(bytes) => then(store, io, (clerk, Some(bytes))),
                Next::Unknown | Next::Refused(_) => then(store, io, (clerk, None)),
            });
        self.send(io, from, attempt, on_result);
    }

    /// Sends a request that may be applied twice to a group, or to the shardmaster.
    pub fn call(
        &mut self,
        io: &mut Io,
        (from, to): (Option<NodeId>, Gid),
        ask: Ask,
        patience: Duration,
        then: impl FnOnce(&mut Self, &mut Io, Option<Bytes>) + 'static,
    ) {
        let mut clerk = Clerk::new(self.shape.members(to), io.rng.next_u64());
        let first = if ask.changes { clerk.plain(ask.bytes) } else { clerk.query(ask.bytes) };
        let deadline = io.now.plus(patience);
        self.retry(io, from, (first, clerk), deadline, Box::new(|it, io, end| then(it, io, end.1)));
    }

    /// Whether nothing gets from one node to another now. The world knows, and does not say.
    fn is_cut(&self, from: NodeId, to: NodeId, now: Time) -> bool {
        if from == to || now >= self.storm_until {
            return false;
        }
        let mut cut = false;
        for (_, fault) in self.hosts.faults.iter().take_while(|(at, _)| *at <= now) {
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
