//! The leader holds a request whose key is locked by a prepared transaction, until that one is decided.
//!
//! The state machine never waits: it answers `Blocked`, or votes no. If clients simply tried again, each
//! attempt would cost a log entry on every replica, and an unlucky client could starve. So the leader's
//! [scheduler](paxosrsm::scheduler) keeps a copy of the locks in memory, with a queue for each key.
//!
//! ```text
//!   T1: prepare b   `on_command`: T1 gets the lock on `b`, and the prepare is proposed
//!   put b           `on_command`: the put waits in the queue, and takes no log entry
//!   T1: decide      `on_decisions_arrived`: T1's lock is released, and the put gets it
//!                   the end of `step` proposes the decision, and behind it the put
//!                   `on_applied`: both are applied in that order, and their clients get the replies
//! ```
//!
//! A request that has waited for [`QUEUE_TIMEOUT`] is *rejected*: its client gets `Busy`, and sends it again.
//!
//! Safety does not depend on anything here. The state machine checks its own, replicated locks
//! (`commit/locks.rs`), so a mistake in the queue costs only a retry. Progress does depend on the
//! scheduler, because nothing else notices a deadlock or a failed coordinator.
//!
//! # The parts
//!
//! This file passes each event to three parts, which do not call each other:
//!
//! 1. `lock_queue.rs`: commands wait for locks, the oldest first.
//! 2. `blocked_reads.rs`: reads take no lock, and wait for a decision.
//! 3. `stuck.rs`: a prepared transaction that blocks an older request is aborted, unless all its shards
//!    have voted yes. This breaks **deadlocks**.
//!
//! A first reading can skip `production/`, which repairs the copy of the locks, checks clocks, answers
//! operators, and makes contended keys faster. Decisions pass through that folder, but keep their
//! place in the log.

mod blocked_reads;
mod lock_queue;
mod production;
mod stuck;

use std::{mem, time::Duration};

use paxosrsm::{
    Codec, StateMachine,
    scheduler::{Action, Event, Now, Pending, Scheduler},
};
use protocol::Time;
use shardkv::{Group, ShardId, WriteRequest};

use crate::{
    command::{Command, Decision, Query, QueryResult, Response},
    commit::{
        participant::Participant,
        votes::{ShardTxns, Vote},
    },
    txn::{AbortReason, TxnId},
};
use blocked_reads::{BlockedReads, ReadKind};
use lock_queue::{Kind, LockQueue, Waiter};
use production::{
    decisions::Decisions,
    locking_reads::ProposedWrites,
    timestamps::{self, Timestamps},
};
use stuck::StuckDetector;

/// How long the leader holds a request before the client is told to retry. Shorter than the client's
/// timeout for one attempt.
pub const QUEUE_TIMEOUT: Duration = Duration::from_millis(500);
/// A proposed command that has had no effect for this long is considered lost. A scheduler gets no event
/// for a proposal that fails.
const PROPOSAL_TIMEOUT: Duration = Duration::from_millis(100);

/// The [`Scheduler`] of a [`Participant`]. It queues conflicting requests by key, oldest first.
#[derive(Debug, Default)]
pub struct TxnScheduler {
    /// The copy of the locks, and the commands that wait for them.
    queue: LockQueue,
    /// The reads that wait for a decision.
    reads: BlockedReads,
    /// The transactions that are prepared here, or whose prepare is proposed.
    stuck: StuckDetector,
    // The next four fields belong to `production/`.
    /// `None` unless this replica is the leader.
    next_sweep: Option<Time>,
    timestamps: Timestamps,
    decisions: Decisions,
    proposed: ProposedWrites,
    /// The scheduler of the layer below.
    lower: <Group<ShardTxns> as StateMachine>::Scheduler,
}

/// The arguments of one step, apart from its event.
pub(crate) struct Context<'a> {
    now: Now,
    /// The replicated state. It lacks the commands that are proposed but not yet applied.
    participant: &'a Participant,
    /// What the replica is to do. Commands enter the log in the order of these actions.
    out: &'a mut Vec<Action>,
}

