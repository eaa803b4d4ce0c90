//! The replica: proposes commands, applies the committed ones, and replies to clients.
//!
//! A request enters at `on_client_request`, which passes it to the consensus core. A command
//! continues in `apply` once it is committed, and a query in `on_read_ready` once leadership is
//! confirmed. At the leader, a [`Scheduler`](crate::Scheduler) may queue a request first.

#![deny(clippy::disallowed_methods)]

mod application;
mod download;
mod reads;
mod scheduling;
mod snapshots;
mod space;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use paxos::Value;
use protocol::{CallId, Core, Effects, Input, MessageMap, NodeId, Responder, Time};

use crate::{
    consensus::{self, Consensus, RequestError, Slot},
    message::{ClientReply, ClientRequest, NodeStatus, Output, ReplicaStatus, Reply, Request},
    snapshot::Restored,
    state_machine::{StateMachine, fingerprint},
};
use application::Completion;
use download::Downloader;
use reads::ReadQueue;
use snapshots::SnapshotState;

pub(crate) use application::{Application, TypedApplication};

/// The maximum number of forwarded requests that wait for the leader's reply.
const MAX_FORWARDED: usize = 4096;
const MAX_FORWARDED_BYTES: usize = 64 << 20;
/// A replica records its applied hash every this many slots. That gives `synod status` common
/// indexes to compare, although replicas under load are rarely at the same index.
const HASH_INTERVAL_SLOTS: u64 = 256;
const MAX_RECENT_HASHES: usize = 32;
/// A shorter command counts as this many bytes toward the next snapshot, because even an empty
/// command makes the log grow.
const MIN_COMMAND_BYTES: usize = 8;

/// The options of a replica.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's id.
    pub me: NodeId,
    /// The minimum number of applied command bytes between two snapshots. Default: 64 MiB.
    ///
    /// The threshold rises with the size of the latest snapshot.
    pub snapshot_bytes: u64,
}

impl Config {
    /// Returns the default options for node `me`.
    #[must_use]
    pub fn new(me: NodeId) -> Self {
        Self { me, snapshot_bytes: 64 << 20 }
    }
}

/// An I/O-free replica of the state machine `M` over the consensus core `C`.
pub type Replica<C, M> = ReplicaCore<C, TypedApplication<M>>;

/// The implementation of [`Replica`]. `S` is the state machine with its scheduler, which servers
/// pass as a trait object.
#[derive(Debug)]
pub struct ReplicaCore<C, S: ?Sized> {
    config: Config,
    consensus: C,
    application: Box<S>,
    /// The next index to apply.
    applied: Slot,
    applied_hash: u64,
    applied_commands: u64,
    snapshots: SnapshotState,
    downloader: Downloader,
    recent_hashes: VecDeque<(Slot, u64)>,
    /// Requests forwarded to the leader that have no reply yet.
    forwarded: BTreeMap<CallId, Forwarded>,
    forwarded_bytes: usize,
    read_queue: ReadQueue,
    space: space::SpaceState,
    is_disk_stalled: bool,
    /// Whether this replica was the leader at the end of the last step.
    was_leader: bool,
    /// The time at which to run the requests that `defer_scheduled` has postponed.
    scheduled_due: Option<Time>,
}

