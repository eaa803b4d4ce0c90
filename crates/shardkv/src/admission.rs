//! The leader's admission queue: whoever would be in the way of a prepared transaction waits here, and
//! not in everybody's log.
//!
//! ```text
//!   put a ────────────────┐ nobody keeps `a`: straight in
//!   T1: prepare a, b ─────┤ in, and keeps a and b ──────────── T1: settle ──▶ lets go ─┐
//!   put b ── waits ───────┼───────────────────────────────────────────────────────────▶│ in, right
//!   T2: prepare b ── waits┘ the oldest first                                           ▼ behind it
//! ```
//!
//! A request enters the queues of all its keys at once and goes in when it can have all of them, so
//! nothing waits in a circle within a group. Over several groups it might: an older transaction may
//! wait here for a younger one that waits for it elsewhere. So whoever is prepared and in somebody's
//! way for long is named in a [`Stuck`], for an [`IntentResolver`](crate::IntentResolver) to see to. The
//! younger transaction then gives way (wound-wait), so no cycle of waiting transactions lasts.
//!
//! All of this is the leader's memory. If it is lost, what was prepared is read off the state again, and
//! who meets it there is told no, not something wrong.

mod queue;
mod readers;

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use lockmgr::{Birth, Mode, Rule, Table, Ticket, Want};
use paxosrsm::{Coded, Turn, Usher, coded};
use protocol::{Caller, Time};
use serde::{Deserialize, Serialize};
use shardmaster::ShardId;

use queue::{owner, together, wants};

use crate::{Answer, Command, Group, Map, Question, Response, TxnId, votes::Vote};

/// How long a request waits before its caller is asked to come again: less than he waits for an answer.
pub const PATIENCE: Duration = Duration::from_millis(500);
/// How long a transaction may be in somebody's way before it is looked after.
pub const PUSH_AFTER: Duration = Duration::from_millis(10);
/// A transaction that has been prepared for so long was abandoned: most last a few milliseconds.
pub const GRACE: Duration = Duration::from_millis(300);
/// How long a client may be silent and still keep what it has taken for itself.
pub const LEASE: Duration = Duration::from_secs(3);
/// The longest pause between two notices about one transaction.
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// A prepare that has gone in and left no trace in the state for so long was refused, or lost.
const LOST: Duration = Duration::from_millis(100);
/// How often the leader looks for what was prepared without its knowledge: it came with a shard.
const SWEEP: Duration = Duration::from_millis(250);
/// Requests that are looked at to say who waits for whom, at most.
const MAX_SHOWN: usize = 64;
/// Questions that wait for a transaction to be settled, at most.
const MAX_READERS: usize = 16_384;
/// What waits outside has at most so many bytes.
const MAX_OUTSIDE: usize = 32 << 20;

/// Somebody should see to this transaction: it is prepared here and does not come to its end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stuck {
    /// Which.
    pub id: TxnId,
    /// Every shard of it, in order.
    pub participants: Vec<ShardId>,
    /// It was abandoned, or is in the way of an older one: where it is not prepared yet, it should
    /// never be.
    pub fence: bool,
}

coded!(Stuck);

/// What waits outside, and what it will do inside.
#[derive(Debug)]
enum Purpose {
    /// All at once: whoever comes next goes in right behind it.
    Pass,
    /// It keeps what it touches until it is settled.
    Prepare(Vec<ShardId>, Birth),
    /// A question whose asker keeps the keys for a while.
    Take,
}

#[derive(Debug)]
struct Outside {
    id: TxnId,
    caller: Caller,
    bytes: Bytes,
    wants: Vec<Want>,
    purpose: Purpose,
}

/// A waiting read.
#[derive(Debug)]
struct Reader {
    caller: Caller,
    question: Bytes,
    blocker: TxnId,
    deadline: Time,
    /// For how many decisions it has waited.
    decisions: u32,
}

