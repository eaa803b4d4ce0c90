//! The blocked reads: a read that finds a write lock is evaluated again right after the holder's decision.
//!
//! ```text
//!   T1: prepare a = 2   T1 may now be committed and acknowledged, so the old value must not be read
//!   get a               the state machine answers `Blocked(T1)`, and the read is held
//!   T1: decide          applied; the read is evaluated again, and returns 2
//!   T2: prepare a       applied only after that, even if it is in the same log entry
//! ```
//!
//! A read takes no lock, and never delays a writer. The second evaluation needs no new confirmation of
//! the leadership: the first one saw all that was acknowledged before the read, and every later state is
//! committed too.
//!
//! A read of one key cannot starve, because the key is free right after the decision. A read of `a` and
//! `b` may always find one of them locked. It then returns `Blocked`, and its client repeats it as a
//! transaction, which queues with the writers.

use std::{collections::VecDeque, mem};

use paxosrsm::{
    Codec,
    scheduler::{Action, Pending},
};
use protocol::Time;

use super::{Context, QUEUE_TIMEOUT};
use crate::{
    command::{Query, QueryResult},
    txn::TxnId,
};

/// The maximum number of blocked reads. A further one gets `Busy`.
const MAX_READS: usize = 16_384;
/// The maximum total size of their queries.
const MAX_QUERY_BYTES: usize = 16 << 20;
/// The maximum number of transactions whose decisions a read of several keys waits for in turn.
const MAX_AWAITED_DECISIONS: u32 = 4;

/// The reads that wait for a transaction. They can be queries of any layer.
#[derive(Debug, Default)]
pub(super) struct BlockedReads {
    /// Sorted by deadline.
    reads: VecDeque<BlockedRead>,
    /// The total size of the queries in `reads`.
    bytes: usize,
}

/// The kind of a read, which determines how its wait can end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadKind {
    /// A query of another layer, which has no result `Blocked`.
    OfOtherLayer,
    /// A read of several keys, which overlapping transactions could keep locked indefinitely.
    CanStarve,
    /// A read of one key, or a locking read.
    GetsItsTurn,
}

impl ReadKind {
    pub(super) fn of(query: &Query) -> Self {
        match query {
            Query::Shardkv(_) => Self::OfOtherLayer,
            _ if query.can_starve() => Self::CanStarve,
            _ => Self::GetsItsTurn,
        }
    }
}

#[derive(Debug)]
struct BlockedRead {
    request: Pending,
    kind: ReadKind,
    /// The transaction whose decision the read awaits, or the write that a locking read awaits.
    blocker: TxnId,
    deadline: Time,
}

impl BlockedReads {
    /// Holds a read until [`wake`](Self::wake) is called for `blocker`. A read that has waited too long
    /// or too often is answered at once instead.
    pub(super) fn hold(
        &mut self,
        cx: &mut Context<'_>,
        mut request: Pending,
        kind: ReadKind,
        blocker: TxnId,
    ) {
        // A read that is blocked a second time keeps its deadline.
        let deadline = request.held_since.get_or_insert(cx.now.local).plus(QUEUE_TIMEOUT);
        let is_starving =
            kind == ReadKind::CanStarve && request.evaluations > MAX_AWAITED_DECISIONS;
        if is_starving || deadline <= cx.now.local {
            cx.out.push(give_up(request, kind, blocker));
            return;
        }

        if self.reads.len() >= MAX_READS || self.bytes + request.bytes.len() > MAX_QUERY_BYTES {
            cx.out.push(Action::Reject(request));
            return;
        }

        // A read that has waited before can have an earlier deadline than the last one in the list.
        self.bytes += request.bytes.len();
        let position = self.reads.partition_point(|read| read.deadline <= deadline);
        self.reads.insert(position, BlockedRead { request, kind, blocker, deadline });
    }

    /// Has the replica evaluate the reads that wait for `id`. One that is still blocked returns to `hold`.
    pub(super) fn wake(&mut self, cx: &mut Context<'_>, id: TxnId) {
        if !self.waits_for(id) {
            return;
        }

        // `EvaluateNow` normally runs the read before the next command is applied, which could lock
        // the key again.
        for read in mem::take(&mut self.reads) {
            if read.blocker == id {
                self.bytes -= read.request.bytes.len();
                cx.out.push(Action::EvaluateNow(read.request));
            } else {
                self.reads.push_back(read);
            }
        }
    }

    /// Answers the reads that have waited for [`QUEUE_TIMEOUT`].
    pub(super) fn expire(&mut self, cx: &mut Context<'_>) {
        while let Some(read) = self.reads.pop_front_if(|read| read.deadline <= cx.now.local) {
            self.bytes -= read.request.bytes.len();
            cx.out.push(give_up(read.request, read.kind, read.blocker));
        }
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        self.reads.front().map(|read| read.deadline)
    }

    /// Returns the transaction for which each read waits.
    pub(super) fn blockers(&self) -> impl Iterator<Item = TxnId> {
        self.reads.iter().map(|read| read.blocker)
    }

    pub(super) fn waits_for(&self, id: TxnId) -> bool {
        self.blockers().any(|blocker| blocker == id)
    }

    pub(super) fn into_requests(self) -> impl Iterator<Item = Pending> {
        self.reads.into_iter().map(|read| read.request)
    }
}

/// Tells the client that its read is still blocked.
fn give_up(request: Pending, kind: ReadKind, blocker: TxnId) -> Action {
    match kind {
        ReadKind::OfOtherLayer => Action::Reject(request),
        ReadKind::CanStarve | ReadKind::GetsItsTurn => {
            Action::Reply(request, QueryResult::Blocked(blocker).to_bytes())
        }
    }
}
