//! The replica: proposes commands, applies the committed ones, and replies to clients.
//!
//! A request enters at `on_client_request`, which passes it to the consensus core. A command
//! continues in `apply` once it is committed, and a query in `on_read_ready` once leadership is
//! confirmed. At the leader, a [`Scheduler`](crate::scheduler::Scheduler) may queue a request first.

#![deny(clippy::disallowed_methods)]

pub(crate) mod application;
mod backlog;
mod download;
mod forwarding;
mod production;
mod reads;
mod scheduling;
mod snapshots;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use net::Caller;
use paxos::notice::Throttle;
use protocol::{CallId, Core, DiskHealth, Effects, Input, MessageMap, NodeId, Responder, Time};

use crate::{
    Members, Metered,
    consensus::{self, Consensus, Level, MAX_COMMAND_BYTES, RequestError, Slot, Stop},
    message::{ClientReply, ClientRequest, NodeStatus, Output, ReadIndex, Reply, Request},
    scheduler::Action,
    snapshot::Restored,
    state_machine::{StateMachine, fingerprint},
};
use application::{NotAdmitted, Reception};
use backlog::{Backlog, Entry};
use download::Downloader;
use forwarding::Forwarded;
use production::{divergence::Comparison, local_reads::LocalReads, space::SpaceState};
use reads::ReadQueue;
use snapshots::SnapshotState;

pub(crate) use application::{Application, Arrival, TypedApplication};
pub use backlog::Stopwatch;
pub use production::clock::{GroupClock, MAX_CLOCK_OFFSET};

/// The options of a replica.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's id.
    pub me: NodeId,
    /// The minimum number of applied command bytes between two snapshots. Default: 64 MiB.
    ///
    /// The threshold rises with the size of the latest snapshot. A second in `apply` counts as at least
    /// 2 MiB, so that a restart need not apply a short log for hours.
    pub snapshot_bytes: u64,
}

impl Config {
    /// Returns the default options for node `me`.
    #[must_use]
    pub fn new(me: NodeId) -> Self {
        Self { me, snapshot_bytes: 64 << 20 }
    }
}

/// An I/O-free replica of a state machine over the consensus core `C`.
pub struct Replica<C> {
    config: Config,
    consensus: C,
    /// The members for clients, or `None` until this replica has a membership.
    members: Option<Members>,
    /// The state machine, with its scheduler.
    application: Box<dyn Application>,
    /// The next index that the consensus core outputs.
    delivered: Slot,
    /// The entries from `applied` to `delivered`. Empty, unless the state machine is slow.
    backlog: Backlog,
    /// The next index to apply.
    applied: Slot,
    applied_hash: u64,
    applied_entries: u64,
    applied_commands: u64,
    snapshots: SnapshotState,
    downloader: Downloader,
    comparison: Comparison,
    /// Requests forwarded to the leader that have no reply yet.
    forwarded: BTreeMap<CallId, Forwarded>,
    forwarded_bytes: usize,
    /// The time at which to stop waiting for the replies of former leaders.
    forwards_deadline: Option<Time>,
    read_queue: ReadQueue,
    local_reads: LocalReads,
    space: SpaceState,
    clock: GroupClock,
    /// The group's Unix time at [`Time::ZERO`], while it has a time.
    group_epoch: Option<Duration>,
    disk: DiskHealth,
    /// Whether the state lacks a committed command, or has diverged. The replica then ignores all inputs.
    has_wrong_state: bool,
    /// Whether this replica was the leader at the end of the last step.
    was_leader: bool,
    /// The leader in the latest [`Output::Leader`].
    reported_leader: Option<NodeId>,
    has_subscriber: bool,
    throttle: Throttle,
    /// The latest leader that this replica has known. It stays while there is no leader.
    latest_leader: Option<NodeId>,
    /// How often `latest_leader` has changed.
    leader_changes: u64,
    /// The output of the scheduler's latest step. The buffer is reused.
    actions: Vec<Action>,
    scheduled: scheduling::Scheduled,
}

