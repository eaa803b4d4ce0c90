//! The bench on which an agreement is tried: replicas of a tape, their disks in memory, and a
//! clock that jumps to whatever is due next.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use protocol::{CallId, Core, Desk, Lsn, NodeId, Time, Word};

use super::Tape;
use crate::{
    Agreement, Coded, Config, Index, Refused, Replica, Restored,
    message::{Output, Reply, Request},
};

/// Bytes in a piece of a snapshot: few, so that a transfer takes several.
const PIECE: usize = 100;

type Records<A> = Vec<(Lsn, <A as Core>::Record)>;
type Recover<'a, A> = &'a dyn Fn(NodeId, u64, Index, Records<A>) -> Result<A, String>;

pub(super) struct Bench<'a, A: Agreement> {
    recover: Recover<'a, A>,
    pub(super) ids: Vec<NodeId>,
    desks: BTreeMap<NodeId, Desk<Replica<A, Tape>>>,
    /// The durable records of each member.
    pub(super) logs: BTreeMap<NodeId, Records<A>>,
    pub(super) snapshots: BTreeMap<NodeId, BTreeMap<Index, Bytes>>,
    now: Time,
    tickets: u64,
    /// The calls between members that are not answered yet, by ticket.
    calls: BTreeMap<u64, (NodeId, CallId)>,
    pub(super) answers: BTreeMap<u64, Reply<A::Reply>>,
    /// Nothing becomes durable while this is set.
    pub(super) disks_hold: bool,
    /// Snapshots are written, but not reported as durable.
    pub(super) reports_lost: bool,
    /// Calls from and to this member fail.
    pub(super) cut_off: Option<NodeId>,
}

impl<'a, A: Agreement> Bench<'a, A> {
    pub(super) fn new(ids: &[NodeId], recover: Recover<'a, A>) -> Self {
        let mut bench = Self {
            recover,
            ids: ids.to_vec(),
            desks: BTreeMap::new(),
            logs: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            now: Time::ZERO,
            tickets: 0,
            calls: BTreeMap::new(),
            answers: BTreeMap::new(),
            disks_hold: false,
            reports_lost: false,
            cut_off: None,
        };
        bench.restart_all(u64::MAX);
        bench
    }

    /// Crashes a member and recovers it from what is durable.
    pub(super) fn restart(&mut self, me: NodeId, snapshot_bytes: u64) -> Result<(), String> {
        let restored = match self.snapshots.entry(me).or_default().last_key_value() {
            Some((_, image)) => Restored::open(image).expect("a durable snapshot"),
            None => Restored::fresh(Tape::default()),
        };
        let past = self.logs.entry(me).or_default().clone();
        let saved = past.last().map_or(Lsn(0), |(lsn, _)| *lsn);
        let seed = u64::from(me.0) << 32 | self.tickets;
        let agreement = (self.recover)(me, seed, restored.applied, past)?;
        let replica = Replica::new(Config { me, snapshot_bytes }, agreement, restored);
        let mut desk = Desk::new(me, replica, saved);
        desk.wake(self.now);
        self.desks.insert(me, desk);
        self.calls.retain(|_, (caller, _)| *caller != me);
        Ok(())
    }

    pub(super) fn restart_all(&mut self, snapshot_bytes: u64) {
        for id in self.ids.clone() {
            self.restart(id, snapshot_bytes).expect("recovery from an intact disk");
        }
    }

    fn desk(&mut self, id: NodeId) -> &mut Desk<Replica<A, Tape>> {
        self.desks.get_mut(&id).expect("a member")
    }

    pub(super) fn replica(&self, id: NodeId) -> &Replica<A, Tape> {
        self.desks[&id].core()
    }

    pub(super) fn tape(&self, id: NodeId) -> &[Bytes] {
        &self.replica(id).machine().0
    }

    pub(super) fn newest_snapshot(&self, id: NodeId) -> Option<Index> {
        self.snapshots[&id].keys().next_back().copied()
    }

