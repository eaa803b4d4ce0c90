//! What a higher layer tells the group of the memory that it keeps in a shard.

use paxosrsm::{ClientId, memory::Overhead};

use crate::session::ClosedRequests;

/// What a group needs to know of an [`Attachment`](crate::layer::Attachment) in order to stay within its limit of memory.
pub trait Accounted {
    /// Returns an estimate of all its memory. It is called for every write, and must be fast.
    fn overhead(&self) -> Overhead;

    /// Returns the memory that the shard's new owner must reserve for a copy. The group's log depends on it, so
    /// it must be the same on all replicas, also while they run different releases.
    fn bytes_to_reserve(&self) -> u64 {
        self.overhead().total_bytes()
    }

    /// Returns how much memory closing these requests would free at least.
    fn closable_bytes(&self, _client: ClientId, _closed: &ClosedRequests) -> usize {
        0
    }
}

impl Accounted for () {
    fn overhead(&self) -> Overhead {
        Overhead::default()
    }
}