impl<C: Consensus> Replica<C> {
    /// Handles a command or query. A follower forwards it to the leader, unless it comes from a
    /// peer and so was forwarded already. Only a request with a `caller` has yet to be validated.
    fn on_client_request(
        &mut self,
        now: Time,
        responder: Responder,
        caller: Option<Caller>,
        mut request: ClientRequest,
        fx: &mut Effects<Self>,
    ) {
        if let (Some(known), Some(members)) = (request.membership.take(), &self.members)
            && members.is_newer_than(known)
        {
            fx.reply_immediately(responder, members.clone());
            return;
        }

        // Waiting queries do not count against a command, which has its own share of the time.
        let is_busy =
            if request.is_command { self.is_behind(now) } else { self.is_overloaded(now) };
        let is_member = self.is_member();
        let admission = (self.is_leader() && !is_busy).then_some(&mut self.space.admission);
        let reception = Reception { caller, is_member, admission };

        // The scheduler releases an admitted request to `propose` or `read`.
        let Err((responder, reason)) =
            self.application.receive(responder, &request, reception, &mut self.actions)
        else {
            self.run_actions(fx);
            return;
        };
        match reason {
            NotAdmitted::Invalid(invalid) => fx.reply_immediately(responder, invalid),
            NotAdmitted::OverBudget(error) => fx.reply_immediately(responder, error),
            NotAdmitted::Cached(response) => self.reply_cached(responder, response, fx),
            // This error makes the client try another replica.
            NotAdmitted::NeedsNoLeader if is_busy => {
                fx.reply_immediately(responder, RequestError::NotLeader(None));
            }
            NotAdmitted::NeedsNoLeader => self.on_read_ready(now, responder, request.bytes, fx),
            NotAdmitted::NeedsLeader if self.is_leader() => {
                fx.reply_immediately(responder, RequestError::Busy);
            }
            NotAdmitted::NeedsLeader => self.forward_or_redirect(responder, request, fx),
        }
    }

    /// Forwards a request to the leader if possible, and otherwise tells the client to go elsewhere.
    fn forward_or_redirect(
        &mut self,
        responder: Responder,
        request: ClientRequest,
        fx: &mut Effects<Self>,
    ) {
        match self.consensus.leader() {
            Some(leader) if leader != self.config.me && responder.peer().is_none() => {
                // A forwarded command that gets no reply has an unknown outcome. The last replica of a
                // group still knows its dead leader, and would make the outcome of every command unknown.
                if request.is_command && self.consensus.reachable_leader().is_none() {
                    fx.reply_immediately(responder, RequestError::NotLeader(None));
                    return;
                }
                self.forward(leader, responder, request, fx);
            }
            leader => {
                let hint = leader.filter(|leader| *leader != self.config.me);
                fx.reply_immediately(responder, RequestError::NotLeader(hint));
            }
        }
    }

    fn propose(&mut self, now: Time, command: Bytes, responder: Responder, fx: &mut Effects<Self>) {
        if command.len() > MAX_COMMAND_BYTES {
            fx.reply_immediately(responder, RequestError::TooLarge);
            return;
        }
        self.space.proposed_bytes += command.len();
        self.with_consensus(now, fx, |core, fx| core.propose(now, command, responder, fx));
    }

    fn read(&mut self, now: Time, query: Bytes, responder: Responder, fx: &mut Effects<Self>) {
        self.with_consensus(now, fx, |core, fx| core.read(now, query, responder, fx));
    }

    fn step_consensus(&mut self, now: Time, input: Input<C>, fx: &mut Effects<Self>) {
        self.with_consensus(now, fx, |core, fx| core.step(now, input, fx));
    }

    /// Calls the consensus core and handles its outputs.
    fn with_consensus(
        &mut self,
        now: Time,
        fx: &mut Effects<Self>,
        call: impl FnOnce(&mut C, &mut Effects<C>),
    ) {
        let map = MessageMap {
            request: Request::Consensus,
            reply: Reply::Consensus,
            record: |record| record,
            output: |_| unreachable!("a consensus core must use `output_immediately`"),
        };

        for output in fx.nest(map, |fx| call(&mut self.consensus, fx)) {
            if !self.has_wrong_state
                && let Ok(output) = output.try_into()
            {
                self.on_output(now, output, fx);
            }
        }
    }

