//! A naive lock table. It has no index and no queues, and recomputes every conflict from the owners.

use std::collections::BTreeMap;

use lockmgr::{
    Acquire, Birth, Command, Discipline, Grant, Link, Mode, Name, News, Owner, Patience, Refusal,
    Release, Reply, RequestNo, Rule, Terms, Ticket, Token, Want, Why, machine::Applied,
};
use protocol::Time;

#[derive(Clone, PartialEq)]
pub(crate) enum Phase {
    Active,
    Shrinking,
    Pinned,
    Aborted(Refusal),
    Expired,
}

pub(crate) struct ModelOwner {
    birth: Birth,
    pub(crate) terms: Terms,
    pub(crate) phase: Phase,
    /// When its lease or its lock delay began.
    pub(crate) since: Time,
    pub(crate) held: BTreeMap<Name, Grant>,
    held_before: BTreeMap<Name, Grant>,
    pub(crate) ticket: Ticket,
    pub(crate) reply: Reply,
    wants: Vec<Want>,
    arrival: u64,
    pub(crate) patience: Patience,
    pub(crate) asked_at: Time,
}

impl ModelOwner {
    /// What it waits for and does not hold strongly enough.
    fn needs(&self) -> impl Iterator<Item = &Want> {
        let lacks = |want: &Want| self.held.get(&want.name).is_none_or(|it| it.mode < want.mode);
        self.wants.iter().filter(move |want| self.reply == Reply::Waiting && lacks(want))
    }
}

#[derive(Default)]
pub(crate) struct Model {
    pub(crate) rule: Rule,
    pub(crate) now: Time,
    pub(crate) owners: BTreeMap<Owner, ModelOwner>,
    sessions: u64,
    arrivals: u64,
    tokens: u64,
    news: Vec<News>,
    /// The table's grants in this command. The model takes their order, which is not specified.
    grant_order: Vec<Owner>,
}

impl Model {
    /// Applies the command, and returns the reply and the news that the table should have produced.
    pub(crate) fn apply(&mut self, actual: &Applied) -> (Reply, Vec<News>) {
        let granted =
            |one: &News| if let News::Granted(it, _) = one { Some(it.owner) } else { None };
        self.grant_order = actual.news.iter().filter_map(granted).collect();
        let reply = self.execute(actual).unwrap_or_else(Reply::Refused);
        self.grant_all();
        (reply, std::mem::take(&mut self.news))
    }

    fn execute(&mut self, actual: &Applied) -> Result<Reply, Refusal> {
        match &actual.command {
            Command::Open(terms) => {
                self.sessions += 1;
                self.enter(Owner::session(self.sessions), Birth(self.sessions), *terms);
                return Ok(Reply::Opened(Owner::session(self.sessions)));
            }
            Command::Enter { owner, birth, terms } => self.enter(*owner, *birth, *terms),
            Command::Acquire(it) => return self.request(it.ticket, |model| model.acquire(it)),
            Command::Release(it) => return self.request(it.ticket, |model| model.release(it)),
            Command::Cancel { ticket, why } => self.cancel(*ticket, why),
            Command::Pin(owner) => match self.live(*owner)? {
                ModelOwner { phase: Phase::Aborted(refusal), .. } => return Err(refusal.clone()),
                one if one.reply == Reply::Waiting => return Err(Refusal::Waits(one.ticket)),
                one => one.phase = Phase::Pinned,
            },
            Command::Leave(owner) => {
                if self.live(*owner).is_ok() {
                    self.refuse(*owner, Refusal::Cancelled);
                    self.owners.remove(owner);
                }
            }
            Command::Expire(owners) => owners.iter().for_each(|owner| self.expire(*owner)),
            Command::EndLockDelay(owner) => _ = self.owners.remove(owner),
            Command::BreakDeadlocks(_) => {
                for one in &actual.news {
                    if let News::Refused(_, Refusal::Deadlock(cycle)) = one {
                        self.break_cycle(cycle);
                    }
                }
            }
        }
        Ok(Reply::Done)
    }

    fn get(&mut self, owner: Owner) -> &mut ModelOwner {
        self.owners.get_mut(&owner).expect("a known owner")
    }

    pub(crate) fn live(&mut self, owner: Owner) -> Result<&mut ModelOwner, Refusal> {
        let one = self.owners.get_mut(&owner).filter(|one| one.phase != Phase::Expired);
        one.ok_or(Refusal::Unknown(owner))
    }

    fn enter(&mut self, owner: Owner, birth: Birth, terms: Terms) {
        self.owners.entry(owner).or_insert(ModelOwner {
            birth,
            terms,
            phase: Phase::Active,
            since: self.now,
            held: BTreeMap::new(),
            held_before: BTreeMap::new(),
            ticket: Ticket { owner, request: RequestNo(0) },
            reply: Reply::Refused(Refusal::Cancelled),
            wants: Vec::new(),
            arrival: 0,
            patience: Patience::Try,
            asked_at: self.now,
        });
    }

