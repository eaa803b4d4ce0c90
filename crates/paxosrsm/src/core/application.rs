//! A state machine and its usher behind an interface of bytes.
//!
//! Servers use it as a trait object, so the replica and its driver are compiled once for all state
//! machines.

use bytes::Bytes;
use protocol::{Caller, Time};

use super::Restored;
use crate::{Ask, Coded, Image, Index, StateMachine, Turn, Usher};

/// A caller and its encoded result, which is `None` if its request could not be decoded.
pub(super) type Outcome = (Caller, Option<Bytes>);

/// What a replica needs of a [`StateMachine`] and its [`Usher`]; the methods are described there.
pub trait Application {
    fn cached_response(&self, command: &Bytes) -> Option<Bytes>;
    /// Returns the request if it may enter the agreement now.
    fn admit(&mut self, caller: Caller, ask: Ask) -> Option<(Caller, Bytes)>;
    fn apply(&mut self, caller: Option<Caller>, command: &Bytes) -> Option<Outcome>;
    fn query(&mut self, caller: Caller, query: &Bytes) -> Option<Outcome>;
    fn freeze(&self) -> Image;
    fn freed(&mut self) -> u64;
    /// What a snapshot covers, if it is intact and of this state machine.
    fn verify(&self, image: &Bytes) -> Option<Index>;
    /// Replaces the state with a snapshot that is ahead of `applied`.
    fn install(&mut self, image: &Bytes, applied: Index) -> Option<Restored<()>>;
    fn clock(&mut self, now: Time);
    fn deadline(&self) -> Option<Time>;
    fn begin(&mut self);
    fn end(&mut self) -> Vec<Caller>;
    fn has_turn(&self) -> bool;
    fn turn(&mut self) -> Option<Turn>;
    fn notice(&mut self) -> Option<Bytes>;
}

/// The [`Application`] of a state machine whose type is known.
#[derive(Debug)]
pub struct Typed<M: StateMachine> {
    pub(super) machine: M,
    usher: M::Usher,
}

impl<M: StateMachine> Typed<M> {
    pub(crate) fn boxed(machine: M) -> Box<Self> {
        Box::new(Self { machine, usher: M::Usher::default() })
    }
}

impl<M: StateMachine> Application for Typed<M> {
    fn cached_response(&self, command: &Bytes) -> Option<Bytes> {
        Some(self.machine.cached_response(command)?.to_bytes())
    }

    fn admit(&mut self, caller: Caller, ask: Ask) -> Option<(Caller, Bytes)> {
        match ask.changes {
            true => self.usher.comes(&self.machine, caller, ask.bytes),
            false => self.usher.asks(&self.machine, caller, ask.bytes),
        }
    }

    fn apply(&mut self, caller: Option<Caller>, command: &Bytes) -> Option<Outcome> {
        let Some(decoded) = M::Command::decode(command) else { return Some((caller?, None)) };
        let response = self.machine.apply(decoded);
        let (caller, response) = self.usher.ended(&self.machine, caller?, command, response)?;
        Some((caller, Some(response.to_bytes())))
    }

    fn query(&mut self, caller: Caller, query: &Bytes) -> Option<Outcome> {
        let Some(decoded) = M::Query::decode(query) else { return Some((caller, None)) };
        let answer = self.machine.query(decoded);
        let (caller, answer) = self.usher.answered(&self.machine, caller, query, answer)?;
        Some((caller, Some(answer.to_bytes())))
    }

    fn freeze(&self) -> Image {
        self.machine.freeze()
    }

    fn freed(&mut self) -> u64 {
        self.machine.freed()
    }

    fn verify(&self, image: &Bytes) -> Option<Index> {
        Some(Restored::<M>::open(image)?.applied)
    }

    fn install(&mut self, image: &Bytes, applied: Index) -> Option<Restored<()>> {
        let restored = Restored::open(image).filter(|it| it.applied > applied)?;
        Some(restored.map(|machine| self.machine = machine))
    }

    fn clock(&mut self, now: Time) {
        self.usher.clock(now, &self.machine);
    }

    fn deadline(&self) -> Option<Time> {
        self.usher.deadline()
    }

    fn begin(&mut self) {
        self.usher.begin(&self.machine);
    }

    fn end(&mut self) -> Vec<Caller> {
        self.usher.end()
    }

    fn has_turn(&self) -> bool {
        self.usher.has_turn()
    }

    fn turn(&mut self) -> Option<Turn> {
        self.usher.turn()
    }

    fn notice(&mut self) -> Option<Bytes> {
        self.usher.notice()
    }
}
