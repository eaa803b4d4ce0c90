//! A reference model of the lock table. Has no index or queues, and recomputes every conflict.
//!
//! Where the rules leave a choice, it follows the real table: in the order of grants, their tokens,
//! the blocker that a refusal names, and the cycle that a search finds.

use std::collections::BTreeMap;

use lockmgr::{
    Acquire, CancelReason, Command, Discipline, Grant, LockEvent, LockMode, LockRequestId,
    LockSpec, Name, Owner, OwnerOptions, Policy, Refusal, Release, Reply, SeqNum, StartTimestamp,
    Token, WaitEdge, WaitPolicy, internals::Applied,
};
use protocol::Time;

#[derive(Clone, PartialEq)]
pub(crate) enum Phase {
    Active,
    Shrinking,
    Prepared,
    Aborted(Refusal),
    Expired,
}

pub(crate) struct ModelOwner {
    start_ts: StartTimestamp,
    pub(crate) options: OwnerOptions,
    pub(crate) phase: Phase,
    /// The start of the current lease or lock delay.
    pub(crate) timer_start: Time,
    pub(crate) held: BTreeMap<Name, Grant>,
    /// The locks before the latest grant, which a cancellation restores.
    held_before: BTreeMap<Name, Grant>,
    pub(crate) request_id: LockRequestId,
    pub(crate) reply: Reply,
    specs: Vec<LockSpec>,
    arrival: u64,
    pub(crate) wait_policy: WaitPolicy,
    pub(crate) requested_at: Time,
}

impl ModelOwner {
    /// Returns the locks of the waiting request that are not yet held in a sufficient mode.
    fn missing_locks(&self) -> impl Iterator<Item = &LockSpec> {
        let lacks =
            |spec: &LockSpec| self.held.get(&spec.name).is_none_or(|grant| grant.mode < spec.mode);
        self.specs.iter().filter(move |spec| self.reply == Reply::Waiting && lacks(spec))
    }
}

/// Returns the grants in the reply and the events of a command.
pub(crate) fn grants(command: &Command, reply: &Reply, events: &[LockEvent]) -> Vec<OwnerGrants> {
    let mut all = Vec::new();
    for event in events {
        if let LockEvent::Granted(id, grants) = event {
            all.push(OwnerGrants { owner: id.owner, grants: grants.clone() });
        }
    }
    if let (Command::Acquire(acquire), Reply::Granted(grants)) = (command, reply) {
        all.push(OwnerGrants { owner: acquire.request_id.owner, grants: grants.clone() });
    }
    all
}

/// The locks that one command has granted to one owner.
pub(crate) struct OwnerGrants {
    pub(crate) owner: Owner,
    grants: Vec<Grant>,
}

#[derive(Default)]
pub(crate) struct Model {
    pub(crate) policy: Policy,
    pub(crate) now: Time,
    pub(crate) owners: BTreeMap<Owner, ModelOwner>,
    sessions: u64,
    arrivals: u64,
    tokens: u64,
    events: Vec<LockEvent>,
    /// The real table's grants in this command, in the order of their tokens.
    actual_grants: Vec<OwnerGrants>,
}

impl Model {
    /// Applies the command, and returns the reply and the events that the table should have
    /// produced.
    pub(crate) fn apply(&mut self, actual: &Applied) -> (Reply, Vec<LockEvent>) {
        self.actual_grants = grants(&actual.command, &actual.reply, &actual.events);
        self.actual_grants
            .sort_by_key(|granted| granted.grants.iter().map(|grant| grant.token).max());
        let reply = self.execute(actual).unwrap_or_else(Reply::Refused);
        self.grant_all();
        (reply, std::mem::take(&mut self.events))
    }

