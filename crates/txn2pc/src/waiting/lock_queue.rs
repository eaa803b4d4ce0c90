//! The scheduler's lock queues: admits requests through a [`lockmgr::Table`] and tracks prepared
//! transactions.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use lockmgr::{
    Acquire, CancelReason, Command as LockCommand, Discipline, LockEvent, LockMode, LockRequestId,
    LockSpec, Name, Owner, OwnerOptions, Priority, Refusal, Reply, StartTimestamp, WaitPolicy,
};
use paxosrsm::{ClientId, Scheduled, SeqNum};
use protocol::{Responder, Rng, Time};
use shardkv::ShardId;

use super::{
    ABANDON_TIMEOUT, LOCK_LEASE, MAX_ABANDON_TIMEOUT, MAX_CHECK_INTERVAL, MAX_IDLE_CHECK_INTERVAL,
    MAX_LISTED_WAITERS, MAX_QUEUED_BYTES, MIN_CHECK_INTERVAL, PROPOSAL_TIMEOUT, QUEUE_TIMEOUT,
    QUEUED_LOCK_BYTES, QueuedRequest, RequestKind, StuckTxn, TrackedTxn, TxnScheduler,
};
use crate::{MiniTransaction, Participant, TxnId, TxnStart};

pub(super) fn lock_owner(id: TxnId) -> Owner {
    Owner { client: id.client.number, nonce: id.client.nonce, number: id.seq.0 }
}

/// Returns the lock name of a key. The lock table does not allow empty names.
fn lock_name(key: &Bytes) -> Name {
    Name(if key.is_empty() { Bytes::from_static(b"\0") } else { key.clone() })
}

/// Returns the locks that `body` needs.
pub(super) fn lock_specs(body: &MiniTransaction) -> Vec<LockSpec> {
    merge_specs(
        body.accesses()
            .map(|(key, is_write)| (key, if is_write { LockMode::X } else { LockMode::S })),
    )
}

/// Returns one lock per key, in the strongest mode requested for it, sorted by name.
pub(super) fn merge_specs<'a>(
    accesses: impl Iterator<Item = (&'a Bytes, LockMode)>,
) -> Vec<LockSpec> {
    let mut specs: Vec<_> =
        accesses.map(|(key, mode)| LockSpec { name: lock_name(key), mode }).collect();
    specs.sort_unstable_by(|a, b| a.name.cmp(&b.name).then(b.mode.cmp(&a.mode)));
    specs.dedup_by(|weaker, strongest| weaker.name == strongest.name);
    specs
}

/// Returns what a request counts towards [`MAX_QUEUED_BYTES`].
fn queued_size(request: &Bytes, specs: &[LockSpec]) -> usize {
    request.len() + specs.len() * QUEUED_LOCK_BYTES
}

impl TxnScheduler {
    /// Returns whether no lock is held or requested.
    pub(super) fn is_idle(&self) -> bool {
        self.table.state().entry_count() == 0
    }

    /// Advances the lock table's clock, applies `command`, and schedules the queued requests that
    /// were granted or refused as a result.
    pub(super) fn step_table(&mut self, command: Option<LockCommand>) -> Reply {
        let mut events = Vec::new();
        self.table.advance(self.now, &mut events);
        let reply = command.map(|command| self.table.apply(self.now, command, &mut events));
        let mut events = VecDeque::from(events);
        while let Some(event) = events.pop_front() {
            let mut new_events = Vec::new();
            match event {
                LockEvent::Granted(request_id, _) => {
                    if let Some(request) = self.dequeue(request_id) {
                        let QueuedRequest { id, responder, bytes, specs, kind } = request;
                        if let RequestKind::ReadForUpdate = kind {
                            self.read_after_writes(&specs, responder, bytes);
                        } else if let Some(command) = self.on_admitted(id, kind, &bytes) {
                            self.schedule_proposal(responder, bytes);
                            self.table.apply(self.now, command, &mut new_events);
                        }
                    }
                }
                LockEvent::Refused(request_id, _) => {
                    if let Some(request) = self.dequeue(request_id) {
                        self.reject(request.responder);
                        // A `Prepare` or `ReadForUpdate` keeps its transaction's earlier locks
                        // until their lease expires.
                        if matches!(request.kind, RequestKind::Write) {
                            self.table.apply(
                                self.now,
                                LockCommand::Close(lock_owner(request.id)),
                                &mut new_events,
                            );
                        }
                    }
                }
                // A transaction that lost its locks can still commit if its reads are unchanged.
                LockEvent::LocksLost(..) => {}
            }
            events.extend(new_events);
        }
        reply.unwrap_or(Reply::Done)
    }

