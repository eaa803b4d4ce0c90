//! Grants a request when it has no blocker on any of its locks. Until then it holds none of them.
//!
//! A request has one [`Claim`] for each of its locks. A claim is *uncovered* unless the owner
//! already holds that lock in a sufficient mode. Its *blockers* are the conflicting holders and the
//! conflicting requests ahead of it in the queue. The holders give mutual exclusion, and the queue
//! prevents starvation. Wound-wait and wait-die, at the end of the file, only restrict who may wait.

use std::{collections::BTreeSet, mem, ops::Bound};

use super::{
    lock::{Lock, QueuePosition},
    state::{Claim, Hold, Phase, TableState, uncovered},
};
use crate::{
    Acquire, Grant, LockEvent, LockMode, LockRequestId, LockSpec, Name, Owner, Policy, Refusal,
    Reply, TableLimit, Token, WaitPolicy, command::MAX_ENTRIES,
};

/// A lock for which a new request competes with another owner.
#[derive(Clone)]
struct Conflict {
    name: Name,
    /// The other owner.
    rival: Owner,
}

impl TableState {
    /// Grants a request that has no blocker. Otherwise queues it, if it may wait.
    pub(super) fn acquire(
        &mut self,
        acquire: &Acquire,
        events: &mut Vec<LockEvent>,
    ) -> Result<Reply, Refusal> {
        let owner = acquire.request_id.owner;
        let claims = self.admit(owner, &acquire.specs, events)?;

        // An older owner or an upgrade enters a queue ahead of others, which must then wait for it.
        let overtaken = self.forbidden_waiters(owner, &claims);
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
                    self.prevent_deadlock(owner, &claims, overtaken, events)?;
                }
            }

            // Look again, because wound-wait may have aborted the blockers.
            if self.blockers(&claims).next().is_some() {
                self.enqueue(acquire, claims);
                return Ok(Reply::Waiting);
            }
        }

        Ok(Reply::Granted(self.grant(owner, claims)))
    }

    /// Returns the claims of a request, unless its owner may acquire no more or the table is full.
    fn admit(
        &mut self,
        owner: Owner,
        specs: &[LockSpec],
        events: &mut Vec<LockEvent>,
    ) -> Result<Vec<Claim>, Refusal> {
        match self.owners[&owner].phase {
            Phase::Active => {}
            Phase::Shrinking => {
                self.abort(owner, &Refusal::Shrinking(owner), events);
                return Err(Refusal::Shrinking(owner));
            }
            _ => return Err(Refusal::Shrinking(owner)),
        }

        let claims = self.new_claims(owner, specs);
        if self.locks.entries + uncovered(&claims).count() > MAX_ENTRIES {
            return Err(Refusal::TableFull(TableLimit::Entries));
        }
        Ok(claims)
    }

    /// Counts the arrival of a request, and returns a claim for each of its locks.
    fn new_claims(&mut self, owner: Owner, specs: &[LockSpec]) -> Vec<Claim> {
        self.arrivals = self.arrivals.saturating_add(1);
        let state = &self.owners[&owner];
        let rank = if self.policy == Policy::Detect { self.arrivals } else { state.start_ts.0 };

        let mut claims = Vec::with_capacity(specs.len());
        for spec in specs {
            let prior_hold = state.held.get(&spec.name).copied();
            let position = QueuePosition { is_new_holder: prior_hold.is_none(), rank, owner };
            claims.push(Claim { name: spec.name.clone(), mode: spec.mode, position, prior_hold });
        }
        claims
    }

    /// Returns the claims that other owners may conflict with, each with its lock.
    pub(super) fn contended<'a>(
        &'a self,
        claims: &'a [Claim],
    ) -> impl Iterator<Item = (&'a Claim, &'a Lock)> {
        uncovered(claims).filter_map(|claim| Some((claim, self.locks.by_name.get(&claim.name)?)))
    }

    /// Returns each owner that these claims must wait for, with the name of the contended lock.
    fn blockers<'a>(&'a self, claims: &'a [Claim]) -> impl Iterator<Item = (&'a Name, Owner)> {
        self.contended(claims).flat_map(|(claim, lock)| {
            lock.blockers(claim.position, claim.mode).map(|blocker| (&claim.name, blocker.owner))
        })
    }

    fn enqueue(&mut self, acquire: &Acquire, claims: Vec<Claim>) {
        for claim in uncovered(&claims) {
            self.locks.update(&claim.name, |lock| lock.queue.insert(claim.position, claim.mode));
        }

        let state = self.owner_mut(acquire.request_id.owner);
        state.claims = claims;
        state.timeout = acquire.wait_policy.timeout();
    }

    /// Issues a fencing token, if this table has any.
    fn next_token(&mut self) -> Option<Token> {
        self.last_token = self.last_token.map(|latest| Token(latest.0.saturating_add(1)));
        self.last_token
    }

    /// Makes `owner` a [holder](Self::set_hold) of all its claims. Returns their grants, in order.
    ///
    /// A [covering hold](Claim::covering_hold) keeps its mode and token, and each other claim gets
    /// the [next token](Self::next_token). The owner keeps `claims`, so that a cancellation can undo
    /// the grant.
    fn grant(&mut self, owner: Owner, claims: Vec<Claim>) -> Vec<Grant> {
        let mut grants = Vec::with_capacity(claims.len());
        for claim in &claims {
            let hold = match claim.covering_hold() {
                Some(hold) => hold,
                None => {
                    let hold = Hold { mode: claim.mode, token: self.next_token() };
                    self.set_hold(owner, &claim.name, Some(hold));
                    hold
                }
            };
            grants.push(Grant { name: claim.name.clone(), mode: hold.mode, token: hold.token });
        }

        self.owner_mut(owner).claims = claims;
        grants
    }

    /// Grants the queued requests that are no longer blocked. Runs at the end of every command.
    ///
    /// Only the queues of the `freed` names can have such requests, and that set ends up empty. A
    /// granted request [leaves](super::lock::LockIndex::update) all its queues. Its grants become
    /// its owner's stored `reply`, and a [`LockEvent::Granted`].
    ///
    /// One pass suffices, because a grant unblocks nothing: the new holder conflicts with the same
    /// requests as it did in the queue. It may take any order, and can end at a blocked `X` request.
    pub(super) fn grant_unblocked(&mut self, events: &mut Vec<LockEvent>) {
        let mut examined = BTreeSet::new();
        while let Some(name) = self.freed.pop_first() {
            let mut after = Bound::Unbounded;
            while let Some(position) = self.next_unblocked(&name, after, &mut examined) {
                after = Bound::Excluded(position);

                let owner = position.owner;
                let claims = mem::take(&mut self.owner_mut(owner).claims);
                for claim in &claims {
                    self.locks.update(&claim.name, |lock| lock.queue.remove(&claim.position));
                }

                let grants = self.grant(owner, claims);
                let state = self.owner_mut(owner);
                state.reply = Reply::Granted(grants.clone());
                events.push(LockEvent::Granted(LockRequestId { owner, seq: state.seq }, grants));
            }
        }
    }

    /// Returns the next request in the queue of `name` that has no blocker on any of its locks.
    /// Each owner is `examined` once, and not for each of its locks, which would take quadratic time.
    fn next_unblocked(
        &self,
        name: &Name,
        after: Bound<QueuePosition>,
        examined: &mut BTreeSet<Owner>,
    ) -> Option<QueuePosition> {
        let lock = self.locks.by_name.get(name)?;
        // An exclusive holder is the only holder, and blocks the whole queue.
        if lock.holders.values().next() == Some(&LockMode::X) {
            return None;
        }

        for (position, mode) in lock.queue.range((after, Bound::Unbounded)) {
            let claims = &self.owners[&position.owner].claims;
            if examined.insert(position.owner) && self.blockers(claims).next().is_none() {
                return Some(*position);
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
    fn allows_wait(&self, waiter: Owner, blocker: Owner) -> bool {
        self.policy.allows_wait(self.priority(waiter), self.priority(blocker))
    }

    /// Returns whether the claim is queued by age under wound-wait. Apart from upgrades, all
    /// requests ahead of it are then older and all behind it younger, so the queue need not be
    /// scanned.
    fn is_ordered_by_age(&self, claim: &Claim) -> bool {
        self.policy == Policy::WoundWait && claim.position.is_new_holder
    }

    /// Returns the blockers of these claims that the policy forbids waiting for.
    fn forbidden_blockers<'a>(
        &'a self,
        owner: Owner,
        claims: &'a [Claim],
    ) -> impl Iterator<Item = Conflict> {
        self.contended(claims).flat_map(move |(claim, lock)| {
            // Rank 0 skips the older requests, and leaves the holders and upgrades to check.
            let rank = if self.is_ordered_by_age(claim) { 0 } else { claim.position.rank };
            lock.blockers(QueuePosition { rank, ..claim.position }, claim.mode)
                .filter(move |blocker| !self.allows_wait(owner, blocker.owner))
                .map(|blocker| Conflict { name: claim.name.clone(), rival: blocker.owner })
        })
    }

    /// Returns the queued requests that these claims would overtake, and that the policy forbids to
    /// wait for `owner`.
    fn forbidden_waiters(&self, owner: Owner, claims: &[Claim]) -> Vec<Conflict> {
        if self.policy == Policy::Detect {
            return Vec::new();
        }

        let mut overtaken = Vec::new();
        for (claim, lock) in self.contended(claims) {
            if self.is_ordered_by_age(claim) {
                continue;
            }
            let behind = (Bound::Excluded(claim.position), Bound::Unbounded);
            for waiter in lock.conflicts(behind, claim.mode) {
                if !self.allows_wait(waiter.owner, owner) {
                    overtaken.push(Conflict { name: claim.name.clone(), rival: waiter.owner });
                }
            }
        }
        overtaken
    }

    /// Refuses or aborts owners until no wait violates the policy. If the new request itself is
    /// refused, no other owner is affected.
    fn prevent_deadlock(
        &mut self,
        owner: Owner,
        claims: &[Claim],
        overtaken: Vec<Conflict>,
        events: &mut Vec<LockEvent>,
    ) -> Result<(), Refusal> {
        match self.policy {
            Policy::Detect => Ok(()),
            Policy::WaitDie => self.wait_or_die(owner, claims, overtaken, events),
            Policy::WoundWait => self.wound_or_wait(owner, claims, overtaken, events),
        }
    }

    /// Applies wait-die: a request that would have to wait for an older owner is refused.
    fn wait_or_die(
        &mut self,
        owner: Owner,
        claims: &[Claim],
        overtaken: Vec<Conflict>,
        events: &mut Vec<LockEvent>,
    ) -> Result<(), Refusal> {
        if let Some(Conflict { name, rival: older }) = self.forbidden_blockers(owner, claims).next()
        {
            return Err(Refusal::Died { name, by: older });
        }

        // The overtaken requests would now have to wait for `owner`, which is older.
        for Conflict { name, rival: younger } in overtaken {
            self.refuse(younger, &Refusal::Died { name, by: owner }, events);
        }
        Ok(())
    }

    /// Applies wound-wait: an owner for which an older owner would have to wait is aborted.
    fn wound_or_wait(
        &mut self,
        owner: Owner,
        claims: &[Claim],
        overtaken: Vec<Conflict>,
        events: &mut Vec<LockEvent>,
    ) -> Result<(), Refusal> {
        // An older waiter wounds the owner that would overtake it.
        if let Some(Conflict { name, rival: older }) = overtaken.into_iter().next() {
            let refusal = Refusal::Wounded { name, by: older };
            self.abort(owner, &refusal, events);
            return Err(refusal);
        }

        let forbidden: Vec<_> = self.forbidden_blockers(owner, claims).collect();
        for Conflict { name, rival: younger } in forbidden {
            // An owner that blocks several locks is listed for each, but is wounded only once. A
            // prepared owner keeps its locks, and so does an expired owner during its lock delay.
            let state = &self.owners[&younger];
            let is_still_blocking = state.is_waiting() || !state.held.is_empty();
            if is_still_blocking && matches!(state.phase, Phase::Active | Phase::Shrinking) {
                self.abort(younger, &Refusal::Wounded { name, by: owner }, events);
            }
        }
        Ok(())
    }
}
