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
//! | founding, and changes of the membership | `joining`, `membership`, `change`, `addresses` |
//! | storage that was restored from a copy | `lost_votes` |
//! | telling the operator why there is no leader | `diagnosis` |
//! | the interface of [`Mode::Explicit`] | `instances` |

#![deny(clippy::disallowed_methods)]

mod addresses;
mod backlog;
mod catch_up;
mod change;
mod compaction;
mod delivery;
mod diagnosis;
mod election;
mod heartbeat;
mod instances;
#[cfg(feature = "testing")]
pub mod invariants;
pub(crate) mod joining;
mod lease;
mod lost_votes;
mod membership;
mod message;
mod phase1;
mod phase2;
mod read_index;
mod record;
mod replication;
mod request;
mod status;
mod timeouts;
mod transfer;
mod validation;

use std::sync::Arc;

use protocol::{CallId, Core, DiskHealth, Effects, Input, Lsn, NodeId, PeerReply, Responder, Time};

pub use lease::MAX_CLOCK_DRIFT_PERCENT;
pub use message::{
    Accept, Fetch, FetchReply, Forward, ForwardReply, Heartbeat, HeartbeatReply, KnownVote,
    MAX_RANGES, PeerRequest, Probe, ProbeReply, Reply, Request, Stamp, TimeoutNow, Watermark,
};
pub use record::{MAX_RECORD, NodeRecord, NotedAddress};
pub use request::{
    Ack, Fate, Ignored, LocalRequest, NoLeader, Output, RequestError, RoleChangeReason,
};
pub use status::{PeerHealth, Status};

use crate::{
    Config, ConfigError, Membership, Mode, Slot,
    agreement::{self, Acceptor, Ballot, Candidate, ChosenLog, Leader},
    founding::Founding,
};
use addresses::Addresses;
use backlog::Backlog;
use catch_up::CatchUp;
use change::Change;
use compaction::Compaction;
use delivery::Delivery;
use diagnosis::Diagnosis;
use election::Election;
use instances::InstanceState;
use lease::Leases;
use lost_votes::KnownVotes;
use membership::Contacts;
use message::OtherMembership;
use phase1::Prepares;
use read_index::Reads;
use replication::Replication;

/// The role of a node. In every role, the node is also an acceptor and learns chosen values.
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
    /// The newest membership that is known to be chosen. It has no voters before the first.
    membership: Arc<Membership>,
    acceptor: Acceptor,
    chosen_log: ChosenLog,
    role: Role,

    // The state of the other files.
    addresses: Addresses,
    backlog: Backlog,
    catch_up: CatchUp,
    change: Option<Change>,
    compaction: Compaction,
    contacts: Contacts,
    delivery: Delivery,
    diagnosis: Diagnosis,
    election: Election,
    founding: Founding,
    instances: InstanceState,
    known_votes: KnownVotes,
    leases: Leases,
    prepares: Prepares,
    reads: Reads,
    replication: Replication,

    /// Whether the node has begun to work with its membership.
    is_started: bool,
    /// Whether the node was removed by a forced membership; see [`Output::LeftBehind`].
    is_left_behind: bool,
    /// The health of this node's disk, as the driver has last reported it.
    disk: DiskHealth,
    /// The time of the latest step.
    now: Time,
}

/// The effects of one step.
pub type Fx = Effects<Paxos>;

impl Core for Paxos {
    type Request = Request;
    type Reply = Reply;
    type Record = NodeRecord;
    type Output = Output;

    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Fx) {
        self.now = now;
        if self.known_votes.is_stopped {
            self.step_while_stopped(input, fx);
            return;
        }
        if !self.has_membership() {
            self.step_without_membership(now, input, fx);
            return;
        }

        match input {
            Input::Request { responder, request: Request::Peer(stamp, request) } => {
                self.on_peer_request(now, responder, stamp, request, fx);
            }
            Input::Request { responder, request: Request::Founding(roster) } => {
                self.on_late_founder(responder, &roster, fx);
            }
            Input::Request { responder, request: Request::Local(request) } => {
                self.on_local_request(now, responder, request, fx);
            }
            Input::Reply(reply) => self.on_reply(now, reply, fx),
            Input::CallFailed { to, call } => self.on_call_failed(now, to, call, fx),
            Input::DiskHealth(health) => self.disk = health,
            Input::Wake => self.on_wake(now, fx),
        }
    }

    fn deadline(&self) -> Option<Time> {
        if !self.has_membership() {
            return self.founding.deadline();
        }
        if !self.is_started {
            // The first wake-up finishes the recovery.
            return Some(Time::ZERO);
        }
        if self.known_votes.is_stopped {
            return None;
        }
        if !self.is_member() {
            // A removed node uses this timer to repeat its probes; see `tick_removed`.
            return Some(self.election.timeout_at);
        }

        let role_deadline = match self.role {
            Role::Follower => self.election.deadline(),
            Role::Candidate(_) => self.election.timeout_at.min(self.prepares.retry_at),
            // A deadline in the past wakes the leader at once.
            Role::Leader(_) if self.has_ready_proposal() || self.reads.can_start_check() => {
                Time::ZERO
            }
            Role::Leader(_) => self.replication.heartbeat_deadline(),
        };
        let deadlines = [Some(role_deadline), self.instances.deadline(), self.fetch_deadline()];
        deadlines.into_iter().flatten().min()
    }
}