    fn dequeue(&mut self, request_id: LockRequestId) -> Option<QueuedRequest> {
        let request = self.queued.swap_remove(&request_id)?;
        self.queued_by_txn.swap_remove(&request.id);
        self.queued_bytes -= queued_size(&request.bytes, &request.specs);
        Some(request)
    }

    /// Notes a request that has been granted all its locks. Returns what to do with them.
    fn on_admitted(&mut self, id: TxnId, kind: RequestKind, bytes: &Bytes) -> Option<LockCommand> {
        match kind {
            // Release the locks now: the log orders the next waiter after this command.
            RequestKind::Write => {
                self.write_starts.swap_remove(&id);
                self.on_write_proposed(bytes);
                Some(LockCommand::Close(lock_owner(id)))
            }
            RequestKind::Prepare(participants, start_ts) => {
                self.track_prepared(id, participants, start_ts);
                Some(LockCommand::Prepare(lock_owner(id)))
            }
            RequestKind::ReadForUpdate => None,
        }
    }

    pub(super) fn reject(&mut self, responder: Responder) {
        self.ready.push_back(Scheduled::Reject(responder));
    }

    pub(super) fn track_prepared(
        &mut self,
        id: TxnId,
        participants: Vec<ShardId>,
        start_ts: StartTimestamp,
    ) {
        // A retry keeps its start timestamp, so this timeout grows with each attempt.
        let elapsed = self.wall_time().saturating_sub(Duration::from_micros(start_ts.0));
        let abandon_timeout = (2 * elapsed).clamp(ABANDON_TIMEOUT, MAX_ABANDON_TIMEOUT);
        let (since, check_interval) = (self.now, MIN_CHECK_INTERVAL);
        let next_check = since.plus(check_interval);
        self.checks.insert((next_check, id));
        let txn = TrackedTxn {
            participants,
            start_ts,
            since,
            abandon_timeout,
            check_interval,
            next_check,
        };
        if let Some(previous) = self.prepared.insert(id, txn)
            && previous.next_check != next_check
        {
            self.checks.remove(&(previous.next_check, id));
        }
    }

    /// Registers the transaction with the lock table and requests its locks.
    pub(super) fn acquire(
        &mut self,
        id: TxnId,
        start_ts: StartTimestamp,
        specs: Vec<LockSpec>,
    ) -> (LockRequestId, Reply) {
        self.last_start = start_ts;
        self.last_request = self.last_request.wrapping_add(1).max(1);
        let request_id =
            LockRequestId { owner: lock_owner(id), seq: SeqNum(u64::from(self.last_request)) };
        let (discipline, lease) = (Discipline::TwoPhase, Some(LOCK_LEASE));
        let options = OwnerOptions { discipline, lease, lock_delay: Duration::ZERO };
        self.step_table(Some(LockCommand::Register { owner: lock_owner(id), start_ts, options }));
        let wait_policy = WaitPolicy::Timeout(QUEUE_TIMEOUT);
        let acquire = Acquire { request_id, specs, wait_policy };
        (request_id, self.step_table(Some(LockCommand::Acquire(acquire))))
    }

