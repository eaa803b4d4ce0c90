//! A state machine and its scheduler behind an interface that takes encoded requests.
//!
//! The replica uses it as a trait object. So the replica, its driver and its simulator are compiled
//! once for all state machines.

use std::any::{Any, type_name};

use bytes::Bytes;
use net::Caller;
use protocol::{Responder, Time};

use crate::{
    Codec, LazySnapshot, StateMachine,
    consensus::RequestError,
    memory::{Overhead, Space},
    message::ClientRequest,
    scheduler::{Action, Event, Now, Pending, Scheduler},
    snapshot::{AnyMachine, Decoder, Restored},
    state_machine::{CodecError, InvalidRequest, fingerprint},
};

const NO_MACHINE: &str = "the state machine is not used while a snapshot is decoded";
const SAME_TYPE: &str = "this application has decoded the value";

/// A decoded command or query, and what the state machine has said about it.
pub(crate) struct Decoded {
    /// The command or query, whose type only the [`Application`] knows.
    value: Box<dyn Any>,
    is_command: bool,
    pub(super) cached_response: Option<Bytes>,
    pub(super) allows_stale_read: bool,
}

type Decoding = Result<Decoded, InvalidRequest>;

/// Decodes a request that has just arrived, and validates it if it has a caller.
pub(crate) fn decode<M: StateMachine>(
    machine: Option<&M>,
    caller: Option<Caller>,
    request: &ClientRequest,
) -> Decoding {
    if request.is_command {
        // Once committed, a command that cannot be decoded would stop every replica.
        let command = M::Command::decode(&request.bytes).ok_or(RequestError::Malformed)?;
        if let Some(caller) = caller {
            M::validate_command(caller, &command)?;
        }

        let cached = machine.and_then(|machine| machine.cached_response(&command));
        Ok(Decoded {
            value: Box::new(command),
            is_command: true,
            cached_response: cached.map(|response| response.to_bytes()),
            allows_stale_read: false,
        })
    } else {
        let query = M::Query::decode(&request.bytes).ok_or(RequestError::Malformed)?;
        if let Some(caller) = caller {
            M::validate_query(caller, &query)?;
        }

        Ok(Decoded {
            allows_stale_read: M::allows_stale_read(&query),
            value: Box::new(query),
            is_command: false,
            cached_response: None,
        })
    }
}

/// A type-erased [`StateMachine`] and its [`Scheduler`]. See those traits for the methods that are
/// not documented here. A method that takes `out` makes one step of the scheduler.
pub(crate) trait Application: Send {
    fn decode(&self, caller: Option<Caller>, request: &ClientRequest) -> Decoding;
    fn needed_space(&self, command: &Decoded) -> Space;
    fn growth_bytes(&self, command: &Decoded) -> usize;
    /// Hands a new command or query to the scheduler.
    fn admit(&mut self, request: Pending, decoded: Decoded, out: &mut Vec<Action>);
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
    fn take_freed_bytes(&mut self) -> u64;
    fn memory_bytes(&self) -> u64;
    fn overhead(&self) -> Overhead;
    fn keeps_old_version(&self) -> bool;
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

impl<M: StateMachine> TypedApplication<M> {
    pub(crate) fn boxed(machine: M) -> Box<dyn Application> {
        Box::new(Self {
            machine: Some(machine),
            scheduler: M::Scheduler::default(),
            now: Now::default(),
            response: Vec::new(),
        })
    }

    fn step(&mut self, event: Event<M>, out: &mut Vec<Action>) {
        self.scheduler.step(self.now, self.machine.as_ref().expect(NO_MACHINE), event, out);
    }
}

impl<M: StateMachine> Application for TypedApplication<M> {
    fn decode(&self, caller: Option<Caller>, request: &ClientRequest) -> Decoding {
        decode(self.machine.as_ref(), caller, request)
    }

    fn needed_space(&self, command: &Decoded) -> Space {
        let machine = self.machine.as_ref().expect(NO_MACHINE);
        machine.needed_space(command.value.downcast_ref().expect(SAME_TYPE))
    }

    fn growth_bytes(&self, command: &Decoded) -> usize {
        let machine = self.machine.as_ref().expect(NO_MACHINE);
        machine.growth_bytes(command.value.downcast_ref().expect(SAME_TYPE))
    }

    fn admit(&mut self, request: Pending, decoded: Decoded, out: &mut Vec<Action>) {
        let event = if decoded.is_command {
            Event::Command(request, *decoded.value.downcast().expect(SAME_TYPE))
        } else {
            Event::Query(request, *decoded.value.downcast().expect(SAME_TYPE))
        };
        self.step(event, out);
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
        let response = machine.apply(decoded);

        self.response.clear();
        response.encode(&mut self.response);
        *hash = fingerprint(*hash, &self.response);

        if let Some(responder) = responder {
            self.step(Event::Applied(Pending::new(responder, command.clone()), response), out);
        }
        Ok(should_report.then(|| Bytes::copy_from_slice(&self.response)))
    }

    fn query(&mut self, mut request: Pending, out: &mut Vec<Action>) -> Result<(), Responder> {
        let Some(query) = M::Query::decode(&request.bytes) else { return Err(request.responder) };
        let result = self.machine.as_ref().expect(NO_MACHINE).query(query);
        request.evaluations += 1;
        self.step(Event::Evaluated(request, result), out);
        Ok(())
    }

    fn snapshot(&self) -> LazySnapshot {
        self.machine.as_ref().expect(NO_MACHINE).snapshot()
    }

    fn checksum(&self) -> Option<u64> {
        self.machine.as_ref()?.checksum()
    }

    fn take_freed_bytes(&mut self) -> u64 {
        self.machine.as_mut().map_or(0, M::take_freed_bytes)
    }

    fn memory_bytes(&self) -> u64 {
        self.machine.as_ref().map_or(0, M::memory_bytes)
    }

    fn overhead(&self) -> Overhead {
        self.machine.as_ref().map(M::overhead).unwrap_or_default()
    }

    fn keeps_old_version(&self) -> bool {
        self.machine.as_ref().is_some_and(M::keeps_old_version)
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
        self.machine = Some(*machine.downcast().expect(SAME_TYPE));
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
