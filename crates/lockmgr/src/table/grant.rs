//! Grants a request when it has no blocker on any of its locks. Until then it holds none of them.
//!
//! A request has one [`Claim`] for each of its locks. A claim is *uncovered* unless the locker
//! already holds that lock in a sufficient mode. Its *blockers* are the conflicting holders and the
//! conflicting requests ahead of it in the queue. The holders give mutual exclusion, and the queue
//! prevents starvation. Wound-wait and wait-die, at the end of the file, only restrict who may wait.

use std::{collections::BTreeSet, mem, ops::Bound};

use super::{
    lock::{Lock, QueuePlace},
    state::{Claim, Hold, Phase, TableState, uncovered},
};
use crate::{
    Acquire, Grant, LockEvent, LockMode, LockRequestId, LockSpec, Locker, Name, Policy, Refusal,
    Reply, TableLimit, Token, WaitPolicy, command::MAX_ENTRIES,
};

/// A lock for which a new request competes with another locker.
#[derive(Clone)]
struct Conflict {
    name: Name,
    /// The other locker.
    rival: Locker,
}

impl TableState {
    /// Grants a request that has no blocker. Otherwise queues it, if it may wait.
    pub(super) fn acquire(
        &mut self,
        acquire: &Acquire,
        events: &mut Vec<LockEvent>,
    ) -> Result<Reply, Refusal> {
        let locker = acquire.request_id.locker;
        let claims = self.admit(locker, &acquire.specs, events)?;

        // An upgrade, or an older locker's request, enters a queue ahead of other requests. Find the
        // overtaken requests that the policy forbids to wait for `locker`: they count as conflicts too.
        let overtaken = self.forbidden_waiters(locker, &claims);
        let conflict = match self.blockers(&claims).next() {
            Some((name, rival)) => Some(Conflict { name: name.clone(), rival }),
            None => overtaken.first().cloned(),
        };

        if let Some(Conflict { name, rival }) = conflict {
            match acquire.wait_policy {
                WaitPolicy::NoWait if self.is_expired(rival) => {
                    return Err(Refusal::LockDelay(name));
                }
                WaitPolicy::NoWait => return Err(Refusal::Conflict { name, by: rival }),
                WaitPolicy::Timeout(_) => {
                    self.prevent_deadlock(locker, &claims, overtaken, events)?;
                }
            }

            // Look again, because wound-wait may have aborted the blockers.
            if self.blockers(&claims).next().is_some() {
                self.enqueue(acquire, claims);
                return Ok(Reply::Waiting);
            }
        }

        Ok(Reply::Granted(self.grant(locker, claims)))
    }

    /// Returns the claims of a request, unless its locker may acquire no more or the table is full.
    fn admit(
        &mut self,
        locker: Locker,
        specs: &[LockSpec],
        events: &mut Vec<LockEvent>,
    ) -> Result<Vec<Claim>, Refusal> {
        match self.lockers[&locker].phase {
            Phase::Active => {}
            Phase::Shrinking => {
                self.abort(locker, &Refusal::Shrinking(locker), events);
                return Err(Refusal::Shrinking(locker));
            }
            _ => return Err(Refusal::Shrinking(locker)),
        }

        let claims = self.new_claims(locker, specs);
        if self.locks.entries + uncovered(&claims).count() > MAX_ENTRIES {
            return Err(Refusal::TableFull(TableLimit::Entries));
        }
        Ok(claims)
    }

    /// Counts the arrival of a request, and returns a claim for each of its locks.
    fn new_claims(&mut self, locker: Locker, specs: &[LockSpec]) -> Vec<Claim> {
        self.arrivals = self.arrivals.saturating_add(1);
        let state = &self.lockers[&locker];
        let rank = if self.policy == Policy::Detect { self.arrivals } else { state.start_ts.0 };

        let mut claims = Vec::with_capacity(specs.len());
        for spec in specs {
            let prior_hold = state.held.get(&spec.name).copied();
            let place = QueuePlace { is_new_holder: prior_hold.is_none(), rank, locker };
            claims.push(Claim { name: spec.name.clone(), mode: spec.mode, place, prior_hold });
        }
        claims
    }

