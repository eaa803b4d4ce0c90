//! The I/O-free Paxos core: its state, its recovery, and the dispatch of inputs to handlers.
//!
//! Safety depends on the modules `quorum`, `acceptor`, `proposer` and `learner`. `election` and
//! `replication` provide liveness. `read_index` and `lease` implement linearizable reads,
//! `transfer` a planned change of leader, and `instances` the API of [`Mode::Explicit`].

#![deny(clippy::disallowed_methods)]

mod acceptor;
mod backlog;
pub mod ballot;
pub mod batch;
mod election;
mod instances;
pub mod invariants;
mod learner;
mod lease;
mod lost_votes;
pub mod message;
mod proposer;
mod quorum;
mod read_index;
mod replication;
mod slot_ranges;
pub mod slots;
mod timeouts;
mod transfer;

use protocol::{CallId, Core, Effects, Input, Lsn, NodeId, PeerReply, Responder, Time};

pub use acceptor::{AcceptorState, Entry};
pub use ballot::Value;
pub use lease::MAX_CLOCK_DRIFT_PERCENT;
pub use lost_votes::KnownVote;
pub use message::{
    Accept, Accepted, AcceptedValue, Fetch, FetchReply, Forward, ForwardReply, Heartbeat,
    HeartbeatReply, Ignored, LocalReply, Nack, Output, Prepare, Probe, ProbeReply, Promise, Record,
    Reply, Request, RoleChangeReason, TimeoutNow, Watermark,
};
pub use proposer::{Candidate, Leader};
pub use quorum::{Members, Votes};
pub use slots::Slots;

use crate::{Ballot, Config, ConfigError, Mode, Slot, Status};
use acceptor::RecordIndex;
use backlog::Backlog;
use election::Election;
use instances::Instances;
use lease::Grants;
use lost_votes::KnownVotes;
use read_index::ReadIndex;
use replication::{CatchUp, Replication, Waiter};
use slot_ranges::SlotRanges;

/// The role of a node. In every role, the node is also an acceptor and a learner.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[repr(u8)] // A plain tag is the fastest to test.
pub enum Role {
    /// The node has no ballot of its own.
    Follower,
    /// The node is collecting promises for its ballot (phase 1).
    Candidate(Candidate),
    /// A quorum has promised the node's ballot, so it may propose (phase 2).
    Leader(Leader),
}

impl Role {
    /// Returns the node's own ballot, or `None` for a follower.
    #[must_use]
    pub fn ballot(&self) -> Option<Ballot> {
        match self {
            Self::Follower => None,
            Self::Candidate(candidate) => Some(candidate.ballot),
            Self::Leader(leader) => Some(leader.ballot),
        }
    }
}

/// One node of a Multi-Paxos group.
#[derive(Debug)]
pub struct Paxos {
    pub(crate) config: Config,
    members: Members,
    // State on which agreement depends.
    acceptor: AcceptorState,
    role: Role,
    // State for liveness, reads and bookkeeping.
    election: Election,
    replication: Replication,
    reads: ReadIndex,
    grants: Grants,
    /// See [`Status::lease_reads`].
    lease_reads: u64,
    /// After it has abandoned a transfer, this leader ignores its peers' priorities until this time.
    priorities_ignored_until: Time,
    /// After a transfer to this node, it reports priority 0 until this time, or until it hands over.
    own_priority_withheld_until: Time,
    catch_up: CatchUp,
    instances: Instances,
    record_index: RecordIndex,
    known_votes: KnownVotes,
    backlog: Backlog,
    /// See [`Request::PauseDelivery`].
    is_delivery_paused: bool,
    /// All slots below this one were delivered to the application.
    delivered: Slot,
    /// The ballot of the latest [`Watermark`](crate::core::Watermark), and the slot up to which this
    /// node's votes have been checked against it. The next check resumes there, so that a lagging
    /// node does not examine all its uncommitted slots for each message.
    applied_watermark: (Ballot, Slot),
    /// The end (exclusive) of the application's latest snapshot.
    snapshot: Option<Slot>,
    /// Whether the first `Wake` has been handled.
    is_started: bool,
}

