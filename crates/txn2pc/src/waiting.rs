//! Leader-side queueing of requests that conflict with a prepared transaction.
//!
//! Without a queue, such a request would be rejected and retried, and each retry would cost a log
//! entry on every replica.
//!
//! ```text
//!   put a              `a` is unlocked: proposed at once
//!   T1: prepare a, b   proposed; T1 locks `a` and `b`
//!   put b              queued
//!   T2: prepare b      queued
//!   T1: decide         proposed; the queued requests follow it into the log, oldest first
//! ```
//!
//! # Deadlocks
//!
//! A request asks for all its locks at once, so requests cannot deadlock within a group. Across
//! groups they can. The scheduler therefore reports a prepared transaction that blocks others as a
//! [`StuckTxn`] to the [`RecoveryManager`](crate::RecoveryManager). If the waiter is older, the
//! blocker is aborted unless it is already prepared everywhere (wound-wait).
//! `plain_writes.rs` gives an age to the writes of `shardkv`, which carry none.
//!
//! # Reads
//!
//! A read takes no lock. A blocked read is evaluated again as soon as the blocker's decision is
//! applied, before the next command can lock the key. This is linearizable: leadership was
//! confirmed before the first evaluation, and every later state is committed too.
//!
//! A multi-key read may never find all its keys unlocked. It then returns [`QueryResult::Blocked`],
//! and the client repeats it as a transaction, which queues with the writers.
//!
//! A read for update does take locks: see `locking_reads.rs`.
//!
//! # Leader changes
//!
//! Safety does not depend on the scheduler, because the state machine checks its own replicated
//! locks. The queue is kept in memory, and a new leader rebuilds the lock table from the prepared
//! transactions.

mod decisions;
mod lock_queue;
mod locking_reads;
mod plain_writes;

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use lockmgr::{LockMode, LockRequestId, LockSpec, Policy, StartTimestamp, Table};
use paxosrsm::{Codec, Scheduled, Scheduler, StateMachine};
use protocol::{Responder, Time};
use shardkv::{Map, ShardId, WriteRequest};

use crate::{
    AbortReason, Command, LAYER, Participant, Query, QueryResult, Response, StuckTxn, TxnId,
    TxnStart, Vote,
    command::{CommandKind, QueryKind},
};
use decisions::Deciding;
use lock_queue::{lock_owner, lock_specs, merge_specs};
use locking_reads::ProposedWrite;

/// How long a request stays queued before the client is told to retry. Shorter than the client's
/// timeout for one attempt.
pub const QUEUE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long after a prepare the leader first checks whether the transaction blocks other requests.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The minimum age at which a prepared transaction is considered abandoned. Most are decided within
/// a few milliseconds.
const ABANDON_TIMEOUT: Duration = Duration::from_millis(300);
/// The upper limit of the abandon timeout, which grows with the time since a transaction's first
/// attempt. With a fixed timeout, a prepare that is slow to reach another group would be fenced in
/// every attempt. Half of this limit applies while the transaction blocks a request.
const MAX_ABANDON_TIMEOUT: Duration = Duration::from_secs(4);
/// How long an idle client keeps the locks of a [`Query::ReadForUpdate`].
const LOCK_LEASE: Duration = Duration::from_secs(3);
/// The longest interval between two checks of a transaction that blocks a request.
const MAX_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The longest interval between two checks of a transaction that blocks no request. After an
/// outage of another group, the transaction can stay prepared for this long.
const MAX_IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A proposed command that has had no effect for this long is considered refused or lost.
const PROPOSAL_TIMEOUT: Duration = Duration::from_millis(100);
/// How often the leader looks for prepared transactions that arrived with a migrated shard.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of queued requests that [`Query::PreparedTxns`] lists as waiters. The same
/// limit applies to blocked reads.
const MAX_LISTED_WAITERS: usize = 64;
/// The maximum number of blocked reads.
const MAX_READERS: usize = 16_384;
/// The maximum total size of queued requests and blocked reads.
const MAX_QUEUED_BYTES: usize = 32 << 20;
/// The bytes that a queued request counts for each of its locks. This also bounds the work of a step
/// that grants the whole queue.
const QUEUED_LOCK_BYTES: usize = 512;
/// The maximum number of transactions whose decisions one multi-key read waits for in turn.
const MAX_AWAITED_DECISIONS: u32 = 4;
/// The maximum bytes of read results produced by one decision. Further reads are rescheduled.
const MAX_REPLY_BYTES: usize = 4 << 20;
/// How far the timestamp of a new transaction may be behind the leader's clock on arrival.
const MAX_CLOCK_LAG: Duration = Duration::from_millis(250);

