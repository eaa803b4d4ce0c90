//! The simulated program around one [`RawNode`]. It checks each event that the node returns.
//!
//! The program takes every freedom that the interface allows: it writes, compacts and answers
//! requests for snapshots late, and passes in new input between two events. It may also hang, load a
//! snapshot for many seconds, or refuse one.

use std::{
    collections::BTreeMap,
    fmt,
    io::{self, Read},
    time::Duration,
};

use protocol::{NodeId, Rng, Time};

use super::{
    State,
    history::ProposalId,
    world::{Schedule, Step, World},
};
use crate::{
    Applied, Config, Error, Event, GroupIdentity, MembershipChange, Message, RequestError, Slot,
    SnapshotChunk, Status, Storage, StoredRecord,
    agreement::Ballot,
    core::MAX_CLOCK_DRIFT_PERCENT,
    library::message::{Body, Transfer},
    raw_node::{DiskDone, DiskJob, RawNode, Work, core_record, slot_of_index},
};

/// The size of a snapshot that takes several chunks, in bytes.
const LARGE_SNAPSHOT_BYTES: usize = 600 << 10;
/// The longest time that a slow program takes to load a snapshot.
const MAX_LOAD_MILLIS: u64 = 8000;
/// The time at which a node resumes that is lost or removed.
const NEVER: Time = Time(u64::MAX);
/// The longest time for which a node runs on an empty disk.
const MAX_EMPTY_DISK: Duration = Duration::from_secs(3);

/// Something for the program to do.
#[derive(Debug)]
pub(super) enum Input {
    Message(Message),
    Unreachable(NodeId),
    Propose(Vec<u8>),
    /// A read that must see the command at this index.
    Read {
        must_see: u64,
    },
    /// A change, with the number of the membership that it expects.
    Change {
        expected: u64,
        change: MembershipChange,
    },
    TransferLeadership(NodeId),
    FinishWrite,
    Crash,
    Compact,
    SendSnapshot {
        to: NodeId,
        index: u64,
    },
    InstallSnapshot(u64),
    RefuseSnapshot,
    /// The program stops handling events, as the program of a server does whose database hangs.
    Hang,
    Resume,
}

/// Leaves out the envelope of a message, and the bytes of commands and snapshots.
impl fmt::Display for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Message(message) => {
                let from = message.from();
                match &*message.body {
                    Body::Request(_, request) => write!(f, "{from}  {request:?}"),
                    Body::Reply(_, reply) => write!(f, "{from}  {reply:?}"),
                    Body::Snapshot(Transfer::Chunk(_)) => write!(f, "{from}  Chunk"),
                    Body::Snapshot(step) => write!(f, "{from}  {step:?}"),
                }
            }
            Self::Propose(_) => write!(f, "Propose"),
            other => write!(f, "{other:?}"),
        }
    }
}

/// What a client waits for.
#[derive(Debug, PartialEq, Eq)]
enum Request {
    Propose(ProposalId),
    Read { must_see: u64 },
    Change { expected: u64 },
}

/// A client that the node holds.
struct Client {
    request: Request,
    /// The node's time when it got the request.
    since: Time,
}

/// What survives a crash.
#[derive(Default)]
struct Disk {
    records: Vec<StoredRecord>,
    /// The records that the latest write has made durable.
    written: Vec<StoredRecord>,
    /// The index of the saved state. The state itself is in the history.
    saved_index: u64,
    /// The group that the program has saved with that index.
    saved_group: GroupIdentity,
    /// The size of all records that were ever written.
    written_bytes: u64,
    /// If set, picks records that stay although they are no longer needed, which [`Storage`] allows.
    lazy: Option<Rng>,
    /// Makes the next write fail after a part of its records. Holds the seed that picks the part.
    tear: Option<u64>,
}

impl Storage for Disk {
    fn load(&mut self) -> io::Result<Vec<StoredRecord>> {
        Ok(self.records.clone())
    }

