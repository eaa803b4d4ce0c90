//! Tests of a single core whose peers are played by the test, and their shared harness.

// The acceptor, the proposer, the chosen log and their restart, each alone
mod agreement;

// One replica: the rules of agreement
mod rules;

// One replica: elections, recovery and catching up
mod catch_up;
mod elections;
mod leader_recovery;

// One replica: reads, leases and transfers of leadership
mod leases;
mod reads;
mod slow_disks;
mod transfers;

// One replica: changes of the membership
mod changes;

// One replica: limits, invalid messages and lost votes
mod flow_control;
mod instances;
mod invalid_messages;
mod limits;
mod liveness;
mod lost_votes;

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use protocol::{CallId, DiskHealth, DurableCore, Lsn, NodeId};

use paxos::{
    Config, ConfigError, Mode, RequestError, Slot, Value,
    agreement::{Accepted, Ballot, Nack, Prepare, Promise, Proposal, Record},
    core::{
        Accept, FetchReply, Heartbeat, HeartbeatReply, LocalRequest, NodeRecord, Output, Paxos,
        PeerRequest, ProbeReply, Reply, Request, Watermark,
    },
    testing::{founded, stamped},
};
use simulator::{Driver, assert_choice};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

fn ballot(round: u64, node: NodeId) -> Ballot {
    Ballot { round, node }
}

fn value(text: &str) -> Value {
    Value::Data(Bytes::copy_from_slice(text.as_bytes()))
}

fn proposal(slot: u64, ballot: Ballot, text: &str) -> Proposal {
    Proposal { slot: Slot(slot), ballot, value: value(text) }
}

/// Recovers a node that has saved `records` since the founding of its group.
fn recover(config: Config, applied: Slot, records: Vec<NodeRecord>) -> Result<Paxos, ConfigError> {
    let seed = 7;
    let records = founded(&config).chain((1..).map(Lsn).zip(records));
    Paxos::recover(config, seed, applied, records)
}

fn accept(ballot: Ballot, slot: u64, text: &str) -> Request {
    let watermark = Watermark::default();
    stamped(Accept { ballot, slot: Slot(slot), value: value(text), watermark, in_flight_kib: 0 })
}

fn prepare(ballot: Ballot) -> Request {
    stamped(PeerRequest::Prepare {
        prepare: Prepare { ballot, slots: Slot(0)..Slot::END },
        released: None,
    })
}

/// Returns a heartbeat which announces that the slots below `end` are chosen.
fn heartbeat(ballot: Ballot, end: u64) -> Request {
    let watermark = Watermark { end: Slot(end), ..Watermark::default() };
    stamped(Heartbeat { ballot, watermark, ..Heartbeat::default() })
}

fn heartbeat_reply(ballot: Ballot, read_seq: u64) -> HeartbeatReply {
    HeartbeatReply { ballot, read_seq, ..HeartbeatReply::default() }
}

fn promise(ballot: Ballot, committed: u64) -> Promise {
    Promise { ballot, slots: Slot(0)..Slot::END, votes: Vec::new(), committed: Slot(committed) }
}

fn vote(ballot: Ballot, slot: u64) -> Accepted {
    Accepted { ballot, slot: Slot(slot) }
}

/// Returns a reply to `Fetch` with a chosen value for each of `slots`.
fn page(slots: std::ops::Range<u64>) -> FetchReply {
    let committed = Slot(slots.end);
    let chosen = slots.map(|slot| (Slot(slot), value("v"))).collect();
    FetchReply { chosen, committed, floor: Slot(0), snapshot: None }
}

fn is_prepare(request: &Request) -> bool {
    matches!(request, Request::Peer(_, PeerRequest::Prepare { .. }))
}

fn is_accept(request: &Request) -> bool {
    matches!(request, Request::Peer(_, PeerRequest::Accept(_)))
}

fn is_heartbeat(request: &Request) -> bool {
    matches!(request, Request::Peer(_, PeerRequest::Heartbeat(_)))
}

fn is_probe(request: &Request) -> bool {
    matches!(request, Request::Peer(_, PeerRequest::Probe(_)))
}

fn is_fetch(request: &Request) -> bool {
    matches!(request, Request::Peer(_, PeerRequest::Fetch(_)))
}

