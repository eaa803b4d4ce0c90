//! The leader's admission queue: whoever would be in the way of a prepared transaction waits here, and
//! not in everybody's log.
//!
//! ```text
//!   put a ────────────────┐ nobody keeps `a`: straight in
//!   T1: prepare a, b ─────┤ in, and keeps a and b ──────────── T1: settle ──▶ lets go ─┐
//!   put b ── waits ───────┼───────────────────────────────────────────────────────────▶│ in, right
//!   T2: prepare b ── waits┘ the oldest first                                           ▼ behind it
//! ```
//!
//! A request enters the queues of all its keys at once and goes in when it can have all of them, so
//! nothing waits in a circle within a group. Over several groups it might: an older transaction may
//! wait here for a younger one that waits for it elsewhere. So whoever is prepared and in somebody's
//! way for long is named in a [`StuckTxn`], for an [`IntentResolver`](crate::IntentResolver) to see to. The
//! younger transaction then gives way (wound-wait), so no cycle of waiting transactions lasts.
//!
//! All of this is the leader's memory. If it is lost, what was prepared is read off the state again, and
//! who meets it there is told no, not something wrong.

mod lock_queue;
mod readers;

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use lockmgr::{LockSpec, Mode, Policy, RequestId, StartTimestamp, Table};
use paxosrsm::{Codec, Scheduled, Scheduler, impl_codec};
use protocol::{Responder, Time};
use serde::{Deserialize, Serialize};
use shardmaster::ShardId;

use lock_queue::{lock_owner, lock_specs, merge_specs};

use crate::{Command, Group, Map, Query, QueryResult, Response, TxnId, votes::Vote};

/// How long a request waits before its caller is asked to come again: less than he waits for an answer.
pub const QUEUE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a transaction may be in somebody's way before it is looked after.
pub const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// A transaction that has been prepared for so long was abandoned: most last a few milliseconds.
pub const ABANDON_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a client may be silent and still keep what it has taken for itself.
pub const LOCK_LEASE: Duration = Duration::from_secs(3);
/// The longest pause between two notices about one transaction.
const MAX_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A prepare that has gone in and left no trace in the state for so long was refused, or lost.
const PROPOSAL_TIMEOUT: Duration = Duration::from_millis(100);
/// How often the leader looks for what was prepared without its knowledge: it came with a shard.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// Requests that are looked at to say who waits for whom, at most.
const MAX_LISTED_WAITERS: usize = 64;
/// Questions that wait for a transaction to be settled, at most.
const MAX_READERS: usize = 16_384;
/// What waits outside has at most so many bytes.
const MAX_QUEUED_BYTES: usize = 32 << 20;

/// Somebody should see to this transaction: it is prepared here and does not come to its end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StuckTxn {
    /// Which.
    pub id: TxnId,
    /// Every shard of it, in order.
    pub participants: Vec<ShardId>,
    /// It was abandoned, or is in the way of an older one: where it is not prepared yet, it should
    /// never be.
    pub should_fence: bool,
}

impl_codec!(StuckTxn);