    fn request(
        &mut self,
        ticket: Ticket,
        execute: impl FnOnce(&mut Self) -> Result<Reply, Refusal>,
    ) -> Result<Reply, Refusal> {
        self.live(ticket.owner)?.since = self.now;
        match &self.owners[&ticket.owner] {
            ModelOwner { phase: Phase::Aborted(refusal), .. } => return Err(refusal.clone()),
            one if ticket < one.ticket => return Err(Refusal::Late(ticket)),
            one if ticket == one.ticket => return Ok(one.reply.clone()),
            _ => {}
        }
        self.cancel(ticket, &Why::Asked);
        self.grant_all();
        self.get(ticket.owner).ticket = ticket;
        let reply = execute(self).unwrap_or_else(Reply::Refused);
        self.get(ticket.owner).reply = reply.clone();
        // The outcome of the request itself is its reply, not news.
        self.news.retain(|one| !matches!(one, News::Refused(it, _) if *it == ticket));
        Ok(reply)
    }

    fn acquire(&mut self, acquire: &Acquire) -> Result<Reply, Refusal> {
        let me = acquire.ticket.owner;
        if self.get(me).phase == Phase::Shrinking {
            self.abort(me, Refusal::Shrinking(me));
        }
        if self.get(me).phase != Phase::Active {
            return Err(Refusal::Shrinking(me));
        }
        self.arrivals += 1;
        let (arrival, now) = (self.arrivals, self.now);
        let one = self.get(me);
        (one.arrival, one.asked_at, one.patience) = (arrival, now, acquire.patience);
        (one.reply, one.wants) = (Reply::Waiting, acquire.wants.clone());
        let (ahead, behind) = (self.edges(me), self.forbidden_edges_to(me));
        if acquire.patience == Patience::Try {
            let others = ahead.iter().map(|edge| (edge.name.clone(), edge.blocker));
            match others.chain(behind.iter().map(|it| (it.name.clone(), it.waiter.owner))).next() {
                Some((name, by)) if self.live(by).is_err() => return Err(Refusal::Quiet(name)),
                Some((name, by)) => return Err(Refusal::Taken { name, by }),
                None => {}
            }
        }
        // The edges for which the new request yields come first.
        let edges = if self.rule == Rule::WaitDie { [ahead, behind] } else { [behind, ahead] };
        for edge in edges.concat() {
            let (waiter, name) = (edge.waiter.owner, edge.name.clone());
            if self.is_allowed(&edge) || !self.edges(waiter).contains(&edge) {
                continue;
            }
            match self.rule {
                Rule::WaitDie => self.refuse(waiter, Refusal::Died { name, by: edge.blocker }),
                _ => self.abort(edge.blocker, Refusal::Wounded { name, by: waiter }),
            }
        }
        if self.is_grantable(me) {
            self.grant(me);
        }
        Ok(self.get(me).reply.clone())
    }

    fn release(&mut self, Release { ticket, name, token }: &Release) -> Result<Reply, Refusal> {
        let one = self.get(ticket.owner);
        let is_held = one.held.get(name).is_some_and(|it| token.is_none() || it.token == *token);
        if !is_held || one.phase == Phase::Pinned {
            return Err(Refusal::NotHeld(name.clone()));
        }
        one.held.remove(name);
        if one.terms.discipline == Discipline::TwoPhase {
            one.phase = Phase::Shrinking;
        }
        Ok(Reply::Done)
    }

    fn cancel(&mut self, ticket: Ticket, why: &Why) {
        let Ok(one) = self.live(ticket.owner) else { return };
        if *why == Why::TimedOut && ticket == one.ticket {
            self.refuse(ticket.owner, Refusal::TimedOut);
        } else if *why == Why::Asked && ticket >= one.ticket && one.phase != Phase::Pinned {
            self.refuse(ticket.owner, Refusal::Cancelled);
            let one = self.get(ticket.owner);
            if ticket == one.ticket {
                let Reply::Granted(_) = one.reply else { return };
                one.held = one.held_before.clone();
            }
            (one.ticket, one.reply) = (ticket, Reply::Refused(Refusal::Cancelled));
        }
    }

    fn expire(&mut self, owner: Owner) {
        if self.live(owner).is_ok() {
            self.refuse(owner, Refusal::Unknown(owner));
            self.news.push(News::Lost(owner, Refusal::Unknown(owner)));
            self.get(owner).since = self.now;
            self.get(owner).phase = Phase::Expired;
            if self.get(owner).held.is_empty() || self.get(owner).terms.delay.is_zero() {
                self.owners.remove(&owner);
            }
        }
    }