impl Paxos {
    /// Recovers a node from the `records` of its log, oldest first. A new node has none.
    ///
    /// `applied` is the first slot that the application's snapshot does not cover; delivery resumes
    /// there. `seed` randomizes timeouts and must differ on each start.
    ///
    /// The log may start after `applied`, for example if the newest snapshot was damaged. The node
    /// then votes as usual, and gets the missing values or a snapshot from its peers.
    ///
    /// # Errors
    ///
    /// If `config` is invalid, or if slots are missing and the node has no peers.
    pub fn recover(
        config: Config,
        seed: u64,
        applied: Slot,
        records: impl IntoIterator<Item = (Lsn, Record)>,
    ) -> Result<Self, ConfigError> {
        config.validate()?;
        let mut acceptor = AcceptorState::default();
        let peers = config.members.iter().copied().filter(|member| *member != config.me);
        let mut known_votes = KnownVotes::new(peers);
        let mut record_index = RecordIndex::default();
        let mut instances = Instances::default();
        let mut grants = Grants::default();
        for (lsn, record) in records {
            acceptor.replay(&record);
            grants.replay(&record);
            known_votes.replay(&record);
            record_index.replay(lsn, &record, acceptor.floor);
            if let Record::Accepted { slot, .. } | Record::Learned { slot, .. } = record {
                instances.observe_slot(slot);
            }
        }
        acceptor.advance_committed();
        let members = Members::new(config.members.clone());
        let delivered = match config.mode {
            Mode::Append => applied,
            Mode::Explicit => applied.max(acceptor.floor),
        };
        if delivered < acceptor.floor && members.len() == 1 {
            return Err(ConfigError::LogTruncated { floor: acceptor.floor, applied });
        }
        let snapshot = (applied > Slot(0)).then_some(applied);
        Ok(Self {
            members,
            known_votes,
            backlog: Backlog::recover(&acceptor, delivered),
            is_delivery_paused: false,
            acceptor,
            role: Role::Follower,
            election: Election::new(seed),
            replication: Replication::default(),
            reads: ReadIndex::default(),
            grants,
            lease_reads: 0,
            priorities_ignored_until: Time::ZERO,
            own_priority_withheld_until: Time::ZERO,
            catch_up: CatchUp::default(),
            instances,
            record_index,
            delivered,
            applied_watermark: Default::default(),
            snapshot,
            is_started: false,
            config,
        })
    }

    /// Resumes delivery at the end of the committed log if the application's state is ahead of it.
    /// The first wake-up would otherwise truncate the whole log, which lagging peers may still need.
    pub(crate) fn rewind_to_log(&mut self) {
        self.delivered = self.delivered.min(self.acceptor.committed);
    }

    /// Returns the acceptor's state, for invariant checks and model checks.
    #[must_use]
    pub fn acceptor(&self) -> &AcceptorState {
        &self.acceptor
    }

    /// Returns whether the group has other members.
    #[must_use]
    pub fn has_peers(&self) -> bool {
        self.config.members.len() > 1
    }

    /// Directs the next fetch to another peer, because the previous peer offered an unusable
    /// snapshot.
    pub fn fetch_from_next_peer(&mut self) {
        self.catch_up.rotate_peer();
    }

    /// Returns the current role.
    #[must_use]
    pub fn role(&self) -> &Role {
        &self.role
    }

    /// Returns the first slot not yet delivered to the application.
    #[must_use]
    pub fn delivered(&self) -> Slot {
        self.delivered
    }

