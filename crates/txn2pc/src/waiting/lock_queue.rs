//! The queue for locks: a request goes on once it has the locks of all its keys, the oldest request first.
//!
//! Each request has a *start timestamp*, which it keeps when it is retried. Here T1 is prepared and holds `a`:
//!
//! ```text
//!   put a          start 30   waits
//!   T2: prepare a  start 20   waits, ahead of the younger put
//!   T1 is released            T2 gets `a`, and keeps it until its own decision
//!   T2 is released            the put gets `a`, and gives it up at once
//! ```
//!
//! The put need not keep its lock until it is applied. It is proposed before the next holder's command,
//! and the log keeps that order.
//!
//! A command asks for all its locks at once, so commands cannot deadlock within one group. Locking reads
//! do ask one after the other. For them the [`Table`] of `lockmgr` uses wound-wait: an older request takes
//! the locks of a younger holder away. But the table never takes those of a *prepared* transaction, which
//! may be committed already. A deadlock of prepared transactions is left to `stuck.rs`.

use std::{collections::VecDeque, mem, time::Duration};

use bytes::Bytes;
use lockmgr::{
    Acquire, CancelReason, Command as LockCommand, Discipline, LockEvent, LockMode, LockRequestId,
    LockSpec, Name, Owner, OwnerOptions, Policy, Priority, Refusal, Reply, StartTimestamp, Table,
    TableLimit, WaitPolicy,
};
use paxosrsm::scheduler::{Action, Pending};
use protocol::Time;
use shardkv::{SeqNum, ShardId, WriteRequest, layer::Map};

use super::{Context, QUEUE_TIMEOUT};
use crate::{command::TxnStart, txn::TxnId};

/// How long an idle client keeps the locks of its locking reads.
const LOCK_LEASE: Duration = Duration::from_secs(3);
/// The maximum total size of the waiting requests. A further one gets `Busy`.
const MAX_QUEUED_BYTES: usize = 32 << 20;
/// The memory of the table in bytes at which it takes no further locks. Reads for update are in no other
/// bound, because they are neither logged nor waiting.
const MAX_TABLE_BYTES: usize = 32 << 20;
/// The bytes that a waiting request counts for each of its locks. This also bounds the work of a step
/// that grants the whole queue.
const QUEUED_LOCK_BYTES: usize = 512;

/// A request that needs locks.
#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) request: Pending,
    pub(super) kind: Kind,
    pub(super) id: TxnId,
    pub(super) start: TxnStart,
    pub(super) locks: Vec<LockSpec>,
}

/// The kind of a request, which determines how long it holds its locks.
#[derive(Debug)]
pub(super) enum Kind {
    /// A put, or another write of `shardkv`. It holds its lock until it is proposed.
    PlainWrite(WriteRequest),
    /// A transaction within this group. It also holds its locks until it is proposed.
    Exec,
    /// A part of a transaction with these shards. It holds its locks until the decision.
    Prepare(Vec<ShardId>),
    /// A read for update. It holds its locks until its client commits, gives up, or exceeds [`LOCK_LEASE`].
    LockingRead,
}

/// The leader's copy of the locks, and the requests that wait for them.
#[derive(Debug)]
pub(super) struct LockQueue {
    table: Table,
    /// The grants and refusals of the table that `next_granted` has yet to handle.
    events: VecDeque<LockEvent>,
    /// At most one request of each transaction, with the number under which the table knows it.
    waiters: Map<Owner, (SeqNum, Waiter)>,
    /// The total [size](Waiter::size) of `waiters`.
    bytes: usize,
    last_seq: SeqNum,
    /// The start timestamp of the latest request for locks.
    pub(super) latest_start: StartTimestamp,
}

impl LockQueue {
    /// Asks for the locks of a request, which later leaves the queue through [`next_granted`](Self::next_granted).
    ///
    /// In rare cases the table cannot take the request, which is then returned. It can go on without locks,
    /// because the state machine still detects a conflict.
    pub(super) fn enter(&mut self, cx: &mut Context<'_>, mut waiter: Waiter) -> Option<Waiter> {
        let id = waiter.id;
        let owner = lock_owner(waiter.id);
        merge_locks(&mut waiter.locks);
        if let Some(&(seq, ref earlier)) = self.waiters.get(&owner) {
            if mem::discriminant(&earlier.kind) == mem::discriminant(&waiter.kind) {
                if earlier.locks != waiter.locks {
                    // This is another part of the transaction, sent while its shards were in different
                    // groups. The table takes only one request of each transaction.
                    return Some(waiter);
                }
                // This is a retry, for example after a lost connection. The earlier attempt keeps its place,
                // because younger requests would pass if it were cancelled. A later retry gets the result.
                cx.out.push(Action::Reject(waiter.request));
                return None;
            }
            // The client has given up on its earlier request, and gone on to the next one.
            let request_id = LockRequestId { owner, seq };
            cx.out.extend(self.remove(request_id).map(|earlier| Action::Reject(earlier.request)));
            self.apply(cx, LockCommand::Cancel { request_id, reason: CancelReason::TimedOut });
        }
        let mut reply = self.acquire(cx, id, waiter.start.timestamp, &waiter.locks);
        if let Reply::Refused(Refusal::Wounded { .. } | Refusal::Shrinking(_)) = reply {
            // An older transaction has taken the locks of this one's locking reads away, so start over.
            self.release(cx, id);
            reply = self.acquire(cx, id, self.start_after_wound(&waiter), &waiter.locks);
        }
        let seq = self.last_seq;
        match reply {
            Reply::Granted(grants) => {
                self.events.push_front(LockEvent::Granted(LockRequestId { owner, seq }, grants));
            }
            Reply::Waiting if self.bytes + waiter.size() <= MAX_QUEUED_BYTES => {}
            // The queue is full. The release makes the table refuse the request.
            Reply::Waiting => self.release(cx, id),
            // The table is full.
            _ => {
                self.release(cx, id);
                return Some(waiter);
            }
        }
        self.bytes += waiter.size();
        self.waiters.insert(owner, (seq, waiter));
        None
    }

