//! A wrapper between a replica and the core under test, which shows each call to the observer.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use paxosrsm::{
    ConsensusEngine,
    consensus::{Consensus, Membership, Output, Role, Slot, Status},
    server::RecoveredRecords,
};
use protocol::{Core, Effects, Input, MessageMap, NodeId, Responder, Time};
use serde::{Deserialize, Serialize};

use crate::{
    contract::{Contract, name, names},
    journal::{EffectKind, Event, Kind, shortened},
    observer::{Call, observe},
    rules::{self, CallNumber, Failure},
};

/// A message with the call that has sent it, so that a report can follow a message back.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Sent<M> {
    message: M,
    call: CallNumber,
}

impl<M: fmt::Debug> Sent<M> {
    fn new(kind: EffectKind, verb: &str, message: M) -> Self {
        observe(|observer| {
            observer.effect(kind, format_args!("{verb} {message:?}"));
            Self { message, call: observer.contract.call }
        })
    }
}

impl<M: fmt::Debug> fmt::Debug for Sent<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.message.fmt(f)
    }
}

/// The engine of a [`Watched`] core.
pub(crate) struct WatchedEngine<E> {
    pub(crate) engine: E,
    pub(crate) node: NodeId,
}

impl<E: ConsensusEngine> WatchedEngine<E> {
    /// Returns whether the core accepts `records` without a snapshot. The core is not used.
    pub(crate) fn starts_without_snapshot(&self, records: RecoveredRecords<Self>) -> bool {
        let watch = Watch { node: self.node, is_twin: false };
        let text =
            format_args!("tries to start from {} records, without a snapshot", records.len());
        watch.begin("`recover`", Kind::Start, None, text);
        let seed = 0;
        let is_ok = self.engine.recover(seed, Slot(0), records).is_ok();
        observe(|observer| observer.running.set(None));
        is_ok
    }
}

impl<E: ConsensusEngine> ConsensusEngine for WatchedEngine<E> {
    type Consensus = Watched<E::Consensus>;

    fn recover(
        &self,
        seed: u64,
        applied: Slot,
        records: RecoveredRecords<Self>,
    ) -> Result<Self::Consensus, String> {
        let watch = Watch { node: self.node, is_twin: observe(|observer| observer.is_twin) };
        let count = records.len();
        let text = format_args!("starts from {count} records, and a snapshot of {applied} entries");
        watch.begin("`recover`", Kind::Start, None, text);
        watch.tell(|contract| contract.on_start(self.node, applied));

        let core = self.engine.recover(seed, applied, records).unwrap_or_else(|error| {
            watch.fail(rules::RECOVERY, format!("{} cannot start: {error}", self.node))
        });
        let watched = Watched { core, watch, has_started: false };
        watched.end(Vec::new());
        Ok(watched)
    }
}

/// The part of [`Watched`] that does not depend on the type of the core.
#[derive(Clone, Copy)]
struct Watch {
    node: NodeId,
    is_twin: bool,
}

impl Watch {
    /// Notes that the core is about to be called.
    fn begin(
        self,
        method: &'static str,
        kind: Kind,
        cause: Option<CallNumber>,
        text: fmt::Arguments<'_>,
    ) {
        self.enter(method);
        observe(|observer| {
            observer.is_twin = self.is_twin;
            if self.is_twin {
                return;
            }

            observer.contract.call += 1;
            if let Some(journal) = &mut observer.journal {
                let node = Some(self.node);
                let call = observer.contract.call;
                let text = shortened(text);
                journal.add(Event { node, call, kind, text, cause, ..Event::default() });
            }
        });
    }

    /// Notes which method runs, in case it panics or never returns.
    fn enter(self, method: &'static str) {
        observe(|observer| {
            observer.running.set(Some(Call { node: self.node, method, after: observer.now }));
        });
    }

    fn tell(self, update: impl FnOnce(&mut Contract)) {
        if !self.is_twin {
            observe(|observer| update(&mut observer.contract));
        }
    }

