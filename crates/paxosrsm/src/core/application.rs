//! A state machine and its scheduler behind an interface that takes encoded requests.
//!
//! Servers use it as a trait object, so the replica and its driver are compiled once for all state
//! machines.

use std::{
    any::{Any, type_name},
    time::Duration,
};

use bytes::Bytes;
use net::Caller;
use protocol::{Responder, Time};

use crate::{
    ClientRequest, Codec, LazySnapshot, Scheduled, Scheduler, StateMachine,
    consensus::RequestError,
    snapshot::Restored,
    snapshot::{AnyMachine, Decoder},
    state_machine::{CodecError, InvalidRequest, fingerprint},
};

const NO_MACHINE: &str = "the state machine is not used while a snapshot is decoded";

/// A responder and its encoded result, which is `None` if the query could not be decoded.
pub(super) type Completion = (Responder, Option<Bytes>);

/// A decoded command or query, and what the state machine has said about it.
pub struct Decoded {
    /// The command or query. Only the [`Application`] knows its type.
    value: Box<dyn Any>,
    pub(super) cached_response: Option<Bytes>,
    pub(super) allows_stale_read: bool,
}

/// A type-erased [`StateMachine`] and its [`Scheduler`]. See those traits for the methods that are
/// not documented here.
pub trait Application {
    /// Decodes a request that has just arrived, and validates it if it has a caller.
    fn decode(
        &self,
        caller: Option<Caller>,
        request: &ClientRequest,
    ) -> Result<Decoded, InvalidRequest>;
    fn needs_space(&self, command: &Decoded) -> bool;
    /// Returns the request if it can enter consensus now, or `None` if the scheduler queued it.
    fn admit(&mut self, responder: Responder, request: ClientRequest)
    -> Option<(Responder, Bytes)>;
    /// Applies a command and chains its response onto `hash`. Returns `None` if no client waits at
    /// this replica, or if the scheduler queued the request again.
    fn apply(
        &mut self,
        responder: Option<Responder>,
        command: &Bytes,
        hash: &mut u64,
    ) -> Result<Option<(Responder, Bytes)>, CodecError>;
    /// Makes [`take_executed`](Self::take_executed) return responses from now on.
    fn subscribe(&mut self);
    /// Returns the encoded response to the command that was applied last, unless that was a retry.
    fn take_executed(&mut self) -> Option<Bytes>;
    fn query(&mut self, responder: Responder, query: &Bytes) -> Option<Completion>;
    fn snapshot(&self) -> LazySnapshot;
    fn checksum(&self) -> Option<u64>;
    fn take_freed_bytes(&mut self) -> u64;
    fn memory_bytes(&self) -> u64;
    fn keeps_old_version(&self) -> bool;
    fn shrink_command(&self, max_bytes: u64) -> Option<Bytes>;
    fn decoder(&self) -> Decoder;
    /// Removes the state machine. No request may be passed in until `set_machine` is called.
    fn take_machine(&mut self) -> AnyMachine;
    /// Installs a state machine that the decoder has produced.
    fn set_machine(&mut self, machine: AnyMachine);
    fn tick(&mut self, now: Time);
    fn deadline(&self) -> Option<Time>;
    fn set_clock(&mut self, epoch: Option<Duration>);
    fn on_batch_applied(&mut self);
    fn on_leader_start(&mut self);
    fn on_leader_stop(&mut self) -> Vec<Responder>;
    fn has_scheduled(&self) -> bool;
    fn next_scheduled(&mut self) -> Option<Scheduled>;
    fn next_notification(&mut self) -> Option<Bytes>;
}

/// The [`Application`] of a state machine whose type is known.
#[derive(Debug)]
pub struct TypedApplication<M: StateMachine> {
    /// `None` while a downloaded snapshot is being decoded.
    pub(super) machine: Option<M>,
    scheduler: M::Scheduler,
    /// A reused buffer for the encoding of the latest response.
    response: Vec<u8>,
    has_subscriber: bool,
    executed: Option<Bytes>,
}

impl<M: StateMachine> TypedApplication<M> {
    pub(crate) fn boxed(machine: M) -> Box<Self> {
        Box::new(Self {
            machine: Some(machine),
            scheduler: M::Scheduler::default(),
            response: Vec::new(),
            has_subscriber: false,
            executed: None,
        })
    }
}

