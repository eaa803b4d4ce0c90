//! Repairs the leader's copy of the locks from the replicated state.
//!
//! Suppose that T1 was prepared under an earlier leader, or has arrived with a migrated shard. This
//! leader's queue has never seen T1. Writes of its keys would be proposed in vain, and nobody would notice
//! if its coordinator had failed. So the leader *takes on* T1: it enters T1's locks and starts its
//! checks.
//!
//! The leader looks for such transactions when it is elected, at intervals, and when a request is blocked.

use std::time::Duration;

use crate::{
    txn::{Access, TxnId},
    waiting::{Context, TxnScheduler, lock_queue::lock},
};

/// The time between two searches for prepared transactions that the queue does not know.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);

impl TxnScheduler {
    /// Takes on all prepared transactions, and lets each part discard its outdated notes.
    pub(crate) fn sweep(&mut self, cx: &mut Context<'_>) {
        self.next_sweep = Some(cx.now.local.plus(SWEEP_INTERVAL));

        self.timestamps.forget_old(cx.now);
        self.decisions.forget_lost(cx.now);
        self.forget_lost_writes(cx);
        // A leader gets no event for a command with which its predecessor has given a shard away.
        self.queue.release_readers_of_moved_keys(cx);

        let prepared = cx.participant.prepared();
        let tracked: Vec<TxnId> = self.stuck.tracked.keys().copied().collect();
        for id in tracked {
            // The checks of a transaction become rare while it blocks nobody. The next check is urgent
            // if a request has begun to wait for the transaction, or its shard has migrated away.
            if self.queue.oldest_waiter_behind(id).is_some() || !prepared.contains(&id) {
                self.stuck.check_soon(cx.now, id);
            }
        }

        for id in prepared {
            self.take_on(cx, id);
        }
    }

    /// Called when the state machine has refused a request because of the locks of `blocker`.
    pub(crate) fn on_blocked_by(&mut self, cx: &Context<'_>, blocker: TxnId) {
        self.take_on(cx, blocker);
        self.stuck.check_soon(cx.now, blocker);
    }

    /// Enters a prepared transaction into the queue and the stuck detector, if they do not know it.
    ///
    /// If another request holds one of the transaction's locks in the queue, the next call tries again.
    fn take_on(&mut self, cx: &Context<'_>, id: TxnId) {
        // A transaction whose decision is on the way into the log has given its locks up on purpose.
        let is_known = self.stuck.is_tracked(id) && self.queue.has_locks(id);
        if is_known || self.decisions.is_in_flight(cx.now, id) {
            return;
        }

        // The transaction has one intent in each served shard in which it is prepared.
        let Some(first) = cx.participant.intents(id).next() else { return };
        let mut locks = Vec::new();
        for intent in cx.participant.intents(id) {
            locks.extend(intent.writes.iter().map(|(key, _)| lock(key, Access::Write)));
            locks.extend(intent.reads.iter().map(|key| lock(key, Access::Read)));
        }

        self.queue.take_on(cx, id, first.start_ts, locks);
        self.stuck.track(cx.now, id, &first.participants, first.start_ts);
    }
}
