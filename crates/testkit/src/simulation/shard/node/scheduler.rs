//! Passes the calls of a replica to the scheduler of the state machine that it runs.

use std::time::Duration;

use bytes::Bytes;
use paxosrsm::{Codec, Scheduled, Scheduler};
use protocol::{Responder, Time};

use super::{Machine, Raw};
use crate::GroupMachine;

// A replica creates its scheduler without knowing its state machine, so it has those of all layers.
// The shardmaster and `shardkv` need none.
#[cfg(not(feature = "datastore"))]
pub(super) type MachineScheduler = Either<txn2pc::Participant, ()>;
#[cfg(feature = "datastore")]
pub(super) type MachineScheduler = Either<datastore::Store, Either<txn2pc::Participant, ()>>;

/// Uses the scheduler of `M` if the replica runs `M`, and otherwise `S`. The unused one stays idle.
#[derive(Debug)]
pub struct Either<M: GroupMachine, S> {
    own: M::Scheduler,
    other: S,
}

impl<M: GroupMachine, S: Default> Default for Either<M, S> {
    fn default() -> Self {
        Self { own: Default::default(), other: S::default() }
    }
}

impl<M: GroupMachine, S: Scheduler<Machine>> Scheduler<Machine> for Either<M, S> {
    fn tick(&mut self, now: Time, machine: &Machine) {
        match machine.downcast::<M>() {
            Some(group) => self.own.tick(now, group),
            None => self.other.tick(now, machine),
        }
    }

    fn deadline(&self) -> Option<Time> {
        self.own.deadline().or_else(|| self.other.deadline())
    }

    fn set_clock(&mut self, epoch: Option<Duration>) {
        self.own.set_clock(epoch);
        self.other.set_clock(epoch);
    }

    fn on_batch_applied(&mut self, machine: &Machine) {
        match machine.downcast::<M>() {
            Some(group) => self.own.on_batch_applied(group),
            None => self.other.on_batch_applied(machine),
        }
    }

    fn on_leader_start(&mut self, machine: &Machine) {
        match machine.downcast::<M>() {
            Some(group) => self.own.on_leader_start(group),
            None => self.other.on_leader_start(machine),
        }
    }

    fn on_leader_stop(&mut self) -> Vec<Responder> {
        self.own.on_leader_stop().into_iter().chain(self.other.on_leader_stop()).collect()
    }

    fn on_command(
        &mut self,
        machine: &Machine,
        responder: Responder,
        command: Bytes,
    ) -> Option<(Responder, Bytes)> {
        match machine.downcast::<M>() {
            Some(group) => self.own.on_command(group, responder, command),
            None => self.other.on_command(machine, responder, command),
        }
    }

    fn on_applied(
        &mut self,
        machine: &Machine,
        responder: Responder,
        command: &Bytes,
        response: Raw,
    ) -> Option<(Responder, Raw)> {
        let Some(group) = machine.downcast::<M>() else {
            return self.other.on_applied(machine, responder, command, response);
        };
        let decoded = Codec::decode(&response.0).expect("a group's response");
        let released = self.own.on_applied(group, responder, command, decoded);
        released.map(|(responder, decoded)| (responder, Raw(decoded.to_bytes())))
    }

    fn on_query(
        &mut self,
        machine: &Machine,
        responder: Responder,
        query: Bytes,
    ) -> Option<(Responder, Bytes)> {
        match machine.downcast::<M>() {
            Some(group) => self.own.on_query(group, responder, query),
            None => self.other.on_query(machine, responder, query),
        }
    }

    fn on_query_result(
        &mut self,
        machine: &Machine,
        responder: Responder,
        query: &Bytes,
        result: Raw,
    ) -> Option<(Responder, Raw)> {
        let Some(group) = machine.downcast::<M>() else {
            return self.other.on_query_result(machine, responder, query, result);
        };
        let decoded = Codec::decode(&result.0).expect("a group's result");
        let released = self.own.on_query_result(group, responder, query, decoded);
        released.map(|(responder, decoded)| (responder, Raw(decoded.to_bytes())))
    }

    fn has_scheduled(&self) -> bool {
        self.own.has_scheduled() || self.other.has_scheduled()
    }

    fn next_scheduled(&mut self) -> Option<Scheduled> {
        self.own.next_scheduled().or_else(|| self.other.next_scheduled())
    }

    fn next_notification(&mut self) -> Option<Bytes> {
        self.own.next_notification().or_else(|| self.other.next_notification())
    }
}