/// What waits outside, and what it will do inside.
#[derive(Debug)]
enum RequestKind {
    /// All at once: whoever comes next goes in right behind it.
    Exec,
    /// It keeps what it touches until it is settled.
    Prepare(Vec<ShardId>, StartTimestamp),
    /// A question whose asker keeps the keys for a while.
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

/// A waiting read.
#[derive(Debug)]
struct BlockedRead {
    responder: Responder,
    query: Bytes,
    blocker: TxnId,
    deadline: Time,
    /// For how many decisions it has waited.
    decisions: u32,
}

/// A transaction that keeps something here.
#[derive(Debug)]
struct TrackedTxn {
    participants: Vec<ShardId>,
    start_ts: StartTimestamp,
    since: Time,
    check_interval: Duration,
    next_check: Time,
}

/// See the module.
#[derive(Debug)]
pub struct TxnScheduler {
    now: Time,
    table: Table,
    last_request: u32,
    queued: Map<RequestId, QueuedRequest>,
    queued_bytes: usize,
    queued_by_txn: Map<TxnId, RequestId>,
    prepared: Map<TxnId, TrackedTxn>,
    /// When to look at which of them.
    checks: BTreeSet<(Time, TxnId)>,
    /// Transactions whose end has gone in and is not decided yet, and until when that is believed: they
    /// keep nothing from whoever goes in behind it.
    deciding: Map<TxnId, Time>,
    /// While it leads.
    next_sweep: Option<Time>,
    /// Requests that have gone in and keep what their client had taken, until they are carried out.
    executing: BTreeSet<TxnId>,
    /// In the order of their deadlines.
    readers: VecDeque<BlockedRead>,
    ready: VecDeque<Scheduled>,
    notifications: VecDeque<StuckTxn>,
}

impl Default for TxnScheduler {
    fn default() -> Self {
        Self {
            now: Time::ZERO,
            table: Table::without_tokens(Policy::WoundWait),
            last_request: 0,
            queued: Map::default(),
            queued_bytes: 0,
            queued_by_txn: Map::default(),
            prepared: Map::default(),
            checks: BTreeSet::new(),
            deciding: Map::default(),
            next_sweep: None,
            executing: BTreeSet::new(),
            readers: VecDeque::new(),
            ready: VecDeque::new(),
            notifications: VecDeque::new(),
        }
    }
}

impl Scheduler<Group> for TxnScheduler {
    fn tick(&mut self, now: Time, group: &Group) {
        self.now = now;
        if self.next_sweep.is_some_and(|at| at <= now) {
            self.on_leader_start(group);
        }
        while let Some((at, id)) = self.checks.first().copied()
            && at <= now
        {
            self.checks.pop_first();
            self.check_if_stuck(group, (at, id));
        }
        if self.table.deadline().is_some_and(|at| at <= now) {
            self.step_table(None);
        }
        self.expire_readers();
    }

    fn deadline(&self) -> Option<Time> {
        let check = self.checks.first().map(|(at, _)| *at);
        let reader = self.readers.front().map(|reader| reader.deadline);
        let deadlines = check.into_iter().chain(reader);
        deadlines.chain(self.table.deadline()).chain(self.next_sweep).min()
    }

    fn on_leader_start(&mut self, group: &Group) {
        let now = self.now;
        self.next_sweep = Some(now.plus(SWEEP_INTERVAL));
        self.deciding.retain(|_, until| *until > now);
        let table = &self.table;
        self.executing.retain(|id| table.held_by(lock_owner(*id)).next().is_some());
        for id in group.prepared() {
            self.adopt_prepared(group, id);
        }
    }

    fn on_leader_stop(&mut self) -> Vec<Responder> {
        let (now, last_request) = (self.now, self.last_request);
        let old = std::mem::replace(self, Self { now, last_request, ..Self::default() });
        let queued = old.queued.into_values().map(|request| request.responder);
        let readers = old.readers.into_iter().map(|reader| reader.responder);
        let ready = old.ready.into_iter().map(Scheduled::into_responder);
        queued.chain(readers).chain(ready).collect()
    }

    fn on_command(
        &mut self,
        group: &Group,
        responder: Responder,
        command: Bytes,
    ) -> Option<(Responder, Bytes)> {
        let is_uncontended = self.is_idle() && Command::is_exec(&command);
        if is_uncontended || !Command::affects_locks(&command) {
            return Some((responder, command));
        }
        match Command::decode(&command) {
            Some(Command::Exec { id, body, start_ts, .. }) if !group.has_record(id, &body) => self
                .admit_or_queue(
                    (id, start_ts),
                    lock_specs(&body),
                    (responder, command, RequestKind::Exec),
                ),
            Some(Command::Prepare { id, body, participants, start_ts, .. })
                if !self.prepared.contains_key(&id) && !group.has_record(id, &body) =>
            {
                let kind = RequestKind::Prepare(participants, start_ts);
                self.admit_or_queue((id, start_ts), lock_specs(&body), (responder, command, kind))
            }
            Some(Command::Decide(decisions)) => {
                for id in decisions.iter().map(|decision| decision.id).collect::<BTreeSet<_>>() {
                    let is_decided =
                        |shard| decisions.iter().any(|one| one.id == id && one.shard == shard);
                    if group.prepared_shards(id).all(is_decided) {
                        self.deciding.insert(id, self.now.plus(PROPOSAL_TIMEOUT));
                        self.release(id);
                    }
                }
                Some((responder, command))
            }
            Some(Command::Fence { id, .. }) if !self.prepared.contains_key(&id) => {
                self.release(id);
                Some((responder, command))
            }
            _ => Some((responder, command)),
        }
    }

