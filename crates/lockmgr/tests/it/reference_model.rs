//! A reference model of the lock table. Has no index or queues, and recomputes every conflict.
//!
//! Where the rules leave a choice, it follows the real table: in the order of grants, their tokens,
//! the blocker that a refusal names, and the cycle that a search finds.

use std::collections::BTreeMap;

use lockmgr::{
    Acquire, CancelReason, Command, Discipline, Grant, LockEvent, LockMode, LockRequestId,
    LockSpec, Locker, LockerOptions, Name, Policy, Refusal, Release, Reply, SeqNum, StartTimestamp,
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

pub(crate) struct ModelLocker {
    start_ts: StartTimestamp,
    pub(crate) options: LockerOptions,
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

impl ModelLocker {
    /// Returns the locks of the waiting request that are not yet held in a sufficient mode.
    fn missing_locks(&self) -> impl Iterator<Item = &LockSpec> {
        let lacks =
            |spec: &LockSpec| self.held.get(&spec.name).is_none_or(|grant| grant.mode < spec.mode);
        self.specs.iter().filter(move |spec| self.reply == Reply::Waiting && lacks(spec))
    }
}

/// Returns the grants in the reply and the events of a command.
pub(crate) fn grants(command: &Command, reply: &Reply, events: &[LockEvent]) -> Vec<LockerGrants> {
    let mut all = Vec::new();
    for event in events {
        if let LockEvent::Granted(id, grants) = event {
            all.push(LockerGrants { locker: id.locker, grants: grants.clone() });
        }
    }
    if let (Command::Acquire(acquire), Reply::Granted(grants)) = (command, reply) {
        all.push(LockerGrants { locker: acquire.request_id.locker, grants: grants.clone() });
    }
    all
}

/// The locks that one command has granted to one locker.
pub(crate) struct LockerGrants {
    pub(crate) locker: Locker,
    grants: Vec<Grant>,
}

#[derive(Default)]
pub(crate) struct Model {
    pub(crate) policy: Policy,
    pub(crate) now: Time,
    pub(crate) lockers: BTreeMap<Locker, ModelLocker>,
    sessions: u64,
    arrivals: u64,
    tokens: u64,
    events: Vec<LockEvent>,
    /// The real table's grants in this command, in the order of their tokens.
    actual_grants: Vec<LockerGrants>,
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
                    Locker::session(self.sessions),
                    StartTimestamp(self.sessions),
                    *options,
                );
                return Ok(Reply::Opened(Locker::session(self.sessions)));
            }
            Command::Register { locker, start_ts, options } => {
                self.register(*locker, *start_ts, *options);
            }
            Command::Acquire(acquire) => {
                return self
                    .request(acquire.request_id, |model| model.acquire(acquire, &actual.reply));
            }
            Command::Release(release) => {
                return self.request(release.request_id, |model| model.release(release));
            }
            Command::Cancel { request_id, reason } => self.cancel(*request_id, reason),
            Command::Prepare(locker) => match self.live_locker(*locker)? {
                ModelLocker { phase: Phase::Aborted(refusal), .. } => return Err(refusal.clone()),
                state if state.reply == Reply::Waiting => {
                    return Err(Refusal::StillWaiting(state.request_id));
                }
                state => state.phase = Phase::Prepared,
            },
            Command::Close(locker) => {
                if self.live_locker(*locker).is_ok() {
                    self.refuse(*locker, Refusal::Cancelled);
                    self.lockers.remove(locker);
                }
            }
            Command::Expire(lockers) => {
                for locker in lockers {
                    self.expire(*locker);
                }
            }
            Command::EndLockDelay(locker) => {
                self.lockers.remove(locker);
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

    fn locker_mut(&mut self, locker: Locker) -> &mut ModelLocker {
        self.lockers.get_mut(&locker).expect("a known locker")
    }

    pub(crate) fn live_locker(&mut self, locker: Locker) -> Result<&mut ModelLocker, Refusal> {
        let state = self.lockers.get_mut(&locker).filter(|state| state.phase != Phase::Expired);
        state.ok_or(Refusal::UnknownLocker(locker))
    }

    fn register(&mut self, locker: Locker, start_ts: StartTimestamp, options: LockerOptions) {
        self.lockers.entry(locker).or_insert(ModelLocker {
            start_ts,
            options,
            phase: Phase::Active,
            timer_start: self.now,
            held: BTreeMap::new(),
            held_before: BTreeMap::new(),
            request_id: LockRequestId { locker, seq: SeqNum(0) },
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
        self.live_locker(request_id.locker)?.timer_start = self.now;
        match &self.lockers[&request_id.locker] {
            ModelLocker { phase: Phase::Aborted(refusal), .. } => return Err(refusal.clone()),
            state if request_id < state.request_id => {
                return Err(Refusal::StaleRequest(request_id));
            }
            state if request_id == state.request_id => return Ok(state.reply.clone()),
            _ => {}
        }
        self.cancel(request_id, &CancelReason::Requested);
        self.grant_all();
        self.locker_mut(request_id.locker).request_id = request_id;
        let reply = execute(self).unwrap_or_else(Reply::Refused);
        self.locker_mut(request_id.locker).reply = reply.clone();
        // The request's own outcome is reported in its reply, not as an event.
        self.events
            .retain(|event| !matches!(event, LockEvent::Refused(id, _) if *id == request_id));
        Ok(reply)
    }

    fn acquire(&mut self, acquire: &Acquire, actual: &Reply) -> Result<Reply, Refusal> {
        let locker = acquire.request_id.locker;
        if self.locker_mut(locker).phase == Phase::Shrinking {
            self.abort(locker, Refusal::Shrinking(locker));
        }
        if self.locker_mut(locker).phase != Phase::Active {
            return Err(Refusal::Shrinking(locker));
        }

        self.arrivals += 1;
        let arrival = self.arrivals;
        let now = self.now;
        let state = self.locker_mut(locker);
        state.arrival = arrival;
        state.requested_at = now;
        state.wait_policy = acquire.wait_policy;
        state.reply = Reply::Waiting;
        state.specs = acquire.specs.clone();

        let mut outgoing = self.edges(locker);
        let mut incoming = self.forbidden_edges_to(locker);
        outgoing.retain(|edge| acquire.wait_policy == WaitPolicy::NoWait || !self.is_allowed(edge));
        let blocker =
            outgoing.iter().position(|edge| self.is_named(actual, &edge.name, edge.blocker));
        let waiter =
            incoming.iter().position(|edge| self.is_named(actual, &edge.name, edge.waiter.locker));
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
                .chain(incoming.iter().map(|edge| (edge.name.clone(), edge.waiter.locker)))
                .next()
            {
                Some((name, by)) if self.live_locker(by).is_err() => {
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
            let waiter = edge.waiter.locker;
            let name = edge.name.clone();
            if self.is_allowed(&edge) || !self.edges(waiter).contains(&edge) {
                continue;
            }
            match self.policy {
                Policy::WaitDie => self.refuse(waiter, Refusal::Died { name, by: edge.blocker }),
                _ => self.abort(edge.blocker, Refusal::Wounded { name, by: waiter }),
            }
        }

        if self.is_grantable(locker) {
            self.grant(locker);
        }
        Ok(self.locker_mut(locker).reply.clone())
    }

    /// Returns whether `reply` is a refusal because of the conflict with `other` over `lock`.
    fn is_named(&self, reply: &Reply, lock: &Name, other: Locker) -> bool {
        let Reply::Refused(refusal) = reply else { return false };
        match refusal {
            Refusal::Conflict { name, by }
            | Refusal::Died { name, by }
            | Refusal::Wounded { name, by } => name == lock && *by == other,
            Refusal::LockDelay(name) => {
                name == lock && self.lockers[&other].phase == Phase::Expired
            }
            _ => false,
        }
    }

    fn release(&mut self, Release { request_id, name, token }: &Release) -> Result<Reply, Refusal> {
        let state = self.locker_mut(request_id.locker);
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
        let Ok(state) = self.live_locker(request_id.locker) else { return };
        if *reason == CancelReason::TimedOut && request_id == state.request_id {
            self.refuse(request_id.locker, Refusal::TimedOut);
        } else if *reason == CancelReason::Requested
            && request_id >= state.request_id
            && state.phase != Phase::Prepared
        {
            self.refuse(request_id.locker, Refusal::Cancelled);
            let state = self.locker_mut(request_id.locker);
            if request_id == state.request_id {
                let Reply::Granted(_) = state.reply else { return };
                state.held = state.held_before.clone();
            }
            state.request_id = request_id;
            state.reply = Reply::Refused(Refusal::Cancelled);
        }
    }

    fn expire(&mut self, locker: Locker) {
        if self.live_locker(locker).is_ok() {
            self.refuse(locker, Refusal::UnknownLocker(locker));
            self.events.push(LockEvent::LocksLost(locker, Refusal::UnknownLocker(locker)));
            self.locker_mut(locker).timer_start = self.now;
            self.locker_mut(locker).phase = Phase::Expired;
            if self.locker_mut(locker).held.is_empty()
                || self.locker_mut(locker).options.lock_delay.is_zero()
            {
                self.lockers.remove(&locker);
            }
        }
    }

    fn break_cycle(&mut self, cycle: &[WaitEdge]) {
        for (edge, next) in cycle.iter().zip(cycle.iter().cycle().skip(1)) {
            let is_edge = self.edges(edge.waiter.locker).contains(edge);
            assert!(is_edge, "deadlock detection: it is not true that {edge}");
            assert!(
                edge.blocker == next.waiter.locker,
                "deadlock detection: in the reported cycle, \"{next}\" cannot follow \"{edge}\""
            );
        }
        let (_, victim) =
            cycle.iter().map(|edge| self.priority(edge.blocker)).max().expect("an edge");
        match self.locker_mut(victim).options.discipline {
            Discipline::Unrestricted => self.refuse(victim, Refusal::Deadlock(cycle.to_vec())),
            Discipline::TwoPhase => self.abort(victim, Refusal::Deadlock(cycle.to_vec())),
        }
    }

    fn refuse(&mut self, locker: Locker, refusal: Refusal) {
        if self.locker_mut(locker).reply == Reply::Waiting {
            self.locker_mut(locker).reply = Reply::Refused(refusal.clone());
            self.events.push(LockEvent::Refused(self.lockers[&locker].request_id, refusal));
        }
    }

    fn abort(&mut self, locker: Locker, refusal: Refusal) {
        self.refuse(locker, refusal.clone());
        self.events.push(LockEvent::LocksLost(locker, refusal.clone()));
        let state = self.locker_mut(locker);
        state.held.clear();
        if matches!(state.reply, Reply::Granted(_)) {
            state.reply = Reply::Refused(refusal.clone());
        }
        if state.options.discipline == Discipline::TwoPhase {
            state.phase = Phase::Aborted(refusal);
        }
    }

    fn is_grantable(&self, locker: Locker) -> bool {
        self.lockers[&locker].reply == Reply::Waiting && self.edges(locker).is_empty()
    }

    fn grant(&mut self, locker: Locker) -> Vec<Grant> {
        let state = self.lockers.get_mut(&locker).expect("a known locker");
        state.held_before = state.held.clone();

        let actual = self.actual_grants.iter().find(|granted| granted.locker == locker);
        let token_of = |name: &Name| actual?.grants.iter().find(|grant| grant.name == *name)?.token;
        let mut missing_locks: Vec<_> = state.missing_locks().cloned().collect();
        let mut tokens = missing_locks.iter().filter_map(|spec| token_of(&spec.name)).zip(1..);
        let is_consecutive = tokens.all(|(token, count)| token.0 == self.tokens + count);
        missing_locks.sort_by_key(|spec| token_of(&spec.name));

        for LockSpec { name, mode } in missing_locks {
            if let Some(Token(token)) = token_of(&name) {
                let last = std::mem::replace(&mut self.tokens, token);
                assert!(token > last, "fencing tokens: {locker} gets token {token} after {last}");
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
            let granted = self.actual_grants.iter().map(|granted| &granted.locker);
            let mut candidates = granted.chain(self.lockers.keys());
            let Some(&locker) = candidates.find(|locker| self.is_grantable(**locker)) else {
                return;
            };
            let grants = self.grant(locker);
            self.events.push(LockEvent::Granted(self.lockers[&locker].request_id, grants));
        }
    }

    fn priority(&self, locker: Locker) -> (StartTimestamp, Locker) {
        (self.lockers[&locker].start_ts, locker)
    }

    /// Returns whether the policy allows this wait.
    pub(crate) fn is_allowed(&self, edge: &WaitEdge) -> bool {
        let is_older = self.priority(edge.waiter.locker) < self.priority(edge.blocker);
        let is_immune =
            matches!(self.lockers[&edge.blocker].phase, Phase::Prepared | Phase::Expired);
        match self.policy {
            Policy::WoundWait => !is_older || is_immune,
            Policy::WaitDie => is_older,
            Policy::Detect => true,
        }
    }

    pub(crate) fn holders(&self, name: &Name) -> Vec<(Locker, LockMode)> {
        self.lockers
            .iter()
            .filter_map(|(locker, state)| Some((*locker, state.held.get(name)?.mode)))
            .collect()
    }

    pub(crate) fn queue(&self, name: &Name) -> Vec<(Locker, LockMode)> {
        let mut queue = Vec::new();
        for (locker, state) in &self.lockers {
            queue.extend(
                state
                    .missing_locks()
                    .filter(|spec| spec.name == *name)
                    .map(|spec| (*locker, spec.mode)),
            );
        }
        // Upgrades go first. The rest is ordered by age or by arrival, depending on the policy.
        queue.sort_by_key(|(locker, _)| {
            let state = &self.lockers[locker];
            let by_age = self.policy != Policy::Detect;
            (!state.held.contains_key(name), by_age.then(|| self.priority(*locker)), state.arrival)
        });
        queue
    }

    /// Returns the outgoing waits-for edges of `locker`.
    pub(crate) fn edges(&self, locker: Locker) -> Vec<WaitEdge> {
        let mut edges = Vec::new();
        let waiter = self.lockers[&locker].request_id;
        for LockSpec { name, mode } in self.lockers[&locker].missing_locks() {
            // The locker waits for the holders, and for the requests ahead of its own in the queue.
            let holders = self.holders(name);
            let holder_count = holders.len();
            let ahead = self.queue(name).into_iter().take_while(|(queued, _)| *queued != locker);
            for (index, (blocker, blocker_mode)) in holders.into_iter().chain(ahead).enumerate() {
                let are_both_shared = *mode == LockMode::S && blocker_mode == LockMode::S;
                if blocker != locker && !are_both_shared {
                    edges.push(WaitEdge {
                        waiter,
                        name: name.clone(),
                        requested_mode: *mode,
                        blocker,
                        blocker_mode,
                        is_holder: index < holder_count,
                    });
                }
            }
        }
        edges
    }

    fn forbidden_edges_to(&self, locker: Locker) -> Vec<WaitEdge> {
        let mut edges = Vec::new();
        for LockSpec { name, .. } in self.lockers[&locker].missing_locks() {
            let all = self.queue(name).into_iter().flat_map(|(waiter, _)| self.edges(waiter));
            edges.extend(all.filter(|edge| edge.name == *name && edge.blocker == locker));
        }
        edges.retain(|edge| !self.is_allowed(edge));
        edges
    }
}
