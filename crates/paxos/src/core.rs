//! The I/O-free core of a node. It decides when to apply the rules of [`agreement`].
//!
//! This file has the node's state, and passes each input to its handler.
//!
//! | concern | files in `core/` |
//! |---|---|
//! | carrying the two phases between nodes | `phase1`, `phase2` |
//! | handing chosen values to the application | `delivery`, `catch_up`, `compaction` |
//! | progress | `election`, `heartbeat`, `replication`, `backlog`, `timeouts`, `transfer` |
//! | linearizable reads | `read_index`, `lease` |
//! | storage that was restored from a copy | `lost_votes` |
//! | the interface of [`Mode::Explicit`] | `instances` |

#![deny(clippy::disallowed_methods)]

mod backlog;
mod catch_up;
mod compaction;
mod delivery;
mod election;
mod heartbeat;
mod instances;
#[cfg(feature = "testing")]
pub mod invariants;
mod lease;
mod lost_votes;
mod message;
mod phase1;
mod phase2;
mod read_index;
mod record;
mod replication;
mod request;
mod timeouts;
mod transfer;
mod validation;

use protocol::{CallId, Core, Effects, Input, Lsn, NodeId, PeerReply, Responder, Time};

pub use lease::MAX_CLOCK_DRIFT_PERCENT;
pub use message::{
    Accept, Fetch, FetchReply, Forward, ForwardReply, Heartbeat, HeartbeatReply, KnownVote,
    MAX_RANGES, PeerRequest, Probe, ProbeReply, Reply, Request, TimeoutNow, Watermark,
};
pub use record::{MAX_RECORD, NodeRecord};
pub use request::{
    Ack, Fate, Ignored, LocalRequest, Output, RequestError, RoleChangeReason, Status,
};

use crate::{
    Ballot, Config, ConfigError, Mode, Slot,
    agreement::{self, Acceptor, Candidate, Leader, Learner, Members},
};
use backlog::Backlog;
use catch_up::CatchUp;
use compaction::Compaction;
use delivery::Delivery;
use election::Election;
use instances::InstanceState;
use lease::Leases;
use lost_votes::KnownVotes;
use phase1::Prepares;
use read_index::Reads;
use replication::Replication;

/// The role of a node. In every role, the node is also an acceptor and a learner.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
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
            Self::Candidate(candidate) => Some(candidate.ballot()),
            Self::Leader(leader) => Some(leader.ballot()),
        }
    }
}

/// One node of a Multi-Paxos group.
#[derive(Debug)]
pub struct Paxos {
    pub(crate) config: Config,
    // The state on which agreement depends.
    members: Members,
    acceptor: Acceptor,
    learner: Learner,
    role: Role,
    // The state of the other files.
    backlog: Backlog,
    catch_up: CatchUp,
    compaction: Compaction,
    delivery: Delivery,
    election: Election,
    instances: InstanceState,
    known_votes: KnownVotes,
    leases: Leases,
    prepares: Prepares,
    reads: Reads,
    replication: Replication,
    /// Whether the first `Wake` has been handled.
    is_started: bool,
}

/// The effects of one step.
pub type Fx = Effects<Paxos>;

impl Core for Paxos {
    type Request = Request;
    type Reply = Reply;
    type Record = NodeRecord;
    type Output = Output;

    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Fx) {
        match input {
            input if self.known_votes.is_stopped => self.step_while_stopped(input, fx),
            Input::Request { responder, request: Request::Peer(request) } => {
                self.on_peer_request(now, responder, request, fx)
            }
            Input::Request { responder, request: Request::Local(request) } => {
                self.on_local_request(now, responder, request, fx)
            }
            Input::Reply(reply) => self.on_reply(now, reply, fx),
            Input::CallFailed { to, call } => self.on_call_failed(now, to, call, fx),
            Input::DiskHealthy(is_healthy) => self.election.is_disk_healthy = is_healthy,
            Input::Wake => self.on_wake(now, fx),
        }
    }

    fn deadline(&self) -> Option<Time> {
        if !self.is_started {
            return Some(Time::ZERO);
        }
        if self.known_votes.is_stopped {
            return None;
        }
        let of_role = match self.role {
            Role::Follower => self.election.deadline(),
            Role::Candidate(_) => self.election.timeout_at.min(self.prepares.retry_at),
            Role::Leader(_) if self.has_ready_proposal() || self.reads.can_start_round() => {
                Time::ZERO
            }
            Role::Leader(_) => self.replication.heartbeat_deadline(),
        };
        [Some(of_role), self.instances.deadline(), self.fetch_deadline()]
            .into_iter()
            .flatten()
            .min()
    }
}

