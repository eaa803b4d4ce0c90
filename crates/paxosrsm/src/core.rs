//! The replica: an agreement feeding a machine.

#![deny(clippy::disallowed_methods)]

mod application;
mod outside;
mod read_queue;
mod snapshots;

use std::collections::BTreeMap;

use bytes::Bytes;
use paxos::Value;
use protocol::{CallId, Core, Effects, Input, MessageMap, NodeId, Responder, Time, mutants};

use crate::{
    agreement::{Consensus, Index, RequestError},
    message::{
        ClientReply, ClientRequest, Digest, NodeStatus, Output, ReplicaStatus, Reply, Request,
    },
    state_machine::{StateMachine, fingerprint},
};
use application::Completion;
pub(crate) use application::{Application, TypedApplication};
use read_queue::ReadQueue;
use snapshots::SnapshotState;

/// Requests handed to the leader that wait for its answer, at most, and their bytes.
const MAX_FORWARDED: usize = 4096;
const MAX_FORWARDED_BYTES: usize = 64 << 20;

/// The knobs of a replica.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node.
    pub me: NodeId,
    /// A snapshot is taken when this many bytes of commands were applied since the last one, or
    /// as many as the last one was large, whichever is more. Default 64 MiB.
    pub snapshot_bytes: u64,
}

impl Config {
    /// The defaults for one node.
    #[must_use]
    pub fn new(me: NodeId) -> Self {
        Self { me, snapshot_bytes: 64 << 20 }
    }
}

/// One replica of a machine.
pub type Replica<A, M> = ReplicaCore<A, TypedApplication<M>>;

/// A [`Replica`], or the same with the type of its state machine erased, as servers run it.
#[derive(Debug)]
pub struct ReplicaCore<A, S: ?Sized> {
    config: Config,
    consensus: A,
    application: Box<S>,
    /// Everything below was applied.
    applied: Index,
    applied_hash: u64,
    applied_commands: u64,
    snapshots: SnapshotState,
    /// Requests of ours that a leader has.
    forwarded: BTreeMap<CallId, Forwarded>,
    forwarded_bytes: usize,
    /// Queries that may be answered, more than one step may hold.
    read_queue: ReadQueue,
    /// Whether it led at the end of the last step.
    was_leader: bool,
    /// When those go in whose turn has come.
    scheduled_due: Option<Time>,
}

/// A request that a leader has.
#[derive(Debug)]
struct Forwarded {
    /// Whom to tell.
    responder: Responder,
    /// Whether it may have changed something.
    is_command: bool,
    bytes: usize,
}

/// What a snapshot restored: the machine and where it stood.
#[derive(Debug)]
pub struct Restored<M> {
    /// The machine.
    pub machine: M,
    /// Everything below was applied.
    pub applied: Index,
    /// The fingerprint of everything applied.
    pub applied_hash: u64,
    /// The size of the snapshot, in bytes.
    pub size: u64,
}

impl<M> Restored<M> {
    /// A machine that nothing was applied to.
    pub fn initial(machine: M) -> Self {
        Self { machine, applied: Index(0), applied_hash: 0, size: 0 }
    }

    pub(crate) fn map<T>(self, wrap: impl FnOnce(M) -> T) -> Restored<T> {
        let Self { machine, applied, applied_hash, size } = self;
        Restored { machine: wrap(machine), applied, applied_hash, size }
    }
}

impl<A: Consensus, M: StateMachine> Replica<A, M> {
    /// A replica that goes on from what was restored, over an agreement that was recovered with
    /// the same index.
    pub fn new(config: Config, consensus: A, restored: Restored<M>) -> Self {
        Self::with_application(config, consensus, restored.map(TypedApplication::boxed))
    }

    /// The machine inside.
    #[must_use]
    pub fn machine(&self) -> &M {
        &self.application.machine
    }
}

impl<A: Consensus, S: Application + ?Sized> ReplicaCore<A, S> {
    pub(crate) fn with_application(
        config: Config,
        consensus: A,
        restored: Restored<Box<S>>,
    ) -> Self {
        let Restored { machine: application, applied, applied_hash, size } = restored;
        Self {
            config,
            consensus,
            application,
            applied,
            applied_hash,
            applied_commands: 0,
            snapshots: SnapshotState::new(applied, size),
            forwarded: BTreeMap::new(),
            forwarded_bytes: 0,
            read_queue: ReadQueue::default(),
            was_leader: false,
            scheduled_due: None,
        }
    }

    /// The agreement below.
    #[must_use]
    pub fn consensus(&self) -> &A {
        &self.consensus
    }

