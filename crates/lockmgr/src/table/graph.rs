//! Deadlock detection on the waits-for graph.
//!
//! The graph is derived from holders and queues during each search, so it cannot be out of date.
//! Only a request that starts to wait can close a cycle, so one search for each such request
//! finds every deadlock.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    ops::Bound,
};

use protocol::planted;

use super::{
    lock::{Blocker, Place},
    state::State,
};
use crate::{Discipline, Link, MAX_CHAIN, Mode, Name, News, Owner, Refusal, Ticket};

/// For each name, the last exclusive request that a search has visited. That request waits for all
/// holders and all requests before it, so the search need not scan those again.
type Scanned<'a> = BTreeMap<&'a Name, Place>;

impl State {
    /// The edges from the waiting request of this ticket's owner.
    #[must_use]
    pub fn edges_of(&self, ticket: Ticket) -> Vec<Link> {
        self.new_edges(ticket.owner, &mut Scanned::new())
    }

    fn new_edges<'a>(&'a self, owner: Owner, scanned: &mut Scanned<'a>) -> Vec<Link> {
        let mut edges = Vec::new();
        let Some(state) = self.owners.get(&owner).filter(|it| it.is_waiting()) else {
            return edges;
        };
        for (claim, lock) in self.contended(&state.claims) {
            if planted::is("newer-edge-overwrites") {
                edges.clear();
            }
            let edge = |blocker: Blocker| Link {
                waiter: Ticket { owner, request: state.request },
                name: claim.name.clone(),
                wants: claim.mode,
                blocker: blocker.owner,
                has: blocker.mode,
                holds: blocker.is_holder,
            };
            match scanned.get(&claim.name) {
                None => edges.extend(lock.blockers(claim.place, claim.mode).map(edge)),
                Some(&last) if last < claim.place => {
                    let rest = (Bound::Included(last), Bound::Excluded(claim.place));
                    edges.extend(lock.conflicts(rest, claim.mode).map(edge));
                }
                Some(_) => continue,
            }
            if claim.mode == Mode::X {
                scanned.insert(&claim.name, claim.place);
            }
        }
        edges
    }

    /// The shortest cycle through `start`. Each link's blocker is the next link's waiter.
    pub(super) fn cycle(&self, start: Owner) -> Option<Vec<Link>> {
        let mut reached_by: BTreeMap<Owner, Link> = BTreeMap::new();
        let mut scanned = Scanned::new();
        // The first scan skips `start` among the holders, so it must not count as done.
        let mut edges = VecDeque::from(self.new_edges(start, &mut Scanned::new()));
        while let Some(edge) = edges.pop_front() {
            if edge.blocker == start {
                let previous = |link: &Link| reached_by.remove(&link.waiter.owner);
                let mut cycle: Vec<_> = std::iter::successors(Some(edge), previous).collect();
                cycle.reverse();
                return Some(cycle);
            }
            if let Entry::Vacant(entry) = reached_by.entry(edge.blocker) {
                edges.extend(self.new_edges(edge.blocker, &mut scanned));
                entry.insert(edge);
            }
        }
        None
    }

    pub(super) fn break_deadlocks(&mut self, start: Owner, news: &mut Vec<News>) {
        while let Some(mut cycle) = self.cycle(start) {
            let youngest = cycle.iter().map(|link| self.party(link.blocker)).max();
            let victim = youngest.expect("a cycle has links").owner;
            cycle.truncate(MAX_CHAIN);
            let refusal = Refusal::Deadlock(cycle);
            match self.owners[&victim].terms.discipline {
                Discipline::Free => self.refuse(victim, &refusal, news),
                Discipline::TwoPhase => self.abort(victim, &refusal, news),
            }
        }
    }
}
