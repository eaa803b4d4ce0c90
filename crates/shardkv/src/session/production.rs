//! The memory of sessions.

use paxosrsm::{ClientId, SeqNum};

use super::{ClosedRequests, Session, ShardSessions};

impl<R> Session<R> {
    /// Returns the number of requests that the client has listed as open.
    pub(crate) fn listed_requests(&self) -> usize {
        self.closed.except.len()
    }

    /// Frees the room that a burst of requests has left, which [`heap_bytes`](Self::heap_bytes) omits.
    pub(super) fn release_spare_capacity(&mut self) {
        if self.responses.spilled() && self.responses.len() <= self.responses.capacity() / 4 {
            self.responses.shrink_to_fit();
        }
    }

    /// Returns an estimate of the memory outside the session itself, without what the stored
    /// responses point to.
    ///
    /// It depends only on the contents, so that it is equal on all replicas. A list of responses is
    /// between a quarter full and full, and counts as half full.
    pub(super) fn heap_bytes(&self) -> usize {
        let slots = if self.responses.len() > 1 { 2 * self.responses.len() } else { 0 };
        slots * size_of::<(SeqNum, R)>() + size_of_val(&*self.closed.except)
    }
}

impl<R> ShardSessions<R> {
    /// Returns an estimate of the memory of all sessions in bytes, without what their stored
    /// responses point to.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        // The buckets count as half full. Their real size doubles at one insertion, and in all shards at about
        // the same time, so that a group could pass its whole reserve between two measurements.
        2 * self.clients.len() * size_of::<(ClientId, Session<R>)>() + self.heap_bytes
    }

    /// Returns the memory of the responses of `client` that `closed` covers, without what they point to.
    #[must_use]
    pub fn closable_bytes(&self, client: ClientId, closed: &ClosedRequests) -> usize {
        let responses = self.clients.get(client).map_or(&[][..], Session::responses);
        let count = responses.iter().filter(|(seq, _)| closed.contains(*seq)).count();
        // One response is stored in the session itself.
        2 * count.saturating_sub(1) * size_of::<(SeqNum, R)>()
    }
}
