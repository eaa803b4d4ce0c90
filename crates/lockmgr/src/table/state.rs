//! The replicated part of a lock table: owners with their holds and their latest request.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use protocol::planted;
use serde::{Deserialize, Serialize};

use super::lock::{LockIndex, Place};
use crate::{
    Birth, Command, Discipline, Full, MAX_OWNERS, Mode, Name, News, Owner, Refusal, Release, Reply,
    RequestNo, Rule, Terms, Ticket, Token, Why,
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Phase {
    Active,
    /// A transaction that has released a lock.
    Shrinking,
    /// A prepared transaction: it is never wounded and never expires.
    Pinned,
    /// A transaction that has lost its locks. It stays until it leaves, so that it learns why.
    Aborted(Refusal),
    /// The lease is over. The holds remain for the lock delay, only to block others.
    Expired,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hold {
    pub(super) mode: Mode,
    pub(super) token: Option<Token>,
}

/// One name of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claim {
    pub(super) name: Name,
    pub(super) mode: Mode,
    pub(super) place: Place,
    /// How the owner held the name before the request.
    pub(super) before: Option<Hold>,
}

impl Claim {
    /// The earlier hold, if it is strong enough.
    pub(super) fn covered_by(&self) -> Option<Hold> {
        self.before.filter(|hold| hold.mode >= self.mode)
    }
}

/// The claims that need a new or stronger hold.
pub(super) fn uncovered(claims: &[Claim]) -> impl Iterator<Item = &Claim> {
    claims.iter().filter(|claim| claim.covered_by().is_none())
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OwnerState {
    pub(super) birth: Birth,
    pub(super) terms: Terms,
    pub(super) phase: Phase,
    pub(super) held: BTreeMap<Name, Hold>,
    /// The owner's grants up to this token were lost to a wound.
    pub(super) revoked: Token,
    /// The number of the latest request, which the remaining fields describe.
    pub(super) request: RequestNo,
    pub(super) reply: Reply,
    pub(super) claims: Vec<Claim>,
    pub(super) timeout: Duration,
}

impl OwnerState {
    pub(super) fn is_waiting(&self) -> bool {
        matches!(self.reply, Reply::Waiting)
    }
}

/// Holders, queues and tokens. The same commands in the same order produce the same state.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    pub(super) rule: Rule,
    /// The latest fencing token, if the table issues any.
    pub(super) token: Option<Token>,
    sessions: u64,
    pub(super) arrivals: u64,
    pub(super) owners: BTreeMap<Owner, Box<OwnerState>>,
    /// Derived from `owners`.
    #[serde(skip)]
    pub(super) locks: LockIndex,
    /// The names whose queues the current command may have unblocked.
    #[serde(skip)]
    pub(super) freed: BTreeSet<Name>,
}

impl State {
    pub(crate) fn new(rule: Rule, has_tokens: bool) -> Self {
        Self { rule, token: has_tokens.then_some(Token(0)), ..Self::default() }
    }

    /// Changes the policy, unless the queues are already ordered by the old one.
    pub(crate) fn set_rule(&mut self, rule: Rule) {
        if !self.owners.values().any(|state| state.is_waiting()) {
            self.rule = rule;
        }
    }

    /// A copy of the serialized fields.
    pub(crate) fn without_index(&self) -> Self {
        let (locks, freed) = Default::default();
        Self { owners: self.owners.clone(), locks, freed, ..*self }
    }

    /// Completes a deserialized state. Returns `None` if it is inconsistent.
    pub(crate) fn with_index(mut self) -> Option<Self> {
        for (&owner, state) in &self.owners {
            for (name, hold) in &state.held {
                self.locks.update(name, |lock| lock.holders.insert(owner, hold.mode));
            }
            for claim in uncovered(&state.claims).filter(|_| state.is_waiting()) {
                if claim.place.owner != owner {
                    return None;
                }
                self.locks.update(&claim.name, |lock| lock.queue.insert(claim.place, claim.mode));
            }
        }
        if planted::is("token-reused-after-restart") {
            self.token = Some(Token(0));
        }
        Some(self)
    }

    /// Applies any command. Its effects on other requests are added to `news`.
    pub(crate) fn apply(&mut self, command: &Command, news: &mut Vec<News>) -> Reply {
        let reply = self.execute(command, news).unwrap_or_else(Reply::Refused);
        self.grant_unblocked(news);
        reply
    }

    fn execute(&mut self, command: &Command, news: &mut Vec<News>) -> Result<Reply, Refusal> {
        command.validate().map_err(Refusal::Unsound)?;
        match command {
            Command::Open(terms) => return self.open(*terms),
            Command::Enter { owner, birth, terms } => self.enter(*owner, *birth, *terms)?,
            Command::Acquire(acquire) => {
                return self.once(acquire.ticket, news, |this, news| this.acquire(acquire, news));
            }
            Command::Release(release) => {
                if planted::is("expired-owner-releases") && self.live(release.ticket.owner).is_err()
                {
                    self.locks.update(&release.name, |lock| lock.holders.clear());
                }
                return self.once(release.ticket, news, |this, _| this.release(release));
            }
            Command::Cancel { ticket, why } => self.cancel(*ticket, why, news),
            Command::Pin(owner) => self.pin(*owner)?,
            Command::Leave(owner) if self.live(*owner).is_ok() => self.remove(*owner, news),
            Command::EndLockDelay(owner) if self.is_expired(*owner) => self.remove(*owner, news),
            Command::Leave(_) | Command::EndLockDelay(_) => {}
            Command::Expire(owners) => owners.iter().for_each(|owner| self.expire(*owner, news)),
            Command::BreakDeadlocks(owner) => self.break_deadlocks(*owner, news),
        }
        Ok(Reply::Done)
    }

    pub(super) fn live(&self, owner: Owner) -> Result<&OwnerState, Refusal> {
        match self.owners.get(&owner) {
            Some(state) if state.phase != Phase::Expired => Ok(state),
            _ => Err(Refusal::Unknown(owner)),
        }
    }

    fn not_aborted(&self, owner: Owner) -> Result<&OwnerState, Refusal> {
        match self.live(owner)? {
            OwnerState { phase: Phase::Aborted(refusal), .. } => Err(refusal.clone()),
            state => Ok(state),
        }
    }

    pub(super) fn is_expired(&self, owner: Owner) -> bool {
        self.owners.get(&owner).is_some_and(|state| state.phase == Phase::Expired)
    }

    pub(super) fn owner_mut(&mut self, owner: Owner) -> &mut OwnerState {
        self.owners.get_mut(&owner).expect("the caller has looked the owner up")
    }

    fn open(&mut self, terms: Terms) -> Result<Reply, Refusal> {
        loop {
            self.sessions = self.sessions.wrapping_add(1);
            let owner = Owner::session(self.sessions);
            // `Enter` may have taken this id.
            if !self.owners.contains_key(&owner) {
                self.enter(owner, Birth(self.sessions), terms)?;
                return Ok(Reply::Opened(owner));
            }
        }
    }

    fn enter(&mut self, owner: Owner, birth: Birth, terms: Terms) -> Result<(), Refusal> {
        if self.owners.len() >= MAX_OWNERS && !self.owners.contains_key(&owner) {
            return Err(Refusal::Full(Full::Owners));
        }
        self.owners.entry(owner).or_insert_with(|| {
            Box::new(OwnerState {
                birth,
                terms,
                phase: Phase::Active,
                held: BTreeMap::new(),
                revoked: Token(0),
                request: RequestNo(0),
                reply: Reply::Refused(Refusal::Cancelled),
                claims: Vec::new(),
                timeout: Duration::ZERO,
            })
        });
        Ok(())
    }

    /// Executes a new request and remembers its reply, or repeats the reply to the latest one.
    fn once(
        &mut self,
        ticket: Ticket,
        news: &mut Vec<News>,
        execute: impl FnOnce(&mut Self, &mut Vec<News>) -> Result<Reply, Refusal>,
    ) -> Result<Reply, Refusal> {
        if ticket.request <= self.not_aborted(ticket.owner)?.request {
            return Ok(self.reply_to(ticket));
        }
        self.start_request(ticket, news);
        let reply = execute(self, news).unwrap_or_else(Reply::Refused);
        self.owner_mut(ticket.owner).reply = reply.clone();
        Ok(reply)
    }

    /// Replaces the owner's latest request by one that counts as cancelled until it is executed.
    fn start_request(&mut self, ticket: Ticket, news: &mut Vec<News>) {
        self.refuse(ticket.owner, &Refusal::Cancelled, news);
        self.grant_unblocked(news);
        let state = self.owner_mut(ticket.owner);
        state.request = ticket.request;
        state.reply = Reply::Refused(Refusal::Cancelled);
        state.claims = Vec::new();
    }

    fn release(&mut self, Release { ticket, name, token }: &Release) -> Result<Reply, Refusal> {
        let state = self.owner_mut(ticket.owner);
        let hold = state.held.get(name).filter(|hold| token.is_none() || hold.token == *token);
        if hold.is_none() || state.phase == Phase::Pinned {
            return Err(Refusal::NotHeld(name.clone()));
        }
        if state.terms.discipline == Discipline::TwoPhase {
            state.phase = Phase::Shrinking;
        }
        self.set_hold(ticket.owner, name, None);
        self.freed.insert(name.clone());
        Ok(Reply::Done)
    }

    fn cancel(&mut self, ticket: Ticket, why: &Why, news: &mut Vec<News>) {
        let Ok(state) = self.live(ticket.owner) else { return };
        if ticket.request < state.request || state.phase == Phase::Pinned {
            return;
        }
        match (why, ticket.request == state.request, &state.reply) {
            (Why::TimedOut, true, _) => self.refuse(ticket.owner, &Refusal::TimedOut, news),
            (Why::TimedOut, false, _) => {}
            (Why::Asked, true, Reply::Granted(_)) => self.undo_grant(ticket.owner),
            (Why::Asked, true, _) => self.refuse(ticket.owner, &Refusal::Cancelled, news),
            // The cancellation overtook its request, which must not be granted when it arrives.
            (Why::Asked, false, _) => self.start_request(ticket, news),
        }
        if planted::is("never-wakes-after-a-cancel") {
            self.freed.clear();
        }
    }

    fn undo_grant(&mut self, owner: Owner) {
        let state = self.owner_mut(owner);
        state.reply = Reply::Refused(Refusal::Cancelled);
        for claim in mem::take(&mut state.claims) {
            self.set_hold(owner, &claim.name, claim.before);
            self.freed.insert(claim.name);
        }
    }

    fn pin(&mut self, owner: Owner) -> Result<(), Refusal> {
        let state = self.not_aborted(owner)?;
        if state.is_waiting() {
            return Err(Refusal::Waits(Ticket { owner, request: state.request }));
        }
        self.owner_mut(owner).phase = Phase::Pinned;
        Ok(())
    }

    fn expire(&mut self, owner: Owner, news: &mut Vec<News>) {
        if !self.live(owner).is_ok_and(|state| state.phase != Phase::Pinned) {
            return;
        }
        news.push(News::Lost(owner, Refusal::Unknown(owner)));
        self.refuse(owner, &Refusal::Unknown(owner), news);
        let state = self.owner_mut(owner);
        state.phase = Phase::Expired;
        if state.terms.delay.is_zero() || state.held.is_empty() {
            self.remove(owner, news);
        }
    }

    fn remove(&mut self, owner: Owner, news: &mut Vec<News>) {
        self.refuse(owner, &Refusal::Cancelled, news);
        self.release_all(owner);
        self.owners.remove(&owner);
    }

    /// Takes away all locks of an owner. A transaction is aborted; a session may acquire again.
    pub(super) fn abort(&mut self, owner: Owner, refusal: &Refusal, news: &mut Vec<News>) {
        self.refuse(owner, refusal, news);
        self.release_all(owner);
        let revoked = self.token.unwrap_or(Token(0));
        let state = self.owner_mut(owner);
        state.revoked = revoked;
        state.claims = Vec::new();
        if let Reply::Granted(_) = state.reply {
            state.reply = Reply::Refused(refusal.clone());
        }
        if state.terms.discipline == Discipline::TwoPhase {
            state.phase = Phase::Aborted(refusal.clone());
        }
        news.push(News::Lost(owner, refusal.clone()));
    }

    /// Refuses the owner's latest request if it is waiting.
    pub(super) fn refuse(&mut self, owner: Owner, refusal: &Refusal, news: &mut Vec<News>) {
        let state = self.owner_mut(owner);
        if !state.is_waiting() {
            return;
        }
        state.reply = Reply::Refused(refusal.clone());
        news.push(News::Refused(Ticket { owner, request: state.request }, refusal.clone()));
        for claim in mem::take(&mut state.claims) {
            self.locks.update(&claim.name, |lock| lock.queue.remove(&claim.place));
            self.freed.insert(claim.name);
        }
    }

    fn release_all(&mut self, owner: Owner) {
        for name in mem::take(&mut self.owner_mut(owner).held).into_keys() {
            self.locks.update(&name, |lock| lock.holders.remove(&owner));
            self.freed.insert(name);
        }
    }

    pub(super) fn set_hold(&mut self, owner: Owner, name: &Name, hold: Option<Hold>) {
        let held = &mut self.owner_mut(owner).held;
        if let Some(hold) = hold {
            held.insert(name.clone(), hold);
            self.locks.update(name, |lock| lock.holders.insert(owner, hold.mode));
        } else {
            held.remove(name);
            self.locks.update(name, |lock| lock.holders.remove(&owner));
        }
    }
}
