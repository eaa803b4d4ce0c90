//! Clients of a sharded store: the shipped clerk with several requests under way, and a record of what
//! was heard.

use std::time::Duration;

use histcheck::{Action, Answer, Outcome};
use paxosrsm::{ClientId, clerk::Heard};
use protocol::{Rng, Time};
use shardkv::{
    Body, Clerk, Cond, Failure, Op, Out, Response, Version,
    clerk::{Job, Said, Step},
    session::Told,
};
use shardmaster::ShardMap;
use sim::Io;

use super::{
    Alarm, Alarms, Node, Shape,
    post::{Letter, Owner, Post},
};
use crate::{history::Ending, rare::Rare, workload::Workload};

/// What clients may touch while something happens to them.
pub(crate) struct Around<'a> {
    pub(crate) io: &'a mut Io<Node>,
    pub(crate) alarms: &'a mut Alarms,
    pub(crate) post: &'a mut Post,
    pub(crate) rare: &'a mut Rare,
    /// What clients need of the shardmaster.
    pub(crate) wants: Vec<Want>,
}

/// A client needs something of the shardmaster.
#[derive(Clone, Debug)]
pub(crate) enum Want {
    Map(usize, Duration),
    Name(usize),
    DealerMap(u64, Duration),
    DealerName(u64),
}

/// An operation under way.
#[derive(Debug)]
struct Open {
    job: Job,
    letter: u64,
    /// It waits for the shardmaster.
    parked: bool,
}

/// One of the concurrent operations of a client. The history sees each lane as a client.
#[derive(Debug)]
struct Lane {
    client: usize,
    open: Option<Open>,
}

#[derive(Debug)]
struct Client {
    clerk: Clerk,
    /// It has asked for a map, or a name.
    asked: (bool, bool),
    /// It forgets to show that it lives.
    pub(crate) sleepy: bool,
}

/// All clients and all they heard.
#[derive(Debug)]
pub struct Clients {
    clients: Vec<Client>,
    lanes: Vec<Lane>,
    pub workload: Workload,
    rng: Rng,
}

impl Clients {
    pub(crate) fn new(shape: &Shape, seed: u64, storm_until: Time) -> Self {
        let mut clients = Self {
            clients: Vec::new(),
            lanes: Vec::new(),
            workload: Workload::new(shape.load, shape.load.clients * shape.lanes, storm_until),
            rng: Rng::new(seed).fork(0xC1_1E_48),
        };
        for _ in 0..shape.load.clients {
            let client = clients.add(shape.lanes);
            clients.clients[client].sleepy = clients.rng.chance(shape.sleepy);
        }
        clients
    }

    /// One more client, that does what a script orders.
    pub fn add(&mut self, lanes: usize) -> usize {
        for _ in 0..lanes {
            self.workload.history.add_client();
            self.lanes.push(Lane { client: self.clients.len(), open: None });
        }
        self.clients.push(Client {
            clerk: Clerk::new(self.rng.next_u64()),
            asked: (false, false),
            sleepy: false,
        });
        self.clients.len() - 1
    }

    /// The clients that take a new id in time.
    pub(crate) fn lively(&self) -> Vec<usize> {
        (0..self.clients.len()).filter(|at| !self.clients[*at].sleepy).collect()
    }

    /// The day begins.
    pub(crate) fn start(&mut self, around: &mut Around<'_>) {
        for lane in &self.workload.random {
            let pause = around.io.rng.between(Duration::ZERO, Duration::from_millis(50));
            around.alarms.set(around.io, pause, Alarm::Begin(*lane));
        }
    }

    /// Begins the next operation of a lane, if it has one.
    pub(crate) fn begin(&mut self, lane: usize, around: &mut Around<'_>) {
        let Some(action) = self.workload.begin(lane, around.io.now, &mut around.io.rng) else {
            return;
        };
        let clerk = &mut self.clients[self.lanes[lane].client].clerk;
        let (job, step) = match action {
            // One get in eight goes through the log.
            Action::Get { key } if !self.workload.history.begun.is_multiple_of(8) => {
                clerk.read(vec![key.into()])
            }
            action => clerk.exec(body(action), shardkv::Birth(around.io.now.0 / 1000)),
        };
        self.lanes[lane].open = Some(Open { job, letter: 0, parked: false });
        self.go(lane, step, around);
    }