/// The kind of a queued request, which determines how long it holds its locks.
#[derive(Debug)]
enum RequestKind {
    /// An `Exec` or a plain write. Releases its locks when it is proposed: the log orders the next
    /// request after it.
    Write,
    /// Holds its locks until the decision. Carries the participants and the start timestamp.
    Prepare(Vec<ShardId>, StartTimestamp),
    /// Holds its locks until the client commits, releases them, or exceeds [`LOCK_LEASE`].
    ReadForUpdate,
}

#[derive(Debug)]
struct QueuedRequest {
    id: TxnId,
    responder: Responder,
    bytes: Bytes,
    specs: Vec<LockSpec>,
    kind: RequestKind,
}

/// A read that waits for the decision of a prepared transaction, or for a proposed write.
#[derive(Debug)]
struct BlockedRead {
    responder: Responder,
    query: Bytes,
    blocker: TxnId,
    deadline: Time,
    /// The number of decisions it has waited for so far.
    decisions: u32,
}

/// A transaction whose prepare has been proposed or applied in this group.
#[derive(Debug)]
struct TrackedTxn {
    participants: Vec<ShardId>,
    start_ts: StartTimestamp,
    since: Time,
    /// The age at which the transaction is considered abandoned even if it blocks no request.
    abandon_timeout: Duration,
    check_interval: Duration,
    next_check: Time,
}

/// The [`Scheduler`] of a [`Participant`]. It queues conflicting requests by key, oldest first.
#[derive(Debug)]
pub struct TxnScheduler {
    now: Time,
    /// The wall-clock time at [`Time::ZERO`]. Zero until it is known.
    epoch: Duration,
    table: Table,
    last_request: u32,
    queued: Map<LockRequestId, QueuedRequest>,
    queued_bytes: usize,
    queued_by_txn: Map<TxnId, LockRequestId>,
    /// The start of each plain write that had to wait, and the time until which a retry keeps it.
    write_starts: Map<TxnId, (StartTimestamp, Time)>,
    /// The start of the latest request for locks.
    last_start: StartTimestamp,
    prepared: Map<TxnId, TrackedTxn>,
    /// When to check each prepared transaction for being stuck.
    checks: BTreeSet<(Time, TxnId)>,
    /// Transactions whose decision has arrived but is not yet applied. They do not block requests
    /// that are proposed after the decision.
    deciding: Map<TxnId, Deciding>,
    /// `None` unless this replica is the leader.
    next_sweep: Option<Time>,
    /// The `Decide` commands to propose. They go before all of `ready`.
    decisions: VecDeque<Scheduled>,
    /// While set, `decisions` wait for another command.
    delayed_until: Option<Time>,
    /// In the order of their proposal.
    proposed_writes: VecDeque<ProposedWrite>,
    proposed_bytes: usize,
    /// Sorted by deadline.
    readers: VecDeque<BlockedRead>,
    /// The reads of a higher layer that no longer wait.
    woken: VecDeque<(Responder, Bytes)>,
    ready: VecDeque<Scheduled>,
    notifications: VecDeque<StuckTxn>,
}

impl Default for TxnScheduler {
    fn default() -> Self {
        Self {
            now: Time::ZERO,
            epoch: Duration::ZERO,
            table: Table::without_tokens(Policy::WoundWait),
            last_request: 0,
            queued: Map::default(),
            queued_bytes: 0,
            queued_by_txn: Map::default(),
            write_starts: Map::default(),
            last_start: StartTimestamp(0),
            prepared: Map::default(),
            checks: BTreeSet::new(),
            deciding: Map::default(),
            next_sweep: None,
            decisions: VecDeque::new(),
            delayed_until: None,
            proposed_writes: VecDeque::new(),
            proposed_bytes: 0,
            readers: VecDeque::new(),
            woken: VecDeque::new(),
            ready: VecDeque::new(),
            notifications: VecDeque::new(),
        }
    }
}

impl Scheduler<Participant> for TxnScheduler {
    fn tick(&mut self, now: Time, participant: &Participant) {
        self.now = now;
        if self.delayed_until.is_some_and(|due| due <= now) {
            self.stop_delaying_decisions();
        }
        if self.next_sweep.is_some_and(|due| due <= now) {
            self.sweep(participant);
        }
        while let Some((due, id)) = self.checks.first().copied()
            && due <= now
        {
            self.checks.pop_first();
            self.check_if_stuck(participant, id, due);
        }
        if self.table.deadline().is_some_and(|due| due <= now) {
            self.step_table(None);
        }
        self.expire_readers();
    }

