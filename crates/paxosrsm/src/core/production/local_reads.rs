//! Reads that this replica answers from its own state, whatever its role (Raft thesis, section 6.4).
//!
//! A linearizable one must see every command that was acknowledged before the read arrived:
//!
//! 1. *After* the read has arrived, the replica asks the leader for a *read index*.
//! 2. The leader treats that request as a query, and so confirms its leadership. Instead of a result, it
//!    returns the end of the entries that the query would have seen.
//! 3. The replica answers once it has applied all entries below that index.
//!
//! Suppose that a write was acknowledged in entry 7, and a follower has applied only entries 0 to 5. The
//! follower gets the read index 8, and waits for entries 6 and 7.
//!
//! One request for an index is in flight at a time. A read that arrives meanwhile waits for the next one:
//! the leader may have chosen the coming index before that read arrived.

use std::{collections::BTreeSet, mem};

use bytes::Bytes;
use protocol::{CallId, Effects, NodeId, Responder, Time};

use crate::{
    consensus::{ChangeError, Consensus, RequestError, Slot},
    core::{
        Replica,
        reads::{MAX_QUEUED_READ_BYTES, MAX_QUEUED_READS},
    },
    message::{Consistency, GetReadIndex, ReadIndex},
    scheduler::Pending,
};

/// A request for a read index that has no reply yet.
#[derive(Debug)]
struct IndexRequest {
    leader: NodeId,
    call: CallId,
    /// The reads that had arrived before the request was sent.
    reads: Vec<Pending>,
}

/// Identifies a request for a read index at the leader.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RequestKey {
    peer: Option<NodeId>,
    request_id: Option<u64>,
}

impl RequestKey {
    fn of(responder: &Responder) -> Self {
        Self { peer: responder.peer(), request_id: responder.request_id() }
    }
}

/// The linearizable reads that have no read index yet.
#[derive(Debug, Default)]
pub(in crate::core) struct LocalReads {
    /// The reads that wait for the next request, and the size of their queries.
    arrived: Vec<Pending>,
    arrived_bytes: usize,
    /// The request in flight.
    asking: Option<IndexRequest>,
    /// At the leader: the requests for an index that the consensus core holds among the queries.
    confirming: BTreeSet<RequestKey>,
}

impl LocalReads {
    pub(in crate::core) fn is_asking(&self, call: CallId) -> bool {
        self.asking.as_ref().is_some_and(|request| request.call == call)
    }

    /// Notes that the consensus core has returned `responder`. Returns whether it asked for an index.
    pub(in crate::core) fn end_confirmation(&mut self, responder: &Responder) -> bool {
        self.confirming.remove(&RequestKey::of(responder))
    }
}

impl<C: Consensus> Replica<C> {
    /// Handles a read of this process. A linearizable read waits for the next request for an index.
    pub(in crate::core) fn on_local_read(
        &mut self,
        now: Time,
        responder: Responder,
        query: Bytes,
        consistency: Consistency,
        fx: &mut Effects<Self>,
    ) {
        if !self.is_member() {
            let error = RequestError::Refused(ChangeError::NoSuchMember(self.config.me));
            fx.reply_immediately(responder, error);
            return;
        }
        // The queries of clients are refused at this point too, and would otherwise never get a turn.
        if self.has_overdue_query(now) {
            fx.reply_immediately(responder, RequestError::Busy);
            return;
        }

        let read = Pending { is_local: true, ..Pending::new(responder, query) };
        let reads = &mut self.local_reads;
        let is_full = reads.arrived.len() >= MAX_QUEUED_READS
            || reads.arrived_bytes + read.bytes.len() > MAX_QUEUED_READ_BYTES;
        match consistency {
            Consistency::Stale => self.read_at(now, self.end_of_next_entry(), read, fx),
            Consistency::Linearizable if is_full => {
                fx.reply_immediately(read.responder, RequestError::Busy);
            }
            Consistency::Linearizable => {
                reads.arrived_bytes += read.bytes.len();
                reads.arrived.push(read);
            }
        }
    }

    /// Step 1, after each input: asks for the index of the reads that have arrived. A leader asks itself.
    pub(in crate::core) fn ask_for_read_index(&mut self, fx: &mut Effects<Self>) {
        let reads = &mut self.local_reads;
        let leader = self.consensus.leader();

        // A former leader may never reply.
        if let Some(unanswered) = reads.asking.take_if(|request| Some(request.leader) != leader) {
            Self::fail_reads(unanswered.reads, RequestError::NotLeader(leader), fx);
        }
        if reads.asking.is_some() || reads.arrived.is_empty() {
            return;
        }

        reads.arrived_bytes = 0;
        let arrived = mem::take(&mut reads.arrived);
        match leader {
            Some(leader) => {
                let call = fx.send_immediately(leader, GetReadIndex);
                reads.asking = Some(IndexRequest { leader, call, reads: arrived });
            }
            None => Self::fail_reads(arrived, RequestError::NotLeader(None), fx),
        }
    }

    /// Step 2: starts a read without a query. `on_output` replies once that read is ready.
    pub(in crate::core) fn on_get_read_index(
        &mut self,
        now: Time,
        responder: Responder,
        fx: &mut Effects<Self>,
    ) {
        // Requests of this replica to itself have no id, so only one of them can be told from a query.
        if self.local_reads.confirming.insert(RequestKey::of(&responder)) {
            self.read(now, Bytes::new(), responder, fx);
        } else {
            fx.reply_immediately(responder, RequestError::Busy);
        }
    }

    /// Step 3: lets the reads of the request in flight wait for their index.
    pub(in crate::core) fn on_read_index(
        &mut self,
        now: Time,
        reply: Option<ReadIndex>,
        fx: &mut Effects<Self>,
    ) {
        let reads = self.local_reads.asking.take().expect("the caller has checked the call").reads;
        let Some(ReadIndex(index)) = reply else {
            Self::fail_reads(reads, RequestError::NotLeader(None), fx);
            return;
        };
        for read in reads {
            self.read_at(now, index.max(self.end_of_next_entry()), read, fx);
        }
    }

    /// Returns the lowest index for a new read. Reads that are ready run before the backlog, so a steady
    /// stream of them must let one entry pass each time.
    fn end_of_next_entry(&self) -> Slot {
        self.delivered.min(self.applied.next())
    }

    fn fail_reads(reads: Vec<Pending>, error: RequestError, fx: &mut Effects<Self>) {
        for read in reads {
            fx.reply_immediately(read.responder, error);
        }
    }
}
