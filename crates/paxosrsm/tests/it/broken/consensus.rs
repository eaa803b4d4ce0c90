//! Consensus implementations that each violate one rule of the contract.

use paxos::{
    MAX_VALUE, Slot, Value,
    core::{LocalReply, LocalRequest, NodeRecord, Output, Paxos, Reply, Request},
};
use paxosrsm::{Consensus, RequestError, conformance, consensus::Status};
use protocol::{Core, Effects, Input, MessageMap, NodeId, Responder, Time};

use crate::conformance::{members, paxos_factory};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Flaw {
    CommitsTwice,
    LeavesGap,
    CommitsBeforeDurable,
    AcceptsAnySize,
    NeverTruncatesLog,
    LosesRecords,
    RecoversDespiteGap,
    ReadsLocally,
}

/// Multi-Paxos with one flaw.
struct FlawedPaxos {
    paxos: Paxos,
    flaw: Flaw,
    /// The slot of the next output, which some flaws shift away from the slot that Paxos chose.
    next: Slot,
}

impl FlawedPaxos {
    fn commit(&mut self, value: Value, responders: Vec<Responder>, fx: &mut Effects<Self>) {
        fx.output_immediately(Output::Decided { slot: self.next, value, responders });
        self.next.0 += 1;
    }
}

impl Core for FlawedPaxos {
    type Request = Request;
    type Reply = Reply;
    type Record = NodeRecord;
    type Output = Output;

    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        let input = match input {
            Input::Request { responder, request } => match (self.flaw, request) {
                (Flaw::CommitsBeforeDurable, Request::Local(LocalRequest::Propose(command)))
                    if self.paxos.is_leader() =>
                {
                    let value = Value::batch(&[command]);
                    return self.commit(value, vec![responder], fx);
                }
                (Flaw::AcceptsAnySize, Request::Local(LocalRequest::Propose(command)))
                    if command.len() > MAX_VALUE =>
                {
                    Input::Request {
                        responder,
                        request: Request::Local(LocalRequest::Propose(command.slice(..1))),
                    }
                }
                (Flaw::NeverTruncatesLog, Request::Local(LocalRequest::Compact(_))) => {
                    return fx.reply_immediately(responder, LocalReply::Ack);
                }
                (Flaw::ReadsLocally, Request::Local(LocalRequest::ReadIndex(query))) => {
                    return fx.output_immediately(Output::ReadReady { responder, query });
                }
                (_, request) => Input::Request { responder, request },
            },
            Input::Reply(reply) => Input::Reply(reply),
            Input::CallFailed { to, call } => Input::CallFailed { to, call },
            Input::DiskHealthy(healthy) => Input::DiskHealthy(healthy),
            Input::Wake => Input::Wake,
        };
        let map = MessageMap { request: |r| r, reply: |r| r, record: |r| r, output: |o| o };
        for output in fx.nest(map, |fx| self.paxos.step(now, input, fx)) {
            let Output::Decided { slot, value, responders } = output else {
                fx.output_immediately(output);
                continue;
            };
            match (self.flaw, slot) {
                (Flaw::LeavesGap, Slot(9)) => self.next.0 += 1,
                (Flaw::CommitsTwice, Slot(9)) => self.commit(value.clone(), Vec::new(), fx),
                _ => {}
            }
            self.commit(value, responders, fx);
        }
    }

    fn deadline(&self) -> Option<Time> {
        self.paxos.deadline()
    }
}

impl Consensus for FlawedPaxos {
    fn request_error(reply: &Reply) -> Option<RequestError> {
        Paxos::request_error(reply)
    }

    /// Hides the leader from followers, so that their replicas do not forward queries.
    fn leader(&self) -> Option<NodeId> {
        self.paxos.leader().filter(|_| self.paxos.is_leader())
    }

    fn status(&self) -> Status {
        self.paxos.status()
    }
}

fn run_suite(flaw: Flaw) {
    let members = members(if flaw == Flaw::ReadsLocally { 3 } else { 1 });
    // Without batching each command is one record, which makes a missing truncation visible.
    let recover = paxos_factory(&members, 1);
    conformance::consensus(&members, |me, seed, applied, mut records| {
        if flaw == Flaw::LosesRecords {
            records.truncate(records.len() / 2);
        }
        let paxos = match recover(me, seed, applied, records) {
            Err(_) if flaw == Flaw::RecoversDespiteGap => recover(me, seed, applied, Vec::new()),
            recovered => recovered,
        }?;
        Ok(FlawedPaxos { paxos, flaw, next: applied })
    });
}

#[test]
fn suite_detects_each_consensus_flaw() {
    // (flaw, text expected in the panic message)
    let flaws = [
        (Flaw::CommitsTwice, "at the wrong position"),
        (Flaw::LeavesGap, "consensus left a gap"),
        (Flaw::CommitsBeforeDurable, "replied before the command was durable"),
        (Flaw::AcceptsAnySize, "Done"),
        (Flaw::NeverTruncatesLog, "log not truncated"),
        (Flaw::LosesRecords, "lost commands"),
        (Flaw::RecoversDespiteGap, "despite missing entries"),
        (Flaw::ReadsLocally, "stale read"),
    ];
    for (flaw, expected) in flaws {
        let message = sim::panic_message(&format!("{flaw:?}"), || run_suite(flaw));
        assert!(message.contains(expected), "{flaw:?}: {message}");
    }
}
