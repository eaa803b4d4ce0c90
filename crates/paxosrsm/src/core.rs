//! The replica: an agreement feeding a machine.

#![deny(clippy::disallowed_methods)]

mod application;
mod outside;
mod questions;
mod snapshots;

use std::collections::BTreeMap;

use bytes::Bytes;
use paxos::Value;
use protocol::{CallId, Caller, Core, Effects, Event, NodeId, Time, Wrap, planted};

use crate::{
    agreement::{Agreement, Index, Refused},
    machine::{StateMachine, fingerprint},
    message::{Ask, Digest, Done, NodeStatus, Output, ReplicaStatus, Reply, Request},
};
use application::Outcome;
pub(crate) use application::{Application, Typed};
use questions::Questions;
use snapshots::Snapshots;

/// Requests handed to the leader that wait for its answer, at most, and their bytes.
const MAX_FORWARDED: usize = 4096;
const MAX_FORWARDED_BYTES: usize = 64 << 20;

/// The knobs of a replica.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node.
    pub me: NodeId,
    /// A snapshot is taken when this many bytes of commands were applied since the last one, or
    /// as many as the last one was large, whichever is more. Default 64 MiB.
    pub snapshot_bytes: u64,
}

impl Config {
    /// The defaults for one node.
    #[must_use]
    pub fn new(me: NodeId) -> Self {
        Self { me, snapshot_bytes: 64 << 20 }
    }
}

/// One replica of a machine.
pub type Replica<A, M> = ReplicaCore<A, Typed<M>>;

/// A [`Replica`], or the same with the type of its state machine erased, as servers run it.
#[derive(Debug)]
pub struct ReplicaCore<A, S: ?Sized> {
    config: Config,
    agreement: A,
    machine: Box<S>,
    /// Everything below was applied.
    applied: Index,
    chain: u64,
    commands: u64,
    snapshots: Snapshots,
    /// Requests of ours that a leader has.
    forwarded: BTreeMap<CallId, Forwarded>,
    forwarded_bytes: usize,
    /// Queries that may be answered, more than one step may hold.
    questions: Questions,
    /// Whether it led at the end of the last step.
    led: bool,
    /// When those go in whose turn has come.
    turns_at: Option<Time>,
}

/// A request that a leader has.
#[derive(Debug)]
struct Forwarded {
    /// Whom to tell.
    caller: Caller,
    /// Whether it may have changed something.
    changes: bool,
    bytes: usize,
}

/// What a snapshot restored: the machine and where it stood.
#[derive(Debug)]
pub struct Restored<M> {
    /// The machine.
    pub machine: M,
    /// Everything below was applied.
    pub applied: Index,
    /// The fingerprint of everything applied.
    pub chain: u64,
    /// The size of the snapshot, in bytes.
    pub size: u64,
}

impl<M> Restored<M> {
    /// A machine that nothing was applied to.
    pub fn fresh(machine: M) -> Self {
        Self { machine, applied: Index(0), chain: 0, size: 0 }
    }

    pub(crate) fn map<T>(self, wrap: impl FnOnce(M) -> T) -> Restored<T> {
        let Self { machine, applied, chain, size } = self;
        Restored { machine: wrap(machine), applied, chain, size }
    }
}

impl<A: Agreement, M: StateMachine> Replica<A, M> {
    /// A replica that goes on from what was restored, over an agreement that was recovered with
    /// the same index.
    pub fn new(config: Config, agreement: A, restored: Restored<M>) -> Self {
        Self::with_application(config, agreement, restored.map(Typed::boxed))
    }

    /// The machine inside.
    #[must_use]
    pub fn machine(&self) -> &M {
        &self.machine.machine
    }
}

impl<A: Agreement, S: Application + ?Sized> ReplicaCore<A, S> {
    pub(crate) fn with_application(
        config: Config,
        agreement: A,
        restored: Restored<Box<S>>,
    ) -> Self {
        let Restored { machine, applied, chain, size } = restored;
        Self {
            config,
            agreement,
            machine,
            applied,
            chain,
            commands: 0,
            snapshots: Snapshots::new(applied, size),
            forwarded: BTreeMap::new(),
            forwarded_bytes: 0,
            questions: Questions::default(),
            led: false,
            turns_at: None,
        }
    }