    fn write(&mut self, records: &[StoredRecord], first_needed: u64) -> io::Result<()> {
        let next = self.records.last().map_or(1, |record| record.number + 1);
        let is_consecutive = records.iter().zip(next..).all(|(record, n)| record.number == n);
        assert!(is_consecutive, "write order: the records do not continue at number {next}");

        if let Some(seed) = self.tear.take() {
            let count = Rng::new(seed).below(records.len() as u64 + 1) as usize;
            self.written = records[..count].to_vec();
            self.records.extend_from_slice(&records[..count]);
            return Err(io::Error::other("power loss"));
        }

        self.written = records.to_vec();
        self.written_bytes += records.iter().map(|record| record.data.len() as u64).sum::<u64>();
        self.records.extend_from_slice(records);
        let mut is_left_over = || self.lazy.as_mut().is_some_and(|rng| rng.chance(950));
        self.records.retain(|record| record.number >= first_needed || is_left_over());
        Ok(())
    }
}

impl Disk {
    /// Runs a job of node `id`, and shows the checker what it has made durable.
    fn run(&mut self, id: NodeId, job: DiskJob, world: &mut World) -> io::Result<DiskDone> {
        let result = job.run(self);
        for record in self.written.drain(..).filter_map(|stored| core_record(&stored)) {
            world.trace(format_args!("  {id} has saved {record:?}"));
            require(world.checker.check_record(id, &record));
        }
        result
    }
}

/// One node, running or crashed.
pub(super) struct Replica {
    config: Config,
    disk: Disk,
    /// The node's own disk, while it runs on an empty one. Restored once the node is refused.
    removed_disk: Option<Disk>,
    process: Option<Process>,
    /// The time until which the node is crashed or paused, or [`NEVER`].
    resume_at: Time,
}

impl Replica {
    pub(super) fn new(config: Config) -> Self {
        Self {
            config,
            disk: Disk::default(),
            removed_disk: None,
            process: None,
            resume_at: Time::ZERO,
        }
    }

    pub(super) fn id(&self) -> NodeId {
        self.config.me
    }

