//! [`RawNode`]: the Paxos core behind an interface of messages, commands and events.
//!
//! Use it instead of a [`Node`](crate::Node) to write the log on another thread, or to supply the clock.

// This file has the public methods and the order of work in a turn. Each submodule adds one thing
// that the core leaves to its driver.

#![deny(clippy::disallowed_methods)]

mod calls;
mod delivery;
mod download;
mod holds;
mod log;
mod requests;
mod upload;

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    hash::{BuildHasher, RandomState},
    io::Read,
};

use bytes::Bytes;
use protocol::{NodeId, Rng, SyncMonitor, Time};
use tracing::Level;

pub use log::{DiskDone, DiskJob};
#[cfg(feature = "testing")]
pub(crate) use {delivery::slot_of as slot_of_index, log::core_record};

use crate::{
    Applied, Config, ConfigError, Error, Event, MembershipChange, Message, Mode, NodeStatus, Slot,
    StoredRecord,
    agreement::{GroupIdentity, MAX_ADDRESS_BYTES},
    core::{LocalRequest, Output, Paxos, PeerRequest, Reply, Request},
    founding::Refusal,
    library::message::{Body, UniqueId},
    notice::{self, Throttle},
};
use calls::Calls;
use delivery::{Delivery, slot_of};
use download::Download;
use holds::Holds;
use log::Log;
use requests::Requests;
use upload::Upload;

/// The most characters of a program's error that a node logs, or sends to a peer.
const MAX_REASON_CHARS: usize = 300;

/// Work that a [`RawNode`] gives to its program.
#[derive(Debug)]
pub enum Work<C> {
    /// Handle this event.
    Event(Event<C>),
    /// Run this job on any thread, and pass its result to [`RawNode::disk_done`].
    Disk(DiskJob),
}

/// A [`Node`](crate::Node) that neither waits for its storage nor reads a clock, for programs that
/// write the log on another thread, and for simulations.
///
/// Writes come out as [`DiskJob`]s, one at a time. The next job holds all records made in the
/// meantime, so a slow disk gets larger writes. Votes wait for their job, while heartbeats go on. A
/// leader whose job hangs is replaced.
///
/// With [`Config::seed`], the same calls always give the same results.
///
/// ```
/// use paxos::raw_node::{RawNode, Work};
/// use paxos::{Applied, Config, Event, MemoryStorage, NodeId, Storage, Time};
///
/// let mut storage = MemoryStorage::default();
/// let config = Config::new(NodeId(1), [NodeId(1)]);
/// let mut node = RawNode::open(config, storage.load()?, Applied::NOTHING)?;
/// node.propose("hello", ());
/// let mut commands = Vec::new();
/// while let Some(action) = node.poll(Time::ZERO)? {
///     match action {
///         Work::Disk(job) => node.disk_done(job.run(&mut storage)?),
///         Work::Event(Event::Committed { command, .. }) => commands.push(command),
///         Work::Event(_) => {}
///     }
/// }
/// assert_eq!(commands, ["hello"]);
/// # Ok::<(), paxos::Error>(())
/// ```
pub struct RawNode<C> {
    paxos: protocol::DurableCore<Paxos>,
    log: Log,
    sync_monitor: SyncMonitor,
    /// Whether the core has had its first input, which waits until the log is open.
    is_started: bool,
    /// The latest address of each node that this one has heard of since its start.
    addresses: BTreeMap<NodeId, String>,
    calls: Calls,
    requests: Requests<C>,
    delivery: Delivery,
    download: Download,
    uploads: BTreeMap<NodeId, Upload>,
    holds: Holds,
    /// The group of the state with which the program has started, unless that is the initial state.
    state_group: Option<GroupIdentity>,
    inbox: VecDeque<Message>,
    /// Requests to the core whose replies are not needed.
    submitted: VecDeque<LocalRequest>,
    outbox: VecDeque<Message>,
    /// The events that need not wait for earlier commands.
    events: VecDeque<Event<C>>,
    are_events_paused: bool,
    reported_leader: Option<NodeId>,
    throttle: Throttle,
    /// The time of the latest `poll`.
    now: Time,
    /// The time of the first `poll` of this turn. Timers that expire later wait for the next turn:
    /// the replies that would stop them may be in the program's queue, and a turn has to end.
    turn_start: Option<Time>,
    activity: Activity,
    last_seq: u64,
    failure: Option<Error>,
}

/// What the next `poll` has to do.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Activity {
    /// The program has made a call that `poll` has not seen.
    HasInput,
    /// The core has had all input, and events may be left.
    HasEvents,
    /// `poll` has returned `None`, and only a timer can bring more work.
    Idle,
}

