//! The replica works on a core that does at random what `Consensus` allows and Paxos does not.
//!
//! The core delays its outputs, reorders proposals, refuses requests, reports an unknown outcome before
//! it commits, names an outdated leader, and may lead while it is paused. It has no optional method.

use std::{mem, sync::Arc, time::Duration};

use bytes::Bytes;
use group_simulation::consensus::Protocol;
use layer_simulations::{
    kv::{self, KvStore},
    random_runs,
    sim_cluster::StoreParams,
};
use paxos::core::{Fx, NodeRecord, Paxos, Reply, Request};
use paxosrsm::{
    ConsensusEngine, MultiPaxos, RequestError, Slot,
    consensus::{Consensus, Membership, Output, Status},
    server::RecoveredRecords,
};
use protocol::{Core, Effects, Input, MessageMap, NodeId, Responder, Rng, Time};
use simulator::FaultPlan;

use crate::consensus::multi_paxos;

/// The share of requests that fail in each way, per mille.
const FAILURE_RATE: u64 = 20;

struct ErraticPaxos {
    paxos: Paxos,
    rng: Rng,
    now: Time,
    /// The time at which the core passes on `proposals` and `outputs`, and updates `leader`.
    deadline: Option<Time>,
    proposals: Vec<(Responder, Bytes)>,
    outputs: Vec<Output>,
    leader: Option<NodeId>,
    is_paused: bool,
    /// The index of the latest installed snapshot.
    installed: Slot,
}

impl ErraticPaxos {
    fn call(&mut self, fx: &mut Effects<Self>, call: impl FnOnce(&mut Paxos, &mut Fx)) {
        let map =
            MessageMap { request: |r| r, reply: |r| r, record: |r| r, output: |_| unreachable!() };
        let outputs = fx.nest(map, |fx| call(&mut self.paxos, fx));
        self.outputs.extend(outputs.into_iter().filter_map(|output| Output::try_from(output).ok()));
        if !self.outputs.is_empty() || self.leader != self.paxos.leader() {
            self.schedule();
        }
    }

    fn schedule(&mut self) {
        self.deadline.get_or_insert(self.now.plus(Duration::from_micros(1 << self.rng.below(15))));
    }

    fn release(&mut self, fx: &mut Effects<Self>) {
        self.leader = self.paxos.leader();
        for (responder, command) in mem::take(&mut self.proposals) {
            self.call(fx, |paxos, fx| paxos.on_command(responder, command, fx));
        }
        for output in self.outputs.extract_if(.., |_| !self.is_paused) {
            match output {
                Output::Committed { index, responders, .. } if index < self.installed => {
                    for responder in responders {
                        fail(responder, RequestError::OutcomeUnknown, fx);
                    }
                }
                output => fx.output_immediately(output),
            }
        }
    }
}

fn fail(responder: Responder, error: RequestError, fx: &mut Effects<ErraticPaxos>) {
    fx.output_immediately(Output::Failed { responder, error });
}

impl Core for ErraticPaxos {
    type Request = Request;
    type Reply = Reply;
    type Record = NodeRecord;
    type Output = Output;

    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        self.now = now;
        if self.deadline.take_if(|deadline| *deadline <= now).is_some() {
            self.release(fx);
        }
        let input = match input {
            Input::Request { responder, request } => Input::Request { responder, request },
            Input::Reply(reply) => Input::Reply(reply),
            Input::CallFailed { to, call } => Input::CallFailed { to, call },
            Input::DiskHealth(health) => Input::DiskHealth(health),
            Input::Wake => Input::Wake,
        };
        self.call(fx, |paxos, fx| paxos.step(now, input, fx));
    }

    fn deadline(&self) -> Option<Time> {
        self.paxos.deadline().into_iter().chain(self.deadline).min()
    }
}

impl Consensus for ErraticPaxos {
    fn propose(
        &mut self,
        now: Time,
        command: Bytes,
        mut responder: Responder,
        fx: &mut Effects<Self>,
    ) {
        if self.rng.chance(FAILURE_RATE) {
            return fail(responder, RequestError::Busy, fx);
        }
        if self.rng.chance(FAILURE_RATE) {
            fail(responder, RequestError::OutcomeUnknown, fx);
            responder = Responder::detached();
        }
        let position = self.rng.below(self.proposals.len() as u64 + 1) as usize;
        self.proposals.insert(position, (responder, command));
        self.now = now;
        self.schedule();
    }

    fn read(&mut self, _: Time, query: Bytes, responder: Responder, fx: &mut Effects<Self>) {
        if self.rng.chance(FAILURE_RATE) {
            fail(responder, RequestError::Busy, fx);
        } else {
            self.call(fx, |paxos, fx| paxos.on_read(responder, query, fx));
        }
    }

    fn compact(&mut self, upto: Slot, fx: &mut Effects<Self>) {
        self.call(fx, |paxos, fx| paxos.on_compact(upto, fx));
    }

    fn pause(&mut self) {
        self.is_paused = true;
    }

    fn install(&mut self, upto: Slot, fx: &mut Effects<Self>) {
        self.is_paused = false;
        self.installed = upto;
        // Paxos was not paused, so it may have passed the snapshot by now.
        if self.paxos.delivered() < upto {
            self.call(fx, |paxos, fx| paxos.on_install(upto, fx));
        } else {
            self.compact(upto, fx);
        }
    }

    fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    fn status(&self) -> Status {
        Status { peers: Vec::new(), ..Consensus::status(&self.paxos) }
    }

    fn membership(&self) -> Option<&Arc<Membership>> {
        self.paxos.membership()
    }
}

struct ErraticEngine(MultiPaxos);

impl ConsensusEngine for ErraticEngine {
    type Consensus = ErraticPaxos;

    fn recover(
        &self,
        seed: u64,
        applied: Slot,
        records: RecoveredRecords<Self>,
    ) -> Result<ErraticPaxos, String> {
        Ok(ErraticPaxos {
            paxos: self.0.recover(seed, applied, records)?,
            rng: Rng::new(seed),
            now: Time::ZERO,
            deadline: None,
            proposals: Vec::new(),
            outputs: Vec::new(),
            leader: None,
            is_paused: false,
            installed: applied,
        })
    }
}

fn engine(me: NodeId, members: &[NodeId]) -> ErraticEngine {
    ErraticEngine(multi_paxos(me, members))
}

/// The erratic core, without checks from the inside.
struct Unchecked;

impl Protocol<ErraticEngine> for Unchecked {
    fn engine(&self, me: NodeId, members: &[NodeId]) -> ErraticEngine {
        engine(me, members)
    }
}

#[derive(Debug)]
struct ErraticParams(kv::Params);

impl StoreParams for ErraticParams {
    type Store = KvStore<ErraticEngine>;

    fn nodes(&self) -> Vec<NodeId> {
        self.0.nodes()
    }

    fn store(&self, plan: &FaultPlan) -> Self::Store {
        KvStore::new(self.0.clone(), Box::new(Unchecked), plan)
    }
}

#[test]
fn store_on_erratic_core_survives_faults() {
    simulator::seeds(40, |seed| {
        let (mut params, plan) = kv::random_run::setup(seed);
        params.group.trailing_slots = consensus_suite::MAX_TRAILING_ENTRIES;
        random_runs::run(&ErraticParams(params), plan);
    });
}

/// The sharded store has schedulers at its leaders, which the key/value store lacks.
#[test]
fn erratic_core_carries_the_stores() {
    layer_suites::check_stores(layer_suites::Parts::default().consensus(engine));
}