    /// Returns whether the node considers itself the leader.
    pub(super) fn is_leader(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.node.leader() == Some(process.id))
    }

    pub(super) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub(super) fn has_own_disk(&self) -> bool {
        self.removed_disk.is_none()
    }

    pub(super) fn config(&self) -> &Config {
        &self.config
    }

    pub(super) fn status(&self) -> Option<Status> {
        self.process.as_ref().map(|process| process.node.status().consensus)
    }

    pub(super) fn is_gone(&self) -> bool {
        self.resume_at == NEVER
    }

    /// Returns whether a member has applied the whole log and returned all its clients. A removed
    /// node must stop instead, unless all voters that it knows have left too.
    pub(super) fn is_settled(&self, world: &World) -> bool {
        let Some(process) = &self.process else { return false };
        let Some(newest) = world.checker.memberships().newest() else { return false };

        if newest.is_retired(self.id()) {
            let Some(own) = process.node.core().membership() else { return true };
            return own.voters.keys().all(|voter| newest.is_retired(*voter));
        }
        process.applied == world.history.last_index() && process.clients.is_empty()
    }

    pub(super) fn describe(&self) -> String {
        let Some(Status { me, role, ballot, committed, membership, .. }) = self.status() else {
            return format!("{} is down", self.id());
        };
        format!("{me} is a {role} at {ballot} in {membership:?}, with {committed} slots committed")
    }

    /// Queues `input`, unless the node is crashed.
    pub(super) fn push(&mut self, now: Time, input: Input) {
        if let Some(process) = &mut self.process {
            process.inbox.insert(now, input);
        }
    }

    pub(super) fn pause_until(&mut self, end: Time, world: &World) {
        world.trace(format_args!("{} pauses until {end}", self.id()));
        self.resume_at = self.resume_at.max(end);
    }

    /// Ends the process, and picks the time of its restart.
    pub(super) fn crash(&mut self, world: &mut World) {
        let Some(process) = self.process.take() else { return };
        world.report.crashes += 1;
        world.trace(format_args!("{} crashes", process.id));

        // Any number of the first records of an unfinished write may reach the disk.
        if let Some(job) = process.job {
            let length = self.disk.records.len();
            self.disk.tear = Some(world.rng.next_u64());
            let result = self.disk.run(process.id, job, world);
            assert!(result.is_err(), "write order: a failed write succeeded");
            if self.disk.records.len() > length {
                world.report.torn_writes += 1;
            }
        }

        // The clients of unfinished proposals do not know the outcome, and will try again.
        for client in process.clients.into_values() {
            if let Request::Propose(id) = client.request {
                world.to_repeat.push(id);
            }
        }

        let downtime_millis = world.rng.pick(&[1, 30, 600]);
        self.resume_at = world.within(downtime_millis);
    }

    pub(super) fn restart_on_empty_disk(&mut self, world: &mut World) {
        self.crash(world);
        self.removed_disk = Some(std::mem::take(&mut self.disk));
        world.steps.insert(world.now.plus(MAX_EMPTY_DISK), Step::RestoreDisk(self.id()));
    }

    pub(super) fn saved_index(&self) -> u64 {
        self.disk.saved_index
    }

    pub(super) fn restart_without_state(&mut self, world: &mut World) {
        self.crash(world);
        self.disk.saved_index = 0;
    }

    pub(super) fn restore_disk(&mut self, world: &mut World) {
        if let Some(disk) = self.removed_disk.take() {
            self.crash(world);
            self.disk = disk;
        }
    }

    /// Ends the node with its disk and its unfinished write. Its clients give up.
    pub(super) fn lose_for_good(&mut self) {
        self.process = None;
        self.removed_disk = None;
        self.resume_at = NEVER;
    }

    pub(super) fn wake_time(&self) -> Time {
        let Some(process) = &self.process else { return self.resume_at };
        let next_input = process.inbox.next_time().unwrap_or(process.deadline);
        process.deadline.min(next_input).max(self.resume_at)
    }

    /// Restarts the node if it is crashed, and runs one turn of its loop.
    pub(super) fn wake(&mut self, world: &mut World) {
        let id = self.id();
        let has_own_disk = self.has_own_disk();
        let process =
            self.process.get_or_insert_with(|| Process::start(&self.config, &mut self.disk, world));
        let result = process.turn(&mut self.disk, world);

        assert!(
            has_own_disk || process.node.status().consensus.promised == Ballot::NONE,
            "lost storage: {id} votes with an empty disk"
        );
        assert!(
            self.config.can_lead || process.node.core().role().ballot().is_none(),
            "{id} campaigns although `can_lead` is off"
        );

        match result {
            Ok(()) => {}
            Err(Stop::Crash) => self.crash(world),
            Err(Stop::Error(Error::StorageLost)) if !has_own_disk => {
                world.report.refused_nodes += 1;
                self.restore_disk(world);
            }
            Err(Stop::Error(Error::Removed)) if has_own_disk => {
                let own = process.node.core().membership().expect("it was a member");
                assert!(
                    own.is_retired(id) && world.checker.memberships().is_complete(own),
                    "complete change: {id} stops before a majority has {own}"
                );
                world.report.stopped_nodes += 1;
                self.lose_for_good();
            }
            Err(Stop::Error(error)) => panic!("progress: {id} stops with an intact disk: {error}"),
        }
    }
}

/// The reason a process ends.
enum Stop {
    Crash,
    Error(Error),
}