impl<C> RawNode<C> {
    /// Like [`Node::open`](crate::Node::open), with the result of
    /// [`Storage::load`](crate::Storage::load). No job of an earlier node may still be running.
    ///
    /// # Errors
    ///
    /// If `config` is invalid, or the records are damaged or do not fit `config` or `applied`.
    pub fn open(
        config: Config,
        records: Vec<StoredRecord>,
        applied: Applied,
    ) -> Result<Self, Error> {
        config.validate()?;
        let state_group = (applied.index > 0).then_some(applied.group);
        let applied = applied.index;
        let me = config.me;
        let seed = config.seed.unwrap_or_else(|| RandomState::new().hash_one(()));
        let mut rng = Rng::new(seed).fork(me.0.into());
        let (log, records) = Log::recover(rng.next_u64(), records)?;

        // A node may get its first commands from its peers before its first membership is durable.
        let could_be_new_member = !records.is_empty() && config.members.len() != 1;
        let slot = if records.is_empty() { Slot(0) } else { slot_of(applied) };
        let core = match Paxos::recover(config, rng.next_u64(), slot, records) {
            Err(ConfigError::LogTruncated { .. }) => return Err(Error::StateTooOld),
            Err(ConfigError::WrongLog) => return Err(Error::WrongStorage),
            result => result?,
        };

        // The initial state is known by its origin, and any later one by its group. A node that has no
        // membership yet checks them when it gets one.
        if let Some(membership) = core.membership() {
            check_group(state_group, membership.group)?;
            let has_initial_state = applied == 0 && core.config.mode == Mode::Append;
            if has_initial_state && core.config.origin != core.origin() {
                return Err(Error::OtherOrigin);
            }
        }

        // A state with commands that this log cannot have delivered shows that the log was lost.
        // Only a member gets commands, and the only voter votes for each of them.
        let could_be_member = core.membership().is_some() || could_be_new_member;
        let could_have_applied = could_be_member
            && (!core.is_only_voter()
                || core.acceptor().vote(slot).is_some()
                || slot <= core.chosen_log().committed());
        let has_lost_log = applied > 0 && !could_have_applied;

        let addresses = core.config.addresses.clone();
        let mut node = Self {
            paxos: protocol::DurableCore::new(me, core, log.durable),
            log,
            sync_monitor: SyncMonitor::default(),
            is_started: false,
            addresses,
            calls: Calls::default(),
            requests: Requests::new(),
            delivery: Delivery::new(applied),
            download: Download::default(),
            uploads: BTreeMap::new(),
            holds: Holds::default(),
            state_group,
            inbox: VecDeque::new(),
            submitted: VecDeque::new(),
            outbox: VecDeque::new(),
            events: VecDeque::new(),
            are_events_paused: false,
            reported_leader: None,
            throttle: Throttle::default(),
            now: Time::ZERO,
            turn_start: None,
            activity: Activity::HasInput,
            last_seq: 0,
            failure: None,
        };
        if has_lost_log {
            node.fail(Error::StorageLost);
        }
        node.save_mark();
        Ok(node)
    }

    /// See [`Node::receive`](crate::Node::receive).
    pub fn receive(&mut self, message: Message) {
        self.start_turn();
        self.inbox.push_back(message);
    }

    /// See [`Node::report_unreachable`](crate::Node::report_unreachable).
    pub fn report_unreachable(&mut self, peer: NodeId) {
        self.start_turn();
        self.calls.unreachable.insert(peer);
    }

    /// See [`Node::propose`](crate::Node::propose).
    pub fn propose(&mut self, command: impl Into<Vec<u8>>, client: C) {
        // The log may keep this buffer, so free its spare capacity.
        self.add_request(LocalRequest::Propose(command.into().into_boxed_slice().into()), client);
    }

    /// See [`Node::read`](crate::Node::read).
    pub fn read(&mut self, client: C) {
        self.add_request(LocalRequest::ReadIndex(Bytes::new()), client);
    }

    /// See [`Node::change_membership`](crate::Node::change_membership).
    pub fn change_membership(&mut self, expected: u64, change: MembershipChange, client: C) {
        self.add_request(LocalRequest::ChangeMembership { expected, change }, client);
    }

    /// See [`Node::force_membership`](crate::Node::force_membership).
    #[must_use]
    pub fn force_membership(&mut self) -> bool {
        let core = self.core();
        let applied = self.delivery.applied;
        // Another batch in the slot of `applied` would reuse the indexes of applied commands.
        let slot = slot_of(applied);
        let has_slot =
            core.acceptor().vote(slot).is_some() || core.chosen_log().value(slot).is_some();
        if !core.can_force() || (applied > 0 && !has_slot) {
            return false;
        }

        self.submit(LocalRequest::ForceMembership);
        true
    }

