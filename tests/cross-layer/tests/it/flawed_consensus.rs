//! The consensus suite fails for cores that each violate one rule of the contract.
//!
//! `cargo xtask mutants` also runs the suite on deliberate bugs within Paxos.

use std::{cell::Cell, sync::Arc};

use bytes::Bytes;
use paxos::core::{Fx, NodeRecord, Paxos, Reply, Request};
use paxosrsm::{
    ConsensusEngine, MultiPaxos, RequestError, Slot,
    consensus::{Consensus, Membership, Output, Status},
    server::RecoveredRecords,
};
use protocol::{Core, Effects, Input, MessageMap, NodeId, Responder, Time};

use crate::consensus::multi_paxos;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Flaw {
    NeverElects,
    LeavesGap,
    CommitsTwice,
    SwapsResponders,
    CommitsBeforeDurable,
    RefusesAndCommits,
    NeverTruncatesLog,
    LosesRecords,
    RecoversDespiteGap,
    ReadsLocally,
}

thread_local!(static FLAW: Cell<Flaw> = const { Cell::new(Flaw::NeverElects) });

/// Multi-Paxos with the flaw in [`FLAW`].
struct FlawedPaxos {
    paxos: Paxos,
    /// The index of the next output, which some flaws shift away from the slot that Paxos chose.
    next: Slot,
}

impl FlawedPaxos {
    fn commit(&mut self, commands: Vec<Bytes>, responders: Vec<Responder>, fx: &mut Effects<Self>) {
        fx.output_immediately(Output::Committed { index: self.next, commands, responders });
        self.next.0 += 1;
    }

    fn call(&mut self, fx: &mut Effects<Self>, call: impl FnOnce(&mut Paxos, &mut Fx)) {
        let map =
            MessageMap { request: |r| r, reply: |r| r, record: |r| r, output: |_| unreachable!() };
        let outputs = fx.nest(map, |fx| call(&mut self.paxos, fx));

        for output in outputs {
            let Ok(output) = Output::try_from(output) else { continue };
            match (FLAW.get(), output) {
                (flaw, Output::Committed { index, commands, mut responders }) => {
                    match flaw {
                        Flaw::LeavesGap if index == Slot(9) => self.next.0 += 1,
                        Flaw::CommitsTwice if index == Slot(9) => {
                            self.commit(commands.clone(), Vec::new(), fx);
                        }
                        Flaw::SwapsResponders => responders.reverse(),
                        _ => {}
                    }
                    self.commit(commands, responders, fx);
                }
                (Flaw::RefusesAndCommits, Output::Failed { responder, .. }) => {
                    fx.output_immediately(Output::Failed { responder, error: RequestError::Busy });
                }
                (_, output) => fx.output_immediately(output),
            }
        }
    }
}

impl Core for FlawedPaxos {
    type Request = Request;
    type Reply = Reply;
    type Record = NodeRecord;
    type Output = Output;

    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        let input = match input {
            Input::Request { .. } if FLAW.get() == Flaw::NeverElects => return,
            Input::Request { responder, request } => Input::Request { responder, request },
            Input::Reply(reply) => Input::Reply(reply),
            Input::CallFailed { to, call } => Input::CallFailed { to, call },
            Input::DiskHealth(health) => Input::DiskHealth(health),
            Input::Wake => Input::Wake,
        };
        self.call(fx, |paxos, fx| paxos.step(now, input, fx));
    }

    fn deadline(&self) -> Option<Time> {
        self.paxos.deadline()
    }
}

impl Consensus for FlawedPaxos {
    const HAS_UNIQUE_TERMS: bool = Paxos::HAS_UNIQUE_TERMS;

    fn propose(&mut self, _: Time, command: Bytes, responder: Responder, fx: &mut Effects<Self>) {
        match FLAW.get() {
            Flaw::CommitsBeforeDurable => self.commit(vec![command], vec![responder], fx),
            _ => self.call(fx, |paxos, fx| paxos.on_command(responder, command, fx)),
        }
    }

    fn read(&mut self, _: Time, query: Bytes, responder: Responder, fx: &mut Effects<Self>) {
        match FLAW.get() {
            Flaw::ReadsLocally => fx.output_immediately(Output::ReadReady { responder, query }),
            _ => self.call(fx, |paxos, fx| paxos.on_read(responder, query, fx)),
        }
    }

    fn compact(&mut self, upto: Slot, fx: &mut Effects<Self>) {
        if FLAW.get() != Flaw::NeverTruncatesLog {
            self.call(fx, |paxos, fx| paxos.on_compact(upto, fx));
        }
    }

    fn pause(&mut self) {
        self.paxos.pause();
    }

    fn install(&mut self, upto: Slot, fx: &mut Effects<Self>) {
        self.next = upto;
        self.call(fx, |paxos, fx| paxos.on_install(upto, fx));
    }

    fn leader(&self) -> Option<NodeId> {
        self.paxos.leader()
    }

    fn status(&self) -> Status {
        Consensus::status(&self.paxos)
    }

    fn membership(&self) -> Option<&Arc<Membership>> {
        self.paxos.membership()
    }
}

struct FlawedEngine(MultiPaxos);

impl ConsensusEngine for FlawedEngine {
    type Consensus = FlawedPaxos;

    fn recover(
        &self,
        seed: u64,
        applied: Slot,
        mut records: RecoveredRecords<Self>,
    ) -> Result<FlawedPaxos, String> {
        if FLAW.get() == Flaw::LosesRecords {
            records.truncate(records.len() / 2);
        }
        let paxos = match self.0.recover(seed, applied, records) {
            Err(_) if FLAW.get() == Flaw::RecoversDespiteGap => {
                self.0.recover(seed, applied, vec![])
            }
            recovered => recovered,
        }?;
        Ok(FlawedPaxos { paxos, next: applied })
    }
}

#[test]
fn suite_names_broken_guarantee_and_simplest_check() {
    // The flaw, the size of the group, the guarantee, and the check.
    let flaws = [
        (Flaw::NeverElects, 3, "progress", "elects_a_leader"),
        (Flaw::LeavesGap, 1, "order", "commits_through_every_member"),
        (Flaw::CommitsTwice, 1, "validity", "commits_through_every_member"),
        (Flaw::SwapsResponders, 1, "responders", "concurrent"),
        (Flaw::CommitsBeforeDurable, 1, "agreement", "entries_survive_a_power_cut"),
        (Flaw::LosesRecords, 1, "agreement", "entries_survive_a_power_cut"),
        (Flaw::ReadsLocally, 3, "linearizable reads", "(reads)"),
        (Flaw::NeverTruncatesLog, 1, "bounded log", "truncates_its_log"),
        (Flaw::RecoversDespiteGap, 1, "order", "lost_snapshot"),
        (Flaw::RefusesAndCommits, 3, "validity", "(replicate)"),
    ];

    let mut misnamed = Vec::new();
    for (flaw, size, guarantee, check) in flaws {
        FLAW.set(flaw);
        let new_engine = |me, members: &[NodeId]| FlawedEngine(multi_paxos(me, members));
        let suite = || consensus_suite::check_consensus(&[size], new_engine);
        let message = simulator::panic_message(&format!("{flaw:?}"), suite);

        let is_named =
            message.starts_with(&format!("Broken rule: {guarantee}")) && message.contains(check);
        if !is_named || !message.contains("SYNOD_SEED=") {
            misnamed.push(format!("{flaw:?}: {message}"));
        }
    }

    assert!(misnamed.is_empty(), "{}", misnamed.join("\n\n"));
}