    /// Everything below was applied.
    #[must_use]
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// A fingerprint of everything applied, in order.
    #[must_use]
    pub fn applied_hash(&self) -> u64 {
        self.applied_hash
    }

    fn status(&self) -> ReplicaStatus {
        ReplicaStatus {
            me: self.config.me,
            consensus: self.consensus.status(),
            applied: self.applied,
            applied_hash: self.applied_hash,
            snapshot: self.snapshots.durable(),
            commands: self.applied_commands,
        }
    }

    /// Runs the agreement's step, then acts on what it announced.
    fn step_consensus(&mut self, now: Time, input: Input<A>, fx: &mut Effects<Self>) {
        let map = MessageMap {
            request: Request::Consensus,
            reply: wrap_reply::<A>,
            record: |record| record,
            output: |_| unreachable!("an agreement's announcements are free"),
        };
        let outputs = fx.nest(map, |fx| self.consensus.step(now, input, fx));
        for output in outputs {
            match output {
                paxos::Output::Decided { slot, value, responders } => {
                    self.apply(slot, value, responders, fx)
                }
                paxos::Output::ReadReady { responder, query } => {
                    self.on_read_ready(now, responder, query, fx)
                }
                paxos::Output::NeedSnapshot { from, upto } => self.on_need_snapshot(from, upto, fx),
                paxos::Output::RoleChanged { .. } | paxos::Output::Ignored(_) => {}
            }
        }
    }

    fn request_consensus(
        &mut self,
        now: Time,
        responder: Responder,
        request: paxos::Request,
        fx: &mut Effects<Self>,
    ) {
        let converted = request.into();
        self.step_consensus(now, Input::Request { responder, request: converted }, fx);
    }

    /// Applies what was decided, in order, and answers those who asked here.
    fn apply(
        &mut self,
        index: Index,
        value: Value,
        responders: Vec<Option<Responder>>,
        fx: &mut Effects<Self>,
    ) {
        assert!(
            index == self.applied || mutants::is_enabled("commits-across-a-gap"),
            "{index:?} was decided, but {:?} is next: the agreement left a gap",
            self.applied
        );
        self.applied = Index(index.0 + 1);
        let batch = match value {
            Value::Noop => Bytes::new(),
            Value::Data(batch) => batch,
        };
        let commands = paxos::batch::unpack(&batch).unwrap_or_default();
        self.applied_hash = fingerprint(self.applied_hash, &batch);
        self.applied_commands += commands.len() as u64;
        let mut responders = responders.into_iter();
        for command in commands {
            if let Some(outcome) = self.application.apply(responders.next().flatten(), &command) {
                Self::send_result(outcome, fx);
            }
        }
        fx.output_immediately(Output::Applied { index, applied_hash: self.applied_hash });
        self.maybe_snapshot(batch.len() as u64, fx);
    }

    /// Handles a command or query. A follower forwards it to the leader, unless it comes from a
    /// peer and so was forwarded already.
    fn on_client_request(
        &mut self,
        now: Time,
        responder: Responder,
        request: ClientRequest,
        fx: &mut Effects<Self>,
    ) {
        if request.is_command
            && let Some(response) = self.application.cached_response(&request.bytes)
        {
            return fx.reply_immediately(responder, ClientReply::local(response));
        }
        if !request.is_command && mutants::is_enabled("deposed-leader-reads") {
            return self.run_query(responder, &request.bytes, fx);
        }
        let to_request =
            if request.is_command { paxos::Request::Propose } else { paxos::Request::ReadIndex };
        let admitted = match self.consensus.leader() {
            Some(leader) if leader == self.config.me => self.application.admit(responder, request),
            Some(leader) if responder.peer().is_none() => {
                return self.forward(leader, responder, request, fx);
            }
            _ => Some((responder, request.bytes)),
        };
        if let Some((responder, bytes)) = admitted {
            self.request_consensus(now, responder, to_request(bytes), fx);
        }
    }

    fn send_result((responder, result): Completion, fx: &mut Effects<Self>) {
        match result {
            Some(bytes) => fx.reply_immediately(responder, ClientReply::local(bytes)),
            None => fx.reply_immediately(responder, RequestError::Malformed),
        }
    }

    fn forward(
        &mut self,
        leader: NodeId,
        responder: Responder,
        request: ClientRequest,
        fx: &mut Effects<Self>,
    ) {
        let (is_command, bytes) = (request.is_command, request.bytes.len());
        let is_full = self.forwarded.len() >= MAX_FORWARDED
            || self.forwarded_bytes + bytes > MAX_FORWARDED_BYTES;
        if is_full {
            return fx.reply_immediately(responder, RequestError::Busy);
        }
        self.forwarded_bytes += bytes;
        self.forwarded.insert(
            fx.send_immediately(leader, request),
            Forwarded { responder, is_command, bytes },
        );
    }

