//! Decides whether a request is granted, queued or refused, and applies the prevention policies.

use std::{mem, ops::Bound};

use super::{
    lock::{Lock, Place},
    state::{Claim, Hold, Phase, State, uncovered},
};
use crate::{
    Acquire, Full, Grant, MAX_HOLDS, Mode, Name, News, Owner, Patience, Refusal, Reply, Rule,
    Ticket, Token, Want,
};

/// A name, and the other owner in a conflict over it.
type Conflict = (Name, Owner);

impl State {
    pub(super) fn acquire(
        &mut self,
        acquire: &Acquire,
        news: &mut Vec<News>,
    ) -> Result<Reply, Refusal> {
        let owner = acquire.ticket.owner;
        let phase = &self.owners[&owner].phase;
        if *phase != Phase::Active {
            if *phase == Phase::Shrinking {
                self.abort(owner, &Refusal::Shrinking(owner), news);
            }
            return Err(Refusal::Shrinking(owner));
        }
        let claims = self.claims(owner, &acquire.wants);
        if self.locks.entries + uncovered(&claims).count() > MAX_HOLDS {
            return Err(Refusal::Full(Full::Holds));
        }
        let overtaken = self.wrongly_overtaken(owner, &claims);
        let conflict = self.blockers(&claims).next().map(|(name, by)| (name.clone(), by));
        if let Some((name, by)) = conflict.or_else(|| overtaken.first().cloned()) {
            match acquire.patience {
                Patience::Try if self.is_expired(by) => return Err(Refusal::Quiet(name)),
                Patience::Try => return Err(Refusal::Taken { name, by }),
                Patience::For(_) => self.prevent_deadlock(owner, &claims, overtaken, news)?,
            }
            if self.blockers(&claims).next().is_some() {
                self.enqueue(acquire, claims);
                return Ok(Reply::Waiting);
            }
        }
        Ok(Reply::Granted(self.grant(owner, claims)))
    }

    fn claims(&mut self, owner: Owner, wants: &[Want]) -> Vec<Claim> {
        self.arrivals = self.arrivals.saturating_add(1);
        let state = &self.owners[&owner];
        let rank = if self.rule == Rule::Detect { self.arrivals } else { state.birth.0 };
        let claim = |Want { name, mode }: &Want| {
            let before = state.held.get(name).copied();
            let place = Place { is_new: before.is_none(), rank, owner };
            Claim { name: name.clone(), mode: *mode, place, before }
        };
        wants.iter().map(claim).collect()
    }

