//! The simulated network for requests from clients and background tasks.
//!
//! The simulator carries only the messages between replicas. This module applies latency, loss,
//! duplication and partitions to all others.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use paxosrsm::{
    clerk::{Attempt, AttemptResult, Clerk, NextStep},
    message::{ClientRequest, Reply, Request},
};
use protocol::{NodeId, Time};
use simulator::Fault;

use super::{Callback, Io, ShardedStore, node::gid_of};

/// How long an administrator tries to reach the shardmaster.
pub const SHARDMASTER_TIMEOUT: Duration = Duration::from_secs(2);

/// A straggler, a badly delayed request, takes `MIN_STRAGGLER_LATENCY * 2^n` for a random `n` below
/// this bound. That is up to 2.5 s.
const STRAGGLER_EXPONENTS: u64 = 14;
const MIN_STRAGGLER_LATENCY: Duration = Duration::from_micros(300);

/// The usual range of one-way latency.
const MIN_LATENCY: Duration = Duration::from_micros(50);
const MAX_LATENCY: Duration = Duration::from_micros(300);

/// The requests that await a reply, by request id.
#[derive(Default)]
pub struct PendingRequests {
    last_id: u64,
    pub callbacks: BTreeMap<u64, Callback<AttemptResult>>,
    /// The requests that have not arrived yet. Removing an id drops that request.
    pub in_transit: BTreeSet<u64>,
    /// The node that has sent each request, unless a client has.
    pub senders: BTreeMap<u64, NodeId>,
}

impl PendingRequests {
    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Records a request that has just been sent, and returns its id.
    fn add(&mut self, from: Option<NodeId>, callback: Callback<AttemptResult>) -> u64 {
        let request_id = self.next_id();
        self.callbacks.insert(request_id, callback);
        self.in_transit.insert(request_id);
        if let Some(node) = from {
            self.senders.insert(request_id, node);
        }
        request_id
    }
}

pub fn command(bytes: Bytes) -> ClientRequest {
    ClientRequest { is_command: true, bytes, membership: None }
}

pub fn query(bytes: Bytes) -> ClientRequest {
    ClientRequest { is_command: false, bytes, membership: None }
}

impl ShardedStore {
    /// Draws the latency of a request. No straggler is delayed beyond the fault phase.
    fn random_latency(&self, io: &mut Io) -> Duration {
        if io.now < self.fault_phase_end && io.rng.chance(self.link_profile.stragglers) {
            let latency = MIN_STRAGGLER_LATENCY * (1 << io.rng.below(STRAGGLER_EXPONENTS));
            return latency.min(self.fault_phase_end.since(io.now));
        }
        io.rng.between(MIN_LATENCY, MAX_LATENCY)
    }

    /// Returns the time from now after which the sender of `attempt` stops waiting for a reply.
    fn attempt_timeout(&self, attempt: &Attempt) -> Duration {
        let mut timeout = attempt.delay + self.params.workload.timeout;
        for extension in self.extensions() {
            timeout = extension.timeout(&attempt.request, timeout);
        }
        timeout
    }

    /// Sends one attempt from a node, or from a client if `from` is `None`. Returns its request id.
    pub fn send(
        &mut self,
        io: &mut Io,
        from: Option<NodeId>,
        attempt: Attempt,
        callback: Callback<AttemptResult>,
    ) -> u64 {
        let request_id = self.pending.add(from, callback);
        self.probe_limits(&attempt.request);

        // Only the first result of an attempt counts, so an earlier reply overrides this timeout.
        let timeout = self.attempt_timeout(&attempt);
        self.complete(io, timeout, request_id, AttemptResult::NoReply);

        // A connection delivers a command at most once, and clients rely on that. So the duplicate
        // of a command arises as it does in reality: the connection breaks, and the client sends
        // again what is still on its way.
        let is_command = attempt.request.is_command;
        let is_duplicated =
            io.now < self.fault_phase_end && io.rng.chance(self.link_profile.duplication);
        if is_duplicated && is_command {
            self.complete(io, attempt.delay + MIN_LATENCY, request_id, AttemptResult::NoReply);
        }

        // The request arrives unless `kill_client` has dropped it meanwhile.
        let delay = attempt.delay + self.random_latency(io);
        let original = attempt.clone();
        self.schedule(io, delay, move |store, io| {
            if store.pending.in_transit.remove(&request_id) {
                store.deliver(io, from, original, request_id);
            }
        });

        // The duplicate of a query is a second copy, with a latency of its own.
        if is_duplicated && !is_command {
            let delay = attempt.delay + self.random_latency(io);
            self.schedule(io, delay, move |store, io| store.deliver(io, from, attempt, request_id));
        }
        request_id
    }

    /// Gives a replica a request from a task in its own process.
    pub(super) fn ask_own_replica(
        &mut self,
        io: &mut Io,
        node: NodeId,
        request: Request<paxos::core::Request>,
        callback: Callback<AttemptResult>,
    ) {
        let request_id = self.pending.add(Some(node), callback);
        self.pending.in_transit.remove(&request_id);
        self.complete(io, self.params.workload.timeout, request_id, AttemptResult::NoReply);
        io.request(Duration::ZERO, node, request_id, request);
    }