    fn on_applied(
        &mut self,
        group: &Group,
        responder: Responder,
        command: &Bytes,
        response: Response,
    ) -> Option<(Responder, Response)> {
        match &response {
            Response::Blocked(blocker) => {
                self.adopt_prepared(group, *blocker);
                let is_still_blocked = self.is_still_prepared(group, *blocker);
                return match self.on_command(group, responder, command.clone()) {
                    // The table does not know of it, and the log would say the same once more.
                    Some((responder, _)) if is_still_blocked => Some((responder, response)),
                    Some((responder, command)) => {
                        self.ready.push_back(Scheduled::Propose(responder, command));
                        None
                    }
                    None => None,
                };
            }
            Response::Votes(votes)
                if !votes.iter().any(|(_, vote)| matches!(vote, Vote::Yes(_))) =>
            {
                if let Some(Command::Prepare { id, .. }) = Command::decode(command) {
                    self.release(id);
                }
            }
            Response::Outcome(_) if !self.executing.is_empty() => {
                if let Some(Command::Exec { id, .. }) = Command::decode(command)
                    && self.executing.remove(&id)
                {
                    self.release(id);
                }
            }
            Response::TxnStatus(_) => {
                if let Some(Command::Decide(decisions)) = Command::decode(command) {
                    decisions.iter().for_each(|decision| self.on_decided(group, decision.id));
                }
            }
            _ => {}
        }
        Some((responder, response))
    }

    fn on_query(
        &mut self,
        _: &Group,
        responder: Responder,
        query: Bytes,
    ) -> Option<(Responder, Bytes)> {
        if !Query::is_read_for_update(&query) {
            return Some((responder, query));
        }
        match Query::decode(&query) {
            Some(Query::ReadForUpdate(id, start_ts, keys)) if !keys.is_empty() => {
                let specs = merge_specs(keys.iter().map(|key| (key, Mode::X)));
                self.admit_or_queue(
                    (id, start_ts),
                    specs,
                    (responder, query, RequestKind::ReadForUpdate),
                )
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
        group: &Group,
        responder: Responder,
        query: &Bytes,
        result: QueryResult,
    ) -> Option<(Responder, QueryResult)> {
        match result {
            QueryResult::Blocked(_)
                if self.readers.len() >= MAX_READERS
                    || self.queued_bytes + query.len() > MAX_QUEUED_BYTES =>
            {
                self.reject(responder);
                None
            }
            QueryResult::Blocked(blocker) => {
                self.adopt_prepared(group, blocker);
                self.queued_bytes += query.len();
                let (query, deadline) = (query.clone(), self.now.plus(QUEUE_TIMEOUT));
                self.readers.push_back(BlockedRead {
                    responder,
                    query,
                    blocker,
                    deadline,
                    decisions: 0,
                });
                None
            }
            QueryResult::PreparedTxns(mut txns) => {
                let waits = self.wait_edges();
                for txn in &mut txns {
                    txn.waiters =
                        waits.iter().filter(|edge| edge.0 == txn.id).map(|edge| edge.1).collect();
                }
                Some((responder, QueryResult::PreparedTxns(txns)))
            }
            result => Some((responder, result)),
        }
    }

    fn has_scheduled(&self) -> bool {
        !self.ready.is_empty()
    }

    fn next_scheduled(&mut self) -> Option<Scheduled> {
        self.ready.pop_front()
    }

    fn next_notification(&mut self) -> Option<Bytes> {
        self.notifications.pop_front().map(|stuck| stuck.to_bytes())
    }
}
