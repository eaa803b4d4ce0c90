//! The interface through which the harness drives each library.

/// The most entries that one group decides.
const MAX_ENTRIES: usize = 200_000;
/// The most bytes that one group decides.
const MAX_BYTES: usize = 64 << 20;

/// The parameters of a measurement.
pub(crate) struct Params {
    pub(crate) replicas: usize,
    /// The number of entries that are proposed before messages are exchanged.
    pub(crate) window: usize,
    /// The batch size of `omnipaxos`. Synod and raft-rs batch all queued entries.
    pub(crate) batch: usize,
    /// The size of one entry, in bytes.
    pub(crate) size: usize,
}

impl Params {
    /// Returns the number of entries after which the harness starts a new group. This bounds
    /// memory, since no log is truncated.
    pub(crate) fn max_entries(&self) -> u64 {
        MAX_ENTRIES.min(MAX_BYTES / self.size.max(1)).max(self.window) as u64
    }
}

/// The replicas of one group, all in one thread.
pub(crate) trait Group {
    /// Creates a group with an elected leader and no message in flight.
    fn with_leader(params: &Params) -> Self;

    /// Proposes `entries` new entries at the leader.
    fn propose(&mut self, entries: usize);

    /// Delivers messages until none is in flight.
    fn deliver_all(&mut self);

    /// Advances time until all replicas have learned the last decision.
    fn quiesce(&mut self);

    /// Returns the number of entries that all replicas know to be decided.
    fn decided(&self) -> u64;

    /// Returns the number of messages between replicas so far.
    fn messages(&self) -> u64;
}

/// A round-robin queue of the replicas that have work to do.
#[derive(Debug, Default)]
pub(crate) struct RunQueue {
    /// One bit for each replica.
    ready: u32,
    last: u32,
}

impl RunQueue {
    pub(crate) fn push(&mut self, replica: usize) {
        self.ready |= 1 << replica;
    }

    pub(crate) fn next(&mut self) -> Option<usize> {
        if self.ready == 0 {
            return None;
        }
        let after_last = self.ready & !((2 << self.last) - 1);
        let next = if after_last == 0 { self.ready } else { after_last }.trailing_zeros();
        self.ready &= !(1 << next);
        self.last = next;
        Some(next as usize)
    }
}