    /// Checks what a call has produced.
    fn check(
        self,
        outputs: &[Output],
        status: Status,
        leader: Option<NodeId>,
        has_unique_terms: bool,
    ) {
        let node = self.node;
        let result = observe(|observer| {
            observer.running.set(None);
            observer.is_twin = false;
            if self.is_twin {
                return Ok(());
            }

            let call = observer.contract.call;
            let member = observer.contract.member(node);
            member.leader = leader;
            member.latest_call = call;
            let Status { role, term, .. } = status;
            if member.status.role != role || member.status.term != term {
                let kind = if role == Role::Leader { EffectKind::Wins } else { EffectKind::Role };
                observer.effect(kind, format_args!("is now {role} in term {term}"));
            }
            for output in outputs {
                observer.effect(EffectKind::Output, format_args!("outputs {}", Described(output)));
            }

            observer.contract.check_status(node, status, has_unique_terms)?;
            outputs.iter().try_for_each(|output| observer.contract.check_output(node, output))
        });
        result.unwrap_or_else(|failure| failure.raise());
    }

    fn fail(self, rule: &'static str, details: String) -> ! {
        let call = observe(|observer| observer.contract.call);
        Failure::new(rule, details).with_calls([call]).raise()
    }
}

/// Shows an output without its responders, and with the names of its commands.
struct Described<'a>(&'a Output);

impl fmt::Display for Described<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Output::Committed { index, commands, .. } => {
                write!(f, "entry {index} {}", names(commands))
            }
            Output::ReadReady { query, .. } => write!(f, "ReadReady {}", name(query)),
            Output::Failed { error, .. } => write!(f, "Failed {error:?}"),
            Output::Membership { .. } => write!(f, "its membership"),
            Output::Notice(_, text) => write!(f, "{text:?}"),
            other => write!(f, "{other:?}"),
        }
    }
}

/// The core `C`, with each call and each output checked.
pub(crate) struct Watched<C> {
    core: C,
    watch: Watch,
    has_started: bool,
}

impl<C: Consensus> Watched<C> {
    /// Completes a call that has begun, and passes its effects on.
    fn call(&mut self, fx: &mut Effects<Self>, call: impl FnOnce(&mut C, &mut Effects<C>)) {
        let map = MessageMap {
            request: |request| Sent::new(EffectKind::Send, "sends", request),
            reply: |reply| Sent::new(EffectKind::Reply, "replies", reply),
            record: |record| {
                observe(|observer| {
                    observer.effect(EffectKind::Save, format_args!("saves {record:?}"));
                });
                record
            },
            output: |output| {
                let details = format!("The core has passed this to `Effects::output`: {output:?}");
                Failure::new(rules::IMMEDIATE, details).raise()
            },
        };
        let outputs = fx.nest(map, |fx| call(&mut self.core, fx));

        let outputs = outputs.into_iter().filter_map(|output| output.try_into().ok()).collect();
        for output in self.end(outputs) {
            fx.output_immediately(output);
        }
    }

    /// Checks the core and its `outputs` after a call, and returns the outputs.
    fn end(&self, outputs: Vec<Output>) -> Vec<Output> {
        // The replica calls these methods at any time. If one panics or spins, it does so here first.
        self.watch.enter("`status`, `leader` or `deadline`");
        let status = self.core.status();
        let leader = self.core.leader();
        self.core.deadline();

        self.watch.check(&outputs, status, leader, C::HAS_UNIQUE_TERMS);
        outputs
    }

    /// Gives the core its first input, as a server does. The simulator may deliver a message earlier.
    fn start(&mut self, now: Time, fx: &mut Effects<Self>) {
        if !self.has_started {
            self.wake(now, fx);
        }
    }

    fn wake(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.has_started = true;
        self.watch.begin("`step` with `Input::Wake`", Kind::Routine, None, format_args!("wakes"));
        self.call(fx, |core, fx| core.step(now, Input::Wake, fx));

        if let Some(deadline) = self.core.deadline().filter(|deadline| *deadline <= now) {
            let node = self.watch.node;
            let details =
                format!("{node} was woken at {now}, and its deadline is still {deadline}.");
            self.watch.fail(rules::DEADLINE, details);
        }
    }
}