    /// Removes the next request that has got its locks. On the way, rejects those that the table has refused.
    pub(super) fn next_granted(&mut self, cx: &mut Context<'_>) -> Option<Waiter> {
        loop {
            let (request_id, mut is_granted) = match self.events.pop_front()? {
                LockEvent::Granted(request_id, _) => (request_id, true),
                LockEvent::Refused(request_id, _) => (request_id, false),
                // A transaction that has lost its locks can still commit, if what it has read is unchanged.
                LockEvent::LocksLost(..) => continue,
            };
            let Some(waiter) = self.remove(request_id) else { continue };
            match waiter.kind {
                // This may grant the next request, which the caller then proposes after this one.
                Kind::PlainWrite(_) | Kind::Exec => self.release(cx, waiter.id),
                // From now on the locks have no lease, and no older request can take them away.
                Kind::Prepare(_) if is_granted => {
                    let reply = self.apply(cx, LockCommand::Prepare(request_id.owner));
                    // An older request of this same step may have taken the locks already.
                    is_granted = !matches!(reply, Reply::Refused(Refusal::Wounded { .. }));
                }
                // The locks of locking reads stay until their lease ends, even after a refused prepare.
                Kind::Prepare(_) | Kind::LockingRead => {}
            }
            if is_granted {
                return Some(waiter);
            }
            cx.out.push(Action::Reject(waiter.request));
        }
    }

    /// Releases all locks of a transaction. If one of its requests is waiting, that request is rejected.
    pub(super) fn release(&mut self, cx: &Context<'_>, id: TxnId) {
        self.apply(cx, LockCommand::Close(lock_owner(id)));
    }

    /// Ends the waits that have lasted for [`QUEUE_TIMEOUT`], and the leases that are over.
    pub(super) fn expire(&mut self, cx: &Context<'_>) {
        let mut events = Vec::new();
        self.table.advance(cx.now.local, &mut events);
        self.events.extend(events);
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        self.table.deadline()
    }

    /// Returns whether no lock is held or requested. A write can then bypass the queue.
    pub(super) fn is_idle(&self) -> bool {
        self.table.state().entry_count() == 0
    }

    pub(super) fn is_waiting(&self, id: TxnId) -> bool {
        self.waiters.contains_key(&lock_owner(id))
    }

    pub(super) fn has_locks(&self, id: TxnId) -> bool {
        self.table.held_by(lock_owner(id)).next().is_some()
    }

    /// Returns the priority of the oldest request that waits for a lock of transaction `id`.
    pub(super) fn oldest_waiter_behind(&self, id: TxnId) -> Option<Priority> {
        // After an outage there can be thousands of holders, whose locks need not be searched.
        self.waiters.first()?;
        self.table.state().oldest_waiter_behind(lock_owner(id))
    }

    /// Returns each waiting request, with the holders of the locks for which it waits.
    pub(super) fn waiters(&self) -> impl Iterator<Item = (TxnId, Vec<Owner>)> {
        self.waiters.iter().map(|(&owner, &(seq, ref waiter))| {
            let edges = self.table.state().edges_of(LockRequestId { owner, seq });
            (waiter.id, edges.iter().filter(|it| it.is_holder).map(|it| it.blocker).collect())
        })
    }

    pub(super) fn into_requests(self) -> impl Iterator<Item = Pending> {
        self.waiters.into_values().map(|(_, waiter)| waiter.request)
    }

    /// Enters the locks of a transaction that was prepared without this queue, unless another request
    /// holds one of them.
    pub(super) fn adopt(
        &mut self,
        cx: &Context<'_>,
        id: TxnId,
        start: StartTimestamp,
        mut locks: Vec<LockSpec>,
    ) {
        merge_locks(&mut locks);
        match self.acquire(cx, id, start, &locks) {
            Reply::Granted(_) => _ = self.apply(cx, LockCommand::Prepare(lock_owner(id))),
            _ => self.release(cx, id),
        }
    }