    fn go(&mut self, lane: usize, step: Step, around: &mut Around<'_>) {
        let Lane { client, open: Some(ref mut open) } = self.lanes[lane] else { return };
        let it = &mut self.clients[client];
        let over = matches!(step, Step::Done(_) | Step::Unknown | Step::Refused(_));
        if !over
            && self.workload.is_overdue(lane, around.io.now, Duration::from_millis(200))
            && self.rng.chance(self.workload.load.hasty)
        {
            it.clerk.give_up(&open.job);
            around.rare.saw("client gave up");
            return self.end(lane, (Outcome::Unknown, None), around);
        }
        match step {
            Step::Send(attempt) => {
                let letter = Letter {
                    from: None,
                    to: attempt.to,
                    bytes: attempt.bytes,
                    changes: attempt.changes,
                };
                let owner = Owner::Client(lane);
                open.letter =
                    around.post.send(around.io, around.alarms, owner, attempt.after, letter);
            }
            Step::Map(_, pause) => {
                open.parked = true;
                if !std::mem::replace(&mut it.asked.0, true) {
                    around.rare.saw("client used an old map");
                    around.wants.push(Want::Map(client, pause));
                }
            }
            Step::Name(old) if it.clerk.client() != old => {
                let step = it.clerk.step(&mut open.job);
                self.go(lane, step, around);
            }
            Step::Name(old) => {
                open.parked = true;
                if old.is_some() {
                    around.rare.saw("client expired");
                }
                if !std::mem::replace(&mut it.asked.1, true) {
                    around.wants.push(Want::Name(client));
                }
            }
            Step::Done(done) => {
                let open = self.workload.open(lane).expect("an operation is under way");
                self.end(lane, decode(&open.action, done), around);
            }
            Step::Refused(_) => self.end(lane, (Outcome::Fail, None), around),
            Step::Unknown => {
                around.rare.saw("outcome unknown");
                self.end(lane, (Outcome::Unknown, None), around);
            }
        }
    }

    /// The shardmaster has answered a client, or nobody did.
    pub(crate) fn told(
        &mut self,
        client: usize,
        (map, name): (Option<ShardMap>, Option<ClientId>),
        was_name: bool,
        around: &mut Around<'_>,
    ) {
        let it = &mut self.clients[client];
        *(if was_name { &mut it.asked.1 } else { &mut it.asked.0 }) = false;
        if let Some(map) = map {
            it.clerk.learn(map);
        }
        if let Some(name) = name {
            it.clerk.name(name);
        }
        for lane in 0..self.lanes.len() {
            if self.lanes[lane].client == client
                && let Some(open) = self.lanes[lane].open.as_mut().filter(|open| open.parked)
            {
                open.parked = false;
                let step = self.clients[client].clerk.step(&mut open.job);
                self.go(lane, step, around);
            }
        }
    }

    /// A letter of a client came to its end.
    pub(crate) fn heard(
        &mut self,
        lane: usize,
        (number, heard): (u64, Heard),
        around: &mut Around<'_>,
    ) {
        let it = &mut self.clients[self.lanes[lane].client];
        let open = self.lanes[lane].open.as_mut();
        let Some(open) = open.filter(|open| open.letter == number && !open.parked) else { return };
        let step = it.clerk.heard(&mut open.job, heard);
        self.go(lane, step, around);
    }

    fn end(&mut self, lane: usize, ending: Ending, around: &mut Around<'_>) {
        self.lanes[lane].open = None;
        self.workload.history.end(lane, around.io.now.0, ending);
        let pause = around.io.rng.between(Duration::from_micros(1), self.workload.load.think);
        around.alarms.set(around.io, pause, Alarm::Begin(lane));
    }
}

fn body(action: Action) -> Body {
    match action {
        Action::Get { key } => Body::one(key.into(), Op::Get),
        Action::Put { key, value } => Body::one(key.into(), Op::Put(value.into())),
        Action::Append { key, value } => Body::one(key.into(), Op::Append(value.into())),
        Action::Delete { key } => Body::one(key.into(), Op::Delete),
        Action::Cas { key, expect, value } => {
            let cond = expect.map_or(Cond::Absent, |value| Cond::Value(value.into()));
            Body { conds: vec![(key.clone().into(), cond)], ..body(Action::Put { key, value }) }
        }
        Action::Txn { .. } => unreachable!("transactions have clients of their own"),
    }
}

fn decode(action: &Action, done: Said) -> Ending {
    let read = |seen: shardkv::Seen| {
        let version = seen.value.is_some().then_some(seen.version.0);
        (Outcome::Ok(Answer::Value(seen.value.map(Vec::from))), version)
    };
    let is_cas = matches!(action, Action::Cas { .. });
    let written = Outcome::Ok(if is_cas { Answer::Swapped(true) } else { Answer::Done });
    match done {
        Said::Answer(shardkv::Answer::Read(mut found)) => read(found.remove(0)),
        Said::Response(Response::Told(Told::Done(mut outs))) => match outs.remove(0) {
            Out::Seen(seen) => read(seen),
            Out::Written(Version(version)) => (written, Some(version)),
            _ => (written, None),
        },
        Said::Response(Response::Told(Told::Failed(Failure::Condition(..)))) if is_cas => {
            (Outcome::Ok(Answer::Swapped(false)), None)
        }
        Said::Response(Response::Told(Told::Failed(_))) => (Outcome::Fail, None),
        other => panic!("{action:?} is answered with {other:?}"),
    }
}