    fn execute(&mut self, actual: &Applied) -> Result<Reply, Refusal> {
        match &actual.command {
            Command::Open { options, .. } => {
                self.sessions += 1;
                self.register(
                    Owner::session(self.sessions),
                    StartTimestamp(self.sessions),
                    *options,
                );
                return Ok(Reply::Opened(Owner::session(self.sessions)));
            }
            Command::Register { owner, start_ts, options } => {
                self.register(*owner, *start_ts, *options);
            }
            Command::Acquire(acquire) => {
                return self
                    .request(acquire.request_id, |model| model.acquire(acquire, &actual.reply));
            }
            Command::Release(release) => {
                return self.request(release.request_id, |model| model.release(release));
            }
            Command::Cancel { request_id, reason } => self.cancel(*request_id, reason),
            Command::Prepare(owner) => match self.live_owner(*owner)? {
                ModelOwner { phase: Phase::Aborted(refusal), .. } => return Err(refusal.clone()),
                state if state.reply == Reply::Waiting => {
                    return Err(Refusal::StillWaiting(state.request_id));
                }
                state => state.phase = Phase::Prepared,
            },
            Command::Close(owner) => {
                if self.live_owner(*owner).is_ok() {
                    self.refuse(*owner, Refusal::Cancelled);
                    self.owners.remove(owner);
                }
            }
            Command::Expire(owners) => {
                for owner in owners {
                    self.expire(*owner);
                }
            }
            Command::EndLockDelay(owner) => {
                self.owners.remove(owner);
            }
            Command::BreakDeadlocks(_) => {
                for event in &actual.events {
                    if let LockEvent::Refused(_, Refusal::Deadlock(cycle)) = event {
                        self.break_cycle(cycle);
                    }
                }
            }
        }

        Ok(Reply::Done)
    }

    fn owner_mut(&mut self, owner: Owner) -> &mut ModelOwner {
        self.owners.get_mut(&owner).expect("a known owner")
    }

    pub(crate) fn live_owner(&mut self, owner: Owner) -> Result<&mut ModelOwner, Refusal> {
        let state = self.owners.get_mut(&owner).filter(|state| state.phase != Phase::Expired);
        state.ok_or(Refusal::UnknownOwner(owner))
    }

    fn register(&mut self, owner: Owner, start_ts: StartTimestamp, options: OwnerOptions) {
        self.owners.entry(owner).or_insert(ModelOwner {
            start_ts,
            options,
            phase: Phase::Active,
            timer_start: self.now,
            held: BTreeMap::new(),
            held_before: BTreeMap::new(),
            request_id: LockRequestId { owner, seq: SeqNum(0) },
            reply: Reply::Refused(Refusal::Cancelled),
            specs: Vec::new(),
            arrival: 0,
            wait_policy: WaitPolicy::NoWait,
            requested_at: self.now,
        });
    }

    fn request(
        &mut self,
        request_id: LockRequestId,
        execute: impl FnOnce(&mut Self) -> Result<Reply, Refusal>,
    ) -> Result<Reply, Refusal> {
        self.live_owner(request_id.owner)?.timer_start = self.now;
        match &self.owners[&request_id.owner] {
            ModelOwner { phase: Phase::Aborted(refusal), .. } => return Err(refusal.clone()),
            state if request_id < state.request_id => {
                return Err(Refusal::StaleRequest(request_id));
            }
            state if request_id == state.request_id => return Ok(state.reply.clone()),
            _ => {}
        }
        self.cancel(request_id, &CancelReason::Requested);
        self.grant_all();
        self.owner_mut(request_id.owner).request_id = request_id;
        let reply = execute(self).unwrap_or_else(Reply::Refused);
        self.owner_mut(request_id.owner).reply = reply.clone();
        // The request's own outcome is reported in its reply, not as an event.
        self.events
            .retain(|event| !matches!(event, LockEvent::Refused(id, _) if *id == request_id));
        Ok(reply)
    }

