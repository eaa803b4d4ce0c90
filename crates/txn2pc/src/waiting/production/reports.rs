//! Adds to the reports for operators what only the leader knows: who waits for whom, and since when.
//!
//! For example, the state machine lists T1 as prepared. The leader adds that T2 and a read wait for it.

use crate::{
    command::QueryResult,
    txn::TxnId,
    waiting::{Context, TxnScheduler, lock_queue::lock_owner},
};

/// The maximum number of queued requests in a report. The same limit applies to blocked reads.
const MAX_LISTED_WAITERS: usize = 64;

impl TxnScheduler {
    pub(crate) fn complete_report(&self, cx: &Context<'_>, result: &mut QueryResult) {
        match result {
            QueryResult::PreparedTxns(txns) => {
                let mut waiters: Vec<_> = self.queue.waiters().take(MAX_LISTED_WAITERS).collect();
                let reads = self.reads.blockers().map(|id| (TxnId::NONE, vec![lock_owner(id)]));
                waiters.extend(reads.take(MAX_LISTED_WAITERS));
                for txn in txns {
                    let holder = lock_owner(txn.id);
                    let behind = waiters.iter().filter(|(_, holders)| holders.contains(&holder));
                    txn.waiters = behind.map(|(waiter, _)| *waiter).collect();
                }
            }
            QueryResult::OldestPrepared(oldest) => {
                let prepared = cx.participant.prepared().into_iter();
                let tracked = prepared.filter_map(|id| self.stuck.tracked.get_key_value(&id));
                *oldest = tracked.min_by_key(|(_, txn)| txn.since).map(|(id, txn)| {
                    (*id, txn.participants.clone(), cx.now.local.since(txn.since))
                });
            }
            _ => {}
        }
    }
}
