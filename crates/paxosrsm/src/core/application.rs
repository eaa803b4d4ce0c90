//! A state machine and its scheduler behind an interface that takes encoded requests.
//!
//! The replica uses it as a trait object. So the replica, its driver and its simulator are compiled
//! once for all state machines.

use std::any::{Any, type_name};

use bytes::Bytes;
use net::Caller;
use protocol::{Responder, Time};

use super::production::admission::Admission;
use crate::{
    Codec, LazySnapshot, Metered, StateMachine,
    consensus::RequestError,
    memory::Usage,
    message::ClientRequest,
    scheduler::{Action, Event, Now, Pending, Scheduler},
    snapshot::{AnyMachine, Decoder, Restored},
    state_machine::{CodecError, InvalidRequest, fingerprint},
};

const NO_MACHINE: &str = "the state machine is not used while a snapshot is decoded";

/// A decoded request.
pub(crate) enum Arrival<M: StateMachine> {
    Command(M::Command),
    Query(M::Query),
}

impl<M: StateMachine> Arrival<M> {
    /// Decodes a request, and validates it if it has a caller.
    pub(crate) fn decode(
        caller: Option<Caller>,
        request: &ClientRequest,
    ) -> Result<Self, InvalidRequest> {
        // Once committed, a command that cannot be decoded would stop every replica.
        let arrival = if request.is_command {
            Self::Command(Codec::decode(&request.bytes).ok_or(RequestError::Malformed)?)
        } else {
            Self::Query(Codec::decode(&request.bytes).ok_or(RequestError::Malformed)?)
        };

        match (caller, &arrival) {
            (Some(caller), Self::Command(command)) => M::validate_command(caller, command)?,
            (Some(caller), Self::Query(query)) => M::validate_query(caller, query)?,
            (None, _) => {}
        }
        Ok(arrival)
    }
}

/// What the replica can do for a request that has just arrived.
pub(crate) struct Reception<'a> {
    /// The sender, if the request has yet to be validated.
    pub(crate) caller: Option<Caller>,
    /// Any other node has a state that is not the group's, and so must not answer from it.
    pub(crate) is_member: bool,
    /// The budgets, if the replica leads and is not busy.
    pub(crate) admission: Option<&'a mut Admission>,
}

/// Why a request has not gone to the scheduler.
pub(crate) enum NotAdmitted {
    Invalid(InvalidRequest),
    /// It is the retry of a command that had this response.
    Cached(Bytes),
    /// It is a query that may be stale.
    NeedsNoLeader,
    NeedsLeader,
    OverBudget(RequestError),
}

/// A type-erased [`Metered`] [`StateMachine`] and its [`Scheduler`]. See those traits for the methods that are
/// not documented here. A method that takes `out` makes one step of the scheduler.
pub(crate) trait Application: Send {
    /// Decodes a request that has just arrived, and hands it to the scheduler if the replica can admit it.
    fn receive(
        &mut self,
        responder: Responder,
        request: &ClientRequest,
        reception: Reception<'_>,
        out: &mut Vec<Action>,
    ) -> Result<(), (Responder, NotAdmitted)>;
    /// Applies a command and chains its response onto `hash`. Only the proposer has a `responder`.
    /// Returns the encoded response if a subscriber must learn of it.
    fn apply(
        &mut self,
        responder: Option<Responder>,
        command: &Bytes,
        hash: &mut u64,
        has_subscriber: bool,
        out: &mut Vec<Action>,
    ) -> Result<Option<Bytes>, CodecError>;
    /// Evaluates a query. Returns its responder if the query cannot be decoded.
    fn query(&mut self, request: Pending, out: &mut Vec<Action>) -> Result<(), Responder>;
    fn snapshot(&self) -> LazySnapshot;
    fn checksum(&self) -> Option<u64>;
    fn usage(&self) -> Usage;
    fn shrink_command(&self, max_bytes: u64) -> Option<Bytes>;
    fn decoder(&self) -> Decoder;
    /// Returns the state machine, unless it was removed.
    fn machine(&self) -> Option<&dyn Any>;
    /// Removes the state machine. No request may be passed in until `set_machine` is called.
    fn take_machine(&mut self) -> AnyMachine;
    /// Installs a state machine that the decoder has produced.
    fn set_machine(&mut self, machine: AnyMachine);
    /// Sets the time for this step of the scheduler, and for those that follow.
    fn wake(&mut self, now: Now, out: &mut Vec<Action>);
    fn on_entry_applied(&mut self, out: &mut Vec<Action>);
    fn set_leading(&mut self, is_leading: bool, out: &mut Vec<Action>);
    fn deadline(&self) -> Option<Time>;
}

/// The [`Application`] of a state machine whose type is known.
pub(crate) struct TypedApplication<M: StateMachine> {
    /// `None` while a downloaded snapshot is being decoded.
    machine: Option<M>,
    scheduler: M::Scheduler,
    now: Now,
    /// A reused buffer for the encoding of the latest response.
    response: Vec<u8>,
}

impl<M: Metered> TypedApplication<M> {
    pub(crate) fn boxed(machine: M) -> Box<dyn Application> {
        Box::new(Self {
            machine: Some(machine),
            scheduler: M::Scheduler::default(),
            now: Now::default(),
            response: Vec::new(),
        })
    }

    fn state(&self) -> &M {
        self.machine.as_ref().expect(NO_MACHINE)
    }

