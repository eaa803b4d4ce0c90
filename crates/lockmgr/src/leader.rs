//! What only the leader keeps: the timers, and the calls that wait for a lock.
//!
//! Leases work as in etcd: their deadlines are in the leader's memory, and only an expiry is logged.
//! Three rules ensure that an acknowledged renewal lasts for a whole lease.
//!
//! 1. A renewal is a linearizable read, so a deposed leader cannot acknowledge one.
//! 2. Once a lease's timer has fired, the leader acknowledges no renewal of it.
//! 3. A leader acknowledges none before it has logged [`Entry::NewEpoch`]. That restarts every lease
//!    and invalidates the expiries of earlier leaders, which Paxos may still decide later.

#![deny(clippy::disallowed_methods)]

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use paxosrsm::{Coded, Turn, Usher};
use protocol::{Caller, Time};

use crate::{
    Owner, Reply, Ticket,
    machine::{Applied, Locks, Response},
    message::{Answer, Entry, Query},
    table::{RETRY, Timers},
};

/// How long an answer to [`Query::AwaitOutcome`] is held back: less than a client waits for a replica.
const LONG_POLL: Duration = Duration::from_millis(500);
/// A longer gap between two steps means that the process was paused and may have unread renewals.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// The delay for work that belongs in the next step. A step must not leave a deadline that is due.
const NEXT_STEP: Duration = Duration::from_micros(1);

#[derive(Debug, Default)]
enum Role {
    #[default]
    Follower,
    /// Leads, and proposes a new epoch at this time unless one has begun.
    Starting(Time),
    /// Leads, with timers that have seen `applied` entries.
    Active { timers: Timers, applied: u64 },
}

/// The leader's part of the lock service. Its notices are entries that the server must submit.
#[derive(Debug, Default)]
pub struct Leader {
    now: Time,
    role: Role,
    /// At most one held call for each session, with its deadline.
    polls: BTreeMap<Owner, (Time, Ticket, Caller)>,
    poll_deadlines: BTreeSet<(Time, Owner)>,
    // The replica empties both queues in each step.
    turns: VecDeque<Turn>,
    proposals: VecDeque<Entry>,
}

impl Leader {
    /// The timers, if they have seen exactly `entries` entries. Otherwise they are discarded.
    fn timers(&mut self, entries: u64) -> Option<&mut Timers> {
        if matches!(self.role, Role::Active { applied, .. } if applied != entries) {
            self.start_epoch();
        }
        match &mut self.role {
            Role::Active { timers, .. } => Some(timers),
            _ => None,
        }
    }

    fn start_epoch(&mut self) {
        self.role = Role::Starting(self.now.plus(NEXT_STEP));
    }

    fn renew(&mut self, locks: &Locks, owner: Owner) -> bool {
        let now = self.now;
        self.timers(locks.applied).is_some_and(|timers| timers.renew(&locks.state, now, owner))
    }

    fn end_poll(&mut self, owner: Owner) {
        if let Some((deadline, ticket, caller)) = self.polls.remove(&owner) {
            self.poll_deadlines.remove(&(deadline, owner));
            self.turns.push_back(Turn::Show(caller, Query::Outcome(ticket).to_bytes()));
        }
    }
}

impl Usher<Locks> for Leader {
    fn clock(&mut self, now: Time, locks: &Locks) {
        let was_paused = now.since(self.now) > MAX_PAUSE;
        self.now = now;
        match self.timers(locks.applied) {
            Some(_) if was_paused => self.start_epoch(),
            Some(timers) => {
                let (epoch, commands) = (locks.epoch, timers.fire(&locks.state, now));
                if !commands.is_empty() {
                    self.proposals.push_back(Entry::Timeouts { epoch, commands });
                }
            }
            None => {}
        }
        if matches!(self.role, Role::Starting(at) if at <= now) {
            self.role = Role::Starting(now.plus(RETRY));
            self.proposals.push_back(Entry::NewEpoch(locks.state.rule()));
        }
        while let Some(&(_, owner)) = self.poll_deadlines.first().filter(|(at, _)| *at <= now) {
            self.end_poll(owner);
        }
    }

