//! Adds to the reports for operators what only the leader knows: who waits for whom, and since when.
//!
//! For example, the state machine lists T1 as prepared. The leader adds that T2 and a read wait for it.

use crate::{
    command::{OldestTxn, PreparedTxn, QueryResult},
    txn::TxnId,
    waiting::{Context, TxnScheduler, lock_queue::locker_of},
};

/// The maximum number of queued requests in a report. The same limit applies to blocked reads.
const MAX_LISTED_WAITERS: usize = 64;

impl TxnScheduler {
    /// Fills in the leader's part of a report. Any other result stays as it is.
    pub(crate) fn complete_report(&self, cx: &Context<'_>, result: &mut QueryResult) {
        match result {
            QueryResult::PreparedTxns(txns) => self.list_waiters(txns),
            QueryResult::OldestPrepared(oldest) => *oldest = self.oldest_prepared(cx),
            _ => {}
        }
    }

    /// Adds to each prepared transaction the requests that wait for it.
    fn list_waiters(&self, txns: &mut [PreparedTxn]) {
        let mut waiters: Vec<_> = self.queue.waiters().take(MAX_LISTED_WAITERS).collect();
        // A read is listed without an id, and waits for one transaction at a time.
        for blocker in self.reads.blockers().take(MAX_LISTED_WAITERS) {
            waiters.push((TxnId::NONE, vec![locker_of(blocker)]));
        }

        for txn in txns {
            let holder = locker_of(txn.id);
            let behind = waiters.iter().filter(|(_, holders)| holders.contains(&holder));
            txn.waiters = behind.map(|(waiter, _)| *waiter).collect();
        }
    }

    /// Returns the prepared transaction that this leader has known for the longest time.
    fn oldest_prepared(&self, cx: &Context<'_>) -> Option<OldestTxn> {
        let prepared = cx.participant.prepared();
        let tracked = prepared.iter().filter_map(|id| self.stuck.tracked.get_key_value(id));
        let (id, txn) = tracked.min_by_key(|(_, txn)| txn.since)?;
        Some(OldestTxn {
            id: *id,
            participants: txn.participants.clone(),
            age: cx.now.local.since(txn.since),
        })
    }
}