impl Scheduler<Participant> for TxnScheduler {
    fn step(
        &mut self,
        now: Now,
        participant: &Participant,
        event: Event<Participant>,
        out: &mut Vec<Action>,
    ) {
        let cx = &mut Context { now, participant, out };

        // These events concern every layer, so they also go on to the next `match`.
        match &event {
            Event::Wake => self.on_wake(cx),
            Event::StartedLeading => self.on_leader_start(cx),
            Event::StoppedLeading => self.on_leader_stop(cx),
            Event::Skipped(request) => self.wake_locking_reads(cx, request),
            _ => {}
        }

        match event {
            Event::Command(request, command) => self.on_command(cx, request, command),
            Event::Applied(request, command, response) => {
                self.on_applied(cx, request, command, response);
            }
            Event::Query(request, Query::ReadForUpdate { id, start, keys }) => {
                self.on_locking_read(cx, request, id, start, &keys);
            }
            Event::Evaluated(request, query, result) => {
                self.on_evaluated(cx, request, query, result);
            }
            event => self.pass_down(cx, event),
        }

        // Any event may have requested or released locks.
        while let Some(waiter) = self.queue.next_granted(cx) {
            // A prepare keeps its locks until the decision, so from now on it can be stuck.
            if let Kind::Prepare(participants) = &waiter.kind {
                self.stuck.track(now, waiter.id, participants, waiter.start.timestamp);
            }
            self.start(cx, waiter);
        }

        // Delayed decisions go in front of whatever this step has proposed.
        self.decisions.propose_if_due(cx);
    }

    fn deadline(&self) -> Option<Time> {
        let deadlines = [
            self.queue.deadline(),
            self.reads.deadline(),
            self.stuck.deadline(),
            self.next_sweep,
            self.decisions.deadline(),
            Scheduler::<Group<ShardTxns>>::deadline(&self.lower),
        ];
        deadlines.into_iter().flatten().min()
    }
}

impl TxnScheduler {
    /// Lets a new write or transaction ask for its locks, and proposes any other command.
    ///
    /// A retry of a request that was applied needs no lock, because it only fetches the stored
    /// result. Nor does a write while no key at all is locked, because it would give its locks up
    /// at once.
    fn on_command(&mut self, cx: &mut Context<'_>, mut request: Pending, mut command: Command) {
        // Write the leader's time into a transaction that lets a key expire, so that all replicas compute the
        // same deadline. If the group has no time yet but expects one soon, the client must retry.
        if let Command::Exec { leader_time: Some(time), .. }
        | Command::Prepare { leader_time: Some(time), .. } = &mut command
        {
            if self.timestamps.is_expecting_time(cx.now) {
                cx.out.push(Action::Reject(request));
                return;
            }
            *time = timestamps::leader_time(cx);
            request.bytes = command.to_bytes();
        }

        let participant = cx.participant;
        match command {
            Command::Shardkv(shardkv::Command::Write(write)) => {
                self.on_plain_write(cx, request, write);
            }
            Command::Exec { id, body, start, .. } => {
                let waiter = Waiter::new(request, Kind::Exec, id, start, body.accesses());
                if self.queue.is_idle() || participant.has_status(id, &body) {
                    self.start(cx, waiter);
                } else {
                    self.request_locks(cx, waiter);
                }
            }
            // A prepare enters even an idle queue, because it keeps its locks.
            Command::Prepare { id, body, participants, start, .. }
                if !participant.has_status(id, &body) =>
            {
                let kind = Kind::Prepare(participants);
                self.request_locks(cx, Waiter::new(request, kind, id, start, body.accesses()));
            }
            // A decision never waits for a lock, because it is what releases the locks.
            Command::Decide { decisions, can_wait } => {
                self.decisions.propose_soon(cx.now, request);
                self.on_decisions_arrived(cx, &decisions, can_wait);
            }
            // This leader has proposed no prepare of the transaction, so the `ForceVote` makes the shard vote
            // no. Release the transaction's locks, which also rejects its prepare if that is in the queue.
            Command::ForceVote { id, .. } if !self.stuck.is_tracked(id) => {
                self.release(cx, id);
                cx.out.push(Action::Propose(request));
            }
            command => self.pass_down(cx, Event::Command(request, command)),
        }
    }

    /// Lets a put, or another write of `shardkv`, ask for the lock of its key if it needs that lock.
    fn on_plain_write(&mut self, cx: &mut Context<'_>, request: Pending, write: WriteRequest) {
        let needs_no_lock =
            self.queue.is_idle() || cx.participant.group.stored_response(&write).is_some();
        let mut waiter = Waiter::plain_write(request, write);
        if needs_no_lock {
            self.start(cx, waiter);
            return;
        }

        // The queue serves the oldest request first, so the write needs a start timestamp.
        let latest = self.queue.latest_start;
        waiter.start = self.timestamps.start_of_plain_write(cx.now, waiter.id, latest);
        self.request_locks(cx, waiter);
    }