/// What a crash destroys.
struct Process {
    id: NodeId,
    node: RawNode<u64>,
    inbox: Schedule<Input>,
    /// The simulated time at which the node's clock showed zero.
    started_at: Time,
    /// The speed of the node's clock, in percent.
    clock_rate: u64,
    /// The node's deadline, in simulated time.
    deadline: Time,
    /// The node's time at the start of an unfinished turn.
    turn_start: Option<Time>,
    job: Option<DiskJob>,
    /// Whether the node has reported a membership since its last job began.
    has_new_membership: bool,
    state: Box<dyn State>,
    applied: u64,
    /// The clients that the node holds, by their numbers.
    clients: BTreeMap<u64, Client>,
    last_client: u64,
    request_timeout: Duration,
    /// The chunks received of the current snapshot.
    download: Vec<u8>,
    /// Whether a complete snapshot waits for `snapshot_installed` or `refuse_snapshot`.
    is_installing: bool,
    is_hanging: bool,
    /// The program's oldest call of `compact` that the node has not carried out.
    deferred: Option<DeferredCompaction>,
}

struct DeferredCompaction {
    upto: Slot,
    /// The value of [`Disk::written_bytes`] once the records from before the call were written.
    written_bytes: Option<u64>,
}

impl Process {
    fn start(config: &Config, disk: &mut Disk, world: &mut World) -> Self {
        let id = config.me;
        let applied = disk.saved_index;
        let request_timeout = config.request_timeout;
        let config = Config { seed: Some(world.rng.next_u64()), ..config.clone() };

        world.trace(format_args!(
            "{id} starts at index {applied}, with {} records",
            disk.records.len()
        ));
        let node = RawNode::open(
            config,
            disk.records.clone(),
            Applied { group: disk.saved_group, index: applied },
        )
        .unwrap_or_else(|error| panic!("progress: {id} cannot restart: {error}"));
        Self::count_restart(&node, applied, world);
        world.checker.on_start(id);

        disk.lazy = if world.rng.chance(200) { Some(world.rng.fork(1)) } else { None };
        Self {
            id,
            node,
            inbox: Schedule::new(),
            started_at: world.now,
            clock_rate: 100 + world.rng.pick(&[0, MAX_CLOCK_DRIFT_PERCENT.into()]),
            deadline: world.now,
            turn_start: None,
            job: None,
            has_new_membership: false,
            state: world.history.state_at(applied).unwrap_or_else(world.new_state),
            applied,
            clients: BTreeMap::new(),
            last_client: 0,
            request_timeout,
            download: Vec::new(),
            is_installing: false,
            is_hanging: false,
            deferred: None,
        }
    }

    /// Adds the start of `node`, with a state up to `applied`, to the counts of rare situations.
    fn count_restart(node: &RawNode<u64>, applied: u64, world: &mut World) {
        let core = node.core();
        if world.history.is_within_batch(applied) {
            world.report.restarts_within_batch += 1;
        }
        let own_membership = core.membership().map_or(0, |membership| membership.number);
        if own_membership < world.membership_at(applied) {
            world.report.restarts_ahead_of_membership += 1;
        }
        if core.delivered() < core.chosen_log().floor() {
            world.report.restarts_without_state += 1;
        }
    }

    /// Passes in the input that has arrived, and polls until the node has no action left.
    fn turn(&mut self, disk: &mut Disk, world: &mut World) -> Result<(), Stop> {
        let now = Time((world.now.0 - self.started_at.0) * self.clock_rate / 100);
        let turn_start = self.turn_start.take().unwrap_or(now);
        loop {
            while let Some(input) = self.inbox.pop_due(world.now) {
                if matches!(input, Input::Crash) {
                    return Err(Stop::Crash);
                }
                self.on_input(now, input, disk, world);
            }

            let action = self.node.poll(now).map_err(Stop::Error)?;
            require(world.checker.check_node(self.id, self.node.core(), &[]));
            let Some(action) = action else { break };

            // The program may crash before it has handled the action.
            let mut crash_rate = world.rates.crash;
            if matches!(action, Work::Event(Event::MembershipChanged { .. })) {
                crash_rate += world.rates.crash_at_change;
            }
            if world.rng.chance(crash_rate) {
                return Err(Stop::Crash);
            }

            match action {
                Work::Event(event) => self.on_event(event, disk, world),
                Work::Disk(job) => self.start_write(job, world)?,
            }
            if world.rng.chance(30) {
                // Handling the event took a while, so more input may arrive before the next poll.
                self.deadline = world.within(3);
                self.turn_start = Some(turn_start);
                return Ok(());
            }
        }
        self.check_held_log(disk, world);
        self.end_turn(turn_start);
        Ok(())
    }