/// Drives node 1 of a group, and records its messages and log records.
struct Harness {
    driver: Driver<Paxos>,
    last_request_id: u64,
    /// Whether records become durable as soon as they are saved.
    auto_sync: bool,
}

impl Harness {
    fn new(mode: Mode) -> Self {
        simulator::begin_run();
        Self::recover(config(mode), Vec::new())
    }

    fn recover(config: Config, records: Vec<NodeRecord>) -> Self {
        Self::recover_with_snapshot(config, Slot(0), records)
    }

    fn recover_with_snapshot(config: Config, applied: Slot, records: Vec<NodeRecord>) -> Self {
        let mut node = Self::start(config, applied, records);
        simulator::untraced(|| node.answer_first_probes());
        node
    }

    /// Answers the probes that a node sends at its start, and forgets them.
    fn answer_first_probes(&mut self) {
        for peer in self.recipients(is_probe) {
            self.reply(peer, is_probe, ProbeReply::default());
        }
        self.driver.sent.retain(|sent| !is_probe(&sent.request));
    }

    /// Returns a node that has just started, and that no peer has answered yet.
    fn start(config: Config, applied: Slot, records: Vec<NodeRecord>) -> Self {
        let saved = Lsn(records.len() as u64);
        let core = recover(config, applied, records);
        let driver = Driver::new(DurableCore::new(N1, core.expect("a valid configuration"), saved));
        let mut node = Self { driver, last_request_id: 0, auto_sync: true };
        node.wake(Duration::ZERO);
        node
    }

    fn core(&self) -> &Paxos {
        self.driver.durable_core.core()
    }

    /// Collects the records and messages of the last step, and syncs if `auto_sync` is set.
    fn drain(&mut self) {
        if self.auto_sync { self.driver.sync() } else { self.driver.collect() }
    }

    /// Makes the records durable that were saved without `auto_sync`.
    fn sync(&mut self) {
        simulator::event!("{:>12}  its disk syncs", self.driver.now.to_string());
        self.driver.sync();
    }

    /// Advances the clock by `after`, and wakes the node if its deadline has passed.
    fn wake(&mut self, after: Duration) {
        self.driver.now = self.driver.now.plus(after);
        if self.driver.durable_core.deadline().is_some_and(|deadline| deadline <= self.driver.now) {
            simulator::event!("{:>12}  its timer fires", self.driver.now.to_string());
            self.driver.durable_core.wake(self.driver.now);
        }
        self.drain();
    }

    /// Delivers a request from a peer, or a local one if `from` is `None`. Returns the reply if
    /// there already is one.
    fn call(&mut self, from: Option<NodeId>, request: impl Into<Request>) -> Option<Reply> {
        self.last_request_id = self.driver.submit(from, request.into());
        self.drain();
        self.reply_to(self.last_request_id)
    }

    fn reply_to(&self, request_id: u64) -> Option<Reply> {
        self.driver.replies.iter().find(|(id, _)| *id == request_id).map(|(_, reply)| reply.clone())
    }

    /// Returns the error with which a local request has failed.
    fn error_of(&self, request_id: u64) -> Option<RequestError> {
        self.driver.outputs.iter().find_map(|output| match output {
            Output::Failed { responder, error } if responder.request_id() == Some(request_id) => {
                Some(*error)
            }
            _ => None,
        })
    }

    /// Delivers a local request. Returns its result if there already is one.
    fn call_local(&mut self, request: LocalRequest) -> Option<Result<(), RequestError>> {
        let ack = self.call(None, request).map(|_| Ok(()));
        ack.or(self.error_of(self.last_request_id).map(Err))
    }

    #[track_caller]
    fn latest_call(&self, to: NodeId, filter: fn(&Request) -> bool) -> CallId {
        let latest = self.driver.sent.iter().rfind(|sent| sent.to == to && filter(&sent.request));
        latest.expect("the node has not sent the request that the test answers here").call
    }

    /// Delivers `reply` for the latest call to `from` that matches `filter`.
    #[track_caller]
    fn reply(&mut self, from: NodeId, filter: fn(&Request) -> bool, reply: impl Into<Reply>) {
        let call = self.latest_call(from, filter);
        self.driver.on_reply(from, call, reply.into());
        self.drain();
    }