    fn acquire(&mut self, acquire: &Acquire, actual: &Reply) -> Result<Reply, Refusal> {
        let owner = acquire.request_id.owner;
        if self.owner_mut(owner).phase == Phase::Shrinking {
            self.abort(owner, Refusal::Shrinking(owner));
        }
        if self.owner_mut(owner).phase != Phase::Active {
            return Err(Refusal::Shrinking(owner));
        }

        self.arrivals += 1;
        let arrival = self.arrivals;
        let now = self.now;
        let state = self.owner_mut(owner);
        state.arrival = arrival;
        state.requested_at = now;
        state.wait_policy = acquire.wait_policy;
        state.reply = Reply::Waiting;
        state.specs = acquire.specs.clone();

        let mut outgoing = self.edges(owner);
        let mut incoming = self.forbidden_edges_to(owner);
        outgoing.retain(|edge| acquire.wait_policy == WaitPolicy::NoWait || !self.is_allowed(edge));
        let blocker =
            outgoing.iter().position(|edge| self.is_named(actual, &edge.name, edge.blocker));
        let waiter =
            incoming.iter().position(|edge| self.is_named(actual, &edge.name, edge.waiter.owner));
        let is_first = blocker.into_iter().chain(waiter).min().unwrap_or(0) == 0;
        simulator::assert_choice(
            is_first,
            "a refusal names the conflicting holder with the lowest id, or else the first waiter",
        );
        outgoing.rotate_left(blocker.unwrap_or(0));
        incoming.rotate_left(waiter.unwrap_or(0));

        if acquire.wait_policy == WaitPolicy::NoWait {
            let blockers = outgoing.iter().map(|edge| (edge.name.clone(), edge.blocker));
            match blockers
                .chain(incoming.iter().map(|edge| (edge.name.clone(), edge.waiter.owner)))
                .next()
            {
                Some((name, by)) if self.live_owner(by).is_err() => {
                    return Err(Refusal::LockDelay(name));
                }
                Some((name, by)) => return Err(Refusal::Conflict { name, by }),
                None => {}
            }
        }

        // First handle the edges that cause the new request itself to be refused.
        let edges = if self.policy == Policy::WaitDie {
            [outgoing, incoming]
        } else {
            [incoming, outgoing]
        };
        for edge in edges.concat() {
            let waiter = edge.waiter.owner;
            let name = edge.name.clone();
            if self.is_allowed(&edge) || !self.edges(waiter).contains(&edge) {
                continue;
            }
            match self.policy {
                Policy::WaitDie => self.refuse(waiter, Refusal::Died { name, by: edge.blocker }),
                _ => self.abort(edge.blocker, Refusal::Wounded { name, by: waiter }),
            }
        }

        if self.is_grantable(owner) {
            self.grant(owner);
        }
        Ok(self.owner_mut(owner).reply.clone())
    }

    /// Returns whether `reply` is a refusal because of the conflict with `other` over `lock`.
    fn is_named(&self, reply: &Reply, lock: &Name, other: Owner) -> bool {
        let Reply::Refused(refusal) = reply else { return false };
        match refusal {
            Refusal::Conflict { name, by }
            | Refusal::Died { name, by }
            | Refusal::Wounded { name, by } => name == lock && *by == other,
            Refusal::LockDelay(name) => name == lock && self.owners[&other].phase == Phase::Expired,
            _ => false,
        }
    }

    fn release(&mut self, Release { request_id, name, token }: &Release) -> Result<Reply, Refusal> {
        let state = self.owner_mut(request_id.owner);
        let is_held =
            state.held.get(name).is_some_and(|grant| token.is_none() || grant.token == *token);
        if !is_held || state.phase == Phase::Prepared {
            return Err(Refusal::NotHeld(name.clone()));
        }
        state.held.remove(name);
        if state.options.discipline == Discipline::TwoPhase {
            state.phase = Phase::Shrinking;
        }
        Ok(Reply::Done)
    }