    /// See [`Node::address`](crate::Node::address).
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<&str> {
        self.addresses.get(&node).map(String::as_str).filter(|address| !address.is_empty())
    }

    /// See [`Node::resign`](crate::Node::resign).
    pub fn resign(&mut self) {
        self.submit(LocalRequest::Resign);
    }

    /// See [`Node::transfer_leadership`](crate::Node::transfer_leadership).
    pub fn transfer_leadership(&mut self, to: NodeId) {
        self.submit(LocalRequest::Transfer(to));
    }

    /// Like [`Node::poll`](crate::Node::poll), but returns each write as a job.
    ///
    /// `now` is the time of a monotonic clock with any origin. Read that clock after passing in the
    /// input. With [`Config::leader_lease`], an earlier reading can cause stale reads, and so can a
    /// clock that stops while the machine is suspended: use `CLOCK_BOOTTIME`, not `Instant`.
    ///
    /// # Errors
    ///
    /// If the group refuses this node or has removed it. All later calls fail too.
    pub fn poll(&mut self, now: Time) -> Result<Option<Work<C>>, Error> {
        self.now = now;
        let turn_start = *self.turn_start.get_or_insert(now);

        // Between two commands of a batch, the core has nothing to do unless there is input.
        let is_within_batch = self.activity == Activity::HasEvents && self.delivery.has_commands();
        if self.failure.is_none() && !is_within_batch {
            self.handle_input(now);
            self.run_core(now, turn_start);
        }
        self.activity = Activity::HasEvents;
        if let Some(error) = &self.failure {
            return Err(error.duplicate());
        }

        let action = match self.next_event(turn_start) {
            Some(event) => Some(Work::Event(event)),
            None => self.log.next_job().map(Work::Disk),
        };
        if action.is_none() {
            self.activity = Activity::Idle;
            self.turn_start = None;
        }
        Ok(action)
    }

    /// Returns the latest time at which to call [`poll`](Self::poll). The result is [`Time::ZERO`]
    /// while actions may be left.
    #[must_use]
    pub fn deadline(&self) -> Time {
        if self.activity != Activity::Idle {
            return Time::ZERO;
        }

        let core_deadline = if self.is_started { self.paxos.deadline() } else { None };
        // A request that times out becomes an event, so its timer waits while events are paused.
        let request_deadline = if self.are_events_paused { None } else { self.requests.deadline() };
        let timers = [
            core_deadline,
            self.sync_monitor.deadline(),
            self.calls.deadline(),
            request_deadline,
            self.download.deadline(),
            self.holds.deadline(),
            self.uploads.values().map(Upload::deadline).min(),
        ];
        timers.into_iter().flatten().min().unwrap_or(Time(u64::MAX))
    }

    /// Reports that the job from [`Work::Disk`] has finished.
    ///
    /// # Panics
    ///
    /// If the job came from another `RawNode`, which includes this member before a restart.
    pub fn disk_done(&mut self, done: DiskDone) {
        self.activity = Activity::HasInput;
        self.log.finish_job(done);
    }

    /// See [`Node::compact`](crate::Node::compact).
    ///
    /// # Panics
    ///
    /// If `index` is beyond the last command that the program has received.
    pub fn compact(&mut self, index: u64) {
        self.activity = Activity::HasInput;
        self.delivery.allow_compaction(index);
    }

    /// See [`Node::send_snapshot`](crate::Node::send_snapshot). `poll` reads `data`, so a reader
    /// that must not delay the node should return `WouldBlock`.
    pub fn send_snapshot(&mut self, to: NodeId, index: u64, data: impl Read + Send + 'static) {
        self.activity = Activity::HasInput;
        self.start_upload(to, index, Box::new(data));
    }

    /// See [`Node::snapshot_installed`](crate::Node::snapshot_installed).
    ///
    /// # Panics
    ///
    /// If `index` is not that of the snapshot whose last chunk has just come.
    pub fn snapshot_installed(&mut self, index: u64) {
        assert!(
            self.download.installing.take() == Some(index),
            "`snapshot_installed({index})` needs the last chunk of a snapshot with that index"
        );
        self.finish_download(index);
    }