    fn deadline(&self) -> Option<Time> {
        let check = self.checks.first().map(|(due, _)| *due);
        let reader = self.readers.front().map(|reader| reader.deadline);
        let deadlines = check.into_iter().chain(reader).chain(self.delayed_until);
        deadlines.chain(self.table.deadline()).chain(self.next_sweep).min()
    }

    fn set_clock(&mut self, epoch: Option<Duration>) {
        self.epoch = epoch.unwrap_or_default();
    }

    fn on_leader_start(&mut self, participant: &Participant) {
        self.sweep(participant);
    }

    fn on_leader_stop(&mut self) -> Vec<Responder> {
        let (now, epoch, last_request) = (self.now, self.epoch, self.last_request);
        let old = std::mem::replace(self, Self { now, epoch, last_request, ..Self::default() });
        let queued = old.queued.into_values().map(|request| request.responder);
        let readers = old.readers.into_iter().map(|reader| reader.responder);
        let ready = old.ready.into_iter().chain(old.decisions).map(Scheduled::into_responder);
        let woken = old.woken.into_iter().map(|(responder, _)| responder);
        queued.chain(readers).chain(woken).chain(ready).collect()
    }

    fn on_command(
        &mut self,
        participant: &Participant,
        responder: Responder,
        command: Bytes,
    ) -> Option<(Responder, Bytes)> {
        let (responder, command) = self.admit_command(participant, responder, command)?;
        if self.decisions.is_empty() {
            return Some((responder, command));
        }
        // The decisions may have released this command's keys, so they must precede it.
        self.stop_delaying_decisions();
        self.ready.push_front(Scheduled::Propose(responder, command));
        None
    }

    fn on_applied(
        &mut self,
        participant: &Participant,
        responder: Responder,
        command: &Bytes,
        response: Response,
    ) -> Option<(Responder, Response)> {
        if is_write(command) {
            self.on_write_applied(participant, command);
        }
        match &response {
            Response::Blocked(blocker) => {
                self.on_blocked_by(participant, *blocker);
                let is_still_blocked = self.is_still_prepared(participant, *blocker);
                let (responder, command) =
                    self.admit_command(participant, responder, command.clone())?;
                match is_still_blocked {
                    // The command was not queued, because the lock table does not know the blocker.
                    // Proposing it again would fail too, so let the client retry.
                    true => self.reject(responder),
                    false => self.schedule_proposal(responder, command),
                }
                return None;
            }
            Response::Votes(votes) => {
                if !votes.iter().any(|(_, vote)| matches!(vote, Vote::Yes(_)))
                    && let Some(Command::Prepare { id, .. }) = Command::decode(command)
                {
                    self.release(id);
                }
                for (_, vote) in votes {
                    if let Vote::No(AbortReason::Conflict(blocker)) = vote {
                        self.on_blocked_by(participant, *blocker);
                    }
                }
            }
            Response::TxnStatus(_) => {
                if let Some(Command::Decide { decisions, .. }) = Command::decode(command) {
                    decisions.iter().for_each(|decision| self.on_decided(participant, decision.id));
                }
            }
            _ => {}
        }
        Some((responder, response))
    }

    fn on_query(
        &mut self,
        _: &Participant,
        responder: Responder,
        query: Bytes,
    ) -> Option<(Responder, Bytes)> {
        if Query::peek(&query) != Some(QueryKind::ReadForUpdate) {
            return Some((responder, query));
        }
        match Query::decode(&query) {
            Some(Query::ReadForUpdate(id, start, keys)) if !keys.is_empty() => {
                let specs = merge_specs(keys.iter().map(|key| (key, LockMode::X)));
                let kind = RequestKind::ReadForUpdate;
                let (responder, query) =
                    self.admit_or_queue(id, start, kind, specs.clone(), responder, query)?;
                self.read_after_writes(&specs, responder, query);
                None
            }
            Some(Query::ReadForUpdate(id, ..)) if !self.prepared.contains_key(&id) => {
                self.release(id);
                Some((responder, query))
            }
            _ => Some((responder, query)),
        }
    }