impl<C: Consensus, S: Application + ?Sized> ReplicaCore<C, S> {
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
        if !request.is_command && self.application.allows_stale_read(&request.bytes) {
            return self.run_query(responder, &request.bytes, fx);
        }
        let to_request = if request.is_command {
            consensus::LocalRequest::Propose
        } else {
            consensus::LocalRequest::ReadIndex
        };
        let admitted = match self.consensus.leader() {
            Some(leader) if leader == self.config.me => {
                if self.downloader.is_decoding() {
                    return fx.reply_immediately(responder, RequestError::NotLeader(None));
                }
                if request.is_command
                    && let Err(error) = self.check_space(&request.bytes)
                {
                    return fx.reply_immediately(responder, error);
                }
                self.application.admit(responder, request)
            }
            Some(leader) if responder.peer().is_none() => {
                return self.forward(leader, responder, request, fx);
            }
            // The consensus core replies `NotLeader`.
            _ => Some((responder, request.bytes)),
        };
        if let Some((responder, bytes)) = admitted {
            self.request_consensus(now, responder, to_request(bytes), fx);
        }
    }

    /// Steps the consensus core and handles its outputs.
    fn step_consensus(&mut self, now: Time, input: Input<C>, fx: &mut Effects<Self>) {
        let map = MessageMap {
            request: Request::Consensus,
            reply: wrap_reply::<C>,
            record: |record| record,
            output: |_| unreachable!("a consensus core must use `output_immediately`"),
        };
        let outputs = fx.nest(map, |fx| self.consensus.step(now, input, fx));
        for output in outputs {
            match output {
                consensus::Output::Decided { slot, value, responders } => {
                    self.apply(slot, value, responders, fx)
                }
                consensus::Output::ReadReady { responder, query } => {
                    self.on_read_ready(now, responder, query, fx)
                }
                consensus::Output::NeedSnapshot { from, upto } => {
                    self.on_need_snapshot(now, from, upto, fx)
                }
                consensus::Output::RoleChanged { ballot, reason, .. } => {
                    fx.output_immediately(Output::RoleChanged { ballot, reason })
                }
                consensus::Output::VotesLost => fx.output_immediately(Output::VotesLost),
                consensus::Output::Contradiction { slot } => {
                    fx.output_immediately(Output::Contradiction(slot))
                }
                consensus::Output::Ignored(_) => {}
            }
        }
    }

    /// Applies a committed batch, and replies to the clients that sent its commands to this
    /// replica.
    fn apply(
        &mut self,
        index: Slot,
        value: Value,
        responders: Vec<Responder>,
        fx: &mut Effects<Self>,
    ) {
        assert!(
            index == self.applied,
            "consensus left a gap: it committed {index:?}, but {:?} is next",
            self.applied
        );
        self.applied = Slot(index.0 + 1);
        let (batch, commands) = (value.as_bytes(), value.commands().unwrap_or_default());
        self.applied_hash = fingerprint(self.applied_hash, batch);
        self.applied_commands += commands.len() as u64;
        let bytes = batch.len().max(commands.len() * MIN_COMMAND_BYTES);
        let mut responders = responders.into_iter();
        for command in commands.iter() {
            let (responder, hash) = (responders.next(), &mut self.applied_hash);
            if let Some(completion) = self.application.apply(responder, command, hash) {
                Self::send_result(completion, fx);
            }
        }
        fx.output_immediately(Output::Applied { index, applied_hash: self.applied_hash });
        if self.applied.0.is_multiple_of(HASH_INTERVAL_SLOTS) {
            self.recent_hashes.push_front((self.applied, self.applied_hash));
            self.recent_hashes.truncate(MAX_RECENT_HASHES);
        }
        self.cancel_obsolete_download(fx);
        self.maybe_snapshot(bytes as u64, fx);
    }
}

/// A client request that was forwarded to the leader.
#[derive(Debug)]
struct Forwarded {
    responder: Responder,
    is_command: bool,
    bytes: usize,
}

impl<C: Consensus, M: StateMachine> Replica<C, M> {
    /// Creates a replica. `consensus` must have been recovered with the index `restored.applied`.
    pub fn new(config: Config, consensus: C, restored: Restored<M>) -> Self {
        Self::with_application(config, consensus, restored.map(TypedApplication::boxed))
    }

    /// Returns the state machine, or `None` while a downloaded snapshot is being decoded.
    #[must_use]
    pub fn machine(&self) -> Option<&M> {
        self.application.machine.as_ref()
    }
}