    fn on_output(&mut self, now: Time, output: consensus::Output, fx: &mut Effects<Self>) {
        match output {
            consensus::Output::Committed { index, commands, responders } => {
                self.on_committed(now, index, commands, responders, fx);
            }
            consensus::Output::ReadReady { responder, query } => {
                // A replica's request for a read index is confirmed like a query, but has no query.
                if self.local_reads.end_confirmation(&responder) {
                    fx.reply_immediately(responder, ReadIndex(self.delivered));
                } else {
                    self.on_read_ready(now, responder, query, fx);
                }
            }
            consensus::Output::Failed { responder, error } => {
                self.space.proposed_bytes = 0;
                self.local_reads.end_confirmation(&responder);
                fx.reply_immediately(responder, error);
            }
            consensus::Output::NeedSnapshot { from, upto } => {
                self.on_need_snapshot(now, from, upto, fx);
            }
            consensus::Output::Changed { responder, membership } => {
                fx.reply(responder, membership.into());
            }
            consensus::Output::Membership { membership, addresses } => {
                self.members = Some(Members::new(&membership, &addresses));
                self.release_holds(|peer, _| membership.member(peer).is_none(), now, fx);
                fx.output_immediately(Output::Notice(Level::INFO, format!("has {membership}")));
                fx.output_immediately(Output::Membership { membership, addresses });
            }
            consensus::Output::Stopped(reason) => self.stop(reason, fx),
            consensus::Output::Notice(level, text) => self.notice(now, level, text, fx),
        }
    }

    /// Outputs a line for the operator's log, unless that line has appeared too often.
    fn notice(&mut self, now: Time, level: Level, text: String, fx: &mut Effects<Self>) {
        if let Some(line) = self.throttle.admit(now, text) {
            fx.output_immediately(Output::Notice(level, line));
        }
    }

    /// Applies the next committed command, and replies if its client has sent it to this replica.
    fn apply(&mut self, fx: &mut Effects<Self>) {
        let index = self.applied;
        let entry = &mut self.backlog.entries[0];

        // An entry that consensus needs for itself has no commands.
        if let Some(command) = entry.commands.get(entry.next_command) {
            // `applied_hash` belongs to the index `applied`, so it changes only at the end of the entry.
            let hash = entry.hash.get_or_insert(self.applied_hash);
            *hash = fingerprint(*hash, command);

            let responder = entry.responders.next();
            let out = &mut self.actions;
            let result = self.application.apply(responder, command, hash, self.has_subscriber, out);
            let Ok(for_subscriber) = result else {
                // A newer program applies the command, so skipping it would let the replicas diverge.
                self.stop(Stop::Undecodable(index), fx);
                return;
            };
            if let Some(response) = for_subscriber {
                let command = command.clone();
                fx.output_immediately(Output::Executed { index, command, response });
            }
            entry.next_command += 1;
            self.backlog.commands -= 1;

            // The reply to the client is among the scheduler's actions.
            self.run_actions(fx);
        }

        let is_complete = |entry: &mut Entry| entry.next_command == entry.commands.len();
        if let Some(entry) = self.backlog.entries.pop_front_if(is_complete) {
            self.on_entry_applied(entry, fx);
        }
    }

    /// Moves on to the next index, and starts the work that needs the state at the end of an entry.
    fn on_entry_applied(&mut self, entry: Entry, fx: &mut Effects<Self>) {
        let index = self.applied;
        let Entry { commands, hash, bytes, .. } = entry;
        let apply_time = self.backlog.take_apply_time();
        self.backlog.bytes -= bytes;
        self.applied = index.next();
        self.applied_hash = hash.unwrap_or(self.applied_hash);
        self.applied_entries += 1;
        self.applied_commands += commands.len() as u64;

        self.application.on_entry_applied(&mut self.actions);
        fx.output_immediately(Output::Applied { index, commands, applied_hash: self.applied_hash });

        self.record_hashes();
        self.cancel_obsolete_download(fx);
        self.maybe_snapshot(bytes as u64, apply_time, fx);
        self.start_digest(fx);
    }

    fn stop(&mut self, reason: Stop, fx: &mut Effects<Self>) {
        self.has_wrong_state = matches!(reason, Stop::Undecodable(_) | Stop::Diverged(_));
        fx.output_immediately(Output::Stopped(reason));
    }
}

impl<C: Consensus> Replica<C> {
    /// Creates a replica. `consensus` must have been recovered with the index `restored.applied`.
    pub fn new<M: Metered>(config: Config, consensus: C, restored: Restored<M>) -> Self {
        Self::with_application(config, consensus, restored.map(TypedApplication::boxed))
    }

    /// Returns the state machine, or `None` while an entry is partly applied or a downloaded snapshot is
    /// being decoded.
    ///
    /// # Panics
    ///
    /// If the replica was created with another state machine than an `M`.
    #[must_use]
    pub fn machine<M: StateMachine>(&self) -> Option<&M> {
        if self.backlog.is_within_entry() {
            return None;
        }
        let machine = self.application.machine()?;
        Some(machine.downcast_ref().expect("the replica runs a state machine of this type"))
    }

