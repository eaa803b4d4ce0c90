//! The usher: at the leader he lets commands into the agreement, or has them wait outside.
//!
//! Some commands are in each other's way. Decided at once, the later one would be refused, and would
//! come again and again, each time through everybody's log. Whoever knows the machine can see that
//! beforehand and let it in when its turn has come. What an usher knows dies with the leadership:
//! nothing that is safe rests on it, and whoever waited asks the next leader.

use std::fmt;

use bytes::Bytes;
use protocol::{Responder, Time};

use crate::state_machine::StateMachine;

/// What is to be done with somebody who waited.
#[derive(Debug)]
pub enum Scheduled {
    /// Let this command in.
    Propose(Responder, Bytes),
    /// Let this question in, as if it had just come.
    Query(Responder, Bytes),
    /// Answer this question now: it had been let in, and could not be answered.
    AnswerNow(Responder, Bytes),
    /// Sends this encoded answer to a query that was held back in [`Scheduler::on_query_result`].
    Reply(Responder, Bytes),
    /// It has waited too long, or there are too many.
    Reject(Responder),
}

impl Scheduled {
    /// Whose it is.
    pub fn into_responder(self) -> Responder {
        match self {
            Self::Propose(responder, _)
            | Self::Query(responder, _)
            | Self::AnswerNow(responder, _)
            | Self::Reply(responder, _)
            | Self::Reject(responder) => responder,
        }
    }
}

/// Lets commands and questions in at the leader. Most machines have nobody there: `()`.
///
/// Whatever is handed over is the usher's until he gives it back: by returning it, or with a
/// [`Scheduled`]. Only [`tick`](Self::tick) tells him the time.
pub trait Scheduler<M: StateMachine>: fmt::Debug + Default + Send + 'static {
    /// It is so late. Called before anything else in each step.
    fn tick(&mut self, now: Time, machine: &M) {
        let _ = (now, machine);
    }

    /// When to call [`tick`](Self::tick) at the latest.
    fn deadline(&self) -> Option<Time> {
        None
    }

    /// This replica leads from now on.
    fn on_leader_start(&mut self, machine: &M) {
        let _ = machine;
    }

    /// It leads no longer. Everybody who waits, to be sent to the next one.
    fn on_leader_stop(&mut self) -> Vec<Responder> {
        Vec::new()
    }

    /// A command comes. What is returned goes in now.
    fn on_command(
        &mut self,
        machine: &M,
        responder: Responder,
        command: Bytes,
    ) -> Option<(Responder, Bytes)> {
        let _ = machine;
        Some((responder, command))
    }

    /// A command that was let in had this response. What is returned is told to its caller; if
    /// nothing is, the command will come in once more.
    fn on_applied(
        &mut self,
        machine: &M,
        responder: Responder,
        command: &Bytes,
        response: M::Response,
    ) -> Option<(Responder, M::Response)> {
        let _ = (machine, command);
        Some((responder, response))
    }

    /// A question comes. What is returned goes in now.
    fn on_query(
        &mut self,
        machine: &M,
        responder: Responder,
        query: Bytes,
    ) -> Option<(Responder, Bytes)> {
        let _ = machine;
        Some((responder, query))
    }

    /// A question has this answer. What is returned is told; if nothing is, it will be asked again.
    fn on_query_result(
        &mut self,
        machine: &M,
        responder: Responder,
        query: &Bytes,
        result: M::QueryResult,
    ) -> Option<(Responder, M::QueryResult)> {
        let _ = (machine, query);
        Some((responder, result))
    }

    /// Whether somebody's turn has come.
    fn has_scheduled(&self) -> bool {
        false
    }

    /// Whose turn has come, one after the other. Commands go in in this order.
    fn next_scheduled(&mut self) -> Option<Scheduled> {
        None
    }

    /// Something that others in this process should see to: see [`Output::Notification`](crate::message::Output::Notification).
    fn next_notification(&mut self) -> Option<Bytes> {
        None
    }
}

/// Nobody waits.
impl<M: StateMachine> Scheduler<M> for () {}