    /// Returns whether this node considers itself the leader. A newer leader may exist.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// Returns the last known leader.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.election.leader()
    }

    /// Returns the last known leader, unless calls between it and this node fail in either direction.
    pub(crate) fn reachable_leader(&self) -> Option<NodeId> {
        self.leader().filter(|_| self.is_leader() || self.election.has_two_way_contact())
    }

    /// Returns a summary of the node's state for monitoring.
    #[must_use]
    pub fn status(&self) -> Status {
        let role = match self.role {
            Role::Follower => "follower",
            Role::Candidate(_) => "candidate",
            Role::Leader(_) => "leader",
        };
        Status {
            me: self.config.me,
            role: role.to_owned(),
            ballot: self.role.ballot().or(self.election.following()).unwrap_or_default(),
            leader: self.reachable_leader(),
            promised: self.acceptor.promised,
            committed: self.acceptor.committed,
            delivered: self.delivered,
            floor: self.acceptor.floor,
            undecided: self.replication.undecided.len() as u64,
            queued: self.replication.queue.len() as u64,
            voters: self.members.iter().collect(),
            peers: self.replication.peers.iter().map(|peer| (peer.node, peer.committed)).collect(),
            campaigns: self.election.campaigns,
            batches: self.replication.batches,
            lease_reads: self.lease_reads,
        }
    }

    /// Reports an ignored message to the application, for diagnostics.
    #[cold]
    pub(crate) fn ignore(&mut self, reason: Ignored, fx: &mut Fx) {
        fx.output_immediately(Output::Ignored(reason));
    }

    #[inline(always)]
    fn on_request(&mut self, now: Time, responder: Responder, request: Request, fx: &mut Fx) {
        if self.known_votes.is_stopped {
            return self.on_request_while_stopped(responder, &request, fx);
        }
        if responder.peer().is_some_and(|peer| self.members.position(peer).is_none()) {
            return self.ignore(Ignored::NotAMember, fx);
        }
        if let Err(reason) = message::validate_request(responder.peer(), &request) {
            return self.ignore(reason, fx);
        }
        if let Some(peer) = responder.peer() {
            self.probe_unanswered(now, peer, fx);
        }
        let can_vote = responder.peer().is_none_or(|peer| self.known_votes.can_vote_for(now, peer));
        match request {
            Request::Prepare(_) | Request::Accept(_) if !can_vote => {
                fx.reply(responder, self.nack(None).into())
            }
            Request::Heartbeat(_) if !can_vote => {
                fx.reply_immediately(responder, HeartbeatReply::default())
            }
            Request::Prepare(prepare) => self.on_prepare(now, responder, &prepare, fx),
            Request::Accept(accept) => self.on_accept(now, responder, accept, fx),
            Request::Heartbeat(ref heartbeat) => self.on_heartbeat(now, responder, heartbeat, fx),
            Request::Probe(probe) => self.on_probe(now, responder, &probe, fx),
            Request::TimeoutNow(request) => self.on_timeout_now(now, responder, request, fx),
            Request::Fetch(fetch) => self.on_fetch(responder, &fetch, fx),
            Request::Forward(forward) => self.on_forward(now, responder, forward, fx),
            Request::Append(command) => self.on_append(command, Waiter::Append(responder), fx),
            Request::Propose(command) => self.on_append(command, Waiter::Propose(responder), fx),
            Request::ReadBarrier => self.on_read(responder, None, fx),
            Request::ReadIndex(query) => self.on_read(responder, Some(query), fx),
            Request::Start(slot, value) => self.on_start(now, responder, slot, value, fx),
            Request::Done(slot) => self.on_done(responder, slot, fx),
            Request::Transfer(to) => self.on_transfer(now, responder, to, fx),
            Request::Compact(upto) => self.on_compact(responder, upto, fx),
            Request::PauseDelivery => {
                self.is_delivery_paused = true;
                fx.reply_immediately(responder, LocalReply::Ack);
            }
            Request::Install(upto) => self.on_install(responder, upto, fx),
            Request::Status => {
                fx.reply_immediately(responder, LocalReply::Status(Box::new(self.status())))
            }
        }
    }

    #[inline(always)]
    fn on_reply(&mut self, now: Time, origin: &PeerReply<()>, reply: Reply, fx: &mut Fx) {
        if self.known_votes.is_stopped {
            return;
        }
        if let Err(reason) = message::validate_reply(&reply) {
            return self.ignore(reason, fx);
        }
        match reply {
            Reply::Promise(promise) => self.on_promise(now, origin, promise, fx),
            Reply::Accepted(ref accepted) => self.on_accepted(now, origin, accepted, fx),
            Reply::HeartbeatReply(ref reply) => self.on_heartbeat_reply(now, origin, reply, fx),
            Reply::Nack(nack) => self.on_nack(now, origin, &nack, fx),
            Reply::ProbeReply(reply) => self.on_probe_reply(now, origin, &reply, fx),
            Reply::FetchReply(reply) => self.on_fetch_reply(origin, reply, fx),
            Reply::ForwardReply(reply) => self.on_forward_reply(now, origin, &reply, fx),
            Reply::LocalReply(_) => self.ignore(Ignored::Unsolicited, fx),
        }
    }

    fn on_call_failed(&mut self, now: Time, to: NodeId, call: CallId, fx: &mut Fx) {
        if self.known_votes.is_stopped {
            return;
        }
        self.on_election_call_failed(now, to, call, fx);
        self.on_accept_failed(to, call, fx);
        self.on_fetch_failed(call);
        self.on_forward_failed(now, call);
    }

    fn on_wake(&mut self, now: Time, fx: &mut Fx) {
        if self.known_votes.is_stopped {
            return self.on_wake_while_stopped(fx);
        }
        // Finish the parts of recovery that need a clock or have effects.
        if !self.is_started {
            self.is_started = true;
            if self.delivered > self.acceptor.committed {
                // The snapshot covers slots that the recovered log does not mark as committed.
                self.truncate_log(self.delivered, fx);
            }
            self.start_leases(now, fx);
            self.start_vote_check(now, fx);
            self.start_election_timer(now, fx);
            self.deliver(fx);
        }
        self.tick_leases(now, fx);
        self.known_votes.tick(now, fx);
        self.tick_election(now, fx);
        self.tick_instances(now, fx);
        if self.is_leader() {
            self.tick_transfer(now);
            self.tick_proposals(now, fx);
            self.tick_reads(now, fx);
            let is_announcement_due =
                self.replication.announce_at.is_some_and(|deadline| deadline <= now);
            if is_announcement_due || self.replication.heartbeat_at <= now {
                self.broadcast_heartbeat(now, fx);
            }
        }
        self.tick_catch_up(now, fx);
    }
}