    /// Puts a request into the queue. `step` starts the request once it has its locks, which may be at once.
    fn request_locks(&mut self, cx: &mut Context<'_>, waiter: Waiter) {
        if self.stuck.is_tracked(waiter.id) {
            // The transaction's prepare is proposed already, so this is a retry or another part of it.
            self.start(cx, waiter);
            return;
        }

        // Refuse a timestamp from a slow clock, which would win every conflict. If the transaction is
        // waiting already, the age of its timestamp says nothing about the clock.
        if !self.queue.is_waiting(waiter.id)
            && let Some(refusal) = timestamps::check_start(cx.now, &waiter)
        {
            cx.out.push(Action::Reply(waiter.request, refusal));
            return;
        }

        if let Some(without_locks) = self.queue.enter(cx, waiter) {
            self.start(cx, without_locks);
        }
    }

    /// Proposes a command, or runs a locking read, once it has its locks or goes without them.
    ///
    /// A plain write or an `Exec` has no locks any more when it is proposed. So its keys are noted in
    /// `proposed`, and a locking read that gets those keys next waits until the write is applied.
    fn start(&mut self, cx: &mut Context<'_>, waiter: Waiter) {
        let Waiter { request, kind, id, locks, .. } = waiter;
        match kind {
            Kind::PlainWrite(write) => {
                self.timestamps.forget(id);
                self.proposed.push(cx.now.local, &request, id, &locks);
                self.pass_down(cx, Event::Command(request, shardkv::Command::Write(write).into()));
            }
            Kind::Exec => {
                self.proposed.push(cx.now.local, &request, id, &locks);
                cx.out.push(Action::Propose(request));
            }
            Kind::Prepare(_) => cx.out.push(Action::Propose(request)),
            Kind::LockingRead => self.read_after_writes(cx, request, &locks),
        }
    }

    /// Releases the locks of each transaction that these decisions end in this group.
    ///
    /// The next holder need not wait until the decision is applied, because its command follows in the log.
    fn on_decisions_arrived(&mut self, cx: &Context<'_>, decisions: &[Decision], can_wait: bool) {
        // Each shard gets its own decision, so a transaction may stay prepared in another shard here.
        for of_txn in decisions.chunk_by(|previous, next| previous.id == next.id) {
            let Decision { id, ref participants, commit, .. } = of_txn[0];
            let is_decided = |shard| of_txn.iter().any(|decision| decision.shard == shard);
            let stays_prepared =
                |&shard| !is_decided(shard) && cx.participant.is_prepared_in(id, shard);
            if !participants.iter().any(stays_prepared) {
                self.decisions.set_in_flight(cx.now, id, commit);
                self.release(cx, id);
            }
        }

        // A decision may wait for another command to share its log entry, but not if a client is
        // waiting for the decision to be applied.
        let is_read_waiting =
            self.reads.blockers().any(|id| self.decisions.is_in_flight(cx.now, id));
        if !can_wait || is_read_waiting {
            self.decisions.end_delay();
        }
    }

    /// Brings the copy of the locks up to date with an applied command, and passes its response on.
    fn on_applied(
        &mut self,
        cx: &mut Context<'_>,
        request: Pending,
        command: Command,
        response: Response,
    ) {
        match (&command, &response) {
            (Command::Prepare { id, .. }, Response::Votes(votes)) => self.on_votes(cx, *id, votes),
            (Command::Decide { decisions, .. }, Response::TxnStatus(_)) => {
                for decision in decisions {
                    self.on_decision_applied(cx, decision.id);
                }
            }
            // This is rare: the queue did not know of a lock. It learns of the lock now. The command has had
            // no effect, so it counts as skipped: its client gets `Busy`, and the retry waits in the queue.
            (_, Response::Blocked(blocker)) => {
                self.wake_locking_reads(cx, &request);
                self.on_blocked_by(cx, *blocker);
                self.pass_down(cx, Event::Skipped(request));
                return;
            }
            // The command may have taken a shard away. Its readers will commit at the new owner.
            (_, Response::Shardkv(shardkv::Response::Ok)) => {
                self.queue.release_readers_of_moved_keys(cx);
            }
            // The command may be a write for which a locking read is waiting.
            _ => self.wake_locking_reads(cx, &request),
        }

        self.pass_down(cx, Event::Applied(request, command, response));
    }

