//! A *locking read* ([`Query::ReadForUpdate`]) queues for its keys like a write, and gets their newest values.
//!
//! If ten transactions read a counter at once, nine of their commits fail. With locking reads they take turns:
//!
//! ```text
//!   T1: read a for update   gets the lock, and reads 1
//!   T2: read a for update   waits in the queue
//!   T1: exec a = 2          proposed; T2 gets the lock, but would still read 1, so it is held
//!                           applied; T2 reads 2
//! ```
//!
//! The leader answers from its own state, without confirming its leadership, because the commit
//! validates the values.
//!
//! If T1 commits in two phases, T2 gets the lock when T1's decision arrives. The value that T1 commits is
//! known by then, so T2 gets that value without waiting for the log. The value has no version yet, so T2's
//! commit compares the value itself.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use lockmgr::{LockMode, LockSpec};
use paxosrsm::{
    scheduler::{Action, Pending},
    state_machine::fingerprint,
};
use protocol::Time;
use table::{Version, Write};

use crate::{
    command::{Query, QueryResult, TxnStart},
    txn::{Access, ReadResult, TxnId},
    waiting::{
        Context, PROPOSAL_TIMEOUT, TxnScheduler,
        blocked_reads::ReadKind,
        lock_queue::{Kind, Waiter},
    },
};

/// The largest value that is passed on with its lock. The commit sends it back as a compare.
const MAX_PASSED_VALUE_BYTES: usize = 4 << 10;
/// The maximum number of written keys, in all proposed commands, for which a read can wait.
const MAX_PROPOSED_KEYS: usize = 65_536;

/// The keys of the `Exec`s and plain writes that are proposed and not yet applied, the earliest first.
#[derive(Debug, Default)]
pub(crate) struct ProposedWrites {
    writes: VecDeque<ProposedWrite>,
}

/// The write of one key. `command` and `key` are hashes, because keeping the bytes slows down every put.
/// If two hashes collide, a read waits in vain, or its transaction has to run again.
#[derive(Debug)]
struct ProposedWrite {
    command: u64,
    key: u64,
    id: TxnId,
    /// Whether a read waits for this write. Other writes need not search the blocked reads.
    is_awaited: bool,
    /// The time at which the proposal is considered lost.
    lost_at: Time,
}

impl ProposedWrites {
    /// Notes a write for the locking reads. If there is no room, one of them may read an outdated value.
    pub(crate) fn push(&mut self, now: Time, write: &Pending, id: TxnId, locks: &[LockSpec]) {
        let command = fingerprint(0, &write.bytes);
        let lost_at = now.plus(PROPOSAL_TIMEOUT);
        let room = MAX_PROPOSED_KEYS - self.writes.len();
        let written = locks.iter().filter(|lock| lock.mode == LockMode::X);
        for lock in written.take(room) {
            let key = key_hash(lock);
            self.writes.push_back(ProposedWrite { command, key, id, is_awaited: false, lost_at });
        }
    }
}

fn key_hash(lock: &LockSpec) -> u64 {
    fingerprint(0, &lock.name.0)
}

impl TxnScheduler {
    /// Queues a locking read. One without keys gives up the transaction's locks, unless that is prepared.
    pub(crate) fn on_locking_read(
        &mut self,
        cx: &mut Context<'_>,
        request: Pending,
        id: TxnId,
        start: TxnStart,
        keys: &[Bytes],
    ) {
        if keys.is_empty() {
            if !self.stuck.is_tracked(id) {
                self.release(cx, id);
            }
            cx.out.push(Action::Read(request));
            return;
        }

        // The locks are exclusive, because the transaction intends to write these keys.
        let accesses = keys.iter().map(|key| (key, Access::Write));
        self.request_locks(cx, Waiter::new(request, Kind::LockingRead, id, start, accesses));
    }

    /// Evaluates a read that has got `locks`: now, or when the last proposed write of its keys is applied.
    pub(crate) fn read_after_writes(
        &mut self,
        cx: &mut Context<'_>,
        read: Pending,
        locks: &[LockSpec],
    ) {
        let keys: BTreeSet<_> = locks.iter().map(key_hash).collect();
        let last = self.proposed.writes.iter_mut().rfind(|write| keys.contains(&write.key));
        let Some(write) = last else {
            cx.out.push(Action::Evaluate(read));
            return;
        };

        // Commands are applied in order, so the last write is the only one to wait for.
        write.is_awaited = true;
        let writer = write.id;
        self.hold_read(cx, read, ReadKind::GetsItsTurn, writer);
    }

    /// Wakes the locking reads that wait for `command`, if it is a write. Commands are applied in the order
    /// of their proposal, so any earlier writes are lost.
    pub(crate) fn wake_locking_reads(&mut self, cx: &mut Context<'_>, command: &Pending) {
        let command = fingerprint(0, &command.bytes);
        let writes = &self.proposed.writes;
        let Some(lost) = writes.iter().position(|write| write.command == command) else { return };

        // The command has one entry for each key that it writes.
        let applied = writes.range(lost..).take_while(|write| write.command == command).count();
        self.forget_oldest_writes(cx, lost + applied);
    }

    /// Wakes the locking reads that wait for a write whose proposal seems to have failed.
    pub(crate) fn forget_lost_writes(&mut self, cx: &mut Context<'_>) {
        let count = self.proposed.writes.partition_point(|write| write.lost_at <= cx.now.local);
        self.forget_oldest_writes(cx, count);
    }

    /// Forgets the first `count` proposed writes, and wakes the reads that wait for them.
    fn forget_oldest_writes(&mut self, cx: &mut Context<'_>, count: usize) {
        for write in self.proposed.writes.drain(..count) {
            if write.is_awaited {
                self.reads.wake(cx, write.id);
            }
        }
    }

    /// Answers a locking read of one key with the value that `blocker` writes, if its commit is on
    /// the way into the log.
    pub(crate) fn committed_value(
        &self,
        cx: &Context<'_>,
        read: &Query,
        blocker: TxnId,
    ) -> Option<QueryResult> {
        if !self.decisions.is_committing(blocker) {
            return None;
        }
        let Query::ReadForUpdate { keys, .. } = read else { return None };
        let [key] = &keys[..] else { return None };

        // Only a `Set` holds the whole new value. After any other write, the read waits for the log.
        let intent = cx.participant.group.shard_for_key(key)?.attachment.intents.get(&blocker)?;
        let (_, write) = intent.writes.iter().find(|(written, _)| written == key)?;
        let Write::Set { value, deadline } = write else { return None };
        if value.len() > MAX_PASSED_VALUE_BYTES {
            return None;
        }

        // The value gets its version only when the write is applied.
        let result =
            ReadResult { value: Some(value.clone()), version: Version(0), deadline: *deadline };
        Some(QueryResult::Read(vec![result]))
    }
}