    /// The agreement below.
    #[must_use]
    pub fn agreement(&self) -> &A {
        &self.agreement
    }

    /// Everything below was applied.
    #[must_use]
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// A fingerprint of everything applied, in order.
    #[must_use]
    pub fn chain(&self) -> u64 {
        self.chain
    }

    fn status(&self) -> ReplicaStatus {
        ReplicaStatus {
            me: self.config.me,
            agreement: self.agreement.status(),
            applied: self.applied,
            chain: self.chain,
            snapshot: self.snapshots.durable(),
            commands: self.commands,
        }
    }

    /// Runs the agreement's step, then acts on what it announced.
    fn inner(&mut self, now: Time, event: Event<A>, fx: &mut Effects<Self>) {
        let wrap = Wrap {
            request: Request::Engine,
            reply: worded::<A>,
            record: |record| record,
            output: |_| unreachable!("an agreement's announcements are free"),
        };
        let happened = fx.nest(wrap, |fx| self.agreement.step(now, event, fx));
        for output in happened {
            match output {
                paxos::Output::Decided { slot, value, callers } => {
                    self.apply(slot, value, callers, fx)
                }
                paxos::Output::Readable { caller, query } => self.ask(now, caller, query, fx),
                paxos::Output::NeedSnapshot { from, upto } => self.need_snapshot(from, upto, fx),
                paxos::Output::Role { .. } | paxos::Output::Ignored(_) => {}
            }
        }
    }

    fn wish(&mut self, now: Time, caller: Caller, wish: paxos::Request, fx: &mut Effects<Self>) {
        let request = wish.into();
        self.inner(now, Event::Request { caller, request }, fx);
    }

    /// Applies what was decided, in order, and answers those who asked here.
    fn apply(
        &mut self,
        index: Index,
        value: Value,
        callers: Vec<Option<Caller>>,
        fx: &mut Effects<Self>,
    ) {
        assert!(
            index == self.applied || planted::is("settles-across-a-gap"),
            "{index:?} was decided, but {:?} is next: the agreement left a gap",
            self.applied
        );
        self.applied = Index(index.0 + 1);
        let batch = match value {
            Value::Noop => Bytes::new(),
            Value::Data(batch) => batch,
        };
        let commands = paxos::batch::unpack(&batch).unwrap_or_default();
        self.chain = fingerprint(self.chain, &batch);
        self.commands += commands.len() as u64;
        let mut callers = callers.into_iter();
        for command in commands {
            if let Some(outcome) = self.machine.apply(callers.next().flatten(), &command) {
                Self::answer(outcome, fx);
            }
        }
        fx.output_free(Output::Applied { index, chain: self.chain });
        self.applied_bytes(batch.len() as u64, fx);
    }

    /// Handles a command or query. A follower forwards it to the leader, unless it comes from a
    /// peer and so was forwarded already.
    fn submit(&mut self, now: Time, caller: Caller, ask: Ask, fx: &mut Effects<Self>) {
        if ask.changes
            && let Some(response) = self.machine.cached_response(&ask.bytes)
        {
            return fx.answer_free(caller, Done::here(response));
        }
        if !ask.changes && planted::is("deposed-leader-reads") {
            return self.show(caller, &ask.bytes, fx);
        }
        let wish = if ask.changes { paxos::Request::Propose } else { paxos::Request::Ask };
        let admitted = match self.agreement.leader() {
            Some(leader) if leader == self.config.me => self.machine.admit(caller, ask),
            Some(leader) if caller.peer().is_none() => {
                return self.forward(leader, caller, ask, fx);
            }
            _ => Some((caller, ask.bytes)),
        };
        if let Some((caller, bytes)) = admitted {
            self.wish(now, caller, wish(bytes), fx);
        }
    }

    fn answer((caller, result): Outcome, fx: &mut Effects<Self>) {
        match result {
            Some(bytes) => fx.answer_free(caller, Done::here(bytes)),
            None => fx.answer_free(caller, Refused::Malformed),
        }
    }

