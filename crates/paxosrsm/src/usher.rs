//! The usher: at the leader he lets commands into the agreement, or has them wait outside.
//!
//! Some commands are in each other's way. Decided at once, the later one would be refused, and would
//! come again and again, each time through everybody's log. Whoever knows the machine can see that
//! beforehand and let it in when its turn has come. What an usher knows dies with the leadership:
//! nothing that is safe rests on it, and whoever waited asks the next leader.

use std::fmt;

use bytes::Bytes;
use protocol::{Caller, Time};

use crate::machine::StateMachine;

/// What is to be done with somebody who waited.
#[derive(Debug)]
pub enum Turn {
    /// Let this command in.
    Propose(Caller, Bytes),
    /// Let this question in, as if it had just come.
    Ask(Caller, Bytes),
    /// Answer this question now: it had been let in, and could not be answered.
    Show(Caller, Bytes),
    /// Sends this encoded answer to a query that was held back in [`Usher::answered`].
    Answer(Caller, Bytes),
    /// It has waited too long, or there are too many.
    SendAway(Caller),
}

impl Turn {
    /// Whose it is.
    pub fn caller(self) -> Caller {
        match self {
            Self::Propose(caller, _)
            | Self::Ask(caller, _)
            | Self::Show(caller, _)
            | Self::Answer(caller, _)
            | Self::SendAway(caller) => caller,
        }
    }
}

/// Lets commands and questions in at the leader. Most machines have nobody there: `()`.
///
/// Whatever is handed over is the usher's until he gives it back: by returning it, or with a
/// [`Turn`]. Only [`clock`](Self::clock) tells him the time.
pub trait Usher<M: StateMachine>: fmt::Debug + Default + Send + 'static {
    /// It is so late. Called before anything else in each step.
    fn clock(&mut self, now: Time, machine: &M) {
        let _ = (now, machine);
    }

    /// When to call [`clock`](Self::clock) at the latest.
    fn deadline(&self) -> Option<Time> {
        None
    }

    /// This replica leads from now on.
    fn begin(&mut self, machine: &M) {
        let _ = machine;
    }

    /// It leads no longer. Everybody who waits, to be sent to the next one.
    fn end(&mut self) -> Vec<Caller> {
        Vec::new()
    }

    /// A command comes. What is returned goes in now.
    fn comes(&mut self, machine: &M, caller: Caller, command: Bytes) -> Option<(Caller, Bytes)> {
        let _ = machine;
        Some((caller, command))
    }

    /// A command that was let in had this response. What is returned is told to its caller; if
    /// nothing is, the command will come in once more.
    fn ended(
        &mut self,
        machine: &M,
        caller: Caller,
        command: &Bytes,
        response: M::Response,
    ) -> Option<(Caller, M::Response)> {
        let _ = (machine, command);
        Some((caller, response))
    }

    /// A question comes. What is returned goes in now.
    fn asks(&mut self, machine: &M, caller: Caller, question: Bytes) -> Option<(Caller, Bytes)> {
        let _ = machine;
        Some((caller, question))
    }

    /// A question has this answer. What is returned is told; if nothing is, it will be asked again.
    fn answered(
        &mut self,
        machine: &M,
        caller: Caller,
        question: &Bytes,
        answer: M::Answer,
    ) -> Option<(Caller, M::Answer)> {
        let _ = (machine, question);
        Some((caller, answer))
    }

    /// Whether somebody's turn has come.
    fn has_turn(&self) -> bool {
        false
    }

    /// Whose turn has come, one after the other. Commands go in in this order.
    fn turn(&mut self) -> Option<Turn> {
        None
    }

    /// Something that others in this process should see to: see [`Output::Notice`](crate::message::Output::Notice).
    fn notice(&mut self) -> Option<Bytes> {
        None
    }
}

/// Nobody waits.
impl<M: StateMachine> Usher<M> for () {}