    /// The claims that other owners may conflict with, each with its lock.
    pub(super) fn contended<'a>(
        &'a self,
        claims: &'a [Claim],
    ) -> impl Iterator<Item = (&'a Claim, &'a Lock)> {
        uncovered(claims).filter_map(|claim| Some((claim, self.locks.by_name.get(&claim.name)?)))
    }

    fn blockers<'a>(&'a self, claims: &'a [Claim]) -> impl Iterator<Item = (&'a Name, Owner)> {
        self.contended(claims).flat_map(|(claim, lock)| {
            lock.blockers(claim.place, claim.mode).map(|blocker| (&claim.name, blocker.owner))
        })
    }

    fn lets_wait(&self, waiter: Owner, blocker: Owner) -> bool {
        self.rule.lets_wait(self.party(waiter), self.party(blocker))
    }

    /// Whether the queue's order ensures that the policy allows every wait between this claim and
    /// the other requests, except upgrades. A long queue then need not be scanned.
    fn waits_in_order(&self, claim: &Claim) -> bool {
        self.rule == Rule::WoundWait && claim.place.is_new
    }

    /// The blockers of these claims that the policy forbids waiting for.
    fn forbidden_blockers<'a>(
        &'a self,
        owner: Owner,
        claims: &'a [Claim],
    ) -> impl Iterator<Item = Conflict> {
        self.contended(claims).flat_map(move |(claim, lock)| {
            let rank = if self.waits_in_order(claim) { 0 } else { claim.place.rank };
            lock.blockers(Place { rank, ..claim.place }, claim.mode)
                .filter(move |other| !self.lets_wait(owner, other.owner))
                .map(|other| (claim.name.clone(), other.owner))
        })
    }

    /// The queued requests that these claims would block, although the policy forbids that wait.
    fn wrongly_overtaken(&self, owner: Owner, claims: &[Claim]) -> Vec<Conflict> {
        let mut overtaken = Vec::new();
        if self.rule == Rule::Detect {
            return overtaken;
        }
        for (claim, lock) in self.contended(claims).filter(|(it, _)| !self.waits_in_order(it)) {
            let behind = (Bound::Excluded(claim.place), Bound::Unbounded);
            for other in lock.conflicts(behind, claim.mode) {
                if !self.lets_wait(other.owner, owner) {
                    overtaken.push((claim.name.clone(), other.owner));
                }
            }
        }
        overtaken
    }

    /// Removes the waits that the policy forbids. If the new request has to yield, no other does.
    fn prevent_deadlock(
        &mut self,
        owner: Owner,
        claims: &[Claim],
        overtaken: Vec<Conflict>,
        news: &mut Vec<News>,
    ) -> Result<(), Refusal> {
        if self.rule == Rule::Detect {
            return Ok(());
        }
        if self.rule == Rule::WaitDie {
            if let Some((name, by)) = self.forbidden_blockers(owner, claims).next() {
                return Err(Refusal::Died { name, by });
            }
            for (name, younger) in overtaken {
                self.refuse(younger, &Refusal::Died { name, by: owner }, news);
            }
            return Ok(());
        }
        if let Some((name, by)) = overtaken.into_iter().next() {
            let refusal = Refusal::Wounded { name, by };
            self.abort(owner, &refusal, news);
            return Err(refusal);
        }
        let forbidden: Vec<_> = self.forbidden_blockers(owner, claims).collect();
        for (name, younger) in forbidden {
            let state = &self.owners[&younger];
            let is_still_blocking = state.is_waiting() || !state.held.is_empty();
            if is_still_blocking && matches!(state.phase, Phase::Active | Phase::Shrinking) {
                self.abort(younger, &Refusal::Wounded { name, by: owner }, news);
            }
        }
        Ok(())
    }

    fn enqueue(&mut self, acquire: &Acquire, claims: Vec<Claim>) {
        for claim in uncovered(&claims) {
            self.locks.update(&claim.name, |lock| lock.queue.insert(claim.place, claim.mode));
        }
        let state = self.owner_mut(acquire.ticket.owner);
        state.claims = claims;
        state.timeout = acquire.patience.timeout();
    }

    fn grant(&mut self, owner: Owner, claims: Vec<Claim>) -> Vec<Grant> {
        let mut grants = Vec::with_capacity(claims.len());
        for claim in &claims {
            let Hold { mode, token } = claim.covered_by().unwrap_or_else(|| {
                self.token = self.token.map(|latest| Token(latest.0.saturating_add(1)));
                let hold = Hold { mode: claim.mode, token: self.token };
                self.set_hold(owner, &claim.name, Some(hold));
                hold
            });
            grants.push(Grant { name: claim.name.clone(), mode, token });
        }
        self.owner_mut(owner).claims = claims;
        grants
    }

    /// Grants the queued requests that are no longer blocked. Every command ends with this.
    ///
    /// One pass suffices: a granted request blocks as a holder all that it blocked in the queue.
    pub(super) fn grant_unblocked(&mut self, news: &mut Vec<News>) {
        while let Some(name) = self.freed.pop_first() {
            let mut after = Bound::Unbounded;
            while let Some(place) = self.next_unblocked(&name, after) {
                after = Bound::Excluded(place);
                let owner = place.owner;
                let claims = mem::take(&mut self.owner_mut(owner).claims);
                for claim in &claims {
                    self.locks.update(&claim.name, |lock| lock.queue.remove(&claim.place));
                }
                let grants = self.grant(owner, claims);
                let state = self.owner_mut(owner);
                state.reply = Reply::Granted(grants.clone());
                news.push(News::Granted(Ticket { owner, request: state.request }, grants));
            }
        }
    }

    fn next_unblocked(&self, name: &Name, after: Bound<Place>) -> Option<Place> {
        let lock = self.locks.by_name.get(name)?;
        if lock.holders.values().next() == Some(&Mode::X) {
            return None;
        }
        for (place, mode) in lock.queue.range((after, Bound::Unbounded)) {
            if self.blockers(&self.owners[&place.owner].claims).next().is_none() {
                return Some(*place);
            }
            if *mode == Mode::X {
                break;
            }
        }
        None
    }
}
