//! The replicated part of a lock table: each locker (session or transaction) with its locks and its
//! latest request.
//!
//! A locker has one numbered request at a time, and the table stores the reply to the latest request.
//! If that is request 6, a duplicate of 6 gets the stored reply, and request 5 is refused. So a
//! repeated release never frees a later grant. Request 7 cancels request 6, if 6 is still waiting.
//!
//! A client's cancellation also undoes a grant, because the table may have granted the request while
//! the cancellation was on its way. The client would otherwise hold a lock without knowing it.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::Duration,
};

use protocol::SeqNum;
use serde::{Deserialize, Serialize};

use super::lock::{LockIndex, QueuePlace};
use crate::{
    CancelReason, Command, Discipline, LockEvent, LockMode, LockRequestId, Locker, LockerOptions,
    Name, Policy, Refusal, Release, Reply, StartTimestamp, TableLimit, Token,
    command::{MAX_ENTRIES, MAX_LOCKERS},
};

/// The memory of a locker, and of each lock that it holds or waits for, in bytes and without names.
pub(crate) const LOCKER_BYTES: usize = 640;
pub(crate) const ENTRY_BYTES: usize = 640;
/// How often the name of such a lock is counted. The latest request and its reply may each have a copy.
const NAME_COPIES: usize = 2;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Phase {
    Active,
    /// A transaction that has released a lock.
    Shrinking,
    /// A prepared transaction: it is never wounded and never expires.
    Prepared,
    /// A transaction that has lost its locks. Kept until it is closed, so that later requests are
    /// refused with this reason.
    Aborted(Refusal),
    /// The lease is over. The locker's locks stay in the table for the lock delay, to block others.
    Expired,
}

/// A locker's possession of one lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hold {
    pub(super) mode: LockMode,
    pub(super) token: Option<Token>,
}

/// The part of an acquire request that concerns one lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claim {
    pub(super) name: Name,
    pub(super) mode: LockMode,
    pub(super) place: QueuePlace,
    /// The locker's hold on this lock before the request.
    pub(super) prior_hold: Option<Hold>,
}

impl Claim {
    /// Returns the prior hold if it is at least as strong as the requested mode.
    pub(super) fn covering_hold(&self) -> Option<Hold> {
        self.prior_hold.filter(|hold| hold.mode >= self.mode)
    }
}

/// Returns the claims that need a new or stronger hold.
pub(super) fn uncovered(claims: &[Claim]) -> impl Iterator<Item = &Claim> {
    claims.iter().filter(|claim| claim.covering_hold().is_none())
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LockerState {
    pub(super) start_ts: StartTimestamp,
    pub(super) options: LockerOptions,
    pub(super) phase: Phase,
    pub(super) held: BTreeMap<Name, Hold>,
    /// The locker's grants up to this token were revoked when it was aborted.
    pub(super) revoked_up_to: Token,
    /// The sequence number of the latest request, which the remaining fields describe.
    pub(super) seq: SeqNum,
    pub(super) reply: Reply,
    pub(super) claims: Vec<Claim>,
    pub(super) timeout: Duration,
}

impl LockerState {
    pub(super) fn is_waiting(&self) -> bool {
        matches!(self.reply, Reply::Waiting)
    }

    fn refusal_bytes(&self) -> usize {
        let mut bytes = 0;
        if let Reply::Refused(refusal) = &self.reply {
            bytes += refusal.heap_bytes();
        }
        if let Phase::Aborted(refusal) = &self.phase {
            bytes += refusal.heap_bytes();
        }
        bytes
    }
}

/// Holders, queues and tokens. The same commands in the same order produce the same state.
///
/// No command panics, even if the state comes from a corrupt snapshot.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableState {
    pub(super) policy: Policy,
    /// The latest fencing token, if the table issues any.
    pub(super) last_token: Option<Token>,
    last_session: u64,
    /// The number of acquire requests so far, which orders the queues under `Policy::Detect`.
    pub(super) arrivals: u64,
    /// A snapshot shares each locker's state until that state changes.
    pub(super) lockers: BTreeMap<Locker, Arc<LockerState>>,
    /// Derived from `lockers`.
    #[serde(skip)]
    pub(super) locks: LockIndex,
    /// Derived from `lockers`.
    #[serde(skip)]
    refusal_bytes: usize,
    /// The locks that have lost a holder or a waiter during the current command. Requests in their
    /// queues may no longer be blocked.
    #[serde(skip)]
    pub(super) freed: BTreeSet<Name>,
}

impl TableState {
    pub(crate) fn without_tokens(policy: Policy) -> Self {
        Self { policy, ..Self::default() }
    }

    pub(crate) fn with_tokens(policy: Policy) -> Self {
        Self { policy, last_token: Some(Token(0)), ..Self::default() }
    }