    fn cancel(&mut self, request_id: LockRequestId, reason: &CancelReason) {
        let Ok(state) = self.live_owner(request_id.owner) else { return };
        if *reason == CancelReason::TimedOut && request_id == state.request_id {
            self.refuse(request_id.owner, Refusal::TimedOut);
        } else if *reason == CancelReason::Requested
            && request_id >= state.request_id
            && state.phase != Phase::Prepared
        {
            self.refuse(request_id.owner, Refusal::Cancelled);
            let state = self.owner_mut(request_id.owner);
            if request_id == state.request_id {
                let Reply::Granted(_) = state.reply else { return };
                state.held = state.held_before.clone();
            }
            state.request_id = request_id;
            state.reply = Reply::Refused(Refusal::Cancelled);
        }
    }

    fn expire(&mut self, owner: Owner) {
        if self.live_owner(owner).is_ok() {
            self.refuse(owner, Refusal::UnknownOwner(owner));
            self.events.push(LockEvent::LocksLost(owner, Refusal::UnknownOwner(owner)));
            self.owner_mut(owner).timer_start = self.now;
            self.owner_mut(owner).phase = Phase::Expired;
            if self.owner_mut(owner).held.is_empty()
                || self.owner_mut(owner).options.lock_delay.is_zero()
            {
                self.owners.remove(&owner);
            }
        }
    }

    fn break_cycle(&mut self, cycle: &[WaitEdge]) {
        for (edge, next) in cycle.iter().zip(cycle.iter().cycle().skip(1)) {
            let is_edge = self.edges(edge.waiter.owner).contains(edge);
            assert!(is_edge, "deadlock detection: it is not true that {edge}");
            assert!(
                edge.blocker == next.waiter.owner,
                "deadlock detection: in the reported cycle, \"{next}\" cannot follow \"{edge}\""
            );
        }
        let (_, victim) =
            cycle.iter().map(|edge| self.priority(edge.blocker)).max().expect("an edge");
        match self.owner_mut(victim).options.discipline {
            Discipline::Unrestricted => self.refuse(victim, Refusal::Deadlock(cycle.to_vec())),
            Discipline::TwoPhase => self.abort(victim, Refusal::Deadlock(cycle.to_vec())),
        }
    }

    fn refuse(&mut self, owner: Owner, refusal: Refusal) {
        if self.owner_mut(owner).reply == Reply::Waiting {
            self.owner_mut(owner).reply = Reply::Refused(refusal.clone());
            self.events.push(LockEvent::Refused(self.owners[&owner].request_id, refusal));
        }
    }

    fn abort(&mut self, owner: Owner, refusal: Refusal) {
        self.refuse(owner, refusal.clone());
        self.events.push(LockEvent::LocksLost(owner, refusal.clone()));
        let state = self.owner_mut(owner);
        state.held.clear();
        if matches!(state.reply, Reply::Granted(_)) {
            state.reply = Reply::Refused(refusal.clone());
        }
        if state.options.discipline == Discipline::TwoPhase {
            state.phase = Phase::Aborted(refusal);
        }
    }

    fn is_grantable(&self, owner: Owner) -> bool {
        self.owners[&owner].reply == Reply::Waiting && self.edges(owner).is_empty()
    }

    fn grant(&mut self, owner: Owner) -> Vec<Grant> {
        let state = self.owners.get_mut(&owner).expect("a known owner");
        state.held_before = state.held.clone();

        let actual = self.actual_grants.iter().find(|granted| granted.owner == owner);
        let token_of = |name: &Name| actual?.grants.iter().find(|grant| grant.name == *name)?.token;
        let mut missing_locks: Vec<_> = state.missing_locks().cloned().collect();
        let mut tokens = missing_locks.iter().filter_map(|spec| token_of(&spec.name)).zip(1..);
        let is_consecutive = tokens.all(|(token, count)| token.0 == self.tokens + count);
        missing_locks.sort_by_key(|spec| token_of(&spec.name));

        for LockSpec { name, mode } in missing_locks {
            if let Some(Token(token)) = token_of(&name) {
                let last = std::mem::replace(&mut self.tokens, token);
                assert!(token > last, "fencing tokens: {owner} gets token {token} after {last}");
            }
            state.held.insert(name.clone(), Grant { name, mode, token: Some(Token(self.tokens)) });
        }
        simulator::assert_choice(
            is_consecutive,
            "the locks of a request get consecutive tokens, in order",
        );

        let grants: Vec<_> =
            state.specs.iter().map(|spec| state.held[&spec.name].clone()).collect();
        state.reply = Reply::Granted(grants.clone());
        grants
    }