    fn deliver(&mut self, from: Option<NodeId>, to: NodeId, request: Request<A::Request>) -> u64 {
        self.tickets += 1;
        let (ticket, now) = (self.tickets, self.now);
        self.desk(to).request(now, ticket, from, request);
        ticket
    }

    pub(super) fn submit(&mut self, id: NodeId, text: Bytes) -> u64 {
        self.deliver(None, id, Request::command(text))
    }

    /// Runs until the request with this ticket is answered.
    pub(super) fn answer(&mut self, ticket: u64) -> Reply<A::Reply> {
        self.until("an answer", |bench| bench.answers.contains_key(&ticket));
        self.answers[&ticket].clone()
    }

    /// Asks these members in turn until one does it. Returns the length of the tape at that time.
    pub(super) fn insist(&mut self, members: &[NodeId], request: &Request<A::Request>) -> u64 {
        for id in members.iter().cycle().take(1000) {
            let ticket = self.deliver(None, *id, request.clone());
            match self.answer(ticket) {
                Reply::Done(done) => return u64::decode(&done.bytes).expect("a length"),
                Reply::Refused(Refused::NotLeading(_) | Refused::Busy) => self.pass(50),
                other => panic!("unexpected without faults: {other:?}"),
            }
        }
        panic!("no leader was elected")
    }

    pub(super) fn pass(&mut self, turns: u32) {
        (0..turns).for_each(|_| self.turn());
    }

    pub(super) fn until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        for _ in 0..100_000 {
            if done(self) {
                return;
            }
            self.turn();
        }
        panic!("it never happened: {what}")
    }

    /// Syncs the logs and delivers all messages. Without any, the clock jumps to the next deadline.
    fn turn(&mut self) {
        self.now = self.now.plus(Duration::from_micros(50));
        let mut words = Vec::new();
        for (id, desk) in &mut self.desks {
            if desk.deadline().is_some_and(|at| at <= self.now) {
                desk.wake(self.now);
            }
            while !self.disks_hold && desk.durable_up_to() < desk.saved() {
                let numbers = (desk.durable_up_to().0 + 1..).map(Lsn);
                self.logs.entry(*id).or_default().extend(numbers.zip(desk.records()));
                desk.durable(self.now, desk.saved());
            }
            words.extend(std::iter::from_fn(|| Some((*id, desk.next_word()?))));
        }
        if words.is_empty() {
            let due = self.desks.values().filter_map(Desk::deadline).min();
            self.now = due.map_or(self.now, |due| due.max(self.now));
        }
        words.into_iter().for_each(|(id, word)| self.carry(id, word));
    }

    fn carry(&mut self, id: NodeId, word: Word<Replica<A, Tape>>) {
        let (now, snapshots) = (self.now, self.snapshots.entry(id).or_default());
        match word {
            Word::Send { to, call, .. } if [Some(id), Some(to)].contains(&self.cut_off) => {
                self.desk(id).failed(now, to, call);
            }
            Word::Send { to, call, request } => {
                let ticket = self.deliver(Some(id), to, request);
                self.calls.insert(ticket, (id, call));
            }
            Word::Answer { ticket, reply } => match self.calls.remove(&ticket) {
                Some((caller, call)) => self.desk(caller).reply(now, id, call, reply),
                None => drop(self.answers.insert(ticket, reply)),
            },
            Word::Forget(keep) => self.logs.entry(id).or_default().retain(|(lsn, _)| *lsn >= keep),
            Word::Output(Output::Save { upto, image }) => {
                snapshots.insert(upto, Bytes::from(image.write()));
                if snapshots.len() > 2 {
                    snapshots.pop_first();
                }
                if !self.reports_lost {
                    self.deliver(None, id, Request::Saved { upto, written: true });
                }
            }
            Word::Output(Output::Load { ticket, chunk }) => {
                let piece = snapshots.get(&chunk.upto).map(|image| {
                    let rest = image.iter().skip(chunk.offset as usize);
                    (image.len() as u64, rest.take(PIECE).copied().collect())
                });
                self.deliver(None, id, Request::Loaded { ticket, piece });
            }
            Word::Output(_) => {}
        }
    }
}