    /// Decodes a request, and charges it to the budgets.
    fn admit(
        &self,
        request: &ClientRequest,
        reception: Reception<'_>,
    ) -> Result<Arrival<M>, NotAdmitted> {
        let arrival =
            Arrival::<M>::decode(reception.caller, request).map_err(NotAdmitted::Invalid)?;
        match &arrival {
            Arrival::Command(command) => {
                if let Some(response) =
                    self.machine.as_ref().and_then(|machine| machine.cached_response(command))
                {
                    return Err(NotAdmitted::Cached(response.to_bytes()));
                }
                let admission = reception.admission.ok_or(NotAdmitted::NeedsLeader)?;
                let growth = self.state().growth_bytes(command);
                let needed_space = || self.state().needed_space(command);
                admission
                    .admit(request.bytes.len(), growth, needed_space)
                    .map_err(NotAdmitted::OverBudget)?;
            }
            Arrival::Query(query) if reception.is_member && M::allows_stale_read(query) => {
                return Err(NotAdmitted::NeedsNoLeader);
            }
            Arrival::Query(_) if reception.admission.is_none() => {
                return Err(NotAdmitted::NeedsLeader);
            }
            Arrival::Query(_) => {}
        }
        Ok(arrival)
    }

    fn step(&mut self, event: Event<M>, out: &mut Vec<Action>) {
        self.scheduler.step(self.now, self.machine.as_ref().expect(NO_MACHINE), event, out);
    }
}

impl<M: Metered> Application for TypedApplication<M> {
    fn receive(
        &mut self,
        responder: Responder,
        request: &ClientRequest,
        reception: Reception<'_>,
        out: &mut Vec<Action>,
    ) -> Result<(), (Responder, NotAdmitted)> {
        let pending = |responder| Pending::new(responder, request.bytes.clone());
        let event = match self.admit(request, reception) {
            Ok(Arrival::Command(command)) => Event::Command(pending(responder), command),
            Ok(Arrival::Query(query)) => Event::Query(pending(responder), query),
            Err(reason) => return Err((responder, reason)),
        };
        self.step(event, out);
        Ok(())
    }

    fn apply(
        &mut self,
        responder: Option<Responder>,
        command: &Bytes,
        hash: &mut u64,
        has_subscriber: bool,
        out: &mut Vec<Action>,
    ) -> Result<Option<Bytes>, CodecError> {
        let decoded = M::Command::decode(command).ok_or(CodecError(type_name::<M::Command>()))?;
        let machine = self.machine.as_mut().expect(NO_MACHINE);
        // A retry has a cached response, and subscribers have seen its first attempt.
        let should_report = has_subscriber && machine.cached_response(&decoded).is_none();
        let is_scheduled = responder.is_some() && !M::Scheduler::ALWAYS_PROCEEDS;
        let copy = is_scheduled.then(|| decoded.duplicate(command));
        let response = machine.apply(decoded);

        self.response.clear();
        response.encode(&mut self.response);
        *hash = fingerprint(*hash, &self.response);

        if let Some(responder) = responder {
            let request = Pending::new(responder, command.clone());
            match copy {
                Some(command) => self.step(Event::Applied(request, command, response), out),
                None => out.push(Action::Reply(request, Bytes::copy_from_slice(&self.response))),
            }
        }
        Ok(should_report.then(|| Bytes::copy_from_slice(&self.response)))
    }

    fn query(&mut self, mut request: Pending, out: &mut Vec<Action>) -> Result<(), Responder> {
        let Some(query) = M::Query::decode(&request.bytes) else { return Err(request.responder) };
        let copy = (!M::Scheduler::ALWAYS_PROCEEDS).then(|| query.duplicate(&request.bytes));
        let result = self.state().query(query);

        request.evaluations += 1;
        match copy {
            Some(query) => self.step(Event::Evaluated(request, query, result), out),
            None => out.push(Action::Reply(request, result.to_bytes())),
        }
        Ok(())
    }

    fn snapshot(&self) -> LazySnapshot {
        self.state().snapshot()
    }

    fn checksum(&self) -> Option<u64> {
        self.machine.as_ref()?.checksum()
    }

    fn usage(&self) -> Usage {
        self.machine.as_ref().map(M::usage).unwrap_or_default()
    }

    fn shrink_command(&self, max_bytes: u64) -> Option<Bytes> {
        Some(self.machine.as_ref()?.shrink_command(max_bytes)?.to_bytes())
    }

    fn decoder(&self) -> Decoder {
        |header, input| Restored::<M>::read(header, input).map(Restored::into_any)
    }

    fn machine(&self) -> Option<&dyn Any> {
        Some(self.machine.as_ref()?)
    }

    fn take_machine(&mut self) -> AnyMachine {
        Box::new(self.machine.take().expect(NO_MACHINE))
    }

    fn set_machine(&mut self, machine: AnyMachine) {
        self.machine = Some(*machine.downcast().expect("the decoder is this application's"));
    }

    fn wake(&mut self, now: Now, out: &mut Vec<Action>) {
        // The driver passes one time to a whole batch of requests, which needs only one `Wake`.
        let is_due =
            now != self.now || self.deadline().is_some_and(|deadline| deadline <= now.local);
        self.now = now;
        if is_due && self.machine.is_some() {
            self.step(Event::Wake, out);
        }
    }

    fn on_entry_applied(&mut self, out: &mut Vec<Action>) {
        self.step(Event::EntryApplied, out);
    }

    fn set_leading(&mut self, is_leading: bool, out: &mut Vec<Action>) {
        let event = if is_leading { Event::StartedLeading } else { Event::StoppedLeading };
        self.step(event, out);
    }

    fn deadline(&self) -> Option<Time> {
        // Without a state the scheduler gets no `Wake`, so its deadline would stay in the past.
        if self.machine.is_some() { self.scheduler.deadline() } else { None }
    }
}