    fn break_cycle(&mut self, cycle: &[Link]) {
        for (link, next) in cycle.iter().zip(cycle.iter().cycle().skip(1)) {
            assert!(self.edges(link.waiter.owner).contains(link), "not an edge: {link}");
            assert_eq!(link.blocker, next.waiter.owner, "not a cycle: {cycle:?}");
        }
        let (_, victim) = cycle.iter().map(|link| self.age(link.blocker)).max().expect("a link");
        match self.get(victim).terms.discipline {
            Discipline::Free => self.refuse(victim, Refusal::Deadlock(cycle.to_vec())),
            Discipline::TwoPhase => self.abort(victim, Refusal::Deadlock(cycle.to_vec())),
        }
    }

    fn refuse(&mut self, owner: Owner, refusal: Refusal) {
        if self.get(owner).reply == Reply::Waiting {
            self.get(owner).reply = Reply::Refused(refusal.clone());
            self.news.push(News::Refused(self.owners[&owner].ticket, refusal));
        }
    }

    fn abort(&mut self, owner: Owner, refusal: Refusal) {
        self.refuse(owner, refusal.clone());
        self.news.push(News::Lost(owner, refusal.clone()));
        let one = self.get(owner);
        one.held.clear();
        if matches!(one.reply, Reply::Granted(_)) {
            one.reply = Reply::Refused(refusal.clone());
        }
        if one.terms.discipline == Discipline::TwoPhase {
            one.phase = Phase::Aborted(refusal);
        }
    }

    fn is_grantable(&self, owner: Owner) -> bool {
        self.owners[&owner].reply == Reply::Waiting && self.edges(owner).is_empty()
    }

    fn grant(&mut self, owner: Owner) -> Vec<Grant> {
        let one = self.owners.get_mut(&owner).expect("a known owner");
        one.held_before = one.held.clone();
        let needs: Vec<_> = one.needs().cloned().collect();
        for Want { name, mode } in needs {
            self.tokens += 1;
            one.held.insert(name.clone(), Grant { name, mode, token: Some(Token(self.tokens)) });
        }
        let grants: Vec<_> = one.wants.iter().map(|want| one.held[&want.name].clone()).collect();
        one.reply = Reply::Granted(grants.clone());
        grants
    }

    fn grant_all(&mut self) {
        loop {
            let mut candidates = self.grant_order.iter().chain(self.owners.keys());
            let Some(&owner) = candidates.find(|it| self.is_grantable(**it)) else { return };
            let grants = self.grant(owner);
            self.news.push(News::Granted(self.owners[&owner].ticket, grants));
        }
    }

    fn age(&self, owner: Owner) -> (Birth, Owner) {
        (self.owners[&owner].birth, owner)
    }

    /// Whether the policy allows this wait.
    pub(crate) fn is_allowed(&self, edge: &Link) -> bool {
        let is_older = self.age(edge.waiter.owner) < self.age(edge.blocker);
        let is_immune = matches!(self.owners[&edge.blocker].phase, Phase::Pinned | Phase::Expired);
        match self.rule {
            Rule::WoundWait => !is_older || is_immune,
            Rule::WaitDie => is_older,
            Rule::Detect => true,
        }
    }

    pub(crate) fn holders(&self, name: &Name) -> Vec<(Owner, Mode)> {
        self.owners.iter().filter_map(|(it, one)| Some((*it, one.held.get(name)?.mode))).collect()
    }

    pub(crate) fn queue(&self, name: &Name) -> Vec<(Owner, Mode)> {
        let mut queue = Vec::new();
        for (owner, one) in &self.owners {
            queue.extend(one.needs().filter(|it| it.name == *name).map(|it| (*owner, it.mode)));
        }
        queue.sort_by_key(|(owner, _)| {
            let (one, by_age) = (&self.owners[owner], self.rule != Rule::Detect);
            (!one.held.contains_key(name), by_age.then(|| self.age(*owner)), one.arrival)
        });
        queue
    }

    /// All that `owner` waits for.
    pub(crate) fn edges(&self, owner: Owner) -> Vec<Link> {
        let (mut edges, waiter) = (Vec::new(), self.owners[&owner].ticket);
        for Want { name, mode } in self.owners[&owner].needs() {
            let holders = self.holders(name).into_iter().map(|it| (it, true));
            let ahead = self.queue(name).into_iter().take_while(|(other, _)| *other != owner);
            for ((blocker, has), holds) in holders.chain(ahead.map(|it| (it, false))) {
                if blocker != owner && (*mode, has) != (Mode::S, Mode::S) {
                    let (name, wants) = (name.clone(), *mode);
                    edges.push(Link { waiter, name, wants, blocker, has, holds });
                }
            }
        }
        edges
    }

    fn forbidden_edges_to(&self, owner: Owner) -> Vec<Link> {
        let mut edges = Vec::new();
        for Want { name, .. } in self.owners[&owner].needs() {
            let all = self.queue(name).into_iter().flat_map(|(waiter, _)| self.edges(waiter));
            edges.extend(all.filter(|edge| edge.name == *name && edge.blocker == owner));
        }
        edges.retain(|edge| !self.is_allowed(edge));
        edges
    }
}