    fn on_query_result(
        &mut self,
        participant: &Participant,
        responder: Responder,
        query: &Bytes,
        result: QueryResult,
    ) -> Option<(Responder, QueryResult)> {
        match result {
            QueryResult::Blocked(blocker) => {
                if let Some(result) = self.pass_on_value(participant, query, blocker) {
                    return Some((responder, result));
                }
                self.hold_read(participant, blocker, responder, query.clone());
                None
            }
            QueryResult::PreparedTxns(mut txns) => {
                let edges = self.wait_edges();
                for txn in &mut txns {
                    txn.waiters = edges
                        .iter()
                        .filter(|(holder, _)| *holder == txn.id)
                        .map(|(_, waiter)| *waiter)
                        .collect();
                }
                Some((responder, QueryResult::PreparedTxns(txns)))
            }
            QueryResult::OldestPrepared(Some(_)) => {
                Some((responder, QueryResult::OldestPrepared(self.oldest_prepared(participant))))
            }
            result => Some((responder, result)),
        }
    }

    fn has_scheduled(&self) -> bool {
        !self.ready.is_empty() || (self.delayed_until.is_none() && !self.decisions.is_empty())
    }

    fn next_scheduled(&mut self) -> Option<Scheduled> {
        let decide = self.decisions.pop_front_if(|_| self.delayed_until.is_none());
        decide.or_else(|| self.ready.pop_front())
    }

    fn next_notification(&mut self) -> Option<Bytes> {
        self.notifications.pop_front().map(|stuck| stuck.to_bytes())
    }
}

impl TxnScheduler {
    /// Returns the command if it can be proposed now; otherwise queues or answers it.
    fn admit_command(
        &mut self,
        participant: &Participant,
        responder: Responder,
        command: Bytes,
    ) -> Option<(Responder, Bytes)> {
        // Neither an uncontended write nor a large `Install` is decoded here.
        if is_write(&command) && self.is_idle() {
            self.on_write_proposed(&command);
            return Some((responder, command));
        }
        if let Some(write) = WriteRequest::decode(&command)
            && participant.group.recorded_response(&write).is_none()
        {
            return self.admit_plain_write(&write, responder, command);
        }
        match shardkv::layer::decode(LAYER, &command) {
            Some(Command::Exec { id, body, start, .. }) if !participant.has_record(id, &body) => {
                let kind = RequestKind::Write;
                self.admit_or_queue(id, start, kind, lock_specs(&body), responder, command)
            }
            Some(Command::Prepare { id, body, participants, start, .. })
                if !self.prepared.contains_key(&id) && !participant.has_record(id, &body) =>
            {
                let kind = RequestKind::Prepare(participants, start.timestamp);
                self.admit_or_queue(id, start, kind, lock_specs(&body), responder, command)
            }
            Some(Command::Decide { decisions, can_wait }) => {
                self.on_decide(participant, (&decisions, can_wait), responder, command);
                None
            }
            Some(Command::Fence { id, .. }) if !self.prepared.contains_key(&id) => {
                self.release(id);
                Some((responder, command))
            }
            // A retry takes no new locks, and a fence releases none of a prepared transaction.
            Some(Command::Exec { .. } | Command::Prepare { .. } | Command::Fence { .. })
            | Some(Command::Forget(_) | Command::Shrink(_) | Command::Shardkv(_))
            | None => Some((responder, command)),
        }
    }

    /// Schedules the proposal of a command, after the decisions that may have released its keys.
    fn schedule_proposal(&mut self, responder: Responder, command: Bytes) {
        self.stop_delaying_decisions();
        self.ready.push_back(Scheduled::Propose(responder, command));
    }

    /// Discards outdated bookkeeping and starts tracking any unknown prepared transactions.
    fn sweep(&mut self, participant: &Participant) {
        let now = self.now;
        self.next_sweep = Some(now.plus(SWEEP_INTERVAL));
        self.deciding.retain(|_, deciding| deciding.lost_at > now);
        self.write_starts.retain(|_, (_, until)| *until > now);
        self.forget_lost_writes(participant);
        let (table, prepared) = (&self.table, participant.prepared());
        // Check a transaction sooner if a request now waits for it, or if its shard has migrated
        // away.
        let has_waiter = |id| {
            !self.queued.is_empty() && table.state().oldest_waiter_behind(lock_owner(id)).is_some()
        };
        let tracked = self.prepared.keys().copied();
        for id in Vec::from_iter(tracked.filter(|id| has_waiter(*id) || !prepared.contains(id))) {
            self.check_soon(id);
        }
        for id in prepared {
            self.adopt_prepared(participant, id);
        }
    }

