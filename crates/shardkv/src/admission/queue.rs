//! The queues themselves: what the table of locks is told, and who may go in then.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use lockmgr::{
    Acquire, Birth, Command as Lock, Discipline, Mode, Name, News, Owner, Patience, Refusal, Reply,
    RequestNo as Number, Terms, Ticket, Want, Why,
};
use paxosrsm::{ClientId, RequestNo, Turn};
use protocol::{Caller, Time};
use shardmaster::ShardId;

use super::{
    Admission, GRACE, LEASE, LOST, MAX_OUTSIDE, MAX_PAUSE, MAX_SHOWN, Outside, PATIENCE,
    PUSH_AFTER, Prepared, Purpose, Stuck,
};
use crate::{Body, Group, TxnId};

pub(super) fn owner(id: TxnId) -> Owner {
    Owner { client: id.client.0, number: id.seq.0 }
}

/// What a key is called in the table, which has no empty names.
fn name(key: &Bytes) -> Name {
    Name(if key.is_empty() { Bytes::from_static(b"\0") } else { key.clone() })
}

/// How a request wants its keys, each once.
pub(super) fn wants(body: &Body) -> Vec<Want> {
    together(body.accesses().map(|(key, writes)| (key, if writes { Mode::X } else { Mode::S })))
}

pub(super) fn together<'a>(all: impl Iterator<Item = (&'a Bytes, Mode)>) -> Vec<Want> {
    let mut wants = crate::Map::default();
    for (key, mode) in all {
        let wanted = wants.entry(name(key)).or_insert(mode);
        if mode == Mode::X {
            *wanted = mode;
        }
    }
    wants.into_iter().map(|(name, mode)| Want { name, mode }).collect()
}

impl Admission {
    /// Whether nobody can be in anybody's way.
    pub(super) fn is_idle(&self) -> bool {
        self.table.state().places() == 0
    }

    /// Tells the table something, after what time has brought; whoever may go in now gets his turn.
    pub(super) fn tell(&mut self, command: Option<Lock>) -> Reply {
        let mut news = Vec::new();
        self.table.advance(self.now, &mut news);
        let told = command.map(|command| self.table.apply(self.now, command, &mut news));
        let mut news = VecDeque::from(news);
        while let Some(one) = news.pop_front() {
            let mut more = Vec::new();
            match one {
                News::Granted(ticket, _) => {
                    if let Some(it) = self.leave_outside(ticket) {
                        let Outside { id, caller, bytes, purpose, .. } = it;
                        self.turns.push_back(match purpose {
                            Purpose::Take => Turn::Ask(caller, bytes),
                            _ => Turn::Propose(caller, bytes),
                        });
                        self.goes_in(id, purpose, &mut more);
                    }
                }
                News::Refused(ticket, _) => {
                    if let Some(it) = self.leave_outside(ticket) {
                        self.send_away(it.caller);
                        // Other transactions keep their earlier locks until their lease expires.
                        if matches!(it.purpose, Purpose::Pass) {
                            self.table.apply(self.now, Lock::Leave(owner(it.id)), &mut more);
                        }
                    }
                }
                // It may still commit, if nothing that it read has changed.
                News::Lost(..) => {}
            }
            news.extend(more);
        }
        told.unwrap_or(Reply::Done)
    }

    fn leave_outside(&mut self, ticket: Ticket) -> Option<Outside> {
        let it = self.outside.swap_remove(&ticket)?;
        self.tickets.swap_remove(&it.id);
        self.outside_bytes -= it.bytes.len();
        Some(it)
    }

    /// Somebody who has all his locks goes in.
    pub(super) fn goes_in(&mut self, id: TxnId, purpose: Purpose, news: &mut Vec<News>) {
        match purpose {
            // Whoever reads what it had taken should see what it does.
            Purpose::Pass if self.passing.contains(&id) => {}
            // Whoever waits behind it goes in behind it.
            Purpose::Pass => {
                self.table.apply(self.now, Lock::Leave(owner(id)), news);
            }
            Purpose::Prepare(participants, birth) => {
                self.table.apply(self.now, Lock::Pin(owner(id)), news);
                self.keeps(id, participants, birth);
            }
            Purpose::Take => {}
        }
    }