    /// Returns the request if it can proceed now; otherwise queues or rejects it.
    pub(super) fn admit_or_queue(
        &mut self,
        id: TxnId,
        start: TxnStart,
        kind: RequestKind,
        specs: Vec<LockSpec>,
        responder: Responder,
        bytes: Bytes,
    ) -> Option<(Responder, Bytes)> {
        if self.prepared.contains_key(&id) {
            return Some((responder, bytes));
        }
        if let Some(request_id) = self.queued_by_txn.get(&id).copied()
            && let Some(request) = self.queued.get_mut(&request_id)
        {
            if std::mem::discriminant(&request.kind) != std::mem::discriminant(&kind) {
                // The client abandoned the queued request and sent the transaction's next one.
                self.step_table(Some(LockCommand::Cancel {
                    request_id,
                    reason: CancelReason::TimedOut,
                }));
            } else if request.specs != specs {
                // Another part of the same transaction, sent while its shards were in different
                // groups.
                return Some((responder, bytes));
            } else {
                // A retry: the client no longer waits for the earlier call.
                let previous = std::mem::replace(&mut request.responder, responder);
                self.reject(previous);
                return None;
            }
        }
        if let Some(refusal) = self.check_clock(start, &kind) {
            self.ready.push_back(Scheduled::Reply(responder, refusal));
            return None;
        }
        let (mut request_id, mut reply) = self.acquire(id, start.timestamp, specs.clone());
        if let Reply::Refused(Refusal::Wounded { .. } | Refusal::Shrinking(_)) = reply {
            // An older transaction took this transaction's earlier locks away, so start over.
            self.step_table(Some(LockCommand::Close(lock_owner(id))));
            (request_id, reply) =
                self.acquire(id, self.restart(start, &kind, &specs), specs.clone());
        }
        let size = queued_size(&bytes, &specs);
        match reply {
            Reply::Waiting if self.queued_bytes + size > MAX_QUEUED_BYTES => {
                self.step_table(Some(LockCommand::Close(lock_owner(id))));
                self.reject(responder);
                None
            }
            Reply::Waiting => {
                self.queued_bytes += size;
                self.queued_by_txn.insert(id, request_id);
                self.queued.insert(request_id, QueuedRequest { id, responder, bytes, specs, kind });
                None
            }
            Reply::Granted(_) => {
                let command = self.on_admitted(id, kind, &bytes);
                self.step_table(command);
                Some((responder, bytes))
            }
            // The lock table is full or refused the request. The state machine still detects
            // conflicts.
            _ => {
                self.step_table(Some(LockCommand::Close(lock_owner(id))));
                Some((responder, bytes))
            }
        }
    }

    /// Returns the timestamp with which a wounded transaction asks for its locks again.
    ///
    /// Its `Exec` will probably fail, so it waits for the holders. If it wounded them, theirs would
    /// wound the next ones, without end. It has no locks in other groups, so no deadlock can result.
    fn restart(&self, start: TxnStart, kind: &RequestKind, specs: &[LockSpec]) -> StartTimestamp {
        let RequestKind::Write = kind else { return start.timestamp };
        let holders = specs.iter().filter_map(|it| self.table.state().youngest_holder(&it.name));
        let behind = holders.map(|holder| StartTimestamp(holder.start_ts.0.saturating_add(1)));
        behind.fold(start.timestamp, Ord::max)
    }

    /// Called when the state machine has refused a request because of the locks of `blocker`.
    pub(super) fn on_blocked_by(&mut self, participant: &Participant, blocker: TxnId) {
        self.adopt_prepared(participant, blocker);
        self.check_soon(blocker);
    }

    /// Tracks a transaction that was prepared under an earlier leader or arrived with a shard, and
    /// enters its locks into the lock table.
    pub(super) fn adopt_prepared(&mut self, participant: &Participant, id: TxnId) {
        let is_tracked = self.prepared.contains_key(&id);
        let has_locks = self.table.held_by(lock_owner(id)).next().is_some();
        if (is_tracked && has_locks) || self.is_being_decided(id) {
            return;
        }
        let intents: Vec<_> = participant.intents(id).collect();
        let Some(first) = intents.first() else { return };
        let (participants, start_ts) = (first.participants.clone(), first.start_ts);
        let writes =
            intents.iter().flat_map(|intent| &intent.writes).map(|(key, _)| (key, LockMode::X));
        let reads = intents.iter().flat_map(|intent| &intent.reads).map(|key| (key, LockMode::S));
        let specs = merge_specs(writes.chain(reads));
        if let (_, Reply::Granted(_)) = self.acquire(id, start_ts, specs) {
            self.step_table(Some(LockCommand::Prepare(lock_owner(id))));
        } else {
            // The lock table has another holder. The next sweep or conflict tries again.
            self.step_table(Some(LockCommand::Close(lock_owner(id))));
        }
        if !is_tracked {
            self.track_prepared(id, participants, start_ts);
        }
    }

    fn is_being_decided(&self, id: TxnId) -> bool {
        self.deciding.get(&id).is_some_and(|deciding| deciding.lost_at > self.now)
    }

    /// Returns whether the transaction is prepared in this group and no decision is in flight.
    pub(super) fn is_still_prepared(&self, participant: &Participant, id: TxnId) -> bool {
        !self.is_being_decided(id) && participant.intents(id).next().is_some()
    }

