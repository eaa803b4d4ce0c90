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
//! A command asks for all its locks at once, so commands cannot deadlock within one group. But a
//! transaction can also lock keys one after the other, with *locking reads* (reads for update). For
//! these the [`Table`] of `lockmgr` uses wound-wait: an older request takes the locks of a younger
//! holder away. The table never takes the locks of a *prepared* transaction, which may be committed
//! already. A deadlock of prepared transactions is left to `stuck.rs`.

use std::{
    collections::{BTreeSet, VecDeque},
    mem,
    time::Duration,
};

use bytes::Bytes;
use lockmgr::{
    Acquire, CancelReason, Command as LockCommand, Discipline, LockEvent, LockMode, LockRequestId,
    LockSpec, Locker, LockerOptions, Name, Policy, Priority, Refusal, Reply, StartTimestamp, Table,
    TableLimit, WaitPolicy,
};
use paxosrsm::scheduler::{Action, Pending};
use protocol::Time;
use shardkv::{SeqNum, ShardId, WriteRequest, layer::Map};

use super::{Context, QUEUE_TIMEOUT};
use crate::{
    command::TxnStart,
    txn::{Access, TxnId},
};

/// How long an idle client keeps the locks of its locking reads.
const LOCK_LEASE: Duration = Duration::from_secs(3);
/// The maximum total size of the waiting requests. A further one gets `Busy`.
const MAX_QUEUED_BYTES: usize = 32 << 20;
/// The memory of the table in bytes at which it takes no further locks. No other limit covers the locks
/// of locking reads, because a granted read is neither in the log nor in the queue.
const MAX_TABLE_BYTES: usize = 32 << 20;
/// The bytes that a waiting request counts for each of its locks. This also bounds the work of a step
/// that grants the whole queue.
const QUEUED_LOCK_BYTES: usize = 512;
/// The name of the empty key's lock, because the table does not allow empty names.
const EMPTY_KEY: &[u8] = b"\0";

/// A request that needs locks.
#[derive(Debug)]
pub(super) struct Waiter {
    /// The encoded request, with the way back to its client.
    pub(super) request: Pending,
    pub(super) kind: Kind,
    /// The transaction, or the id of a plain write.
    pub(super) id: TxnId,
    pub(super) start: TxnStart,
    /// One lock for each access to a key. [`LockQueue::enter`] merges the locks of the same key.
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

/// A request that has entered the queue.
#[derive(Debug)]
struct Queued {
    /// The number under which the table knows the request.
    seq: SeqNum,
    waiter: Waiter,
}

/// The leader's copy of the locks, and the requests that wait for them.
#[derive(Debug)]
pub(super) struct LockQueue {
    /// Decides who holds and who awaits each lock. It knows a request only by its locker and number.
    table: Table,
    /// The grants and refusals of the table that `next_granted` has yet to handle.
    events: VecDeque<LockEvent>,
    /// At most one request of each transaction.
    waiters: Map<Locker, Queued>,
    /// The total [size](Waiter::size) of `waiters`.
    bytes: usize,
    /// The number of the latest request for locks.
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
        let locker = locker_of(waiter.id);
        merge_locks(&mut waiter.locks);

        // The table takes only one request of each transaction, so an earlier one must be dealt with.
        if let Some(Queued { seq, waiter: earlier }) = self.waiters.get(&locker) {
            let is_same_kind = mem::discriminant(&earlier.kind) == mem::discriminant(&waiter.kind);
            if is_same_kind && earlier.locks != waiter.locks {
                // This is another part of the transaction, sent while its shards were in different
                // groups.
                return Some(waiter);
            }
            if is_same_kind {
                // This is a retry, for example after a lost connection. The earlier attempt keeps its place,
                // because younger requests would pass if it were cancelled. A later retry gets the result.
                cx.out.push(Action::Reject(waiter.request));
                return None;
            }
            // The client has given up on its earlier request, and gone on to the next one.
            self.cancel(cx, LockRequestId { locker, seq: *seq });
        }

        let mut reply = self.acquire(cx, id, waiter.start.timestamp, &waiter.locks);
        if let Reply::Refused(Refusal::Wounded { .. } | Refusal::Shrinking(_)) = reply {
            // An older transaction has taken away the locks of this transaction's locking reads. The table
            // refuses all further requests of a wounded locker, so close the locker and ask again.
            self.release(cx, id);
            reply = self.acquire(cx, id, self.start_after_wound(&waiter), &waiter.locks);
        }