    fn forward(&mut self, leader: NodeId, caller: Caller, ask: Ask, fx: &mut Effects<Self>) {
        let (changes, bytes) = (ask.changes, ask.bytes.len());
        let full = self.forwarded.len() >= MAX_FORWARDED
            || self.forwarded_bytes + bytes > MAX_FORWARDED_BYTES;
        if full {
            return fx.answer_free(caller, Refused::Busy);
        }
        self.forwarded_bytes += bytes;
        self.forwarded.insert(fx.send_free(leader, ask), Forwarded { caller, changes, bytes });
    }

    fn back(&mut self, call: CallId) -> Option<Forwarded> {
        let forwarded = self.forwarded.remove(&call)?;
        self.forwarded_bytes -= forwarded.bytes;
        Some(forwarded)
    }

    fn request(
        &mut self,
        now: Time,
        caller: Caller,
        request: Request<A::Request>,
        fx: &mut Effects<Self>,
    ) {
        match request {
            Request::Engine(request) => self.inner(now, Event::Request { caller, request }, fx),
            Request::Ask(ask) => self.submit(now, caller, ask, fx),
            Request::Chunk(chunk) => self.load(caller, chunk, fx),
            Request::Loaded { ticket, piece } => self.loaded(ticket, piece, fx),
            Request::Saved { upto, written } => self.saved(now, caller, upto, written, fx),
            Request::Snapshot { covering } => self.want_snapshot(caller, covering, fx),
            Request::Inspect => {
                let status = NodeStatus { replica: self.status(), ..NodeStatus::default() };
                fx.answer_free(caller, Box::new(status));
            }
            Request::Digest => {
                let state = fingerprint(0, &self.machine.freeze().write());
                fx.answer_free(caller, Digest { applied: self.applied, state });
            }
        }
    }

    fn reply(
        &mut self,
        now: Time,
        heard: protocol::Heard<Reply<A::Reply>>,
        fx: &mut Effects<Self>,
    ) {
        if let Some(Forwarded { caller, .. }) = self.back(heard.call()) {
            let (leader, reply) = heard.take();
            return match reply {
                Reply::Done(Done { bytes, .. }) => {
                    fx.answer_free(caller, Done { bytes, leader: Some(leader.from()) });
                }
                Reply::Refused(refused) => fx.answer_free(caller, refused),
                _ => fx.answer_free(caller, Refused::Unknown),
            };
        }
        match heard.take() {
            (from, Reply::Engine(reply)) => self.inner(now, Event::Reply(from.map(|()| reply)), fx),
            (from, Reply::Piece(piece)) => self.piece(from.from(), from.call(), piece, fx),
            // An answer to a request whose asker has been told something already.
            _ => {}
        }
    }
}

/// An agreement's reply, in the words of a replica: a refusal of a wish is a client's business.
fn worded<A: Agreement>(reply: A::Reply) -> Reply<A::Reply> {
    A::refused(&reply).map_or(Reply::Engine(reply), Reply::Refused)
}

impl<A: Agreement, S: Application + ?Sized> Core for ReplicaCore<A, S> {
    type Request = Request<A::Request>;
    type Reply = Reply<A::Reply>;
    type Record = A::Record;
    type Output = Output;

    fn step(&mut self, now: Time, event: Event<Self>, fx: &mut Effects<Self>) {
        self.questions.begin_step();
        self.machine.clock(now);
        match event {
            Event::Request { caller, request } => self.request(now, caller, request, fx),
            Event::Reply(heard) => self.reply(now, heard, fx),
            Event::Failed { to, call } => {
                if let Some(Forwarded { caller, changes, .. }) = self.back(call) {
                    let lost = if changes { Refused::Unknown } else { Refused::NotLeading(None) };
                    fx.answer_free(caller, lost);
                } else if !self.snapshot_failed(call) {
                    self.inner(now, Event::Failed { to, call }, fx);
                }
            }
            Event::DiskHealthy(healthy) => self.inner(now, Event::DiskHealthy(healthy), fx),
            Event::Wake => {
                self.turns(now, fx);
                self.inner(now, Event::Wake, fx);
                self.answer_due(now, fx);
                return self.turns_later(now, fx);
            }
        }
        self.turns(now, fx);
    }

    fn deadline(&self) -> Option<Time> {
        let others = self.questions.due().into_iter().chain(self.machine.deadline());
        let others = others.chain(self.turns_at);
        self.agreement.deadline().into_iter().chain(others).min()
    }
}