    /// Returns the timestamp with which a wounded transaction asks for its locks again.
    ///
    /// Its `Exec` will probably fail, because another transaction has had its keys meanwhile. So the `Exec`
    /// counts as younger than the present holders. If it wounded them, their commits would fail too and
    /// wound the next holders, without end. An `Exec` has no locks in other groups, so its waiting cannot
    /// cause a deadlock.
    fn start_after_wound(&self, Waiter { kind, start, locks, .. }: &Waiter) -> StartTimestamp {
        let Kind::Exec = kind else { return start.timestamp };
        let holders = locks.iter().filter_map(|it| self.table.state().youngest_holder(&it.name));
        let behind = holders.map(|holder| StartTimestamp(holder.start_ts.0.saturating_add(1)));
        behind.fold(start.timestamp, Ord::max)
    }

    /// Registers the transaction with the table, and requests its locks under a new `last_seq`.
    fn acquire(
        &mut self,
        cx: &Context<'_>,
        id: TxnId,
        start_ts: StartTimestamp,
        locks: &[LockSpec],
    ) -> Reply {
        (self.latest_start, self.last_seq) = (start_ts, SeqNum(self.last_seq.0 + 1));
        if self.table.state().memory_bytes() >= MAX_TABLE_BYTES {
            return Reply::Refused(Refusal::TableFull(TableLimit::Entries));
        }
        let owner = lock_owner(id);
        let discipline = Discipline::TwoPhase;
        let lease = Some(LOCK_LEASE);
        let options = OwnerOptions { discipline, lease, lock_delay: Duration::ZERO };
        self.apply(cx, LockCommand::Register { owner, start_ts, options });
        let request_id = LockRequestId { owner, seq: self.last_seq };
        let specs = locks.to_vec();
        let wait_policy = WaitPolicy::Timeout(QUEUE_TIMEOUT);
        self.apply(cx, LockCommand::Acquire(Acquire { request_id, specs, wait_policy }))
    }

    fn apply(&mut self, cx: &Context<'_>, command: LockCommand) -> Reply {
        let mut events = Vec::new();
        let reply = self.table.apply(cx.now.local, command, &mut events);
        self.events.extend(events);
        reply
    }

    /// Removes a request, unless it is gone or a later request of its transaction has replaced it.
    fn remove(&mut self, LockRequestId { owner, seq }: LockRequestId) -> Option<Waiter> {
        self.waiters.get(&owner).filter(|(waiting, _)| *waiting == seq)?;
        let (_, waiter) = self.waiters.swap_remove(&owner)?;
        self.bytes -= waiter.size();
        Some(waiter)
    }
}

impl Default for LockQueue {
    fn default() -> Self {
        let table = Table::without_tokens(Policy::WoundWait);
        let latest_start = StartTimestamp(0);
        let (events, waiters) = Default::default();
        Self { table, events, waiters, bytes: 0, last_seq: SeqNum(0), latest_start }
    }
}

impl Waiter {
    /// `accesses` has each key of the request, and whether the key is written.
    pub(super) fn new<'a>(
        request: Pending,
        kind: Kind,
        id: TxnId,
        start: TxnStart,
        accesses: impl Iterator<Item = (&'a Bytes, bool)>,
    ) -> Self {
        let locks = accesses.map(|(key, is_write)| lock(key, is_write)).collect();
        Self { request, kind, id, start, locks }
    }

    /// A plain write carries no start timestamp. The caller sets one if the write must queue.
    pub(super) fn plain_write(request: Pending, write: WriteRequest) -> Self {
        let id = write.id;
        let locks = write.op.key().map(|key| lock(key, true)).into_iter().collect::<Vec<_>>();
        Self { request, kind: Kind::PlainWrite(write), id, start: StartTimestamp(0).into(), locks }
    }

    /// Returns what the request counts toward [`MAX_QUEUED_BYTES`].
    fn size(&self) -> usize {
        self.request.bytes.len() + self.locks.len() * QUEUED_LOCK_BYTES
    }
}

/// Returns the name under which the table knows a transaction.
pub(super) fn lock_owner(id: TxnId) -> Owner {
    Owner { client: id.client.number, nonce: id.client.nonce, number: id.seq.0 }
}

/// Returns the lock for one access to a key: exclusive for a write, and shared for a read.
pub(super) fn lock(key: &Bytes, is_write: bool) -> LockSpec {
    // The table does not allow empty names.
    let name = Name(if key.is_empty() { Bytes::from_static(b"\0") } else { key.clone() });
    LockSpec { name, mode: if is_write { LockMode::X } else { LockMode::S } }
}

/// Sorts the locks by name, and keeps only the strongest one for each key.
fn merge_locks(locks: &mut Vec<LockSpec>) {
    locks.sort_unstable_by(|a, b| a.name.cmp(&b.name).then(b.mode.cmp(&a.mode)));
    locks.dedup_by(|weaker, strongest| weaker.name == strongest.name);
}