impl<C: Consensus> Core for Watched<C> {
    type Request = Sent<C::Request>;
    type Reply = Sent<C::Reply>;
    type Record = C::Record;
    type Output = Output;

    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        if !matches!(input, Input::Wake) {
            self.start(now, fx);
        }

        let watch = self.watch;
        let input = match input {
            Input::Wake => return self.wake(now, fx),
            Input::Request { responder, request: Sent { message, call } } => {
                let from = responder.peer().unwrap_or_default();
                let text = format_args!("<- {from} {message:?}");
                watch.begin("`step` with `Input::Request`", Kind::Request, Some(call), text);
                Input::Request { responder, request: message }
            }
            Input::Reply(reply) => {
                let Sent { message, call } = reply.reply();
                let from = reply.from();
                let text = format_args!("<- {from} {message:?}");
                watch.begin("`step` with `Input::Reply`", Kind::Reply, Some(*call), text);
                Input::Reply(reply.map(|sent| sent.message))
            }
            Input::CallFailed { to, call } => {
                let text = format_args!("learns that a call to {to} has failed");
                watch.begin("`step` with `Input::CallFailed`", Kind::Routine, None, text);
                Input::CallFailed { to, call }
            }
            Input::DiskHealth(health) => {
                let text = format_args!("gets DiskHealth({health:?})");
                watch.begin("`step` with `Input::DiskHealth`", Kind::Routine, None, text);
                Input::DiskHealth(health)
            }
        };
        self.call(fx, |core, fx| core.step(now, input, fx));
    }

    fn deadline(&self) -> Option<Time> {
        if self.has_started { self.core.deadline() } else { Some(Time::ZERO) }
    }
}

impl<C: Consensus> Consensus for Watched<C> {
    fn propose(&mut self, now: Time, command: Bytes, responder: Responder, fx: &mut Effects<Self>) {
        self.start(now, fx);
        self.watch.begin(
            "`propose`",
            Kind::Method,
            None,
            format_args!("propose({})", name(&command)),
        );
        self.watch.tell(|contract| contract.on_propose(self.watch.node, &command, &responder));
        self.call(fx, |core, fx| core.propose(now, command, responder, fx));
    }

    fn read(&mut self, now: Time, query: Bytes, responder: Responder, fx: &mut Effects<Self>) {
        self.start(now, fx);
        self.watch.begin("`read`", Kind::Method, None, format_args!("read({})", name(&query)));
        self.watch.tell(|contract| contract.on_read(self.watch.node, &query, &responder));
        self.call(fx, |core, fx| core.read(now, query, responder, fx));
    }

    fn compact(&mut self, upto: Slot, fx: &mut Effects<Self>) {
        self.watch.begin("`compact`", Kind::Method, None, format_args!("compact({upto})"));
        self.call(fx, |core, fx| core.compact(upto, fx));
    }

    fn pause(&mut self) {
        self.watch.begin("`pause`", Kind::Method, None, format_args!("pause()"));
        self.watch.tell(|contract| contract.member(self.watch.node).is_paused = true);
        self.core.pause();
        self.end(Vec::new());
    }

    fn install(&mut self, upto: Slot, fx: &mut Effects<Self>) {
        self.watch.begin("`install`", Kind::Method, None, format_args!("install({upto})"));
        self.watch.tell(|contract| {
            let member = contract.member(self.watch.node);
            member.is_paused = false;
            member.next = upto;
        });
        self.call(fx, |core, fx| core.install(upto, fx));
    }

    fn on_snapshot_rejected(&mut self) {
        let text = format_args!("on_snapshot_rejected()");
        self.watch.begin("`on_snapshot_rejected`", Kind::Routine, None, text);
        self.core.on_snapshot_rejected();
        self.end(Vec::new());
    }

    fn leader(&self) -> Option<NodeId> {
        self.core.leader()
    }

    fn status(&self) -> Status {
        self.core.status()
    }

    fn membership(&self) -> Option<&Arc<Membership>> {
        self.core.membership()
    }

    fn reachable_leader(&self) -> Option<NodeId> {
        self.core.reachable_leader()
    }

    fn set_behind(&mut self, is_behind: bool) {
        self.core.set_behind(is_behind);
    }
}