    /// See [`Node::refuse_snapshot`](crate::Node::refuse_snapshot).
    ///
    /// # Panics
    ///
    /// Unless the last chunk of a snapshot has just come.
    pub fn refuse_snapshot(&mut self, reason: impl fmt::Display) {
        assert!(
            self.download.installing.take().is_some(),
            "`refuse_snapshot` needs the last chunk of a snapshot"
        );
        self.reject_download(&reason.to_string());
    }

    /// See [`Node::set_behind`](crate::Node::set_behind).
    pub fn set_behind(&mut self, is_behind: bool) {
        self.paxos.core_mut().set_behind(is_behind);
    }

    /// See [`Node::leader`](crate::Node::leader).
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.core().reachable_leader()
    }

    /// Returns a summary of the node's state for monitoring.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        NodeStatus {
            consensus: self.core().status(),
            applied: self.delivery.applied,
            log_bytes: self.log.bytes,
        }
    }

    pub(crate) fn core(&self) -> &Paxos {
        self.paxos.core()
    }

    /// Sets whether `poll` returns no event except `Send`, and keeps the others.
    #[cfg(any(feature = "net", feature = "testing"))]
    pub(crate) fn pause_events(&mut self, are_paused: bool) {
        self.are_events_paused = are_paused;
    }

    /// Queues a request to the core for the next `poll`. Its reply is dropped.
    pub(crate) fn submit(&mut self, request: LocalRequest) {
        self.activity = Activity::HasInput;
        self.submitted.push_back(request);
    }

    /// Stops the node: `poll` returns only `error` from now on.
    pub(crate) fn fail(&mut self, error: Error) {
        if self.failure.is_none() {
            let level = if matches!(error, Error::Removed) { Level::INFO } else { Level::ERROR };
            self.notice(level, format!("has stopped: {error}"));
            self.failure = Some(error);
        }
    }

    /// Logs a sentence about this node, unless that sentence has appeared too often.
    fn notice(&mut self, level: Level, sentence: String) {
        let Some(line) = self.throttle.admit(self.now, sentence) else { return };
        let me = self.config().me;
        match level {
            Level::ERROR => tracing::error!(target: "paxos", "{me} {line}"),
            Level::WARN => tracing::warn!(target: "paxos", "{me} {line}"),
            _ => tracing::info!(target: "paxos", "{me} {line}"),
        }
    }

    fn config(&self) -> &Config {
        &self.core().config
    }

    /// Begins a new turn, whose time is that of the next `poll`.
    fn start_turn(&mut self) {
        self.activity = Activity::HasInput;
        self.turn_start = None;
    }

    fn next_id(&mut self) -> UniqueId {
        self.last_seq += 1;
        UniqueId { incarnation: self.log.incarnation(), seq: self.last_seq }
    }

    fn send(&mut self, to: NodeId, body: Body) {
        let is_probe = matches!(body, Body::Request(_, Request::Peer(_, PeerRequest::Probe(_))));
        let mut message = Message::new(self.config().me, to, self.group(), body);
        if is_probe {
            message.reply_to = self.address(message.from()).map(str::to_owned);
        }
        self.outbox.push_back(message);
    }

    fn group(&self) -> Option<GroupIdentity> {
        self.core().membership().map(|membership| membership.group)
    }

    /// Passes finished writes and the peers' messages to the core.
    fn handle_input(&mut self, now: Time) {
        if self.log.durable > self.paxos.durable_lsn() {
            self.paxos.on_durable(now, self.log.durable);
        }
        if !self.is_started && self.log.is_open() {
            self.is_started = true;
            self.paxos.wake(now);
        }

        while let Some(message) = self.inbox.pop_front() {
            self.on_message(now, message);
        }
        self.start_request_timers(now);
    }

    fn on_message(&mut self, now: Time, message: Message) {
        let from = message.from();
        let me = self.config().me;
        if message.to() != me || from == me || !self.is_started {
            return;
        }

        if let Some(address) = message.reply_to
            && address.len() <= MAX_ADDRESS_BYTES
            && message.group == self.group()
        {
            self.addresses.entry(from).or_insert(address);
        }

        match *message.body {
            Body::Request(call, request) => self.on_peer_request(now, from, call, request),
            Body::Reply(call, reply) => self.on_peer_reply(now, from, call, reply),
            // The core checks the group of a call, but never sees the transfer of a snapshot.
            Body::Snapshot(transfer) => {
                if message.group.is_some() && message.group == self.group() {
                    self.on_transfer(now, from, transfer);
                }
            }
        }
    }

    /// Passes local requests to the core and runs the timers, until nothing more is due.
    fn run_core(&mut self, now: Time, turn_start: Time) {
        if !self.is_started {
            return;
        }

        self.tick_calls(now, turn_start);
        // A failed upload ends its hold, after which the loop may compact.
        self.tick_uploads(now, turn_start);
        self.tick_holds(now, turn_start);
        loop {
            self.submit_requests(now);
            self.submit_compaction();
            self.collect_effects(now);

            let saved = self.paxos.saved_lsn();
            let durable = self.paxos.durable_lsn();
            if let Some(request) = self.submitted.pop_front() {
                let unused_id = self.next_id().seq;
                self.paxos.on_request(now, unused_id, None, request.into());
            } else if let Some(health) = self.sync_monitor.update(turn_start, saved, durable) {
                self.paxos.on_disk_health(now, health);
            } else if self.paxos.deadline().is_some_and(|deadline| deadline <= turn_start) {
                self.paxos.wake(now);
            } else {
                break;
            }
        }

        self.tick_download(now, turn_start);
    }

    /// Moves the core's records to the log, and its actions to the queues of messages and events.
    fn collect_effects(&mut self, now: Time) {
        self.save_core_records();
        while let Some(action) = self.paxos.next_action() {
            match action {
                protocol::Action::Send { to, call, request } => self.call(now, to, call, request),
                protocol::Action::Reply { reply: Reply::Ack, .. } => {}
                protocol::Action::Reply { request_id, reply } => self.reply(request_id, reply),
                protocol::Action::Output(output) => self.on_output(output),
                protocol::Action::TruncateLog(first_needed) => self.truncate_log(first_needed),
            }
        }
    }

    fn on_output(&mut self, output: Output) {
        if let Some((level, sentence)) = notice::describe(&output) {
            self.notice(level, sentence);
        }

        match output {
            Output::Decided { .. } if self.config().mode == Mode::Explicit => {}
            Output::Decided { .. } | Output::ReadReady { .. } => self.delivery.push(output),
            Output::Failed { responder, error } => {
                if let Some(client) = self.take_client(&responder) {
                    self.events.push_back(Event::Failed { client, error });
                }
            }
            Output::NeedSnapshot { from, .. } => self.on_snapshot_needed(from),
            Output::Membership { membership, addresses } => {
                if let Err(error) = check_group(self.state_group, membership.group) {
                    self.fail(error);
                }
                self.notice(Level::INFO, format!("has {membership}"));
                self.addresses.extend(addresses);
                self.holds.retention.release(|peer, _| membership.member(peer).is_none());
                self.events.push_back(Event::MembershipChanged { membership, client: None });
            }
            Output::Changed { responder, membership } => {
                let client = self.take_client(&responder);
                if client.is_some() {
                    self.events.push_back(Event::MembershipChanged { membership, client });
                }
            }
            Output::Removed => self.fail(Error::Removed),
            Output::LeftBehind => self.fail(Error::LeftBehind),
            Output::Refused(Refusal::OtherOrigin) => self.fail(Error::OtherOrigin),
            Output::FounderDiffers { peer, .. } | Output::Refused(Refusal::Foreign(peer)) => {
                self.fail(ConfigError::PeerDiffers(peer).into());
            }
            Output::VotesLost | Output::Refused(_) => self.fail(Error::StorageLost),
            Output::RoleChanged { .. }
            | Output::NoLeader(_)
            | Output::LeaderReached(_)
            | Output::Contradiction { .. }
            | Output::Ignored(_) => {}
        }
    }

    /// Returns the most urgent event. Messages come first, so that the peers work in the meantime.
    fn next_event(&mut self, turn_start: Time) -> Option<Event<C>> {
        if let Some(message) = self.outbox.pop_front() {
            return Some(Event::Send(message));
        }
        if self.are_events_paused {
            return None;
        }

        if self.leader() != self.reported_leader {
            self.reported_leader = self.leader();
            return Some(Event::LeaderChanged { leader: self.reported_leader });
        }

        self.events
            .pop_front()
            .or_else(|| self.next_delivery())
            .or_else(|| self.next_chunk())
            .or_else(|| self.next_state_missing(turn_start))
            .or_else(|| self.requests.next_expired(turn_start))
    }
}

/// Checks that the program's state, if it belongs to a group, belongs to the node's `own`.
fn check_group(state: Option<GroupIdentity>, own: GroupIdentity) -> Result<(), Error> {
    match state {
        Some(state) if state != own => Err(Error::ForeignState { state, own }),
        _ => Ok(()),
    }
}

fn shorten(reason: &str) -> String {
    reason.chars().take(MAX_REASON_CHARS).collect()
}

impl<C> fmt::Debug for RawNode<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RawNode").field(&self.status()).finish()
    }
}