    pub(crate) fn with_application(
        config: Config,
        consensus: C,
        restored: Restored<Box<dyn Application>>,
    ) -> Self {
        let Restored { machine: application, applied, applied_hash, size } = restored;
        let consensus::Status { floor, committed, .. } = consensus.status();
        Self {
            config,
            members: None,
            consensus,
            application,
            delivered: applied,
            backlog: Backlog::new(committed),
            applied,
            applied_hash,
            applied_entries: 0,
            applied_commands: 0,
            snapshots: SnapshotState::new(applied, size, floor),
            downloader: Downloader::default(),
            comparison: Comparison::new(applied_hash),
            forwarded: BTreeMap::new(),
            forwarded_bytes: 0,
            forwards_deadline: None,
            read_queue: ReadQueue::default(),
            local_reads: LocalReads::default(),
            space: SpaceState::default(),
            clock: GroupClock::default(),
            group_epoch: None,
            disk: DiskHealth::Fast,
            has_wrong_state: false,
            was_leader: false,
            reported_leader: None,
            has_subscriber: false,
            throttle: Throttle::default(),
            latest_leader: None,
            leader_changes: 0,
            actions: Vec::new(),
            scheduled: scheduling::Scheduled::default(),
        }
    }

    /// Lets the replica pause a slow state machine, to send heartbeats. Without a stopwatch, it pauses
    /// only after large results.
    #[must_use]
    pub fn with_stopwatch(mut self, stopwatch: impl Stopwatch + 'static) -> Self {
        self.backlog.stopwatch = Some(Box::new(stopwatch));
        self
    }