    /// Keeps `job`, and schedules the end of its write.
    fn start_write(&mut self, job: DiskJob, world: &mut World) -> Result<(), Stop> {
        assert!(self.job.is_none(), "write order: {} runs two jobs", self.id);
        self.job = Some(job);

        // A second chance to crash, because only a crash now can tear the write.
        if world.rng.chance(world.rates.crash) {
            return Err(Stop::Crash);
        }

        let millis = if world.rng.chance(world.rates.disk_stall) { 2000 } else { 4 };
        // A write of a membership may hang until a crash, while the state moves on.
        let has_change = std::mem::take(&mut self.has_new_membership);
        if has_change && world.rng.chance(world.rates.crash_at_change) {
            self.inbox.insert(world.within(800), Input::Crash);
        } else {
            self.inbox.insert(world.within(millis), Input::FinishWrite);
        }
        Ok(())
    }

    /// Checks that peers defer a compaction for at most `max_held_bytes` of further records.
    fn check_held_log(&mut self, disk: &Disk, world: &mut World) {
        let core = self.node.core();
        let tuning = core.config.tuning;
        let compacted = Slot(core.chosen_log().floor().0 + tuning.trailing_slots);
        self.deferred.take_if(|deferred| deferred.upto <= compacted);
        let Some(deferred) = &mut self.deferred else { return };

        // Without a job, all earlier records are written, and only later ones are counted.
        if deferred.written_bytes.is_none() && self.job.is_none() {
            deferred.written_bytes = Some(disk.written_bytes);
            world.report.deferred_compactions += 1;
        }
        let held_bytes = deferred.written_bytes.map_or(0, |start| disk.written_bytes - start);
        assert!(
            held_bytes <= tuning.max_held_bytes,
            "held log: {} has written {held_bytes} bytes, and still not compacted below slot {}",
            self.id,
            deferred.upto,
        );
    }

    /// Checks that the node has left no expired timer behind, and notes when to wake it.
    fn end_turn(&mut self, turn_start: Time) {
        let id = self.id;
        // A program that hangs gets no answers.
        if !self.is_hanging
            && let Some(Client { request, since }) = self.clients.values().next()
        {
            let is_in_time = turn_start.since(*since) <= self.request_timeout;
            assert!(is_in_time, "one answer: {id} holds {request:?} beyond the request timeout");
        }
        let deadline = self.node.deadline();
        assert!(deadline > turn_start, "progress: {id} has no action, but its deadline has passed");

        // The deadline is a time of the node's clock, which may run fast.
        let uptime_nanos = deadline.0.saturating_mul(100).div_ceil(self.clock_rate);
        self.deadline = self.started_at.plus(Duration::from_nanos(uptime_nanos));
    }

