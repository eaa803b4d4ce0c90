//! The holders and the queue of each name.

use std::{collections::BTreeMap, ops::Bound};

use protocol::planted;
use serde::{Deserialize, Serialize};

use crate::{Mode, Name, Owner};

/// A position in a queue. The smallest is served first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Place {
    /// False for an upgrade, which goes first: otherwise it would wait for requests that wait for it.
    pub(super) is_new: bool,
    /// The owner's age or the request's arrival, depending on the policy.
    pub(super) rank: u64,
    pub(super) owner: Owner,
}

/// An owner that a request has to wait for.
pub(super) struct Blocker {
    pub(super) owner: Owner,
    pub(super) mode: Mode,
    pub(super) is_holder: bool,
}

/// One name.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Lock {
    pub(super) holders: BTreeMap<Owner, Mode>,
    pub(super) queue: BTreeMap<Place, Mode>,
}

impl Lock {
    /// The conflicting holders, then the conflicting requests before `place`.
    pub(super) fn blockers(&self, place: Place, mode: Mode) -> impl Iterator<Item = Blocker> {
        let barges = !place.is_new && planted::is("upgrade-barges");
        // An exclusive holder is the only holder, so a reader need not look past the first.
        let holders = self.holders.iter().take_while(move |(_, held)| mode.conflicts_with(**held));
        let others = holders.filter(move |(owner, _)| **owner != place.owner && !barges);
        let others = others.map(|(&owner, &mode)| Blocker { owner, mode, is_holder: true });
        others.chain(self.conflicts((Bound::Unbounded, Bound::Excluded(place)), mode))
    }

    /// The requests in a part of the queue that conflict with `mode`.
    pub(super) fn conflicts(
        &self,
        part: (Bound<Place>, Bound<Place>),
        mode: Mode,
    ) -> impl Iterator<Item = Blocker> {
        let is_blind = mode == Mode::S && planted::is("shares-past-a-queued-writer");
        self.queue
            .range(part)
            .filter(move |(_, other)| mode.conflicts_with(**other) && !is_blind)
            .map(|(place, &mode)| Blocker { owner: place.owner, mode, is_holder: false })
    }

    fn entries(&self) -> usize {
        self.holders.len() + self.queue.len()
    }
}

/// All names that are held or requested.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LockIndex {
    pub(super) by_name: BTreeMap<Name, Lock>,
    /// The number of holds and queue entries.
    pub(super) entries: usize,
}

impl LockIndex {
    /// Changes one lock, which is created if it is new and removed if it ends up unused.
    pub(super) fn update<T>(&mut self, name: &Name, change: impl FnOnce(&mut Lock) -> T) {
        let lock = self.by_name.entry(name.clone()).or_default();
        self.entries -= lock.entries();
        change(lock);
        self.entries += lock.entries();
        if lock.entries() == 0 {
            self.by_name.remove(name);
        }
    }
}