    fn deadline(&self) -> Option<Time> {
        let (step, timer) = match &self.role {
            Role::Follower => (None, None),
            Role::Starting(at) => (Some(*at), None),
            Role::Active { timers, .. } => (Some(self.now.plus(MAX_PAUSE / 4)), timers.deadline()),
        };
        let poll = self.poll_deadlines.first().map(|(at, _)| *at);
        let earliest = [step, timer, poll].into_iter().flatten().min()?;
        Some(earliest.max(self.now.plus(NEXT_STEP)))
    }

    fn begin(&mut self, _: &Locks) {
        self.start_epoch();
    }

    fn end(&mut self) -> Vec<Caller> {
        let old = std::mem::replace(self, Self { now: self.now, ..Self::default() });
        let polls = old.polls.into_values().map(|(.., caller)| caller);
        polls.chain(old.turns.into_iter().map(Turn::caller)).collect()
    }

    fn comes(&mut self, locks: &Locks, caller: Caller, entry: Bytes) -> Option<(Caller, Bytes)> {
        // Clients retry until the policy is fixed.
        if locks.epoch == 0 && matches!(Entry::decode(&entry), Some(Entry::Client(_))) {
            self.turns.push_back(Turn::SendAway(caller));
            return None;
        }
        Some((caller, entry))
    }

    fn ended(
        &mut self,
        locks: &Locks,
        caller: Caller,
        _: &Bytes,
        response: Response,
    ) -> Option<(Caller, Response)> {
        match (&mut self.role, &response.answer) {
            (Role::Starting(_) | Role::Active { .. }, Answer::Policy(_)) => {
                let timers = Timers::start(&locks.state, self.now);
                self.role = Role::Active { timers, applied: locks.applied };
            }
            (Role::Active { timers, applied }, _) => {
                *applied = applied.wrapping_add(1);
                for Applied { command, reply, news } in &response.applied {
                    timers.on_applied(&locks.state, self.now, command, reply, news);
                }
            }
            _ => {}
        }
        for one in response.applied.iter().flat_map(|applied| &applied.news) {
            self.end_poll(one.owner());
        }
        Some((caller, response))
    }

    fn asks(&mut self, locks: &Locks, caller: Caller, query: Bytes) -> Option<(Caller, Bytes)> {
        // A renewal also counts on arrival, so that a slow disk or peer does not cost a lease.
        if let Some(Query::Renew(owner)) = Query::decode(&query) {
            self.renew(locks, owner);
        }
        Some((caller, query))
    }

    fn answered(
        &mut self,
        locks: &Locks,
        caller: Caller,
        query: &Bytes,
        answer: Answer,
    ) -> Option<(Caller, Answer)> {
        match (Query::decode(query), &answer) {
            // The client retries: only the log can tell whether a proposed expiry takes effect.
            (Some(Query::Renew(owner)), Answer::Renewed { .. }) if !self.renew(locks, owner) => {
                self.turns.push_back(Turn::SendAway(caller));
                None
            }
            (Some(Query::AwaitOutcome(ticket)), Answer::Reply(Reply::Waiting)) => {
                self.end_poll(ticket.owner);
                let deadline = self.now.plus(LONG_POLL);
                self.poll_deadlines.insert((deadline, ticket.owner));
                self.polls.insert(ticket.owner, (deadline, ticket, caller));
                None
            }
            _ => Some((caller, answer)),
        }
    }

    fn has_turn(&self) -> bool {
        !self.turns.is_empty()
    }

    fn turn(&mut self) -> Option<Turn> {
        self.turns.pop_front()
    }

    fn notice(&mut self) -> Option<Bytes> {
        self.proposals.pop_front().map(|entry| entry.to_bytes())
    }
}