    /// Returns the next index that the consensus core outputs.
    #[must_use]
    pub fn delivered(&self) -> Slot {
        self.delivered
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

    fn on_request(
        &mut self,
        now: Time,
        responder: Responder,
        request: Request<C::Request>,
        fx: &mut Effects<Self>,
    ) {
        match request {
            Request::Consensus(request) => {
                self.step_consensus(now, Input::Request { responder, request }, fx);
            }
            Request::Client(request) => self.on_client_request(now, responder, None, request, fx),
            Request::Unvalidated(caller, request) => {
                self.on_client_request(now, responder, Some(caller), request, fx);
            }
            Request::LocalRead(query, consistency) => {
                self.on_local_read(now, responder, query, consistency, fx);
            }
            Request::GetReadIndex(_) => self.on_get_read_index(now, responder, fx),
            Request::ChangeMembership { expected, change } => {
                self.change_membership(now, responder, expected, change, fx);
            }
            Request::Chunk(request) => self.on_chunk_request(responder, request, fx),
            Request::SnapshotDamaged(upto) => {
                self.on_snapshot_damaged(now, upto, fx);
                self.on_snapshot_request(responder, upto, fx);
            }
            Request::Snapshot { covering } => self.on_snapshot_request(responder, covering, fx),
            Request::Status => {
                let status = NodeStatus { replica: self.status(), ..NodeStatus::default() };
                fx.reply_immediately(responder, Box::new(status));
            }
            Request::Members => match self.members.clone() {
                Some(members) => fx.reply_immediately(responder, members),
                None => fx.reply_immediately(responder, RequestError::NotLeader(None)),
            },
            Request::Digest => self.on_digest_request(responder, fx),
            Request::AskForSpace(bytes) => self.on_ask_for_space(responder, bytes, fx),
            other => {
                self.on_request_without_result(now, responder.peer(), other, fx);
                fx.reply_immediately(responder, ClientReply::local(Bytes::new()));
            }
        }
    }

    /// Handles a request whose reply is empty. `peer` is `None` for a client or this process.
    fn on_request_without_result(
        &mut self,
        now: Time,
        peer: Option<NodeId>,
        request: Request<C::Request>,
        fx: &mut Effects<Self>,
    ) {
        match (request, peer) {
            (Request::Headroom { disk, memory }, _) => self.on_headroom(now, disk, memory, fx),
            (Request::WallClock(unix), _) => self.on_clock(now, self.config.me, unix, fx),
            (Request::SendHashes, _) => self.send_hashes(fx),
            (Request::TransferLeadership(to), _) => self.consensus.transfer_leadership(now, to),
            (Request::Resign, _) => self.consensus.resign(now),
            (Request::JobDone(result), _) => self.on_job_done(now, result, fx),
            (Request::Subscribe, _) => self.has_subscriber = true,
            (Request::PeerHeadroom(headroom), Some(peer)) => self.on_peer_headroom(peer, headroom),
            (Request::PeerClock(reading), Some(peer)) => self.on_clock(now, peer, reading.0, fx),
            (Request::PeerHashes(hashes), Some(peer)) => self.on_peer_hashes(peer, &hashes, fx),
            // A client has sent what only a peer can report.
            _ => {}
        }
    }

    /// Passes a peer's reply to the part of the replica that has made the call.
    fn on_reply(
        &mut self,
        now: Time,
        peer_reply: protocol::PeerReply<Reply<C::Reply>>,
        fx: &mut Effects<Self>,
    ) {
        let (sender, reply) = peer_reply.split();
        let call = sender.call();

        if let Some(forwarded) = self.take_forwarded(call) {
            Self::relay_reply(forwarded.responder, sender.from(), reply, fx);
            return;
        }
        if self.local_reads.is_asking(call) {
            let index = if let Reply::ReadIndex(index) = reply { Some(index) } else { None };
            self.on_read_index(now, index, fx);
            return;
        }

        match reply {
            Reply::Consensus(reply) => {
                self.step_consensus(now, Input::Reply(sender.map(|()| reply)), fx);
            }
            Reply::Chunk(chunk) => self.on_chunk(now, call, chunk, fx),
            Reply::Status(status) => {
                self.on_peer_applied(now, sender.from(), status.replica.applied, fx);
            }
            // The peer is busy but still has the snapshot, so the download only pauses.
            Reply::Error(_) => {
                self.downloader.on_call_failed(call);
            }
            // A late or duplicate reply to a forwarded request that is already complete.
            _ => {}
        }
    }

    /// Reports a call without a reply to the part of the replica that has made the call.
    fn on_call_failed(&mut self, now: Time, to: NodeId, call: CallId, fx: &mut Effects<Self>) {
        if let Some(Forwarded { responder, query, .. }) = self.take_forwarded(call) {
            // The leader may have applied a command. A query is always safe to retry.
            let error = if query.is_none() {
                RequestError::OutcomeUnknown
            } else {
                RequestError::NotLeader(None)
            };
            fx.reply_immediately(responder, error);
        } else if self.local_reads.is_asking(call) {
            self.on_read_index(now, None, fx);
        } else if !self.downloader.on_call_failed(call) {
            self.step_consensus(now, Input::CallFailed { to, call }, fx);
        }
    }

    /// Does the work whose deadline has passed.
    fn on_wake(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.snapshots.paused_until.take_if(|until| *until <= now);
        self.ask_holders(now, fx);

        if self.forwards_deadline.take_if(|deadline| *deadline <= now).is_some() {
            self.abandon_old_forwards(now, fx);
        }

        // Release requests first, so that they join the batch that this wake-up proposes.
        self.run_scheduled(now, fx);
        self.step_consensus(now, Input::Wake, fx);

        self.backlog.paused_until.take_if(|until| *until <= now);
        self.run_backlog(now, fx);
    }
}

impl<C: Consensus> Core for Replica<C> {
    type Request = Request<C::Request>;
    type Reply = Reply<C::Reply>;
    type Record = C::Record;
    type Output = Output;

    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        if self.has_wrong_state {
            return;
        }

        self.backlog.on_step(now);
        self.consensus.set_behind(self.is_behind(now) || self.backlog.is_long());
        self.wake_scheduler(now, fx);

        let is_wake = matches!(input, Input::Wake);
        match input {
            Input::Request { responder, request } => self.on_request(now, responder, request, fx),
            Input::Reply(peer_reply) => self.on_reply(now, peer_reply, fx),
            Input::CallFailed { to, call } => self.on_call_failed(now, to, call, fx),
            Input::DiskHealth(health) => {
                self.disk = health;
                self.step_consensus(now, Input::DiskHealth(health), fx);
            }
            Input::Wake => self.on_wake(now, fx),
        }

        // Any input may have brought a local read, or have made the scheduler release requests.
        self.ask_for_read_index(fx);
        if is_wake {
            self.defer_scheduled(now, fx);
        } else {
            self.run_scheduled(now, fx);
        }
    }

    fn deadline(&self) -> Option<Time> {
        if self.has_wrong_state {
            return None;
        }

        let deadlines = [
            self.consensus.deadline(),
            self.backlog.paused_until,
            self.application.deadline(),
            self.scheduled.deadline,
            self.forwards_deadline,
            self.snapshots.paused_until,
            self.snapshots.ask_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }
}