    /// Returns each uncovered claim whose lock has a holder or a waiter, together with that lock.
    pub(super) fn contended<'a>(
        &'a self,
        claims: &'a [Claim],
    ) -> impl Iterator<Item = (&'a Claim, &'a Lock)> {
        uncovered(claims).filter_map(|claim| Some((claim, self.locks.by_name.get(&claim.name)?)))
    }

    /// Returns each locker that these claims must wait for, with the name of the contended lock.
    fn blockers<'a>(&'a self, claims: &'a [Claim]) -> impl Iterator<Item = (&'a Name, Locker)> {
        self.contended(claims).flat_map(|(claim, lock)| {
            lock.blockers(claim.place, claim.mode).map(|blocker| (&claim.name, blocker.locker))
        })
    }

    fn enqueue(&mut self, acquire: &Acquire, claims: Vec<Claim>) {
        for claim in uncovered(&claims) {
            self.locks.update(&claim.name, |lock| lock.queue.insert(claim.place, claim.mode));
        }

        let state = self.locker_mut(acquire.request_id.locker);
        state.claims = claims;
        state.timeout = acquire.wait_policy.timeout();
    }

    /// Issues a fencing token, if this table has any.
    fn next_token(&mut self) -> Option<Token> {
        self.last_token = self.last_token.map(|latest| Token(latest.0.saturating_add(1)));
        self.last_token
    }

    /// Makes `locker` a [holder](Self::set_hold) of all its claims. Returns their grants, in order.
    ///
    /// A [covering hold](Claim::covering_hold) keeps its mode and token, and each other claim gets
    /// the [next token](Self::next_token). The locker keeps `claims`, so that a cancellation can undo
    /// the grant.
    fn grant(&mut self, locker: Locker, claims: Vec<Claim>) -> Vec<Grant> {
        let mut grants = Vec::with_capacity(claims.len());
        for claim in &claims {
            let hold = match claim.covering_hold() {
                Some(hold) => hold,
                None => {
                    let hold = Hold { mode: claim.mode, token: self.next_token() };
                    self.set_hold(locker, &claim.name, Some(hold));
                    hold
                }
            };
            grants.push(Grant { name: claim.name.clone(), mode: hold.mode, token: hold.token });
        }

        self.locker_mut(locker).claims = claims;
        grants
    }

    /// Grants the queued requests that are no longer blocked. Runs at the end of every command.
    ///
    /// Only the queues of the `freed` names can have such requests, and that set ends up empty. A
    /// granted request [leaves](super::lock::LockIndex::update) all its queues. Its grants become
    /// its locker's stored `reply`, and a [`LockEvent::Granted`].
    ///
    /// One pass suffices, because a grant unblocks nothing: the new holder conflicts with the same
    /// requests as it did in the queue. It may take any order, and can end at a blocked `X` request.
    pub(super) fn grant_unblocked(&mut self, events: &mut Vec<LockEvent>) {
        let mut examined = BTreeSet::new();
        while let Some(name) = self.freed.pop_first() {
            let mut after = Bound::Unbounded;
            while let Some(place) = self.next_unblocked(&name, after, &mut examined) {
                after = Bound::Excluded(place);

                let locker = place.locker;
                let claims = mem::take(&mut self.locker_mut(locker).claims);
                for claim in &claims {
                    self.locks.update(&claim.name, |lock| lock.queue.remove(&claim.place));
                }

                let grants = self.grant(locker, claims);
                let state = self.locker_mut(locker);
                state.reply = Reply::Granted(grants.clone());
                events.push(LockEvent::Granted(LockRequestId { locker, seq: state.seq }, grants));
            }
        }
    }

    /// Returns the next request in the queue of `name` that has no blocker on any of its locks.
    /// Each locker is `examined` once, and not for each of its locks, which would take quadratic
    /// time.
    fn next_unblocked(
        &self,
        name: &Name,
        after: Bound<QueuePlace>,
        examined: &mut BTreeSet<Locker>,
    ) -> Option<QueuePlace> {
        let lock = self.locks.by_name.get(name)?;
        // An exclusive holder is the only holder, and blocks the whole queue.
        if lock.holders.values().next() == Some(&LockMode::X) {
            return None;
        }

        for (place, mode) in lock.queue.range((after, Bound::Unbounded)) {
            let claims = &self.lockers[&place.locker].claims;
            if examined.insert(place.locker) && self.blockers(claims).next().is_none() {
                return Some(*place);
            }
            // An exclusive request blocks every request behind it.
            if *mode == LockMode::X {
                break;
            }
        }
        None
    }
}

// Deadlock prevention: wound-wait and wait-die.
impl TableState {
    fn allows_wait(&self, waiter: Locker, blocker: Locker) -> bool {
        self.policy.allows_wait(self.priority(waiter), self.priority(blocker))
    }

