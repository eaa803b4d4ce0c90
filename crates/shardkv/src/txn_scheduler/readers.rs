//! Reads that wait for a prepared transaction.
//!
//! A read takes no lock. It is evaluated again as soon as the transaction's decision is applied,
//! before the next command can lock the key. This is linearizable: the leader has confirmed the read
//! before its first evaluation, and every later state is committed too.
//!
//! A read of several keys may never find all of them unlocked. It is then answered with
//! [`QueryResult::Blocked`], and the client repeats it as a transaction, which queues with the writers.

use paxosrsm::{Codec, Scheduled, StateMachine};

use super::{BlockedRead, TxnScheduler};
use crate::{Group, Query, QueryResult, TxnId};

/// The maximum number of decisions that a multi-key read waits for.
const MAX_DECISIONS: u32 = 4;
/// The maximum bytes of read results produced by one decision. Further reads are rescheduled.
const MAX_REPLY_BYTES: usize = 4 << 20;

impl TxnScheduler {
    /// Evaluates the reads that wait for `id` again.
    pub(super) fn wake_readers(&mut self, group: &Group, id: TxnId) {
        if self.readers.iter().all(|reader| reader.blocker != id) {
            return;
        }
        let mut reply_bytes = 0;
        for reader in std::mem::take(&mut self.readers) {
            if reader.blocker != id {
                self.readers.push_back(reader);
            } else if reply_bytes < MAX_REPLY_BYTES
                && let Some(query) = Query::decode(&reader.query)
            {
                let decisions = reader.decisions + 1;
                let can_wait = decisions < MAX_DECISIONS || !query.can_starve();
                match group.query(query) {
                    QueryResult::Blocked(blocker) if can_wait => {
                        self.adopt_prepared(group, blocker);
                        self.readers.push_back(BlockedRead { blocker, decisions, ..reader });
                    }
                    result => reply_bytes += self.reply_to_reader(reader, &result),
                }
            } else {
                self.queued_bytes -= reader.query.len();
                self.ready.push_back(Scheduled::Query(reader.responder, reader.query));
            }
        }
    }

    /// Answers the reads whose deadline has passed.
    pub(super) fn expire_readers(&mut self) {
        while self.readers.front().is_some_and(|reader| reader.deadline <= self.now)
            && let Some(reader) = self.readers.pop_front()
        {
            let blocked = QueryResult::Blocked(reader.blocker);
            self.reply_to_reader(reader, &blocked);
        }
    }

    /// Schedules the reply to a blocked read and returns its size in bytes.
    fn reply_to_reader(&mut self, reader: BlockedRead, result: &QueryResult) -> usize {
        let bytes = result.to_bytes();
        let size = bytes.len();
        self.queued_bytes -= reader.query.len();
        self.ready.push_back(Scheduled::Reply(reader.responder, bytes));
        size
    }
}
