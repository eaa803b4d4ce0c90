//! The rules of *Paxos Made Simple*, one test each: one real node, its peers played by the test.

mod arithmetic;
mod hostile;
mod leading;
mod limits;
mod rules;
mod waiting;

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use protocol::{CallId, Desk, Lsn, NodeId};

use paxos::{
    Accept, Ballot, Config, Mode, Nack, Output, Paxos, Prepare, Promise, Pulse, Record, Reply,
    Report, Request, Slot, Told, Value, Watermark,
};
use sim::Driver;

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

fn ballot(round: u64, node: NodeId) -> Ballot {
    Ballot { round, node }
}

fn value(text: &str) -> Value {
    Value::Data(Bytes::copy_from_slice(text.as_bytes()))
}

fn report(slot: u64, ballot: Ballot, text: &str) -> Report {
    Report { slot: Slot(slot), ballot, value: value(text), chosen: false }
}

fn accept(ballot: Ballot, slot: u64, text: &str) -> Request {
    let chosen = Watermark::default();
    Request::Accept(Accept { ballot, slot: Slot(slot), value: value(text), chosen })
}

fn prepare(ballot: Ballot) -> Request {
    Request::Prepare(Prepare { ballot, from: Slot(0) })
}

/// Node 1 of three, everything it said, and what its disk holds.
struct Node {
    driver: Driver<Paxos>,
    /// The number of the latest request.
    tickets: u64,
    /// Whether what it saves is durable at once.
    quick: bool,
}

impl Node {
    fn new(mode: Mode) -> Self {
        Self::recovered(config(mode), Vec::new())
    }

    fn recovered(config: Config, records: Vec<Record>) -> Self {
        let saved = Lsn(records.len() as u64);
        let core = Paxos::recover(config, 7, Slot(0), (1..).map(Lsn).zip(records));
        let driver = Driver::new(Desk::new(N1, core.expect("a valid configuration"), saved));
        let mut node = Self { driver, tickets: 0, quick: true };
        node.wake(Duration::ZERO);
        node
    }

    fn core(&self) -> &Paxos {
        self.driver.desk.core()
    }

    fn drain(&mut self) {
        if self.quick { self.driver.sync() } else { self.driver.collect() }
    }

    fn wake(&mut self, after: Duration) {
        self.driver.now = self.driver.now.plus(after);
        if self.driver.desk.deadline().is_some_and(|at| at <= self.driver.now) {
            self.driver.desk.wake(self.driver.now);
        }
        self.drain();
    }

    /// Somebody asks; what was answered at once, if anything.
    fn ask(&mut self, from: Option<NodeId>, request: Request) -> Option<Reply> {
        self.tickets = self.driver.submit(from, request);
        self.drain();
        self.answer_to(self.tickets)
    }

    fn answer_to(&self, ticket: u64) -> Option<Reply> {
        self.driver.replies.iter().find(|(to, _)| *to == ticket).map(|(_, reply)| reply.clone())
    }

    fn told(&mut self, request: Request) -> Option<Told> {
        match self.ask(None, request)? {
            Reply::Told(told) => Some(told),
            other => panic!("told {other:?}"),
        }
    }

    /// `from` answers the latest call made to it that `which` says yes to.
    fn reply(&mut self, from: NodeId, which: fn(&Request) -> bool, reply: impl Into<Reply>) {
        let call = self.driver.sent.iter().rev().find(|(to, _, asked)| *to == from && which(asked));
        let call = call.expect("it was asked").1;
        self.driver.desk.reply(self.driver.now, from, call, reply.into());
        self.drain();
    }

    /// The latest call to `to` that `which` says yes to comes to nothing.
    fn fail(&mut self, to: NodeId, which: fn(&Request) -> bool) {
        let call =
            self.driver.sent.iter().rev().find(|(node, _, asked)| *node == to && which(asked));
        let call = call.expect("it was asked").1;
        self.driver.desk.failed(self.driver.now, to, call);
        self.drain();
    }

    /// Makes it ask everybody for promises; its ballot.
    fn campaign(&mut self) -> Ballot {
        self.wake(Duration::from_millis(800));
        let pulse = Pulse { ballot: Ballot::NONE, content: None, settled: Slot(0) };
        let peers: BTreeSet<NodeId> = self.driver.sent.iter().map(|(to, ..)| *to).collect();
        for peer in peers {
            self.reply(peer, |r| matches!(r, Request::Probe(_)), pulse.clone());
        }
        self.core().role().ballot().expect("it campaigns")
    }

    /// Makes it lead: node 2 promises and reports `accepted`.
    fn lead(&mut self, accepted: Vec<Report>) -> Ballot {
        let ballot = self.campaign();
        let promise = Promise { ballot, settled: Slot(0), accepted, more: None };
        self.reply(N2, |r| matches!(r, Request::Prepare(_)), promise);
        assert!(self.core().leads(), "two of three promised");
        self.wake(Duration::ZERO);
        ballot
    }

    /// What it asked node 2 to accept, in order.
    fn proposals(&self) -> Vec<(Slot, Value)> {
        let to_n2 = self.driver.sent.iter().filter(|(to, _, _)| *to == N2);
        to_n2
            .filter_map(|(_, _, request)| match request {
                Request::Accept(accept) => Some((accept.slot, accept.value.clone())),
                _ => None,
            })
            .collect()
    }

    fn ignored(&self) -> Vec<paxos::Ignored> {
        let ignored = self.driver.outputs.iter().filter_map(|output| match output {
            Output::Ignored(why) => Some(*why),
            _ => None,
        });
        ignored.collect()
    }
}

fn config(mode: Mode) -> Config {
    match mode {
        Mode::Append => Config::new(N1, vec![N1, N2, N3]),
        Mode::Explicit => Config::explicit(N1, vec![N1, N2, N3]),
    }
}

fn promised(reply: Option<Reply>) -> Promise {
    match reply {
        Some(Reply::Promise(promise)) => promise,
        other => panic!("no promise but {other:?}"),
    }
}

fn refused(reply: Option<Reply>) -> Nack {
    match reply {
        Some(Reply::Nack(nack)) => nack,
        other => panic!("no nack but {other:?}"),
    }
}