    /// Hands a request to its receiver, unless the request is lost or the receiver is down.
    fn deliver(&mut self, io: &mut Io, from: Option<NodeId>, attempt: Attempt, request_id: u64) {
        let Attempt { to, request, .. } = attempt;
        let is_cut = from.is_some_and(|from| self.is_cut(from, to, io.now));
        if is_cut || io.rng.chance(self.params.workload.loss) {
            return;
        }

        if self.hosts.down.contains(&to) {
            // The machine of a crashed node refuses the connection, unless it is down too.
            if !self.silent_groups.contains(&gid_of(to)) {
                self.complete(io, MAX_LATENCY, request_id, AttemptResult::Unreachable);
            }
            return;
        }

        io.request(Duration::ZERO, to, request_id, Request::Client(request));
    }

    /// Carries a replica's reply back to the sender of the request, unless the reply is lost.
    pub fn deliver_reply(
        &mut self,
        io: &mut Io,
        request_id: u64,
        reply: Reply<paxos::core::Reply>,
    ) {
        if io.rng.chance(self.params.workload.loss) {
            return;
        }

        let result = match reply {
            Reply::Done(done) => {
                AttemptResult::Done { bytes: done.bytes, leader_hint: done.leader_hint }
            }
            Reply::Error(error) => AttemptResult::Error(error),
            Reply::Members(members) => AttemptResult::Members(members),
            _ => return,
        };
        let delay = io.rng.between(MIN_LATENCY, MAX_LATENCY);
        self.complete(io, delay, request_id, result);
    }

    /// Completes an attempt with `result` after `delay`, unless it has completed by then.
    pub fn complete(
        &mut self,
        io: &mut Io,
        delay: Duration,
        request_id: u64,
        result: AttemptResult,
    ) {
        self.schedule(io, delay, move |store, io| {
            if let Some(callback) = store.pending.callbacks.remove(&request_id) {
                store.pending.senders.remove(&request_id);
                callback(store, io, result);
            }
        });
    }

    /// Lets `clerk` retry until `deadline`. `callback` receives the clerk and the reply, if any.
    pub fn retry(
        &mut self,
        io: &mut Io,
        from: Option<NodeId>,
        attempt: Attempt,
        mut clerk: Clerk,
        deadline: Time,
        callback: Callback<(Clerk, Option<Bytes>)>,
    ) {
        let on_result: Callback<AttemptResult> =
            Box::new(move |store, io, result| match clerk.on_result(result) {
                NextStep::Retry(next) if io.now < deadline => {
                    store.retry(io, from, next, clerk, deadline, callback);
                }
                NextStep::Retry(_) => {
                    clerk.abandon();
                    callback(store, io, (clerk, None));
                }
                NextStep::Done(bytes) => callback(store, io, (clerk, Some(bytes))),
                NextStep::OutcomeUnknown | NextStep::Error(_) => callback(store, io, (clerk, None)),
            });
        self.send(io, from, attempt, on_result);
    }

    /// Sends an idempotent request to the replicas `to`, and retries until `timeout`.
    ///
    /// `from` is the sending node, or `None` for an external client.
    pub fn call(
        &mut self,
        io: &mut Io,
        from: Option<NodeId>,
        to: Vec<NodeId>,
        request: ClientRequest,
        timeout: Duration,
        callback: impl FnOnce(&mut Self, &mut Io, Option<Bytes>) + 'static,
    ) {
        let mut clerk = Clerk::new(to, io.rng.next_u64(), 0);
        let first = if request.is_command {
            clerk.submit_without_session(request.bytes)
        } else {
            clerk.query(request.bytes)
        };

        let deadline = io.now.plus(timeout);
        let on_end: Callback<_> = Box::new(|store, io, (_clerk, reply)| callback(store, io, reply));
        self.retry(io, from, first, clerk, deadline, on_end);
    }

    /// Returns whether a link is cut. Replays the faults, since the simulator does not expose its
    /// links.
    fn is_cut(&self, from: NodeId, to: NodeId, now: Time) -> bool {
        if from == to || now >= self.fault_phase_end {
            return false;
        }

        let mut is_cut = false;
        for (_, fault) in self.hosts.faults.iter().take_while(|(at, _)| *at <= now) {
            match fault {
                Fault::Heal => is_cut = false,
                Fault::Reconnect(node) if *node == from || *node == to => is_cut = false,
                Fault::Cut { from: source, to: target } if *source == from && *target == to => {
                    is_cut = true;
                }
                Fault::Deaf(node) if *node == to => is_cut = true,
                Fault::Partition(sides) => {
                    let are_together =
                        sides.iter().any(|side| side.contains(&from) && side.contains(&to));
                    if !are_together {
                        is_cut = true;
                    }
                }
                _ => {}
            }
        }
        is_cut
    }
}