/// A transaction that keeps something here.
#[derive(Debug)]
struct Prepared {
    participants: Vec<ShardId>,
    birth: Birth,
    since: Time,
    pause: Duration,
    look_at: Time,
}

/// See the module.
#[derive(Debug)]
pub struct Admission {
    now: Time,
    table: Table,
    numbers: u32,
    outside: Map<Ticket, Outside>,
    outside_bytes: usize,
    tickets: Map<TxnId, Ticket>,
    prepared: Map<TxnId, Prepared>,
    /// When to look at which of them.
    looks: BTreeSet<(Time, TxnId)>,
    /// Transactions whose end has gone in and is not decided yet, and until when that is believed: they
    /// keep nothing from whoever goes in behind it.
    leaving: Map<TxnId, Time>,
    /// While it leads.
    sweep_at: Option<Time>,
    /// Requests that have gone in and keep what their client had taken, until they are carried out.
    passing: BTreeSet<TxnId>,
    /// In the order of their deadlines.
    readers: VecDeque<Reader>,
    turns: VecDeque<Turn>,
    notices: VecDeque<Stuck>,
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            now: Time::ZERO,
            table: Table::volatile(Rule::WoundWait),
            numbers: 0,
            outside: Map::default(),
            outside_bytes: 0,
            tickets: Map::default(),
            prepared: Map::default(),
            looks: BTreeSet::new(),
            leaving: Map::default(),
            sweep_at: None,
            passing: BTreeSet::new(),
            readers: VecDeque::new(),
            turns: VecDeque::new(),
            notices: VecDeque::new(),
        }
    }
}

impl Usher<Group> for Admission {
    fn clock(&mut self, now: Time, group: &Group) {
        self.now = now;
        if self.sweep_at.is_some_and(|at| at <= now) {
            self.begin(group);
        }
        while let Some((at, id)) = self.looks.first().copied()
            && at <= now
        {
            self.looks.pop_first();
            self.look(group, (at, id));
        }
        if self.table.deadline().is_some_and(|at| at <= now) {
            self.tell(None);
        }
        self.expire_readers();
    }

    fn deadline(&self) -> Option<Time> {
        let look = self.looks.first().map(|(at, _)| *at);
        let reader = self.readers.front().map(|reader| reader.deadline);
        let looks = look.into_iter().chain(reader);
        looks.chain(self.table.deadline()).chain(self.sweep_at).min()
    }

    fn begin(&mut self, group: &Group) {
        let now = self.now;
        self.sweep_at = Some(now.plus(SWEEP));
        self.leaving.retain(|_, until| *until > now);
        let table = &self.table;
        self.passing.retain(|id| table.held_by(owner(*id)).next().is_some());
        for id in group.prepared() {
            self.adopt(group, id);
        }
    }

    fn end(&mut self) -> Vec<Caller> {
        let (now, numbers) = (self.now, self.numbers);
        let before = std::mem::replace(self, Self { now, numbers, ..Self::default() });
        let outside = before.outside.into_values().map(|it| it.caller);
        let readers = before.readers.into_iter().map(|reader| reader.caller);
        let turns = before.turns.into_iter().map(Turn::caller);
        outside.chain(readers).chain(turns).collect()
    }

    fn comes(&mut self, group: &Group, caller: Caller, command: Bytes) -> Option<(Caller, Bytes)> {
        let is_free = self.is_idle() && Command::is_exec(&command);
        if is_free || !Command::is_about_keys(&command) {
            return Some((caller, command));
        }
        match Command::decode(&command) {
            Some(Command::Exec { id, body, birth, .. }) if !group.remembers(id, &body) => {
                self.enter((id, birth), wants(&body), (caller, command, Purpose::Pass))
            }
            Some(Command::Prepare { id, body, participants, birth, .. })
                if !self.prepared.contains_key(&id) && !group.remembers(id, &body) =>
            {
                let purpose = Purpose::Prepare(participants, birth);
                self.enter((id, birth), wants(&body), (caller, command, purpose))
            }
            Some(Command::Settle(all)) => {
                for id in all.iter().map(|settle| settle.id).collect::<BTreeSet<_>>() {
                    let told = |shard| all.iter().any(|it| it.id == id && it.shard == shard);
                    if group.keeps_in(id).all(told) {
                        self.leaving.insert(id, self.now.plus(LOST));
                        self.release(id);
                    }
                }
                Some((caller, command))
            }
            Some(Command::Fence { id, .. }) if !self.prepared.contains_key(&id) => {
                self.release(id);
                Some((caller, command))
            }
            _ => Some((caller, command)),
        }
    }

