//! Read-only access to a lock table.

use std::ops::RangeBounds;

use serde::{Deserialize, Serialize};

use super::state::{Phase, TableState};
use crate::{
    Grant, LockMode, LockRequestId, Locker, LockerOptions, Name, Policy, Refusal, Reply, Token,
    policy::Priority,
};

/// The maximum number of locks in a view. Chosen so that a view fits in one frame.
pub const MAX_LOCKS_SHOWN: usize = 256;
/// The maximum number of holders, and of waiters, shown for one lock.
const MAX_LOCKERS_SHOWN: usize = 64;
/// The maximum number of blockers shown for one waiter.
const MAX_BLOCKERS_SHOWN: usize = 8;

/// A holder of a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderView {
    /// The holder.
    pub locker: Locker,
    /// The held mode.
    pub mode: LockMode,
    /// The fencing token.
    pub token: Option<Token>,
    /// Whether its lease has expired, and only its lock delay still blocks others.
    pub is_expired: bool,
}

/// A request in the queue of a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaiterView {
    /// The waiter.
    pub locker: Locker,
    /// The requested mode.
    pub mode: LockMode,
    /// The lockers that the request waits for. Long lists are truncated.
    pub blockers: Vec<Locker>,
}

/// The holders and waiters of one lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockView {
    /// The name of the lock.
    pub name: Name,
    /// The holders. Long lists are truncated.
    pub holders: Vec<HolderView>,
    /// The waiters in queue order. Long lists are truncated.
    pub queue: Vec<WaiterView>,
}

/// An overview of the table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableView {
    /// The deadlock policy.
    pub policy: Policy,
    /// The first [`MAX_LOCKS_SHOWN`] locks, ordered by name.
    pub locks: Vec<LockView>,
    /// The number of names that are held or requested.
    pub names: usize,
    /// The number of waiting requests.
    pub waiting: usize,
}

impl TableState {
    /// Returns an overview of the table.
    #[must_use]
    pub fn view(&self) -> TableView {
        let names = self.locks.by_name.keys();
        TableView {
            policy: self.policy,
            names: names.len(),
            locks: names.take(MAX_LOCKS_SHOWN).filter_map(|name| self.inspect(name)).collect(),
            waiting: self.lockers.values().filter(|state| state.is_waiting()).count(),
        }
    }

    /// Returns the holders and waiters of a lock, or `None` if it has neither.
    #[must_use]
    pub fn inspect(&self, name: &Name) -> Option<LockView> {
        let lock = self.locks.by_name.get(name)?;

        let mut holders = Vec::new();
        for (&locker, &mode) in lock.holders.iter().take(MAX_LOCKERS_SHOWN) {
            let token = self.lockers[&locker].held[name].token;
            holders.push(HolderView { locker, mode, token, is_expired: self.is_expired(locker) });
        }

        let mut queue = Vec::new();
        for (&place, &mode) in lock.queue.iter().take(MAX_LOCKERS_SHOWN) {
            let blockers = lock
                .blockers(place, mode)
                .take(MAX_BLOCKERS_SHOWN)
                .map(|blocker| blocker.locker)
                .collect();
            queue.push(WaiterView { locker: place.locker, mode, blockers });
        }

        Some(LockView { name: name.clone(), holders, queue })
    }

    /// Returns the locks of `locker`, ordered by name.
    pub fn held_by(&self, locker: Locker) -> impl Iterator<Item = Grant> {
        let held = self.live_locker(locker).into_iter().flat_map(|state| &state.held);
        held.map(|(name, hold)| Grant { name: name.clone(), mode: hold.mode, token: hold.token })
    }

    /// Returns each lock that is held by a locker that is not prepared, with that locker.
    pub fn unprepared_holds(&self) -> impl Iterator<Item = (Locker, &Name)> {
        let unprepared = self.lockers.iter().filter(|(_, state)| state.phase != Phase::Prepared);
        unprepared.flat_map(|(locker, state)| state.held.keys().map(|name| (*locker, name)))
    }

    /// Returns the number of holders and waiters, summed over all locks.
    #[must_use]
    pub fn entry_count(&self) -> usize {
        self.locks.entries
    }

    /// Looks at the first waiter for each lock that `locker` holds, and returns the oldest of them.
    #[must_use]
    pub fn oldest_waiter_behind(&self, locker: Locker) -> Option<Priority> {
        let names = self.lockers.get(&locker)?.held.keys();
        let first = names.filter_map(|name| self.locks.by_name.get(name)?.queue.keys().next());
        first.map(|place| self.priority(place.locker)).min()
    }

    /// Returns the youngest of the lockers that hold `name`.
    #[must_use]
    pub fn youngest_holder(&self, name: &Name) -> Option<Priority> {
        self.locks.by_name.get(name)?.holders.keys().map(|locker| self.priority(*locker)).max()
    }

    /// Returns the options of the lockers in `range`.
    pub(crate) fn options_of(
        &self,
        range: impl RangeBounds<Locker>,
    ) -> impl Iterator<Item = (Locker, LockerOptions)> {
        self.lockers.range(range).map(|(locker, state)| (*locker, state.options))
    }

    pub(crate) fn policy(&self) -> Policy {
        self.policy
    }

    /// Returns the current outcome of a request that the table has seen.
    pub(crate) fn outcome_of(&self, request_id: LockRequestId) -> Reply {
        match self.live_locker(request_id.locker) {
            Ok(state) if state.seq == request_id.seq => state.reply.clone(),
            Ok(_) => Reply::Refused(Refusal::StaleRequest(request_id)),
            Err(refusal) => Reply::Refused(refusal),
        }
    }

    /// Returns the token up to which the grants of `locker` were revoked.
    pub(crate) fn revoked_up_to(&self, locker: Locker) -> Result<Token, Refusal> {
        Ok(self.live_locker(locker)?.revoked_up_to)
    }

    pub(super) fn priority(&self, locker: Locker) -> Priority {
        Priority { start_ts: self.lockers[&locker].start_ts, locker }
    }
}