    /// Releases the locks of a prepare for which no shard of this group has voted yes.
    fn on_votes(&mut self, cx: &mut Context<'_>, id: TxnId, votes: &[(ShardId, Vote)]) {
        // Without a yes vote, the state machine has taken no lock.
        let is_prepared = votes.iter().any(|(_, vote)| matches!(vote, Vote::Yes(_)));
        if !is_prepared {
            self.release(cx, id);
        }

        // A conflict shows a prepared transaction whose locks the queue may not know.
        for (_, vote) in votes {
            if let Vote::No(AbortReason::Conflict(blocker)) = vote {
                self.on_blocked_by(cx, *blocker);
            }
        }
    }

    /// Wakes the reads that wait for a transaction, and releases its locks if it still has them.
    fn on_decision_applied(&mut self, cx: &mut Context<'_>, id: TxnId) {
        self.decisions.forget(id);

        // Usually the locks were released when the decision arrived. They are still held if the transaction
        // had another prepared shard here at that time, or if `production/sweep.rs` has entered them again.
        if self.stuck.is_tracked(id) && cx.participant.intents(id).next().is_none() {
            self.release(cx, id);
        }

        self.reads.wake(cx, id);
    }

    /// Holds a read that has found a key locked, and passes any other result on.
    fn on_evaluated(
        &mut self,
        cx: &mut Context<'_>,
        request: Pending,
        query: Query,
        mut result: QueryResult,
    ) {
        match result {
            QueryResult::Blocked(blocker) => {
                // A locking read need not wait if the blocker's new value is known already.
                let Some(value) = self.committed_value(cx, &query, blocker) else {
                    self.on_blocked_by(cx, blocker);
                    self.hold_read(cx, request, ReadKind::of(&query), blocker);
                    return;
                };
                result = value;
            }
            // The state machine has no clock, so the leader fills the time in.
            QueryResult::Time(_) => {
                if self.timestamps.is_expecting_time(cx.now) {
                    cx.out.push(Action::Reject(request));
                    return;
                }
                result = QueryResult::Time(timestamps::group_time(cx.now));
            }
            _ => self.complete_report(cx, &mut result),
        }

        self.pass_down(cx, Event::Evaluated(request, query, result));
    }

    /// Holds a read until the decision or the write of `blocker` is applied.
    fn hold_read(
        &mut self,
        cx: &mut Context<'_>,
        request: Pending,
        kind: ReadKind,
        blocker: TxnId,
    ) {
        // The blocker's decision may be among the delayed ones.
        self.decisions.end_delay();
        self.reads.hold(cx, request, kind, blocker);
    }

    /// Fires the timers of all parts.
    fn on_wake(&mut self, cx: &mut Context<'_>) {
        // Note that the group still has a time, on which its replicas' clocks agree. If the group loses
        // that time, the wait for a new time counts from this moment.
        if cx.now.group.is_some() {
            self.timestamps.expect_time(cx.now);
        }
        if self.next_sweep.is_some_and(|deadline| deadline <= cx.now.local) {
            self.sweep(cx);
        }

        while let Some((id, age)) = self.stuck.next_due(cx.now) {
            if age >= PROPOSAL_TIMEOUT && cx.participant.intents(id).next().is_none() {
                // The prepare was lost, or its shard has migrated away.
                self.release(cx, id);
                self.reads.wake(cx, id);
            } else {
                let waiter = self.queue.oldest_waiter_behind(id);
                self.stuck.check(cx, id, waiter, self.reads.waits_for(id));
            }
        }

        self.queue.expire(cx);
        self.reads.expire(cx);
    }

    /// Rebuilds the copy of the locks, because transactions may be prepared under an earlier leader.
    fn on_leader_start(&mut self, cx: &mut Context<'_>) {
        self.timestamps.expect_time(cx.now);
        self.sweep(cx);
    }

    /// Forgets everything, and sends the clients of all held requests to the next leader.
    fn on_leader_stop(&mut self, cx: &mut Context<'_>) {
        let Self { queue, reads, decisions, lower, .. } = mem::take(self);
        self.lower = lower;

        let held = queue.into_requests().chain(reads.into_requests()).chain(decisions.delayed);
        for request in held {
            cx.out.push(Action::Reject(request));
        }
    }

    /// Releases the transaction's locks in the queue, and stops checking whether it is stuck.
    fn release(&mut self, cx: &Context<'_>, id: TxnId) {
        self.stuck.forget(id);
        self.queue.release(cx, id);
    }

    /// Lets an event take its usual course, through the scheduler of `shardkv` if it concerns that layer.
    fn pass_down(&mut self, cx: &mut Context<'_>, event: Event<Participant>) {
        event.pass_down(&mut self.lower, cx.now, &cx.participant.group, cx.out);
    }
}
