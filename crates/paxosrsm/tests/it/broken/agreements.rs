//! Agreements that break a promise.

use paxos::{Output, Paxos, Record, Reply, Request, Slot, Told, Value, batch, config::MAX_VALUE};
use paxosrsm::{Agreement, Refused, agreement::Status, suite};
use protocol::{Caller, Core, Effects, Event, NodeId, Time, Wrap};

use crate::suites::{members, paxos_of};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Flaw {
    DecidesTwice,
    LeavesAGap,
    DecidesBeforeItIsDurable,
    TakesAnySize,
    NeverShortensItsLog,
    ForgetsRecords,
    TakesAHoleForTheWhole,
    ReadsLocally,
}

/// Multi-Paxos with one flaw.
struct Flawed {
    paxos: Paxos,
    flaw: Flaw,
    next: Slot,
}

impl Flawed {
    fn decide(&mut self, value: Value, callers: Vec<Option<Caller>>, fx: &mut Effects<Self>) {
        fx.output_free(Output::Decided { slot: self.next, value, callers });
        self.next.0 += 1;
    }
}

impl Core for Flawed {
    type Request = Request;
    type Reply = Reply;
    type Record = Record;
    type Output = Output;

    fn step(&mut self, now: Time, event: Event<Self>, fx: &mut Effects<Self>) {
        let event = match event {
            Event::Request { caller, request } => match (self.flaw, request) {
                (Flaw::DecidesBeforeItIsDurable, Request::Propose(command))
                    if self.paxos.leads() =>
                {
                    let value = Value::Data(batch::pack([command].iter()));
                    return self.decide(value, vec![Some(caller)], fx);
                }
                (Flaw::TakesAnySize, Request::Propose(command)) if command.len() > MAX_VALUE => {
                    Event::Request { caller, request: Request::Propose(command.slice(..1)) }
                }
                (Flaw::NeverShortensItsLog, Request::Compact(_)) => {
                    return fx.answer_free(caller, Told::Noted);
                }
                (Flaw::ReadsLocally, Request::Ask(query)) => {
                    return fx.output_free(Output::Readable { caller, query });
                }
                (_, request) => Event::Request { caller, request },
            },
            Event::Reply(heard) => Event::Reply(heard),
            Event::Failed { to, call } => Event::Failed { to, call },
            Event::DiskHealthy(healthy) => Event::DiskHealthy(healthy),
            Event::Wake => Event::Wake,
        };
        let wrap = Wrap { request: |r| r, reply: |r| r, record: |r| r, output: |o| o };
        for output in fx.nest(wrap, |fx| self.paxos.step(now, event, fx)) {
            let Output::Decided { slot, value, callers } = output else {
                fx.output_free(output);
                continue;
            };
            match (self.flaw, slot) {
                (Flaw::LeavesAGap, Slot(9)) => self.next.0 += 1,
                (Flaw::DecidesTwice, Slot(9)) => self.decide(value.clone(), Vec::new(), fx),
                _ => {}
            }
            self.decide(value, callers, fx);
        }
    }

    fn deadline(&self) -> Option<Time> {
        self.paxos.deadline()
    }
}

impl Agreement for Flawed {
    fn refused(reply: &Reply) -> Option<Refused> {
        Paxos::refused(reply)
    }

    /// A follower names no leader, so that its replica forwards no query.
    fn leader(&self) -> Option<NodeId> {
        self.paxos.leader().filter(|_| self.paxos.leads())
    }

    fn status(&self) -> Status {
        self.paxos.status()
    }
}

fn suite_over(flaw: Flaw) {
    let members = members(if flaw == Flaw::ReadsLocally { 3 } else { 1 });
    // Without batching each command is a record, so a log that is never shortened stands out.
    let recover = paxos_of(&members, 1);
    suite::agreement(&members, |me, seed, applied, mut past| {
        if flaw == Flaw::ForgetsRecords {
            past.truncate(past.len() / 2);
        }
        let paxos = match recover(me, seed, applied, past) {
            Err(_) if flaw == Flaw::TakesAHoleForTheWhole => recover(me, seed, applied, Vec::new()),
            recovered => recovered,
        }?;
        Ok(Flawed { paxos, flaw, next: applied })
    });
}

#[test]
fn a_broken_agreement_is_found() {
    let flaws = [
        (Flaw::DecidesTwice, "is at another place"),
        (Flaw::LeavesAGap, "the agreement left a gap"),
        (Flaw::DecidesBeforeItIsDurable, "answered while no disk had it"),
        (Flaw::TakesAnySize, "Done"),
        (Flaw::NeverShortensItsLog, "records in life"),
        (Flaw::ForgetsRecords, "in life"),
        (Flaw::TakesAHoleForTheWhole, "its past has a hole"),
        (Flaw::ReadsLocally, "was acknowledged, and n"),
    ];
    for (flaw, expected) in flaws {
        let said = sim::runner::panic_message(&format!("{flaw:?}"), || suite_over(flaw));
        assert!(said.contains(expected), "{flaw:?}: {said}");
    }
}