    /// Returns the prepared transaction that this leader has tracked longest, and for how long.
    pub(super) fn oldest_prepared(
        &self,
        participant: &Participant,
    ) -> Option<(TxnId, Vec<ShardId>, Duration)> {
        let tracked = |id| Some((id, self.prepared.get(&id)?));
        let prepared = participant.prepared().into_iter().filter_map(tracked);
        let (id, txn) = prepared.min_by_key(|(_, txn)| txn.since)?;
        Some((id, txn.participants.clone(), self.now.since(txn.since)))
    }

    /// Returns `(holder, waiter)` pairs. A waiting read appears as [`TxnId::NONE`].
    pub(super) fn wait_edges(&self) -> Vec<(TxnId, TxnId)> {
        let state = self.table.state();
        let mut edges = Vec::new();
        for (request_id, request) in self.queued.iter().take(MAX_LISTED_WAITERS) {
            let held = state.edges_of(*request_id).into_iter().filter(|edge| edge.is_holder);
            for Owner { client, nonce, number } in BTreeSet::from_iter(held.map(|it| it.blocker)) {
                let client = ClientId { number: client, nonce };
                edges.push((TxnId { client, seq: SeqNum(number) }, request.id));
            }
        }
        edges.extend(
            self.readers
                .iter()
                .take(MAX_LISTED_WAITERS)
                .map(|reader| (reader.blocker, TxnId::NONE)),
        );
        edges
    }

    /// Releases the transaction's locks and stops tracking it.
    pub(super) fn release(&mut self, id: TxnId) {
        if let Some(txn) = self.prepared.swap_remove(&id) {
            self.checks.remove(&(txn.next_check, id));
        }
        self.step_table(Some(LockCommand::Close(lock_owner(id))));
    }

    /// Called when a decision has been applied to some or all of the transaction's local shards.
    pub(super) fn on_decided(&mut self, participant: &Participant, id: TxnId) {
        self.deciding.swap_remove(&id);
        if self.prepared.contains_key(&id) && participant.intents(id).next().is_none() {
            self.release(id);
        }
        self.wake_readers(participant, id);
    }

    /// Brings the next check of a transaction forward if its checks have become rare.
    pub(super) fn check_soon(&mut self, id: TxnId) {
        if let Some(txn) = self.prepared.get_mut(&id)
            && txn.check_interval > MAX_CHECK_INTERVAL
        {
            self.checks.remove(&(txn.next_check, id));
            txn.check_interval = MAX_CHECK_INTERVAL;
            txn.next_check = self.now.plus(MIN_CHECK_INTERVAL);
            self.checks.insert((txn.next_check, id));
        }
    }

    /// Reports the transaction if it blocks a request or seems abandoned, and schedules the next
    /// check.
    pub(super) fn check_if_stuck(&mut self, participant: &Participant, id: TxnId, due: Time) {
        let txn = self.prepared.get_mut(&id).expect("only tracked transactions are checked");
        let age = self.now.since(txn.since);
        // The prepare was refused or lost, or the shard has migrated away.
        if age >= PROPOSAL_TIMEOUT && participant.intents(id).next().is_none() {
            self.release(id);
            return self.wake_readers(participant, id);
        }
        let waiter = self.table.state().oldest_waiter_behind(lock_owner(id));
        let blocks_read = self.readers.iter().any(|reader| reader.blocker == id);
        let is_blocking = waiter.is_some() || blocks_read;
        let timeout = match is_blocking {
            true => ABANDON_TIMEOUT.max(txn.abandon_timeout / 2),
            false => txn.abandon_timeout,
        };
        let priority = Priority { start_ts: txn.start_ts, owner: lock_owner(id) };
        let should_fence = age >= timeout || waiter.is_some_and(|waiter| waiter < priority);
        if should_fence || is_blocking {
            let participants = txn.participants.clone();
            self.notifications.push_back(StuckTxn { id, participants, should_fence });
            let limit = if is_blocking { MAX_CHECK_INTERVAL } else { MAX_IDLE_CHECK_INTERVAL };
            txn.check_interval = (txn.check_interval * 2).min(limit);
        }
        let mut delay = txn.check_interval;
        if delay > MAX_CHECK_INTERVAL {
            // The recovery manager runs a limited number of resolvers and ignores further reports,
            // so spread the reports over time.
            delay = Rng::new(id.client.number ^ due.0).fork(id.seq.0).between(delay / 2, delay);
        }
        txn.next_check = self.now.plus(delay);
        self.checks.insert((txn.next_check, id));
    }
}