    pub(super) fn send_away(&mut self, caller: Caller) {
        self.turns.push_back(Turn::SendAway(caller));
    }

    pub(super) fn keeps(&mut self, id: TxnId, participants: Vec<ShardId>, birth: Birth) {
        let (since, pause) = (self.now, PUSH_AFTER);
        let look_at = since.plus(pause);
        self.looks.insert((look_at, id));
        let now = Prepared { participants, birth, since, pause, look_at };
        if let Some(before) = self.prepared.insert(id, now)
            && before.look_at != look_at
        {
            self.looks.remove(&(before.look_at, id));
        }
    }

    pub(super) fn acquire(&mut self, id: TxnId, birth: Birth, wants: Vec<Want>) -> (Ticket, Reply) {
        self.numbers = self.numbers.wrapping_add(1).max(1);
        let ticket = Ticket { owner: owner(id), request: Number(u64::from(self.numbers)) };
        let (discipline, lease) = (Discipline::TwoPhase, Some(LEASE));
        let terms = Terms { discipline, lease, delay: Duration::ZERO };
        self.tell(Some(Lock::Enter { owner: owner(id), birth, terms }));
        let patience = Patience::For(PATIENCE);
        let acquire = Acquire { ticket, wants, patience };
        (ticket, self.tell(Some(Lock::Acquire(acquire))))
    }

    /// Lets a request in if everything that it touches is free for it; otherwise it waits.
    pub(super) fn enter(
        &mut self,
        (id, birth): (TxnId, Birth),
        wants: Vec<Want>,
        (caller, bytes, purpose): (Caller, Bytes, Purpose),
    ) -> Option<(Caller, Bytes)> {
        if self.prepared.contains_key(&id) {
            return Some((caller, bytes));
        }
        if let Some(ticket) = self.tickets.get(&id).copied()
            && let Some(it) = self.outside.get_mut(&ticket)
        {
            if std::mem::discriminant(&it.purpose) != std::mem::discriminant(&purpose) {
                // Its client has given that up, and wants something else under the same number.
                self.tell(Some(Lock::Cancel { ticket, why: Why::TimedOut }));
            } else if it.wants != wants {
                // Another part of the same transaction, from before its shards came together here.
                return Some((caller, bytes));
            } else {
                // It comes again because nobody answered: whoever asked first has gone.
                let before = std::mem::replace(&mut it.caller, caller);
                self.send_away(before);
                return None;
            }
        }
        if matches!(purpose, Purpose::Pass) && self.table.held_by(owner(id)).next().is_some() {
            self.passing.insert(id);
        }
        let (mut ticket, mut reply) = self.acquire(id, birth, wants.clone());
        if let Reply::Refused(Refusal::Wounded { .. } | Refusal::Shrinking(_)) = reply {
            // It had taken something, and an older one took that away. It begins anew.
            self.tell(Some(Lock::Leave(owner(id))));
            (ticket, reply) = self.acquire(id, birth, wants.clone());
        }
        match reply {
            Reply::Waiting if self.outside_bytes + bytes.len() > MAX_OUTSIDE => {
                self.tell(Some(Lock::Leave(owner(id))));
                self.send_away(caller);
                None
            }
            Reply::Waiting => {
                self.outside_bytes += bytes.len();
                self.tickets.insert(id, ticket);
                self.outside.insert(ticket, Outside { id, caller, bytes, wants, purpose });
                None
            }
            Reply::Granted(_) => {
                match purpose {
                    Purpose::Pass if !self.passing.contains(&id) => {
                        self.tell(Some(Lock::Leave(owner(id))));
                    }
                    purpose => self.goes_in(id, purpose, &mut Vec::new()),
                }
                Some((caller, bytes))
            }
            // The table is full, or makes nothing of it: then the log decides alone.
            _ => {
                self.tell(Some(Lock::Leave(owner(id))));
                Some((caller, bytes))
            }
        }
    }