    fn on_input(&mut self, now: Time, input: Input, disk: &mut Disk, world: &mut World) {
        world.trace(format_args!("{} <- {input}", self.id));
        match input {
            Input::Message(message) => self.node.receive(message),
            Input::Unreachable(peer) => self.node.report_unreachable(peer),
            Input::Propose(command) => {
                let (proposal, bytes) = world.history.propose(command);
                let client = self.add_client(now, Request::Propose(proposal));
                self.node.propose(bytes, client);
            }
            Input::Read { must_see } => {
                let client = self.add_client(now, Request::Read { must_see });
                self.node.read(client);
            }
            Input::Change { expected, change } => {
                let client = self.add_client(now, Request::Change { expected });
                self.node.change_membership(expected, change, client);
            }
            Input::TransferLeadership(to) => self.node.transfer_leadership(to),
            Input::Crash => unreachable!("the turn has ended"),
            Input::FinishWrite => {
                let job = self.job.take().expect("a write is in progress");
                let done = disk.run(self.id, job, world).expect("only a crash fails a write");
                self.node.disk_done(done);
            }
            Input::Compact => {
                disk.saved_index = self.applied;
                self.node.compact(self.applied);

                // A state that is ahead of the log is compacted only once the log has caught up.
                let upto = slot_of_index(self.applied);
                if upto <= self.node.core().next_needed() {
                    self.deferred.get_or_insert(DeferredCompaction { upto, written_bytes: None });
                }
            }
            Input::SendSnapshot { to, index } => {
                let data = io::Cursor::new(snapshot_bytes(index));
                let rng = Rng::new(world.rng.next_u64());
                self.node.send_snapshot(to, index, SlowReader { data, rng });
            }
            Input::InstallSnapshot(index) => {
                world.report.snapshots += 1;
                if world.membership_at(self.applied) < world.membership_at(index) {
                    world.report.snapshots_across_changes += 1;
                }

                self.state = world.history.state_at(index).expect("the sender had this state");
                self.applied = index;
                disk.saved_index = index;
                self.is_installing = false;
                self.deferred = None;
                self.node.snapshot_installed(index);
            }
            Input::RefuseSnapshot => {
                world.report.refused_snapshots += 1;
                self.is_installing = false;
                self.node.refuse_snapshot("the simulated program refuses it");
            }
            Input::Hang | Input::Resume => {
                self.is_hanging = matches!(input, Input::Hang);
                self.node.pause_events(self.is_hanging);
                self.node.set_behind(self.is_hanging);
            }
        }
    }

    fn on_event(&mut self, event: Event<u64>, disk: &mut Disk, world: &mut World) {
        let id = self.id;
        let applied = self.applied;
        if !matches!(event, Event::Send(_) | Event::SnapshotChunk(_)) {
            world.trace(format_args!("  {id} outputs {event:?}"));
        }

        match event {
            Event::MembershipChanged { membership, client: Some(client) } => {
                let request = self.remove_client(client);
                assert!(
                    request == Request::Change { expected: membership.number - 1 }
                        && world.checker.memberships().is_complete(&membership),
                    "complete change: {id} answers {request:?} before a majority has {membership}"
                );
            }
            Event::MembershipChanged { client: None, .. } => self.has_new_membership = true,
            Event::Send(message) if self.node.address(message.to()).is_none() => {}
            Event::Send(message) => {
                if matches!(*message.body, Body::Snapshot(Transfer::HoldExceeded { .. })) {
                    world.report.exceeded_holds += 1;
                }
                world.send(&message);
            }
            Event::Committed { group, index, command, client } => {
                disk.saved_group = group;
                self.on_committed(index, &command, client, disk, world);
            }
            Event::ReadReady { client } => {
                let request = self.remove_client(client);
                assert!(
                    matches!(request, Request::Read { must_see } if must_see <= applied),
                    "linearizability: {id} answers {request:?} at index {applied}"
                );
                world.report.reads += 1;
                world.operations += 1;
            }
            Event::Failed { client, error } => match (self.remove_client(client), error) {
                (Request::Propose(id), RequestError::OutcomeUnknown) => world.to_repeat.push(id),
                (Request::Propose(id), _) => world.history.on_not_applied(id),
                (Request::Read { .. } | Request::Change { .. }, _) => {}
            },
            Event::LeaderChanged { leader } => {
                if leader == Some(id) {
                    world.elections += 1;
                }
            }
            Event::StateMissing => {}
            Event::CompactionDue => self.now_or_later(Input::Compact, world),
            Event::SnapshotRequested { by } => {
                let index = world.rng.pick(&[disk.saved_index, applied]);
                self.now_or_later(Input::SendSnapshot { to: by, index }, world);
            }
            Event::SnapshotChunk(chunk) => {
                disk.saved_group = chunk.group;
                self.on_chunk(&chunk, world);
            }
        }
    }