    fn ended(
        &mut self,
        group: &Group,
        caller: Caller,
        command: &Bytes,
        response: Response,
    ) -> Option<(Caller, Response)> {
        match &response {
            Response::Blocked(other) => {
                self.adopt(group, *other);
                let stands = self.keeps_still(group, *other);
                return match self.comes(group, caller, command.clone()) {
                    // The table does not know of it, and the log would say the same once more.
                    Some((caller, _)) if stands => Some((caller, response)),
                    Some((caller, command)) => {
                        self.turns.push_back(Turn::Propose(caller, command));
                        None
                    }
                    None => None,
                };
            }
            Response::Votes(votes)
                if !votes.iter().any(|(_, vote)| matches!(vote, Vote::Yes(_))) =>
            {
                if let Some(Command::Prepare { id, .. }) = Command::decode(command) {
                    self.release(id);
                }
            }
            Response::Told(_) if !self.passing.is_empty() => {
                if let Some(Command::Exec { id, .. }) = Command::decode(command)
                    && self.passing.remove(&id)
                {
                    self.release(id);
                }
            }
            Response::Standing(_) => {
                if let Some(Command::Settle(all)) = Command::decode(command) {
                    all.iter().for_each(|settle| self.settled(group, settle.id));
                }
            }
            _ => {}
        }
        Some((caller, response))
    }

    fn asks(&mut self, _: &Group, caller: Caller, question: Bytes) -> Option<(Caller, Bytes)> {
        if !Question::is_for_keeps(&question) {
            return Some((caller, question));
        }
        match Question::decode(&question) {
            Some(Question::Take(id, birth, keys)) if !keys.is_empty() => {
                let wants = together(keys.iter().map(|key| (key, Mode::X)));
                self.enter((id, birth), wants, (caller, question, Purpose::Take))
            }
            Some(Question::Take(id, ..)) if !self.prepared.contains_key(&id) => {
                self.release(id);
                Some((caller, question))
            }
            _ => Some((caller, question)),
        }
    }

    fn answered(
        &mut self,
        group: &Group,
        caller: Caller,
        question: &Bytes,
        answer: Answer,
    ) -> Option<(Caller, Answer)> {
        match answer {
            Answer::Blocked(_)
                if self.readers.len() >= MAX_READERS
                    || self.outside_bytes + question.len() > MAX_OUTSIDE =>
            {
                self.send_away(caller);
                None
            }
            Answer::Blocked(blocker) => {
                self.adopt(group, blocker);
                self.outside_bytes += question.len();
                let (question, deadline) = (question.clone(), self.now.plus(PATIENCE));
                self.readers.push_back(Reader {
                    caller,
                    question,
                    blocker,
                    deadline,
                    decisions: 0,
                });
                None
            }
            Answer::Intents(mut all) => {
                let waits = self.who_waits();
                for pending in &mut all {
                    pending.waits =
                        waits.iter().filter(|it| it.0 == pending.id).map(|it| it.1).collect();
                }
                Some((caller, Answer::Intents(all)))
            }
            answer => Some((caller, answer)),
        }
    }

    fn has_turn(&self) -> bool {
        !self.turns.is_empty()
    }

    fn turn(&mut self) -> Option<Turn> {
        self.turns.pop_front()
    }

    fn notice(&mut self) -> Option<Bytes> {
        self.notices.pop_front().map(|notice| notice.to_bytes())
    }
}