        let seq = self.last_seq;
        match reply {
            // The table has no event for a grant at once. This event lets the request leave through
            // `next_granted`, like a request that has waited.
            Reply::Granted(grants) => {
                self.events.push_front(LockEvent::Granted(LockRequestId { locker, seq }, grants));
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
        self.waiters.insert(locker, Queued { seq, waiter });
        None
    }

    /// Rejects a waiting request, and withdraws it from the table. Its transaction keeps any other locks.
    fn cancel(&mut self, cx: &mut Context<'_>, request_id: LockRequestId) {
        if let Some(waiter) = self.remove(request_id) {
            cx.out.push(Action::Reject(waiter.request));
        }
        self.apply(cx, LockCommand::Cancel { request_id, reason: CancelReason::TimedOut });
    }

    /// Removes the next request that has got its locks. On the way, rejects those that the table has refused.
    pub(super) fn next_granted(&mut self, cx: &mut Context<'_>) -> Option<Waiter> {
        while let Some(event) = self.events.pop_front() {
            match event {
                LockEvent::Granted(request_id, _) => {
                    let Some(waiter) = self.remove(request_id) else { continue };
                    if self.take_grant(cx, &waiter) {
                        return Some(waiter);
                    }
                    cx.out.push(Action::Reject(waiter.request));
                }
                LockEvent::Refused(request_id, _) => {
                    let Some(waiter) = self.remove(request_id) else { continue };
                    match waiter.kind {
                        Kind::PlainWrite(_) | Kind::Exec => self.release(cx, waiter.id),
                        // The locks of earlier locking reads stay until their lease ends.
                        Kind::Prepare(_) | Kind::LockingRead => {}
                    }
                    cx.out.push(Action::Reject(waiter.request));
                }
                // A transaction that has lost its locks can still commit, if what it has read is unchanged.
                LockEvent::LocksLost(..) => {}
            }
        }
        None
    }

    /// Gives up or keeps the locks that a request has just got, as its [`Kind`] says. Returns whether
    /// the request may go on.
    fn take_grant(&mut self, cx: &Context<'_>, waiter: &Waiter) -> bool {
        match waiter.kind {
            // The release may grant the next request, which the caller then proposes after this one.
            Kind::PlainWrite(_) | Kind::Exec => {
                self.release(cx, waiter.id);
                true
            }
            // From now on the locks have no lease, and no older request can take them away.
            Kind::Prepare(_) => {
                let reply = self.apply(cx, LockCommand::Prepare(locker_of(waiter.id)));
                // In this same step, an older request or a shard's move may have taken the locks away.
                matches!(reply, Reply::Done)
            }
            // The locks stay under their lease, unless the read is about to be sent to another group.
            // The transaction will commit there, so nothing would release them here.
            Kind::LockingRead => {
                if !waiter.locks.iter().all(|lock| is_served(cx, &lock.name)) {
                    self.release(cx, waiter.id);
                }
                true
            }
        }
    }

    /// Releases all locks of a transaction. If one of its requests is waiting, that request is rejected.
    pub(super) fn release(&mut self, cx: &Context<'_>, id: TxnId) {
        self.apply(cx, LockCommand::Close(locker_of(id)));
    }

    /// Releases each transaction whose locking reads hold a key that this group no longer serves.
    pub(super) fn release_readers_of_moved_keys(&mut self, cx: &Context<'_>) {
        let holds = self.table.state().unprepared_holds();
        let moved = holds.filter(|(_, name)| !is_served(cx, name));
        let readers: BTreeSet<Locker> = moved.map(|(locker, _)| locker).collect();
        for reader in readers {
            self.apply(cx, LockCommand::Close(reader));
        }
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
        self.waiters.contains_key(&locker_of(id))
    }

    pub(super) fn has_locks(&self, id: TxnId) -> bool {
        self.table.held_by(locker_of(id)).next().is_some()
    }

    /// Returns the priority of the oldest request that waits for a lock of transaction `id`.
    pub(super) fn oldest_waiter_behind(&self, id: TxnId) -> Option<Priority> {
        // After an outage there can be thousands of holders, whose locks need not be searched.
        if self.waiters.is_empty() {
            return None;
        }
        self.table.state().oldest_waiter_behind(locker_of(id))
    }

    /// Returns each waiting request, with the holders of the locks for which it waits.
    pub(super) fn waiters(&self) -> impl Iterator<Item = (TxnId, Vec<Locker>)> {
        self.waiters.iter().map(|(&locker, Queued { seq, waiter })| {
            let edges = self.table.state().edges_of(LockRequestId { locker, seq: *seq });
            let holders = edges.iter().filter(|edge| edge.is_holder).map(|edge| edge.blocker);
            (waiter.id, holders.collect())
        })
    }

    pub(super) fn into_requests(self) -> impl Iterator<Item = Pending> {
        self.waiters.into_values().map(|queued| queued.waiter.request)
    }

    /// Enters the locks of a transaction that was prepared without this queue, unless another request
    /// holds one of them.
    pub(super) fn take_on(
        &mut self,
        cx: &Context<'_>,
        id: TxnId,
        start: StartTimestamp,
        mut locks: Vec<LockSpec>,
    ) {
        merge_locks(&mut locks);
        if let Reply::Granted(_) = self.acquire(cx, id, start, &locks) {
            self.apply(cx, LockCommand::Prepare(locker_of(id)));
        } else {
            // No entry of `waiters` stands for this request, so it must not stay in the table.
            self.release(cx, id);
        }
    }

    /// Returns the timestamp with which a wounded transaction asks for its locks again.
    ///
    /// A prepare or a locking read keeps its timestamp, but an `Exec` counts as younger than the
    /// present holders. The `Exec` will probably fail, because another transaction has had its keys
    /// meanwhile. If it wounded the holders, their commits would fail too and wound the next holders,
    /// without end. An `Exec` has no locks in other groups, so its waiting cannot cause a deadlock.
    fn start_after_wound(&self, waiter: &Waiter) -> StartTimestamp {
        let mut start = waiter.start.timestamp;
        if let Kind::Exec = waiter.kind {
            for lock in &waiter.locks {
                if let Some(holder) = self.table.state().youngest_holder(&lock.name) {
                    start = start.max(StartTimestamp(holder.start_ts.0.saturating_add(1)));
                }
            }
        }
        start
    }

    /// Registers the transaction with the table, and requests its locks under a new `last_seq`.
    fn acquire(
        &mut self,
        cx: &Context<'_>,
        id: TxnId,
        start_ts: StartTimestamp,
        locks: &[LockSpec],
    ) -> Reply {
        self.latest_start = start_ts;
        self.last_seq = SeqNum(self.last_seq.0 + 1);
        if self.table.state().memory_bytes() >= MAX_TABLE_BYTES {
            return Reply::Refused(Refusal::TableFull(TableLimit::Entries));
        }

        // The lease frees the locks of a client that vanishes between its locking reads and its commit.
        let locker = locker_of(id);
        let options = LockerOptions {
            discipline: Discipline::TwoPhase,
            lease: Some(LOCK_LEASE),
            lock_delay: Duration::ZERO,
        };
        self.apply(cx, LockCommand::Register { locker, start_ts, options });

        let acquire = Acquire {
            request_id: LockRequestId { locker, seq: self.last_seq },
            specs: locks.to_vec(),
            wait_policy: WaitPolicy::Timeout(QUEUE_TIMEOUT),
        };
        self.apply(cx, LockCommand::Acquire(acquire))
    }

    /// Applies a command to the table, and keeps the resulting grants and refusals for `next_granted`.
    fn apply(&mut self, cx: &Context<'_>, command: LockCommand) -> Reply {
        let mut events = Vec::new();
        let reply = self.table.apply(cx.now.local, command, &mut events);
        self.events.extend(events);
        reply
    }

    /// Removes a request, unless it is gone or a later request of its transaction has replaced it.
    fn remove(&mut self, LockRequestId { locker, seq }: LockRequestId) -> Option<Waiter> {
        if self.waiters.get(&locker)?.seq != seq {
            return None;
        }
        let waiter = self.waiters.swap_remove(&locker)?.waiter;
        self.bytes -= waiter.size();
        Some(waiter)
    }
}

impl Default for LockQueue {
    fn default() -> Self {
        Self {
            table: Table::without_tokens(Policy::WoundWait),
            events: VecDeque::new(),
            waiters: Map::default(),
            bytes: 0,
            last_seq: SeqNum(0),
            latest_start: StartTimestamp(0),
        }
    }
}

impl Waiter {
    /// Creates a request that needs one lock for each of its `accesses`.
    pub(super) fn new<'a>(
        request: Pending,
        kind: Kind,
        id: TxnId,
        start: TxnStart,
        accesses: impl Iterator<Item = (&'a Bytes, Access)>,
    ) -> Self {
        let locks = accesses.map(|(key, access)| lock(key, access)).collect();
        Self { request, kind, id, start, locks }
    }