    /// Returns an estimate of the memory of the lockers and their locks, in bytes. It takes
    /// constant time.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.lockers.len() * LOCKER_BYTES
            + self.locks.entries * ENTRY_BYTES
            + self.locks.name_bytes * NAME_COPIES
    }

    /// Returns the memory of the refusals that the lockers keep for retries, which may name many
    /// locks.
    pub(crate) fn refusal_bytes(&self) -> usize {
        self.refusal_bytes
    }

    /// Changes the policy, unless the queues are already ordered by the old one.
    pub(crate) fn set_policy(&mut self, policy: Policy) {
        if !self.lockers.values().any(|state| state.is_waiting()) {
            self.policy = policy;
        }
    }

    /// Makes all later tokens higher than `token`. Returns the highest that was issued or skipped.
    pub(crate) fn skip_tokens(&mut self, token: Token) -> Token {
        self.last_token = self.last_token.map(|latest| latest.max(token));
        self.last_token.unwrap_or(token)
    }

    /// Expires every locker, and skips `count` tokens.
    pub(crate) fn revoke_all(&mut self, count: u64) {
        self.last_token = self.last_token.map(|latest| Token(latest.0.saturating_add(count)));

        let lockers: Vec<Locker> = self.lockers.keys().copied().collect();
        for locker in lockers {
            self.expire(locker, &mut Vec::new());
        }
        // No request waits any more.
        self.freed.clear();
    }

    /// Returns a copy for a snapshot, without the fields that are not serialized.
    pub(crate) fn without_index(&self) -> Self {
        Self {
            lockers: self.lockers.clone(),
            locks: LockIndex::default(),
            freed: BTreeSet::new(),
            ..*self
        }
    }

    /// Rebuilds the index of a deserialized state. Returns `None` if the state is inconsistent.
    pub(crate) fn with_index(mut self) -> Option<Self> {
        for (&locker, state) in &self.lockers {
            self.refusal_bytes += state.refusal_bytes();
            for (name, hold) in &state.held {
                self.locks.update(name, |lock| lock.holders.insert(locker, hold.mode));
            }

            // The claims of a granted request are kept too, but are in no queue.
            if !state.is_waiting() {
                continue;
            }
            for claim in uncovered(&state.claims) {
                if claim.place.locker != locker {
                    return None;
                }
                self.locks.update(&claim.name, |lock| lock.queue.insert(claim.place, claim.mode));
            }
        }
        Some(self)
    }

    /// Applies a command and appends its side effects to `events`.
    pub(crate) fn apply(&mut self, command: &Command, events: &mut Vec<LockEvent>) -> Reply {
        let reply = self.execute(command, events).unwrap_or_else(Reply::Refused);
        self.grant_unblocked(events);
        reply
    }

    fn execute(
        &mut self,
        command: &Command,
        events: &mut Vec<LockEvent>,
    ) -> Result<Reply, Refusal> {
        command.validate_with(MAX_ENTRIES).map_err(Refusal::Invalid)?;

        match command {
            Command::Open { options, nonce } => return self.open(*options, *nonce),
            Command::Register { locker, start_ts, options } => {
                self.register(*locker, *start_ts, *options)?;
            }
            Command::Acquire(acquire) => {
                return self.execute_once(acquire.request_id, events, |this, events| {
                    this.acquire(acquire, events)
                });
            }
            Command::Release(release) => {
                return self
                    .execute_once(release.request_id, events, |this, _| this.release(release));
            }
            Command::Cancel { request_id, reason } => self.cancel(*request_id, reason, events),
            Command::Prepare(locker) => self.prepare(*locker)?,
            Command::Close(locker) if self.live_locker(*locker).is_ok() => {
                self.remove(*locker, events);
            }
            Command::EndLockDelay(locker) if self.is_expired(*locker) => {
                self.remove(*locker, events);
            }
            Command::Close(_) | Command::EndLockDelay(_) => {}
            Command::Expire(lockers) => {
                for locker in lockers {
                    self.expire(*locker, events);
                }
            }
            Command::BreakDeadlocks(locker) => self.break_deadlocks(*locker, events),
        }
        Ok(Reply::Done)
    }

    /// Returns the state of a locker that exists and has not expired.
    pub(super) fn live_locker(&self, locker: Locker) -> Result<&LockerState, Refusal> {
        match self.lockers.get(&locker) {
            Some(state) if state.phase != Phase::Expired => Ok(state),
            _ => Err(Refusal::UnknownLocker(locker)),
        }
    }

    /// Like [`live_locker`](Self::live_locker), but fails for an aborted transaction too.
    fn unaborted_locker(&self, locker: Locker) -> Result<&LockerState, Refusal> {
        match self.live_locker(locker)? {
            LockerState { phase: Phase::Aborted(refusal), .. } => Err(refusal.clone()),
            state => Ok(state),
        }
    }

    /// Returns whether this request, or a later one of its locker, has been applied.
    pub(crate) fn has_seen(&self, request_id: LockRequestId) -> bool {
        self.lockers.get(&request_id.locker).is_some_and(|state| request_id.seq <= state.seq)
    }

    pub(super) fn is_expired(&self, locker: Locker) -> bool {
        self.lockers.get(&locker).is_some_and(|state| state.phase == Phase::Expired)
    }

    pub(super) fn locker_mut(&mut self, locker: Locker) -> &mut LockerState {
        Arc::make_mut(self.lockers.get_mut(&locker).expect("the caller has looked the locker up"))
    }

    /// Changes a locker in a way that may add or remove a refusal.
    fn update(&mut self, locker: Locker, change: impl FnOnce(&mut LockerState)) {
        let state = self.locker_mut(locker);
        let before = state.refusal_bytes();
        change(state);
        let after = state.refusal_bytes();
        self.refusal_bytes = self.refusal_bytes + after - before;
    }

    fn open(&mut self, options: LockerOptions, nonce: u64) -> Result<Reply, Refusal> {
        loop {
            self.last_session = self.last_session.wrapping_add(1);
            let locker = Locker { nonce, ..Locker::session(self.last_session) };
            // `Register` may have taken this id.
            if !self.lockers.contains_key(&locker) {
                self.register(locker, StartTimestamp(self.last_session), options)?;
                return Ok(Reply::Opened(locker));
            }
        }
    }

    fn register(
        &mut self,
        locker: Locker,
        start_ts: StartTimestamp,
        options: LockerOptions,
    ) -> Result<(), Refusal> {
        if self.lockers.contains_key(&locker) {
            return Ok(());
        }
        if self.lockers.len() >= MAX_LOCKERS {
            return Err(Refusal::TableFull(TableLimit::Lockers));
        }

        let state = LockerState {
            start_ts,
            options,
            phase: Phase::Active,
            held: BTreeMap::new(),
            revoked_up_to: Token(0),
            seq: SeqNum(0),
            reply: Reply::Refused(Refusal::Cancelled),
            claims: Vec::new(),
            timeout: Duration::ZERO,
        };
        self.lockers.insert(locker, Arc::new(state));
        Ok(())
    }

    /// Executes a new request and remembers its reply, or repeats the reply to the latest one.
    fn execute_once(
        &mut self,
        request_id: LockRequestId,
        events: &mut Vec<LockEvent>,
        execute: impl FnOnce(&mut Self, &mut Vec<LockEvent>) -> Result<Reply, Refusal>,
    ) -> Result<Reply, Refusal> {
        if request_id.seq <= self.unaborted_locker(request_id.locker)?.seq {
            return Ok(self.outcome_of(request_id));
        }

        self.start_request(request_id, events);
        let reply = execute(self, events).unwrap_or_else(Reply::Refused);
        self.update(request_id.locker, |state| state.reply = reply.clone());
        Ok(reply)
    }

    /// Makes `request_id` the locker's latest request, and cancels the previous one if it is
    /// waiting. The stored reply is `Cancelled` until the caller overwrites it.
    fn start_request(&mut self, request_id: LockRequestId, events: &mut Vec<LockEvent>) {
        self.refuse(request_id.locker, &Refusal::Cancelled, events);
        self.grant_unblocked(events);

        self.update(request_id.locker, |state| {
            state.seq = request_id.seq;
            state.reply = Reply::Refused(Refusal::Cancelled);
            state.claims = Vec::new();
        });
    }

    fn release(&mut self, release: &Release) -> Result<Reply, Refusal> {
        let Release { request_id, name, token } = release;
        let state = self.locker_mut(request_id.locker);
        let is_held =
            state.held.get(name).is_some_and(|hold| token.is_none() || hold.token == *token);
        if !is_held || state.phase == Phase::Prepared {
            return Err(Refusal::NotHeld(name.clone()));
        }

        if state.options.discipline == Discipline::TwoPhase {
            state.phase = Phase::Shrinking;
        }
        self.set_hold(request_id.locker, name, None);
        self.freed.insert(name.clone());
        Ok(Reply::Done)
    }

    /// Cancels a request, unless its locker has made a newer request or is prepared.
    fn cancel(
        &mut self,
        request_id: LockRequestId,
        reason: &CancelReason,
        events: &mut Vec<LockEvent>,
    ) {
        let Ok(state) = self.live_locker(request_id.locker) else { return };
        if request_id.seq < state.seq || state.phase == Phase::Prepared {
            return;
        }

        let locker = request_id.locker;
        let has_arrived = request_id.seq == state.seq;
        let is_granted = matches!(state.reply, Reply::Granted(_));
        match reason {
            CancelReason::TimedOut if has_arrived => {
                self.refuse(locker, &Refusal::TimedOut, events);
            }
            CancelReason::TimedOut => {}
            // The cancellation overtook its request. Record the request as cancelled, so that it counts
            // as a duplicate when it arrives, and is not granted.
            CancelReason::Requested if !has_arrived => self.start_request(request_id, events),
            CancelReason::Requested if is_granted => self.undo_grant(locker),
            CancelReason::Requested => self.refuse(locker, &Refusal::Cancelled, events),
        }
    }

    /// Gives the locker back the holds that it had before its latest request was granted.
    fn undo_grant(&mut self, locker: Locker) {
        let state = self.locker_mut(locker);
        state.reply = Reply::Refused(Refusal::Cancelled);
        for claim in mem::take(&mut state.claims) {
            self.set_hold(locker, &claim.name, claim.prior_hold);
            self.freed.insert(claim.name);
        }
    }

    fn prepare(&mut self, locker: Locker) -> Result<(), Refusal> {
        let state = self.unaborted_locker(locker)?;
        if state.is_waiting() {
            return Err(Refusal::StillWaiting(LockRequestId { locker, seq: state.seq }));
        }
        self.locker_mut(locker).phase = Phase::Prepared;
        Ok(())
    }

    /// Ends the locker's lease. Its locks stay blocked if the locker has a lock delay.
    fn expire(&mut self, locker: Locker, events: &mut Vec<LockEvent>) {
        let Ok(state) = self.live_locker(locker) else { return };
        if state.phase == Phase::Prepared {
            return;
        }

        events.push(LockEvent::LocksLost(locker, Refusal::UnknownLocker(locker)));
        self.refuse(locker, &Refusal::UnknownLocker(locker), events);

        self.update(locker, |state| state.phase = Phase::Expired);
        let state = &self.lockers[&locker];
        if state.options.lock_delay.is_zero() || state.held.is_empty() {
            self.remove(locker, events);
        }
    }

    fn remove(&mut self, locker: Locker, events: &mut Vec<LockEvent>) {
        self.refuse(locker, &Refusal::Cancelled, events);
        self.release_all(locker);
        if let Some(state) = self.lockers.remove(&locker) {
            self.refusal_bytes -= state.refusal_bytes();
        }
    }

    /// Revokes all locks of a locker. A transaction is aborted; a session may acquire again.
    pub(super) fn abort(&mut self, locker: Locker, refusal: &Refusal, events: &mut Vec<LockEvent>) {
        self.refuse(locker, refusal, events);
        self.release_all(locker);

        let revoked_up_to = self.last_token.unwrap_or(Token(0));
        self.update(locker, |state| {
            state.revoked_up_to = revoked_up_to;
            state.claims = Vec::new();
            if let Reply::Granted(_) = state.reply {
                state.reply = Reply::Refused(refusal.clone());
            }
            if state.options.discipline == Discipline::TwoPhase {
                state.phase = Phase::Aborted(refusal.clone());
            }
        });

        events.push(LockEvent::LocksLost(locker, refusal.clone()));
    }

    /// Refuses the locker's latest request if it is waiting.
    pub(super) fn refuse(
        &mut self,
        locker: Locker,
        refusal: &Refusal,
        events: &mut Vec<LockEvent>,
    ) {
        if !self.lockers[&locker].is_waiting() {
            return;
        }

        self.update(locker, |state| state.reply = Reply::Refused(refusal.clone()));
        let state = self.locker_mut(locker);
        events.push(LockEvent::Refused(LockRequestId { locker, seq: state.seq }, refusal.clone()));
        for claim in mem::take(&mut state.claims) {
            self.locks.update(&claim.name, |lock| lock.queue.remove(&claim.place));
            self.freed.insert(claim.name);
        }
    }

    fn release_all(&mut self, locker: Locker) {
        let held = mem::take(&mut self.locker_mut(locker).held);
        for name in held.into_keys() {
            self.locks.update(&name, |lock| lock.holders.remove(&locker));
            self.freed.insert(name);
        }
    }

    /// Sets or removes the locker's hold on a lock, in the locker's state and in the index.
    pub(super) fn set_hold(&mut self, locker: Locker, name: &Name, hold: Option<Hold>) {
        let held = &mut self.locker_mut(locker).held;
        if let Some(hold) = hold {
            held.insert(name.clone(), hold);
            self.locks.update(name, |lock| lock.holders.insert(locker, hold.mode));
        } else {
            held.remove(name);
            self.locks.update(name, |lock| lock.holders.remove(&locker));
        }
    }
}