impl<C: Consensus, S: Application + ?Sized> ReplicaCore<C, S> {
    pub(crate) fn with_application(
        config: Config,
        consensus: C,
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
            downloader: Downloader::default(),
            recent_hashes: VecDeque::new(),
            forwarded: BTreeMap::new(),
            forwarded_bytes: 0,
            read_queue: ReadQueue::default(),
            space: space::SpaceState::default(),
            is_disk_stalled: false,
            was_leader: false,
            scheduled_due: None,
        }
    }

    /// Returns the consensus core.
    #[must_use]
    pub fn consensus(&self) -> &C {
        &self.consensus
    }

    /// Returns the next index to apply. All lower indexes have been applied.
    #[must_use]
    pub fn applied(&self) -> Slot {
        self.applied
    }

    /// Returns the hash chain over all applied entries and their responses.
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
            recent_hashes: self.recent_hashes.iter().copied().collect(),
            snapshot: self.snapshots.durable(),
            commands: self.applied_commands,
            state_bytes: self.state_bytes(),
            is_disk_stalled: self.is_disk_stalled,
            is_full: self.space.is_full(),
        }
    }

    fn request_consensus(
        &mut self,
        now: Time,
        responder: Responder,
        request: consensus::LocalRequest,
        fx: &mut Effects<Self>,
    ) {
        self.step_consensus(now, Input::Request { responder, request: request.into() }, fx);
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
        let call = fx.send_immediately(leader, request);
        self.forwarded.insert(call, Forwarded { responder, is_command, bytes });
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
        request: Request<C::Request>,
        fx: &mut Effects<Self>,
    ) {
        match request {
            Request::Consensus(request) => {
                self.step_consensus(now, Input::Request { responder, request }, fx)
            }
            Request::Headroom(bytes) => {
                self.on_headroom(bytes, fx);
                fx.reply_immediately(responder, ClientReply::local(Bytes::new()));
            }
            Request::PeerHeadroom(headroom) => {
                self.on_peer_headroom(&responder, headroom);
                fx.reply_immediately(responder, ClientReply::local(Bytes::new()));
            }
            Request::Client(request) => self.on_client_request(now, responder, request, fx),
            Request::Chunk(request) => self.on_chunk_request(responder, request, fx),
            Request::JobDone(result) => self.on_job_done(now, responder, result, fx),
            Request::SnapshotDamaged(upto) => {
                self.on_snapshot_damaged(upto, fx);
                self.on_snapshot_request(responder, upto, fx);
            }
            Request::Snapshot { covering } => self.on_snapshot_request(responder, covering, fx),
            Request::Status => {
                let status = NodeStatus { replica: self.status(), ..NodeStatus::default() };
                fx.reply_immediately(responder, Box::new(status));
            }
            Request::Digest => self.on_digest_request(responder, fx),
        }
    }

    fn on_reply(
        &mut self,
        now: Time,
        peer_reply: protocol::PeerReply<Reply<C::Reply>>,
        fx: &mut Effects<Self>,
    ) {
        if let Some(Forwarded { responder, .. }) = self.take_forwarded(peer_reply.call()) {
            let (sender, reply) = peer_reply.split();
            return match reply {
                Reply::Done(ClientReply { bytes, .. }) => {
                    fx.reply_immediately(
                        responder,
                        ClientReply { bytes, leader_hint: Some(sender.from()) },
                    );
                }
                Reply::Error(error) => fx.reply_immediately(responder, error),
                _ => fx.reply_immediately(responder, RequestError::OutcomeUnknown),
            };
        }
        match peer_reply.split() {
            (sender, Reply::Consensus(reply)) => {
                self.step_consensus(now, Input::Reply(sender.map(|()| reply)), fx)
            }
            (sender, Reply::Chunk(chunk)) => self.on_chunk(now, sender.call(), chunk, fx),
            // The peer is busy but still has the snapshot, so the download only pauses.
            (sender, Reply::Error(_)) => {
                self.downloader.on_call_failed(sender.call());
            }
            // A late or duplicate reply to a forwarded request that is already complete.
            _ => {}
        }
    }
}

/// Wraps a reply of the consensus core. Errors become [`Reply::Error`], which clients can decode.
fn wrap_reply<C: Consensus>(reply: C::Reply) -> Reply<C::Reply> {
    C::request_error(&reply).map_or(Reply::Consensus(reply), Reply::Error)
}

impl<C: Consensus, S: Application + ?Sized> Core for ReplicaCore<C, S> {
    type Request = Request<C::Request>;
    type Reply = Reply<C::Reply>;
    type Record = C::Record;
    type Output = Output;

    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        self.read_queue.result_bytes = 0;
        self.application.tick(now);
        match input {
            Input::Request { responder, request } => self.on_request(now, responder, request, fx),
            Input::Reply(peer_reply) => self.on_reply(now, peer_reply, fx),
            Input::CallFailed { to, call } => {
                if let Some(Forwarded { responder, is_command, .. }) = self.take_forwarded(call) {
                    // The leader may have applied a command. A query is always safe to retry.
                    let error = if is_command {
                        RequestError::OutcomeUnknown
                    } else {
                        RequestError::NotLeader(None)
                    };
                    fx.reply_immediately(responder, error);
                } else if !self.downloader.on_call_failed(call) {
                    self.step_consensus(now, Input::CallFailed { to, call }, fx);
                }
            }
            Input::DiskHealthy(healthy) => {
                self.is_disk_stalled = !healthy;
                self.step_consensus(now, Input::DiskHealthy(healthy), fx)
            }
            Input::Wake => {
                self.snapshots.paused_until.take_if(|until| *until <= now);
                self.compact_if_due(now, fx);
                // Release requests first, so that they join the batch that this wake-up proposes.
                self.run_scheduled(now, fx);
                self.step_consensus(now, Input::Wake, fx);
                self.run_queued_reads(now, fx);
                return self.defer_scheduled(now, fx);
            }
        }
        self.run_scheduled(now, fx);
    }

    fn deadline(&self) -> Option<Time> {
        let deadlines = [
            self.consensus.deadline(),
            self.read_queue.due,
            self.application.deadline(),
            self.scheduled_due,
            self.snapshots.deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }
}