    /// A plain write carries no start timestamp. The caller sets one if the write must queue.
    pub(super) fn plain_write(request: Pending, write: WriteRequest) -> Self {
        let id = write.id;
        let locks = match write.op.key() {
            Some(key) => vec![lock(key, Access::Write)],
            None => Vec::new(),
        };
        Self { request, kind: Kind::PlainWrite(write), id, start: StartTimestamp(0).into(), locks }
    }

    /// Returns what the request counts toward [`MAX_QUEUED_BYTES`].
    fn size(&self) -> usize {
        self.request.bytes.len() + self.locks.len() * QUEUED_LOCK_BYTES
    }
}

/// Returns the name under which the table knows a transaction.
pub(super) fn locker_of(id: TxnId) -> Locker {
    Locker { client: id.client.number, nonce: id.client.nonce, number: id.seq.0 }
}

/// Returns the lock for one access to a key: exclusive for a write, and shared for a read.
pub(super) fn lock(key: &Bytes, access: Access) -> LockSpec {
    let name = if key.is_empty() { Bytes::from_static(EMPTY_KEY) } else { key.clone() };
    let mode = match access {
        Access::Read => LockMode::S,
        Access::Write => LockMode::X,
    };
    LockSpec { name: Name(name), mode }
}

/// Returns whether this group serves a key whose lock has this name.
fn is_served(cx: &Context<'_>, Name(name): &Name) -> bool {
    let serves = |key: &[u8]| cx.participant.group.shard_for_key(key).is_some();
    serves(name) || (name == EMPTY_KEY && serves(b""))
}

/// Sorts the locks by name, and keeps only the strongest one for each key.
fn merge_locks(locks: &mut Vec<LockSpec>) {
    locks.sort_unstable_by(|a, b| a.name.cmp(&b.name).then(b.mode.cmp(&a.mode)));
    locks.dedup_by(|weaker, strongest| weaker.name == strongest.name);
}
