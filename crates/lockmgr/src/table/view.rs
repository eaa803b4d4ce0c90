//! Read-only access to a lock table.

use serde::{Deserialize, Serialize};

use super::{lock::Place, state::State};
use crate::{Grant, Mode, Name, Owner, Refusal, Reply, Rule, Ticket, Token, policy::Party};

/// The most locks in a view. With the two limits below, a view fits into one frame.
pub const MAX_SHOWN: usize = 256;
/// The most holders shown for one lock, and the most waiters.
const MAX_OWNERS_SHOWN: usize = 64;
/// The most blockers shown for one waiter.
const MAX_BLOCKERS_SHOWN: usize = 8;

/// A holder of a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// The holder.
    pub owner: Owner,
    /// The mode that it holds.
    pub mode: Mode,
    /// Its fencing token.
    pub token: Option<Token>,
    /// Whether its lease has expired, and only its lock delay still blocks others.
    pub is_expired: bool,
}

/// A request in the queue of a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    /// The waiter.
    pub owner: Owner,
    /// The mode that it requests.
    pub mode: Mode,
    /// The first owners that it waits for.
    pub behind: Vec<Owner>,
}

/// One lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockView {
    /// Its name.
    pub name: Name,
    /// Its first holders.
    pub holders: Vec<Held>,
    /// The front of its queue.
    pub queue: Vec<Wanted>,
}

/// An overview of the table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The deadlock policy.
    pub rule: Rule,
    /// The first [`MAX_SHOWN`] locks, ordered by name.
    pub locks: Vec<LockView>,
    /// The number of names that are held or requested.
    pub names: usize,
    /// The number of waiting requests.
    pub waiting: usize,
}

impl State {
    /// An overview of the table.
    #[must_use]
    pub fn view(&self) -> View {
        let names = self.locks.by_name.keys();
        View {
            rule: self.rule,
            names: names.len(),
            locks: names.take(MAX_SHOWN).filter_map(|name| self.look(name)).collect(),
            waiting: self.owners.values().filter(|state| state.is_waiting()).count(),
        }
    }

    /// One lock, if it is held or requested.
    #[must_use]
    pub fn look(&self, name: &Name) -> Option<LockView> {
        let lock = self.locks.by_name.get(name)?;
        let holder = |(&owner, &mode): (&Owner, &Mode)| {
            let token = self.owners[&owner].held[name].token;
            Held { owner, mode, token, is_expired: self.is_expired(owner) }
        };
        let waiter = |(&place, &mode): (&Place, &Mode)| {
            let blockers = lock.blockers(place, mode).take(MAX_BLOCKERS_SHOWN);
            Wanted { owner: place.owner, mode, behind: blockers.map(|it| it.owner).collect() }
        };
        Some(LockView {
            name: name.clone(),
            holders: lock.holders.iter().take(MAX_OWNERS_SHOWN).map(holder).collect(),
            queue: lock.queue.iter().take(MAX_OWNERS_SHOWN).map(waiter).collect(),
        })
    }

    /// The locks of `owner`, ordered by name.
    pub fn held_by(&self, owner: Owner) -> impl Iterator<Item = Grant> {
        let held = self.live(owner).into_iter().flat_map(|state| &state.held);
        held.map(|(name, hold)| Grant { name: name.clone(), mode: hold.mode, token: hold.token })
    }

    /// The number of holds and queue entries.
    #[must_use]
    pub fn places(&self) -> usize {
        self.locks.entries
    }

    /// The oldest owner that is first in the queue of a lock that `owner` holds.
    #[must_use]
    pub fn next_behind(&self, owner: Owner) -> Option<Party> {
        let names = self.owners.get(&owner)?.held.keys();
        let first = names.filter_map(|name| self.locks.by_name.get(name)?.queue.keys().next());
        first.map(|place| self.party(place.owner)).min()
    }

    pub(crate) fn rule(&self) -> Rule {
        self.rule
    }

    /// The current outcome of a request that the table has seen.
    pub(crate) fn reply_to(&self, ticket: Ticket) -> Reply {
        match self.live(ticket.owner) {
            Ok(state) if state.request == ticket.request => state.reply.clone(),
            Ok(_) => Reply::Refused(Refusal::Late(ticket)),
            Err(refusal) => Reply::Refused(refusal),
        }
    }

    /// The token up to which `owner` has lost its grants to wounds.
    pub(crate) fn revoked(&self, owner: Owner) -> Result<Token, Refusal> {
        Ok(self.live(owner)?.revoked)
    }

    pub(super) fn party(&self, owner: Owner) -> Party {
        Party { birth: self.owners[&owner].birth, owner }
    }
}