impl Paxos {
    fn on_peer_request(
        &mut self,
        now: Time,
        responder: Responder,
        request: PeerRequest,
        fx: &mut Fx,
    ) {
        let Some(peer) = responder.peer().filter(|peer| self.members.contains(*peer)) else {
            return ignore(Ignored::NotAMember, fx);
        };
        if !validation::is_valid_request(peer, &request) {
            return ignore(Ignored::Invalid, fx);
        }
        self.probe_unanswered(now, peer, fx);
        let can_vote = self.known_votes.can_vote_for(now, peer);
        match request {
            PeerRequest::Prepare(..) | PeerRequest::Accept(_) if !can_vote => {
                fx.reply(responder, self.acceptor.nack().into())
            }
            PeerRequest::Heartbeat(_) if !can_vote => {
                fx.reply_immediately(responder, HeartbeatReply::default())
            }
            PeerRequest::Prepare(prepare, released) => {
                self.on_prepare(now, responder, prepare, released, fx)
            }
            PeerRequest::Accept(accept) => self.on_accept(now, responder, accept, fx),
            PeerRequest::Heartbeat(heartbeat) => self.on_heartbeat(now, responder, &heartbeat, fx),
            PeerRequest::Probe(probe) => self.on_probe(now, responder, &probe, fx),
            PeerRequest::Fetch(fetch) => self.on_fetch(responder, &fetch, fx),
            PeerRequest::Forward(forward) => self.on_forward(now, responder, forward, fx),
            PeerRequest::TimeoutNow(request) => self.on_timeout_now(now, responder, request, fx),
        }
    }

    fn on_local_request(
        &mut self,
        now: Time,
        responder: Responder,
        request: LocalRequest,
        fx: &mut Fx,
    ) {
        let mut result = Ok(());
        match request {
            LocalRequest::Propose(command) => return self.on_command(responder, command, fx),
            LocalRequest::ReadIndex(query) => return self.on_read(responder, query, fx),
            LocalRequest::Compact(upto) => self.on_compact(upto, fx),
            LocalRequest::PauseDelivery => self.on_pause_delivery(),
            LocalRequest::Install(upto) => self.on_install(upto, fx),
            LocalRequest::Transfer(to) => result = self.on_transfer(now, to),
            LocalRequest::Start(slot, value) => result = self.on_start(now, slot, value),
            LocalRequest::Done(slot) => result = self.on_done(slot, fx),
        }
        match result {
            Ok(()) => fx.reply_immediately(responder, Ack),
            Err(error) => refuse(responder, error, fx),
        }
    }

    fn on_reply(&mut self, now: Time, reply: PeerReply<Reply>, fx: &mut Fx) {
        let (origin, reply) = reply.split();
        if !validation::is_valid_reply(&reply) {
            return ignore(Ignored::Invalid, fx);
        }
        match reply {
            Reply::Promise(promise) => self.on_promise(now, origin.map(|()| promise), fx),
            Reply::Accepted(accepted) => self.on_accepted(now, &origin.map(|()| accepted), fx),
            Reply::Nack(nack) => self.on_nack(now, &origin, nack, fx),
            Reply::HeartbeatReply(reply) => self.on_heartbeat_reply(now, origin.from(), &reply, fx),
            Reply::ProbeReply(reply) => self.on_probe_reply(now, &origin, &reply, fx),
            Reply::FetchReply(reply) => self.on_fetch_reply(&origin, reply, fx),
            Reply::ForwardReply(reply) => self.on_forward_reply(now, origin.call(), reply, fx),
            Reply::Durable if origin.from() == self.config.me => self.leases.on_length_durable(),
            Reply::Durable | Reply::Ack => ignore(Ignored::Unsolicited, fx),
        }
    }