    fn wall_time(&self) -> Duration {
        self.epoch + self.now.since(Time::ZERO)
    }

    /// Returns the encoded refusal of a new transaction whose timestamp is too old.
    fn check_clock(&self, start: TxnStart, kind: &RequestKind) -> Option<Bytes> {
        let time = self.wall_time();
        let is_behind =
            start.should_check && Duration::from_micros(start.timestamp.0) + MAX_CLOCK_LAG < time;
        let time = StartTimestamp(time.as_micros() as u64);
        is_behind.then(|| match kind {
            RequestKind::ReadForUpdate => QueryResult::ClockBehind(time).to_bytes(),
            _ => Response::ClockBehind(time).to_bytes(),
        })
    }

    /// Holds a query of any layer until the prepared transaction `blocker` is decided.
    pub fn hold_read(
        &mut self,
        participant: &Participant,
        blocker: TxnId,
        responder: Responder,
        query: Bytes,
    ) {
        self.on_blocked_by(participant, blocker);
        self.block_read(blocker, responder, query);
    }

    /// Removes the next query of a higher layer whose blocker is decided. Evaluate it at once, before
    /// another command can lock its keys.
    pub fn next_woken(&mut self) -> Option<(Responder, Bytes)> {
        self.woken.pop_front()
    }

    /// Makes a read wait for `blocker`, or rejects it if too many wait.
    fn block_read(&mut self, blocker: TxnId, responder: Responder, query: Bytes) {
        if self.readers.len() >= MAX_READERS || self.queued_bytes + query.len() > MAX_QUEUED_BYTES {
            return self.reject(responder);
        }
        // The blocker's decision may be among them.
        self.stop_delaying_decisions();
        self.queued_bytes += query.len();
        let deadline = self.now.plus(QUEUE_TIMEOUT);
        self.readers.push_back(BlockedRead { responder, query, blocker, deadline, decisions: 0 });
    }

    /// Evaluates the reads that wait for `id` again.
    fn wake_readers(&mut self, participant: &Participant, id: TxnId) {
        if self.readers.iter().all(|reader| reader.blocker != id) {
            return;
        }
        let mut reply_bytes = 0;
        for reader in std::mem::take(&mut self.readers) {
            if reader.blocker != id {
                self.readers.push_back(reader);
            } else if reader.query.first() > Some(&LAYER) {
                self.queued_bytes -= reader.query.len();
                self.woken.push_back((reader.responder, reader.query));
            } else if reply_bytes < MAX_REPLY_BYTES
                && let Some(query) = Query::decode(&reader.query)
            {
                let decisions = reader.decisions + 1;
                let can_wait = decisions < MAX_AWAITED_DECISIONS || !query.can_starve();
                match participant.query(query) {
                    QueryResult::Blocked(blocker) if can_wait => {
                        self.on_blocked_by(participant, blocker);
                        self.readers.push_back(BlockedRead { blocker, decisions, ..reader });
                    }
                    result => reply_bytes += self.reply_to_reader(reader, &result),
                }
            } else {
                self.queued_bytes -= reader.query.len();
                self.ready.push_back(Scheduled::Query(reader.responder, reader.query));
            }
        }
    }

    /// Answers the reads whose deadline has passed.
    fn expire_readers(&mut self) {
        while self.readers.front().is_some_and(|reader| reader.deadline <= self.now)
            && let Some(reader) = self.readers.pop_front()
        {
            if Query::peek(&reader.query).is_some() {
                let blocked = QueryResult::Blocked(reader.blocker);
                self.reply_to_reader(reader, &blocked);
            } else {
                // The client of another layer does not know `Blocked`.
                self.queued_bytes -= reader.query.len();
                self.reject(reader.responder);
            }
        }
    }

    /// Schedules the reply to a blocked read and returns its size in bytes.
    fn reply_to_reader(&mut self, reader: BlockedRead, result: &QueryResult) -> usize {
        let bytes = result.to_bytes();
        let size = bytes.len();
        self.queued_bytes -= reader.query.len();
        self.ready.push_back(Scheduled::Reply(reader.responder, bytes));
        size
    }
}

/// Returns whether an encoded command is an `Exec` or a plain write.
fn is_write(command: &[u8]) -> bool {
    shardkv::Command::is_write(command) || Command::peek(command) == Some(CommandKind::Exec)
}