/// The effects of one step.
type Fx = Effects<Paxos>;

impl Core for Paxos {
    type Request = Request;
    type Reply = Reply;
    type Record = Record;
    type Output = Output;

    #[inline(always)]
    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        match input {
            Input::Request { responder, request } => self.on_request(now, responder, request, fx),
            Input::Reply(peer_reply) => {
                let (origin, reply) = peer_reply.split();
                self.on_reply(now, &origin, reply, fx)
            }
            Input::CallFailed { to, call } => self.on_call_failed(now, to, call, fx),
            Input::DiskHealthy(is_healthy) => self.election.is_disk_healthy = is_healthy,
            Input::Wake => self.on_wake(now, fx),
        }
    }

    #[inline(always)]
    fn deadline(&self) -> Option<Time> {
        if !self.is_started {
            return Some(Time::ZERO);
        }
        if self.known_votes.is_stopped {
            return None;
        }
        let is_candidate = matches!(self.role, Role::Candidate(_));
        let mut deadline = self.election.deadline(self.is_leader(), is_candidate);
        if self.is_leader() {
            if self.has_ready_proposal() || self.reads.can_start_round() {
                return Some(Time::ZERO);
            }
            deadline = deadline.min(self.replication.heartbeat_at);
            deadline = self
                .replication
                .announce_at
                .map_or(deadline, |announce_at| deadline.min(announce_at));
        }
        deadline = self.instances.deadline().map_or(deadline, |retry| deadline.min(retry));
        deadline = self.fetch_deadline().map_or(deadline, |fetch| deadline.min(fetch));
        Some(deadline)
    }
}