    fn grant_all(&mut self) {
        loop {
            let granted = self.actual_grants.iter().map(|granted| &granted.owner);
            let mut candidates = granted.chain(self.owners.keys());
            let Some(&owner) = candidates.find(|owner| self.is_grantable(**owner)) else { return };
            let grants = self.grant(owner);
            self.events.push(LockEvent::Granted(self.owners[&owner].request_id, grants));
        }
    }

    fn priority(&self, owner: Owner) -> (StartTimestamp, Owner) {
        (self.owners[&owner].start_ts, owner)
    }

    /// Returns whether the policy allows this wait.
    pub(crate) fn is_allowed(&self, edge: &WaitEdge) -> bool {
        let is_older = self.priority(edge.waiter.owner) < self.priority(edge.blocker);
        let is_immune =
            matches!(self.owners[&edge.blocker].phase, Phase::Prepared | Phase::Expired);
        match self.policy {
            Policy::WoundWait => !is_older || is_immune,
            Policy::WaitDie => is_older,
            Policy::Detect => true,
        }
    }

    pub(crate) fn holders(&self, name: &Name) -> Vec<(Owner, LockMode)> {
        self.owners
            .iter()
            .filter_map(|(owner, state)| Some((*owner, state.held.get(name)?.mode)))
            .collect()
    }

    pub(crate) fn queue(&self, name: &Name) -> Vec<(Owner, LockMode)> {
        let mut queue = Vec::new();
        for (owner, state) in &self.owners {
            queue.extend(
                state
                    .missing_locks()
                    .filter(|spec| spec.name == *name)
                    .map(|spec| (*owner, spec.mode)),
            );
        }
        // Upgrades go first. The rest is ordered by age or by arrival, depending on the policy.
        queue.sort_by_key(|(owner, _)| {
            let state = &self.owners[owner];
            let by_age = self.policy != Policy::Detect;
            (!state.held.contains_key(name), by_age.then(|| self.priority(*owner)), state.arrival)
        });
        queue
    }

    /// Returns the outgoing waits-for edges of `owner`.
    pub(crate) fn edges(&self, owner: Owner) -> Vec<WaitEdge> {
        let mut edges = Vec::new();
        let waiter = self.owners[&owner].request_id;
        for LockSpec { name, mode } in self.owners[&owner].missing_locks() {
            let holders = self.holders(name).into_iter().map(|holder| (holder, true));
            let ahead = self.queue(name).into_iter().take_while(|(queued, _)| *queued != owner);
            for ((blocker, blocker_mode), is_holder) in
                holders.chain(ahead.map(|queued| (queued, false)))
            {
                let are_both_shared = *mode == LockMode::S && blocker_mode == LockMode::S;
                if blocker != owner && !are_both_shared {
                    edges.push(WaitEdge {
                        waiter,
                        name: name.clone(),
                        requested_mode: *mode,
                        blocker,
                        blocker_mode,
                        is_holder,
                    });
                }
            }
        }
        edges
    }

    fn forbidden_edges_to(&self, owner: Owner) -> Vec<WaitEdge> {
        let mut edges = Vec::new();
        for LockSpec { name, .. } in self.owners[&owner].missing_locks() {
            let all = self.queue(name).into_iter().flat_map(|(waiter, _)| self.edges(waiter));
            edges.extend(all.filter(|edge| edge.name == *name && edge.blocker == owner));
        }
        edges.retain(|edge| !self.is_allowed(edge));
        edges
    }
}