    /// Returns whether the claim is queued by age under wound-wait. Apart from upgrades, all
    /// requests ahead of it are then older and all behind it younger, so the queue need not be
    /// scanned.
    fn is_ordered_by_age(&self, claim: &Claim) -> bool {
        self.policy == Policy::WoundWait && claim.place.is_new_holder
    }

    /// Returns the blockers of these claims that the policy forbids waiting for.
    fn forbidden_blockers<'a>(
        &'a self,
        locker: Locker,
        claims: &'a [Claim],
    ) -> impl Iterator<Item = Conflict> {
        self.contended(claims).flat_map(move |(claim, lock)| {
            // Wound-wait allows waiting for older requests, so they need no check. A place of rank 0
            // is ahead of them all, and has only holders and upgrades as blockers.
            let rank = if self.is_ordered_by_age(claim) { 0 } else { claim.place.rank };
            lock.blockers(QueuePlace { rank, ..claim.place }, claim.mode)
                .filter(move |blocker| !self.allows_wait(locker, blocker.locker))
                .map(|blocker| Conflict { name: claim.name.clone(), rival: blocker.locker })
        })
    }

    /// Returns the queued requests that these claims would overtake, and that the policy forbids to
    /// wait for `locker`.
    fn forbidden_waiters(&self, locker: Locker, claims: &[Claim]) -> Vec<Conflict> {
        if self.policy == Policy::Detect {
            return Vec::new();
        }

        let mut overtaken = Vec::new();
        for (claim, lock) in self.contended(claims) {
            if self.is_ordered_by_age(claim) {
                continue;
            }
            let behind = (Bound::Excluded(claim.place), Bound::Unbounded);
            for waiter in lock.conflicts(behind, claim.mode) {
                if !self.allows_wait(waiter.locker, locker) {
                    overtaken.push(Conflict { name: claim.name.clone(), rival: waiter.locker });
                }
            }
        }
        overtaken
    }

    /// Refuses or aborts lockers until no wait violates the policy. If the new request itself is
    /// refused, no other locker is affected.
    fn prevent_deadlock(
        &mut self,
        locker: Locker,
        claims: &[Claim],
        overtaken: Vec<Conflict>,
        events: &mut Vec<LockEvent>,
    ) -> Result<(), Refusal> {
        match self.policy {
            Policy::Detect => Ok(()),
            Policy::WaitDie => self.wait_or_die(locker, claims, overtaken, events),
            Policy::WoundWait => self.wound_or_wait(locker, claims, overtaken, events),
        }
    }

    /// Applies wait-die: a request that would have to wait for an older locker is refused.
    fn wait_or_die(
        &mut self,
        locker: Locker,
        claims: &[Claim],
        overtaken: Vec<Conflict>,
        events: &mut Vec<LockEvent>,
    ) -> Result<(), Refusal> {
        if let Some(Conflict { name, rival: older }) =
            self.forbidden_blockers(locker, claims).next()
        {
            return Err(Refusal::Died { name, by: older });
        }

        // The overtaken requests would now have to wait for `locker`, which is older.
        for Conflict { name, rival: younger } in overtaken {
            self.refuse(younger, &Refusal::Died { name, by: locker }, events);
        }
        Ok(())
    }

    /// Applies wound-wait: a locker for which an older locker would have to wait is aborted.
    fn wound_or_wait(
        &mut self,
        locker: Locker,
        claims: &[Claim],
        overtaken: Vec<Conflict>,
        events: &mut Vec<LockEvent>,
    ) -> Result<(), Refusal> {
        // An older waiter wounds the locker that would overtake it.
        if let Some(Conflict { name, rival: older }) = overtaken.into_iter().next() {
            let refusal = Refusal::Wounded { name, by: older };
            self.abort(locker, &refusal, events);
            return Err(refusal);
        }

        let forbidden: Vec<_> = self.forbidden_blockers(locker, claims).collect();
        for Conflict { name, rival: younger } in forbidden {
            // A locker that blocks several locks is listed for each, but is wounded only once. A
            // prepared locker keeps its locks, and so does an expired locker during its lock delay.
            let state = &self.lockers[&younger];
            let is_still_blocking = state.is_waiting() || !state.held.is_empty();
            if is_still_blocking && matches!(state.phase, Phase::Active | Phase::Shrinking) {
                self.abort(younger, &Refusal::Wounded { name, by: locker }, events);
            }
        }
        Ok(())
    }
}
