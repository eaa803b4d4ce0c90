//! The holders and the queue of each lock.

use std::{collections::BTreeMap, ops::Bound};

use serde::{Deserialize, Serialize};

use crate::{LockMode, Locker, Name};

/// A place in a queue. The smallest is served first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct QueuePlace {
    /// False for an upgrade from `S` to `X`, which therefore sorts first. At the back of the queue,
    /// it would deadlock with the requests that wait for its `S` lock.
    pub(super) is_new_holder: bool,
    /// The request's arrival number under `Policy::Detect`, otherwise the locker's start timestamp.
    pub(super) rank: u64,
    pub(super) locker: Locker,
}

/// A locker that a request has to wait for.
pub(super) struct Blocker {
    pub(super) locker: Locker,
    pub(super) mode: LockMode,
    pub(super) is_holder: bool,
}

/// The holders and waiters of one name.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Lock {
    pub(super) holders: BTreeMap<Locker, LockMode>,
    pub(super) queue: BTreeMap<QueuePlace, LockMode>,
}

impl Lock {
    /// Returns what a request at `place` must wait for: the conflicting holders other than its
    /// own locker, and the conflicting requests before it. It need not be in the queue.
    ///
    /// An exclusive holder is the only holder, so a reader need not look past the first.
    pub(super) fn blockers(
        &self,
        place: QueuePlace,
        mode: LockMode,
    ) -> impl Iterator<Item = Blocker> {
        let other_holders = self
            .holders
            .iter()
            .take_while(move |(_, held)| mode.conflicts_with(**held))
            .filter(move |(locker, _)| **locker != place.locker)
            .map(|(&locker, &mode)| Blocker { locker, mode, is_holder: true });
        let requests_ahead = self.conflicts((Bound::Unbounded, Bound::Excluded(place)), mode);
        other_holders.chain(requests_ahead)
    }

    /// Returns the requests in a range of the queue that conflict with `mode`.
    pub(super) fn conflicts(
        &self,
        range: (Bound<QueuePlace>, Bound<QueuePlace>),
        mode: LockMode,
    ) -> impl Iterator<Item = Blocker> {
        self.queue
            .range(range)
            .filter(move |(_, queued)| mode.conflicts_with(**queued))
            .map(|(place, &mode)| Blocker { locker: place.locker, mode, is_holder: false })
    }

    fn entries(&self) -> usize {
        self.holders.len() + self.queue.len()
    }
}

/// All names that are held or requested.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LockIndex {
    pub(super) by_name: BTreeMap<Name, Lock>,
    /// The number of holders and waiters, summed over all locks.
    pub(super) entries: usize,
    /// The length of the lock's name for each of these holders and waiters, summed up.
    pub(super) name_bytes: usize,
}

impl LockIndex {
    /// Changes one lock, which is created if it is new and removed if it ends up unused.
    pub(super) fn update<T>(&mut self, name: &Name, change: impl FnOnce(&mut Lock) -> T) {
        let lock = self.by_name.entry(name.clone()).or_default();

        // Take the lock out of the totals, and count it again after the change.
        self.entries -= lock.entries();
        self.name_bytes -= lock.entries() * name.0.len();
        change(lock);
        self.entries += lock.entries();
        self.name_bytes += lock.entries() * name.0.len();

        if lock.entries() == 0 {
            self.by_name.remove(name);
        }
    }
}