impl Paxos {
    /// Checks a peer's request and its sender, and passes the request to its handler.
    fn on_peer_request(
        &mut self,
        now: Time,
        responder: Responder,
        stamp: Stamp,
        request: PeerRequest,
        fx: &mut Fx,
    ) {
        let Some(peer) = responder.peer() else {
            ignore(Ignored::NotAMember, fx);
            return;
        };
        if !validation::is_valid_request(peer, &stamp, &request) {
            ignore(Ignored::Invalid, fx);
            return;
        }

        // Only nodes with the same membership serve each other; see `membership`.
        if !self.check_stamp(now, stamp, fx) {
            let own = OtherMembership(Some(Arc::clone(&self.membership)));
            fx.reply_immediately(responder, own);
            return;
        }

        // A removed node probes the voters to find out when it may stop.
        let is_admitted =
            self.membership.member(peer).is_some() || matches!(request, PeerRequest::Probe(_));
        if !is_admitted || !self.is_member() {
            ignore(Ignored::NotAMember, fx);
            return;
        }

        // After its start, a node votes only once it has asked its peers whether it has lost
        // earlier votes; see `lost_votes`.
        self.probe_unanswered(now, peer, fx);
        let can_vote = self.known_votes.can_vote_for(now, peer);

        match request {
            PeerRequest::Prepare { .. } | PeerRequest::Accept(_) if !can_vote => {
                fx.reply(responder, self.acceptor.nack().into());
            }
            PeerRequest::Heartbeat(_) if !can_vote => {
                fx.reply_immediately(responder, HeartbeatReply::default());
            }
            PeerRequest::Prepare { prepare, released } => {
                self.on_prepare(now, responder, prepare, released, fx);
            }
            PeerRequest::Accept(accept) => self.on_accept(now, responder, accept, fx),
            PeerRequest::Heartbeat(heartbeat) => self.on_heartbeat(now, responder, &heartbeat, fx),
            PeerRequest::Probe(probe) => self.on_probe(now, responder, &probe, fx),
            PeerRequest::Fetch(fetch) => self.on_fetch(responder, &fetch, fx),
            PeerRequest::Forward(forward) => self.on_forward(now, responder, forward, fx),
            PeerRequest::TimeoutNow(request) => self.on_timeout_now(now, responder, request, fx),
        }
    }

    /// Passes a request of the application to its handler.
    fn on_local_request(
        &mut self,
        now: Time,
        responder: Responder,
        request: LocalRequest,
        fx: &mut Fx,
    ) {
        let result = match request {
            // These three requests wait for other nodes, so their handlers keep the responder.
            LocalRequest::Propose(command) => {
                self.on_command(responder, command, fx);
                return;
            }
            LocalRequest::ReadIndex(query) => {
                self.on_read(responder, query, fx);
                return;
            }
            LocalRequest::ChangeMembership { expected, change } => {
                self.on_change(now, responder, expected, &change, fx);
                return;
            }

            // All other requests are answered in this step.
            LocalRequest::ForceMembership => self.on_force(now, fx),
            LocalRequest::Transfer(to) => self.on_transfer(now, to),
            LocalRequest::Start(slot, value) => self.on_start(now, slot, value),
            LocalRequest::Done(slot) => self.on_done(slot, fx),
            LocalRequest::Resign => {
                self.on_resign(now);
                Ok(())
            }
            LocalRequest::Compact(upto) => {
                self.on_compact(upto, fx);
                Ok(())
            }
            LocalRequest::PauseDelivery => {
                self.on_pause_delivery();
                Ok(())
            }
            LocalRequest::Install(upto) => {
                self.on_install(upto, fx);
                Ok(())
            }
        };

        match result {
            Ok(()) => fx.reply_immediately(responder, Ack),
            Err(error) => refuse(responder, error, fx),
        }
    }