    /// Checks a command against the history, applies it, and answers its client.
    fn on_committed(
        &mut self,
        index: u64,
        command: &[u8],
        client: Option<u64>,
        disk: &mut Disk,
        world: &mut World,
    ) {
        let id = self.id;
        assert!(!self.is_installing, "snapshot order: {id} commits during an installation");
        let proposal =
            world.history.on_committed(id, self.applied, index, command, &mut *self.state);
        self.applied = index;

        if let Some(client) = client {
            let is_own = self.remove_client(client) == Request::Propose(proposal);
            assert!(is_own, "one answer: {id} returns another client with index {index}");
            world.operations += 1;
        }

        // A program may save its state after any command, and need not compact then.
        match world.rng.below(50) {
            0 => self.inbox.insert(world.now, Input::Compact),
            1..=4 => disk.saved_index = index,
            _ => {}
        }
    }

    fn on_chunk(&mut self, chunk: &SnapshotChunk, world: &mut World) {
        let id = self.id;
        if chunk.offset == 0 {
            self.download.clear();
        }
        let is_next = chunk.offset == self.download.len() as u64 && !self.is_installing;
        assert!(is_next, "snapshot order: {id} gets an unexpected chunk at {}", chunk.offset);
        self.download.extend_from_slice(&chunk.data);

        if chunk.is_last {
            let is_intact = self.download == snapshot_bytes(chunk.index);
            assert!(is_intact, "snapshot order: {id} gets a damaged snapshot");
            assert!(chunk.index >= self.applied, "snapshot order: {id} gets an outdated snapshot");
            self.is_installing = true;

            let is_refused = world.rng.chance(world.rates.refused_snapshot);
            let input = if is_refused {
                Input::RefuseSnapshot
            } else {
                Input::InstallSnapshot(chunk.index)
            };
            if world.rng.chance(world.rates.slow_load) {
                world.report.slow_loads += 1;
                self.inbox.insert(world.within(MAX_LOAD_MILLIS), input);
            } else {
                self.now_or_later(input, world);
            }
        }
    }

    fn now_or_later(&mut self, input: Input, world: &mut World) {
        let at = if world.rng.chance(500) { world.now } else { world.within(300) };
        self.inbox.insert(at, input);
    }

    fn add_client(&mut self, now: Time, request: Request) -> u64 {
        self.last_client += 1;
        self.clients.insert(self.last_client, Client { request, since: now });
        self.last_client
    }

    fn remove_client(&mut self, client: u64) -> Request {
        self.clients.remove(&client).expect("one answer: a client came back twice").request
    }
}

fn require(invariant: Result<(), String>) {
    if let Err(violation) = invariant {
        panic!("{violation}");
    }
}

/// Returns the bytes that stand for the state at `index` in a transfer.
fn snapshot_bytes(index: u64) -> Vec<u8> {
    let mut rng = Rng::new(index);
    // The pattern has an odd length, so that consecutive chunks differ.
    let pattern = &rng.next_u64().to_le_bytes()[..7];
    pattern.repeat(rng.pick(&[0, 10, 100, 1000, LARGE_SNAPSHOT_BYTES]) / pattern.len())
}

/// A source of a snapshot whose data is sometimes not ready.
struct SlowReader {
    data: io::Cursor<Vec<u8>>,
    rng: Rng,
}

impl Read for SlowReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.rng.chance(100) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.data.read(buffer)
    }
}