impl<M: StateMachine> Application for TypedApplication<M> {
    fn decode(
        &self,
        caller: Option<Caller>,
        request: &ClientRequest,
    ) -> Result<Decoded, InvalidRequest> {
        if request.is_command {
            // Once committed, a command that cannot be decoded would stop every replica.
            let command = M::Command::decode(&request.bytes).ok_or(RequestError::Malformed)?;
            caller.map_or(Ok(()), |caller| M::validate_command(caller, &command))?;
            let cached = self.machine.as_ref().and_then(|it| it.cached_response(&command));
            let cached_response = cached.map(|response| response.to_bytes());
            Ok(Decoded { value: Box::new(command), cached_response, allows_stale_read: false })
        } else {
            let query = M::Query::decode(&request.bytes).ok_or(RequestError::Malformed)?;
            caller.map_or(Ok(()), |caller| M::validate_query(caller, &query))?;
            let allows_stale_read = M::allows_stale_read(&query);
            Ok(Decoded { value: Box::new(query), cached_response: None, allows_stale_read })
        }
    }

    fn needs_space(&self, command: &Decoded) -> bool {
        let machine = self.machine.as_ref().expect(NO_MACHINE);
        command.value.downcast_ref().is_some_and(|command| machine.needs_space(command))
    }

    fn admit(
        &mut self,
        responder: Responder,
        request: ClientRequest,
    ) -> Option<(Responder, Bytes)> {
        let machine = self.machine.as_ref().expect(NO_MACHINE);
        match request.is_command {
            true => self.scheduler.on_command(machine, responder, request.bytes),
            false => self.scheduler.on_query(machine, responder, request.bytes),
        }
    }

    fn apply(
        &mut self,
        responder: Option<Responder>,
        command: &Bytes,
        hash: &mut u64,
    ) -> Result<Option<(Responder, Bytes)>, CodecError> {
        let decoded = M::Command::decode(command).ok_or(CodecError(type_name::<M::Command>()))?;
        let machine = self.machine.as_mut().expect(NO_MACHINE);
        // A retry has a cached response, and subscribers have seen its first attempt.
        let should_report = self.has_subscriber && machine.cached_response(&decoded).is_none();
        let response = machine.apply(decoded);
        self.response.clear();
        response.encode(&mut self.response);
        *hash = fingerprint(*hash, &self.response);
        self.executed = should_report.then(|| Bytes::copy_from_slice(&self.response));
        let done =
            responder.and_then(|to| self.scheduler.on_applied(machine, to, command, response));
        Ok(done.map(|(responder, response)| (responder, response.to_bytes())))
    }

    fn subscribe(&mut self) {
        self.has_subscriber = true;
    }

    fn take_executed(&mut self) -> Option<Bytes> {
        self.executed.take()
    }

    fn query(&mut self, responder: Responder, query: &Bytes) -> Option<Completion> {
        let Some(decoded) = M::Query::decode(query) else { return Some((responder, None)) };
        let machine = self.machine.as_ref().expect(NO_MACHINE);
        let result = machine.query(decoded);
        let (responder, result) =
            self.scheduler.on_query_result(machine, responder, query, result)?;
        Some((responder, Some(result.to_bytes())))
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

    fn keeps_old_version(&self) -> bool {
        self.machine.as_ref().is_some_and(M::keeps_old_version)
    }

    fn shrink_command(&self, max_bytes: u64) -> Option<Bytes> {
        Some(self.machine.as_ref()?.shrink_command(max_bytes)?.to_bytes())
    }

    fn decoder(&self) -> Decoder {
        |header, input| Restored::<M>::read(header, input).map(Restored::into_any)
    }

    fn take_machine(&mut self) -> AnyMachine {
        Box::new(self.machine.take().expect(NO_MACHINE))
    }

    fn set_machine(&mut self, machine: AnyMachine) {
        self.machine = Some(*machine.downcast().expect("the types are the same"));
    }

    fn tick(&mut self, now: Time) {
        if let Some(machine) = &self.machine {
            self.scheduler.tick(now, machine);
        }
    }

    fn deadline(&self) -> Option<Time> {
        self.machine.as_ref().and(self.scheduler.deadline())
    }

    fn set_clock(&mut self, epoch: Option<Duration>) {
        self.scheduler.set_clock(epoch);
    }

    fn on_batch_applied(&mut self) {
        if let Some(machine) = &self.machine {
            self.scheduler.on_batch_applied(machine);
        }
    }

    fn on_leader_start(&mut self) {
        self.scheduler.on_leader_start(self.machine.as_ref().expect(NO_MACHINE));
    }

    fn on_leader_stop(&mut self) -> Vec<Responder> {
        self.scheduler.on_leader_stop()
    }

    fn has_scheduled(&self) -> bool {
        self.scheduler.has_scheduled()
    }

    fn next_scheduled(&mut self) -> Option<Scheduled> {
        self.scheduler.next_scheduled()
    }

    fn next_notification(&mut self) -> Option<Bytes> {
        self.scheduler.next_notification()
    }
}