    /// Checks a reply and its sender, and passes the reply to its handler.
    fn on_reply(&mut self, now: Time, reply: PeerReply<Reply>, fx: &mut Fx) {
        let (origin, reply) = reply.split();
        if !validation::is_valid_reply(&reply) {
            ignore(Ignored::Invalid, fx);
            return;
        }
        if self.membership.member(origin.from()).is_none() {
            // The sender was removed while the call was in flight, so its reply does not count.
            self.on_call_failed(now, origin.from(), origin.call(), fx);
            return;
        }

        // Only the reply to a request that the peer has served as a member counts as contact.
        if !matches!(reply, Reply::Membership(_) | Reply::Founding(_)) {
            self.contacts.on_reply(now, origin.from(), &reply);
        }

        match reply {
            Reply::Membership(theirs) => self.on_other_membership(now, &origin, theirs, fx),
            _ if !self.is_member() => {}
            Reply::Promise(promise) => self.on_promise(now, origin.map(|()| promise), fx),
            Reply::Accepted(accepted) => self.on_accepted(now, &origin.map(|()| accepted), fx),
            Reply::Nack(nack) => self.on_nack(now, &origin, nack, fx),
            Reply::HeartbeatReply(reply) => self.on_heartbeat_reply(now, origin.from(), &reply, fx),
            Reply::ProbeReply(reply) => self.on_probe_reply(now, &origin, &reply, fx),
            Reply::FetchReply(reply) => self.on_fetch_reply(&origin, reply, fx),
            Reply::ForwardReply(reply) => self.on_forward_reply(now, origin.call(), reply, fx),
            Reply::Durable if origin.from() == self.config.me => self.on_durable(origin.call(), fx),
            Reply::Founding(_) => {}
            Reply::Durable | Reply::Ack => ignore(Ignored::Unsolicited, fx),
        }
    }

    /// Handles the notice that all records saved before `call` are durable.
    fn on_durable(&mut self, call: CallId, fx: &mut Fx) {
        self.leases.on_durable(call);
        if self.contacts.durable_notice == Some(call) {
            self.contacts.get_mut(self.config.me).membership = Some(self.membership.number);
            self.tick_change(fx);
        }
    }

    /// Reports a failed call to every part that makes calls. Each part looks for its own call.
    fn on_call_failed(&mut self, now: Time, to: NodeId, call: CallId, fx: &mut Fx) {
        self.on_probe_failed(now, call, fx);
        self.prepares.on_failed(call);
        self.on_accept_failed(to, call, fx);
        self.catch_up.on_failed(call);
        self.retry_forward(now, call);
    }

    /// Runs the timers of all parts, and a leader's pending work.
    fn on_wake(&mut self, now: Time, fx: &mut Fx) {
        if !self.is_started {
            self.announce_membership(fx);
            self.start(now, fx);
        }
        if !self.is_member() {
            self.tick_removed(now, fx);
            return;
        }

        self.tick_leases(now, fx);
        self.known_votes.tick(now, fx);
        self.tick_election(now, fx);
        self.tick_instances(now, fx);

        if self.is_leader() {
            self.tick_transfer(now);
            self.tick_change(fx);
            self.tick_proposals(now, fx);
            self.tick_reads(now, fx);
            if self.replication.heartbeat_deadline() <= now {
                self.broadcast_heartbeat(now, fx);
            }
        }

        self.tick_catch_up(now, fx);
    }

    /// Finishes the parts of recovery that need a clock or have effects.
    fn start(&mut self, now: Time, fx: &mut Fx) {
        self.is_started = true;
        self.start_leases(now, fx);
        self.start_vote_check(now, fx);
        self.start_election_timer(now, fx);
        self.deliver(fx);
    }