    /// A transaction was prepared before this replica led, or without its knowledge.
    pub(super) fn adopt(&mut self, group: &Group, id: TxnId) {
        if self.prepared.contains_key(&id) || self.is_leaving(id) {
            return;
        }
        let intents: Vec<_> = group.intents(id).collect();
        let Some(first) = intents.first() else { return };
        let (participants, birth) = (first.participants.clone(), first.birth);
        let writes = intents.iter().flat_map(|it| &it.writes).map(|(key, _)| (key, Mode::X));
        let reads = intents.iter().flat_map(|it| &it.reads).map(|key| (key, Mode::S));
        let wants = together(writes.chain(reads));
        if let (_, Reply::Granted(_)) = self.acquire(id, birth, wants) {
            self.tell(Some(Lock::Pin(owner(id))));
        } else {
            // Somebody else is taken to have it. The log will tell.
            self.tell(Some(Lock::Leave(owner(id))));
        }
        self.keeps(id, participants, birth);
    }

    fn is_leaving(&self, id: TxnId) -> bool {
        self.leaving.get(&id).is_some_and(|until| *until > self.now)
    }

    /// Whether a transaction is prepared here, and nothing that has gone in will end that.
    pub(super) fn keeps_still(&self, group: &Group, id: TxnId) -> bool {
        !self.is_leaving(id) && group.intents(id).next().is_some()
    }

    /// Pairs of a lock holder and a request that waits for it. A read appears as [`TxnId::NONE`].
    pub(super) fn who_waits(&self) -> Vec<(TxnId, TxnId)> {
        let state = self.table.state();
        let mut waits = Vec::new();
        for (ticket, it) in self.outside.iter().take(MAX_SHOWN) {
            for edge in state.edges_of(*ticket).iter().filter(|edge| edge.holds) {
                let (client, seq) = (ClientId(edge.blocker.client), RequestNo(edge.blocker.number));
                waits.push((TxnId { client, seq }, it.id));
            }
        }
        waits.extend(self.readers.iter().take(MAX_SHOWN).map(|it| (it.blocker, TxnId::NONE)));
        waits
    }

    /// A transaction keeps nothing here any more, or will not as soon as what went in is decided.
    pub(super) fn release(&mut self, id: TxnId) {
        self.prepared.swap_remove(&id);
        self.tell(Some(Lock::Leave(owner(id))));
    }

    /// What a transaction was told is carried out here, in some or in all shards.
    pub(super) fn settled(&mut self, group: &Group, id: TxnId) {
        self.leaving.swap_remove(&id);
        if self.prepared.contains_key(&id) && group.intents(id).next().is_none() {
            self.release(id);
        }
        self.wake_readers(group, id);
    }

    pub(super) fn look(&mut self, group: &Group, (at, id): (Time, TxnId)) {
        let Some(it) = self.prepared.get_mut(&id).filter(|it| it.look_at == at) else { return };
        let age = self.now.since(it.since);
        if group.intents(id).next().is_none() && age >= LOST {
            self.release(id);
            return self.wake_readers(group, id);
        }
        let waits = self.table.state().next_behind(owner(id));
        let is_read = self.readers.iter().any(|reader| reader.blocker == id);
        let fence = age >= GRACE || waits.is_some_and(|party| party.birth < it.birth);
        if fence || waits.is_some() || is_read {
            let participants = it.participants.clone();
            self.notices.push_back(Stuck { id, participants, fence });
            it.pause = (it.pause * 2).min(MAX_PAUSE);
        }
        it.look_at = self.now.plus(it.pause);
        self.looks.insert((it.look_at, id));
    }
}