    /// Fails the latest call to `to` that matches `filter`.
    #[track_caller]
    fn fail_call(&mut self, to: NodeId, filter: fn(&Request) -> bool) {
        let call = self.latest_call(to, filter);
        self.driver.on_call_failed(to, call);
        self.drain();
    }

    /// Runs the node's timers for `millis`, in steps of 5 ms.
    fn run_millis(&mut self, millis: u64) {
        for _ in 0..millis / 5 {
            self.wake(Duration::from_millis(5));
        }
    }

    /// Returns the recipients of the calls that match `filter`, in order.
    fn recipients(&self, filter: fn(&Request) -> bool) -> Vec<NodeId> {
        let calls = self.driver.sent.iter().filter(|sent| filter(&sent.request));
        calls.map(|sent| sent.to).collect()
    }

    /// Submits a command of `bytes` bytes, lets the leader propose it, and returns the request id.
    fn append(&mut self, bytes: usize) -> u64 {
        self.call(None, LocalRequest::Propose(Bytes::from(vec![0; bytes])));
        self.wake(Duration::ZERO);
        self.last_request_id
    }

    /// Returns whether the application has got this request back, with its command committed or its
    /// read ready.
    fn is_ready(&self, request_id: u64) -> bool {
        self.driver.outputs.iter().any(|output| match output {
            Output::Decided { responders, .. } => {
                responders.iter().any(|responder| responder.request_id() == Some(request_id))
            }
            Output::ReadReady { responder, .. } => responder.request_id() == Some(request_id),
            _ => false,
        })
    }

    /// Returns the slots that the node has delivered, in order.
    fn decided(&self) -> Vec<u64> {
        let slots = self.driver.outputs.iter().filter_map(|output| match output {
            Output::Decided { slot, .. } => Some(slot.0),
            _ => None,
        });
        slots.collect()
    }

    /// Lets the node time out, and answers its pre-vote with `reply` from all peers. Returns its
    /// ballot if it campaigns.
    fn pre_vote(&mut self, reply: &ProbeReply) -> Option<Ballot> {
        self.wake(Duration::from_millis(800)); // Longer than any election timeout.
        let peers: BTreeSet<_> = self.recipients(is_probe).into_iter().collect();
        for peer in peers {
            self.reply(peer, is_probe, reply.clone());
        }
        self.core().role().ballot()
    }

    /// Lets the node time out and pass its pre-vote. Returns its ballot as a candidate.
    #[track_caller]
    fn campaign(&mut self) -> Ballot {
        self.pre_vote(&ProbeReply::default())
            .expect("the node does not campaign after its pre-vote")
    }

    /// Elects the node with a promise from node 2 that reports `accepted`.
    #[track_caller]
    fn become_leader(&mut self, accepted: Vec<Proposal>) -> Ballot {
        let ballot = self.campaign();
        let promise = Promise { votes: accepted, ..promise(ballot, 0) };
        self.reply(N2, is_prepare, promise);
        assert!(self.core().is_leader(), "the node does not lead, although two of three promised");
        self.wake(Duration::ZERO);
        ballot
    }

    /// Returns the proposals sent to node 2, in order.
    fn proposals(&self) -> Vec<(Slot, Value)> {
        let to_n2 = self.driver.sent.iter().filter(|sent| sent.to == N2);
        to_n2
            .filter_map(|sent| match &sent.request {
                Request::Peer(_, PeerRequest::Accept(accept)) => {
                    Some((accept.slot, accept.value.clone()))
                }
                _ => None,
            })
            .collect()
    }

    fn ignored(&self) -> Vec<paxos::core::Ignored> {
        let ignored = self.driver.outputs.iter().filter_map(|output| match output {
            Output::Ignored(reason) => Some(*reason),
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

#[track_caller]
fn expect_promise(reply: Option<Reply>) -> Promise {
    match reply {
        Some(Reply::Promise(promise)) => promise,
        other => panic!("expected Promise, got {other:?}"),
    }
}

#[track_caller]
fn expect_nack(reply: Option<Reply>) -> Nack {
    match reply {
        Some(Reply::Nack(nack)) => nack,
        other => panic!("expected Nack, got {other:?}"),
    }
}