    /// Recovers a node from the `records` of its log, oldest first. A new node has none.
    ///
    /// `applied` is the first slot that the application's snapshot does not cover; delivery resumes
    /// there. `seed` randomizes timeouts and a new node's disk id, and must differ on each start.
    ///
    /// The log may start after `applied`, for example if the newest snapshot was damaged. The node
    /// then votes as usual, and gets the missing values or a snapshot from its peers.
    ///
    /// # Errors
    ///
    /// If `config` is invalid or does not fit the log, if the log is lost but not the snapshot, or if
    /// slots are missing and the node has no peers.
    pub fn recover(
        config: Config,
        seed: u64,
        applied: Slot,
        records: impl IntoIterator<Item = (Lsn, NodeRecord)>,
    ) -> Result<Self, ConfigError> {
        config.validate()?;

        // A node saves its roster before anything else. So if the application has a snapshot and
        // the log is empty, the log is lost, and the node's votes with it.
        let mut records = records.into_iter().peekable();
        if applied > Slot(0) && records.peek().is_none() {
            return Err(ConfigError::LogLost);
        }

        // Replay the log in one pass. The records of agreement go on to `agreement::recover`, and
        // the others update these variables on the way.
        let mut roster = None;
        let mut membership = Arc::<Membership>::default();
        let mut is_left_behind = false;
        let mut addresses = Addresses::default();
        let mut known_votes = KnownVotes::new();
        let mut compaction = Compaction::new(applied);
        let mut leases = Leases::default();
        let agreement_records = records.filter_map(|(lsn, record)| {
            known_votes.replay(&record);
            leases.replay(&record);
            match record {
                NodeRecord::Agreement(record) => {
                    compaction.on_saved(lsn, &record);
                    return Some(record);
                }
                NodeRecord::Roster(saved) => roster = Some(*saved),
                NodeRecord::Membership(saved) => {
                    is_left_behind |= joining::leaves_behind(config.me, &membership, &saved);
                    membership = saved;
                }
                NodeRecord::Addresses(noted) => addresses = Addresses { noted },
                NodeRecord::Lease(_) | NodeRecord::KnownVotes(_) | NodeRecord::VotesLost => {}
            }
            None
        });
        let (acceptor, chosen_log) = agreement::recover(agreement_records);

        // Set up what depends on the last membership in the log. That membership is durable,
        // because it was read from the disk.
        if config.are_addresses_current {
            addresses.note_again(&config, &membership);
        }
        known_votes.ask_voters(&membership, config.me);
        let founding = joining::recover_founding(&config, seed, roster, &membership)?;
        let mut contacts = Contacts::new(founding.roster().origin_hash());
        contacts.get_mut(config.me).membership = Some(membership.number);

        // If the log starts after the application's state, only a peer can supply the slots in
        // between.
        let floor = chosen_log.floor();
        let delivered = if config.mode == Mode::Explicit { applied.max(floor) } else { applied };
        if delivered < floor && membership.members().count() == 1 {
            return Err(ConfigError::LogTruncated { floor, applied });
        }

        // A group whose only voter cannot lead would never have a leader. Before the group is
        // founded, its voters are the founders.
        let is_only_voter = if membership.voters.is_empty() {
            founding.roster().founders.len() == 1
        } else {
            membership.voters.keys().eq([&config.me])
        };
        if is_only_voter && !config.can_lead {
            return Err(ConfigError::OnlyVoterCannotLead);
        }

        Ok(Self {
            backlog: Backlog::recover(&acceptor, &chosen_log, delivered),
            addresses,
            catch_up: CatchUp::default(),
            change: None,
            compaction,
            contacts,
            delivery: Delivery::new(delivered),
            diagnosis: Diagnosis::default(),
            election: Election::new(seed),
            founding,
            instances: InstanceState::recover(&acceptor, &chosen_log),
            known_votes,
            leases,
            prepares: Prepares::default(),
            reads: Reads::default(),
            replication: Replication::default(),
            is_started: false,
            is_left_behind,
            disk: DiskHealth::Fast,
            now: Time::ZERO,
            membership,
            acceptor,
            chosen_log,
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
    pub fn chosen_log(&self) -> &ChosenLog {
        &self.chosen_log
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

    /// Returns the newest membership that this node knows to be chosen, once it has one.
    #[must_use]
    pub fn membership(&self) -> Option<&Arc<Membership>> {
        self.has_membership().then_some(&self.membership)
    }

    /// Returns the other voters and learners.
    fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.membership.members().map(|(node, _)| node).filter(|node| *node != self.config.me)
    }

    fn other_voters(&self) -> impl Iterator<Item = NodeId> {
        self.membership.voters.keys().copied().filter(|node| *node != self.config.me)
    }

    /// Returns whether this node is a quorum by itself.
    pub(crate) fn is_only_voter(&self) -> bool {
        self.is_voter() && self.membership.voters.len() == 1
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