    fn take_forwarded(&mut self, call: CallId) -> Option<Forwarded> {
        let forwarded = self.forwarded.remove(&call)?;
        self.forwarded_bytes -= forwarded.bytes;
        Some(forwarded)
    }

    fn on_request(
        &mut self,
        now: Time,
        responder: Responder,
        request: Request<A::Request>,
        fx: &mut Effects<Self>,
    ) {
        match request {
            Request::Consensus(request) => {
                self.step_consensus(now, Input::Request { responder, request }, fx)
            }
            Request::Client(request) => self.on_client_request(now, responder, request, fx),
            Request::Chunk(request) => self.on_chunk_request(responder, request, fx),
            Request::ChunkLoaded { load_id, chunk } => self.on_chunk_loaded(load_id, chunk, fx),
            Request::SnapshotSaved { upto, is_durable } => {
                self.on_snapshot_saved(now, responder, upto, is_durable, fx)
            }
            Request::Snapshot { covering } => self.on_snapshot_request(responder, covering, fx),
            Request::Status => {
                let status = NodeStatus { replica: self.status(), ..NodeStatus::default() };
                fx.reply_immediately(responder, Box::new(status));
            }
            Request::Digest => {
                let state_hash = fingerprint(0, &self.application.snapshot().into_bytes());
                fx.reply_immediately(responder, Digest { applied: self.applied, state_hash });
            }
        }
    }

    fn on_reply(
        &mut self,
        now: Time,
        peer_reply: protocol::PeerReply<Reply<A::Reply>>,
        fx: &mut Effects<Self>,
    ) {
        if let Some(Forwarded { responder, .. }) = self.take_forwarded(peer_reply.call()) {
            let (leader, reply) = peer_reply.split();
            return match reply {
                Reply::Done(ClientReply { bytes, .. }) => {
                    fx.reply_immediately(
                        responder,
                        ClientReply { bytes, leader_hint: Some(leader.from()) },
                    );
                }
                Reply::Error(error) => fx.reply_immediately(responder, error),
                _ => fx.reply_immediately(responder, RequestError::Unknown),
            };
        }
        match peer_reply.split() {
            (from, Reply::Consensus(reply)) => {
                self.step_consensus(now, Input::Reply(from.map(|()| reply)), fx)
            }
            (from, Reply::Chunk(piece)) => self.on_chunk(from.from(), from.call(), piece, fx),
            // An answer to a request whose asker has been told something already.
            _ => {}
        }
    }
}

/// An agreement's reply, in the words of a replica: a refusal of a wish is a client's business.
fn wrap_reply<A: Consensus>(reply: A::Reply) -> Reply<A::Reply> {
    A::request_error(&reply).map_or(Reply::Consensus(reply), Reply::Error)
}

impl<A: Consensus, S: Application + ?Sized> Core for ReplicaCore<A, S> {
    type Request = Request<A::Request>;
    type Reply = Reply<A::Reply>;
    type Record = A::Record;
    type Output = Output;

    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        self.read_queue.begin_step();
        self.application.tick(now);
        match input {
            Input::Request { responder, request } => self.on_request(now, responder, request, fx),
            Input::Reply(peer_reply) => self.on_reply(now, peer_reply, fx),
            Input::CallFailed { to, call } => {
                if let Some(Forwarded { responder, is_command, .. }) = self.take_forwarded(call) {
                    let error = if is_command {
                        RequestError::Unknown
                    } else {
                        RequestError::NotLeader(None)
                    };
                    fx.reply_immediately(responder, error);
                } else if !self.on_chunk_call_failed(call) {
                    self.step_consensus(now, Input::CallFailed { to, call }, fx);
                }
            }
            Input::DiskHealthy(healthy) => {
                self.step_consensus(now, Input::DiskHealthy(healthy), fx)
            }
            Input::Wake => {
                self.run_scheduled(now, fx);
                self.step_consensus(now, Input::Wake, fx);
                self.run_queued_reads(now, fx);
                return self.defer_scheduled(now, fx);
            }
        }
        self.run_scheduled(now, fx);
    }

    fn deadline(&self) -> Option<Time> {
        let deadlines = self.read_queue.due().into_iter().chain(self.application.deadline());
        let deadlines = deadlines.chain(self.scheduled_due);
        self.consensus.deadline().into_iter().chain(deadlines).min()
    }
}