    fn on_call_failed(&mut self, now: Time, to: NodeId, call: CallId, fx: &mut Fx) {
        self.on_probe_failed(now, call, fx);
        self.prepares.on_failed(call);
        self.on_accept_failed(to, call, fx);
        self.catch_up.on_failed(call);
        self.retry_forward(now, call);
    }

    fn on_wake(&mut self, now: Time, fx: &mut Fx) {
        // Finish the parts of recovery that need a clock or have effects.
        if !self.is_started {
            self.is_started = true;
            if self.delivery.next > self.learner.committed() {
                // The snapshot covers slots that the recovered log does not mark as committed.
                self.truncate_log(self.delivery.next, fx);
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
            if self.replication.heartbeat_deadline() <= now {
                self.broadcast_heartbeat(now, fx);
            }
        }
        self.tick_catch_up(now, fx);
    }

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
        records: impl IntoIterator<Item = (Lsn, NodeRecord)>,
    ) -> Result<Self, ConfigError> {
        config.validate()?;
        let members = Members::new(config.members.iter().copied());
        let mut known_votes = KnownVotes::new(members.iter().filter(|node| *node != config.me));
        let (mut compaction, mut leases) = (Compaction::new(applied), Leases::default());
        let (acceptor, learner) =
            agreement::recover(records.into_iter().filter_map(|(lsn, record)| {
                known_votes.replay(&record);
                leases.replay(&record);
                let NodeRecord::Agreement(record) = record else { return None };
                compaction.on_saved(lsn, &record);
                Some(record)
            }));
        let floor = learner.floor();
        let delivered = if config.mode == Mode::Explicit { applied.max(floor) } else { applied };
        if delivered < floor && config.members.len() == 1 {
            return Err(ConfigError::LogTruncated { floor, applied });
        }
        Ok(Self {
            backlog: Backlog::recover(&acceptor, &learner, delivered),
            catch_up: CatchUp::default(),
            compaction,
            delivery: Delivery::new(delivered),
            election: Election::new(seed),
            instances: InstanceState::recover(&acceptor, &learner),
            known_votes,
            leases,
            prepares: Prepares::default(),
            reads: Reads::default(),
            replication: Replication::default(),
            is_started: false,
            members,
            acceptor,
            learner,
            role: Role::Follower,
            config,
        })
    }

    /// Returns the node's promise and votes.
    #[must_use]
    pub fn acceptor(&self) -> &Acceptor {
        &self.acceptor
    }

    /// Returns the chosen values that the node knows.
    #[must_use]
    pub fn learner(&self) -> &Learner {
        &self.learner
    }

    /// Returns the current role.
    #[must_use]
    pub fn role(&self) -> &Role {
        &self.role
    }

    /// Returns whether this node considers itself the leader. A newer leader may exist.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// Returns whether the group has other members.
    #[must_use]
    pub fn has_peers(&self) -> bool {
        self.config.members.len() > 1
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
            ballot: self.role.ballot().or(self.election.following).unwrap_or_default(),
            leader: self.reachable_leader(),
            promised: self.acceptor.promised(),
            committed: self.learner.committed(),
            delivered: self.delivery.next,
            floor: self.learner.floor(),
            undecided: self.replication.undecided.len() as u64,
            queued: self.replication.queue.len() as u64,
            voters: self.members.iter().collect(),
            peers: self.replication.peers.iter().map(|(id, peer)| (*id, peer.committed)).collect(),
            campaigns: self.election.campaigns,
            batches: self.replication.batches,
            lease_reads: self.reads.lease_reads,
        }
    }

    /// Returns the other members.
    fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().filter(|node| *node != self.config.me)
    }
}

/// Reports an ignored message to the application, for diagnostics.
fn ignore(reason: Ignored, fx: &mut Fx) {
    fx.output_immediately(Output::Ignored(reason));
}

/// Fails a request of the application.
fn refuse(responder: Responder, error: RequestError, fx: &mut Fx) {
    fx.output_immediately(Output::Failed { responder, error });
}
