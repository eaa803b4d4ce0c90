//! Leader-side scheduling of conflicting requests.
//!
//! When two conflicting commands are proposed concurrently, the second is rejected and retried, and
//! every retry costs a log entry on every replica. A [`Scheduler`] knows the state machine and
//! queues such a command at the leader until it can succeed. Safety does not depend on it: the
//! queue is kept in memory and dropped when the leader steps down.

use std::{fmt, time::Duration};

use bytes::Bytes;
use protocol::{Responder, Time};

use super::StateMachine;

/// A request that the scheduler has released, and what the leader does with it.
#[derive(Debug)]
pub enum Scheduled {
    /// Propose this command. The scheduler's own commands have a [`Responder::detached`].
    Propose(Responder, Bytes),
    /// Start this query as if it had just arrived: the leader confirms its leadership first.
    Query(Responder, Bytes),
    /// Answer this query from the current state, without confirming leadership. The result is
    /// linearizable only if that was done after the query arrived.
    AnswerNow(Responder, Bytes),
    /// Send this encoded result, which the scheduler has already computed.
    Reply(Responder, Bytes),
    /// Reply `Busy`: the request waited too long, or the queue is full.
    Reject(Responder),
}

impl Scheduled {
    /// Returns the responder of the request.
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

/// Decides at the leader when a command or query enters consensus.
///
/// The scheduler owns each request passed to it until it returns the request, either from the same
/// call or later as [`Scheduled`]. The unit type `()` admits every request at once.
pub trait Scheduler<M: StateMachine>: fmt::Debug + Default + Send + 'static {
    /// Advances the scheduler's clock. Called first in each step.
    fn tick(&mut self, now: Time, machine: &M) {
        let _ = (now, machine);
    }

    /// Returns the latest time at which [`tick`](Self::tick) must be called again.
    fn deadline(&self) -> Option<Time> {
        None
    }

    /// Tells the Unix time at [`Time::ZERO`], or `None` while the group [has no time](crate::GroupClock).
    /// Called on every replica, several times a second, if the servers
    /// [run the clock](crate::server::run_clock).
    fn set_clock(&mut self, epoch: Option<Duration>) {
        let _ = epoch;
    }

    /// Called when this replica becomes the leader.
    fn on_leader_start(&mut self, machine: &M) {
        let _ = machine;
    }

    /// Called when this replica stops leading. Returns all queued requests; their clients are
    /// redirected.
    fn on_leader_stop(&mut self) -> Vec<Responder> {
        Vec::new()
    }

    /// Called for each new command. Returns it to propose it now, or `None` if it was queued.
    fn on_command(
        &mut self,
        machine: &M,
        responder: Responder,
        command: Bytes,
    ) -> Option<(Responder, Bytes)> {
        let _ = machine;
        Some((responder, command))
    }

    /// Called when an admitted command was applied. Returns the response for the client, or `None`
    /// if the request was queued again. The replica may have stopped leading since the commit.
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

    /// Called on every replica after it has applied the commands of a log entry.
    fn on_batch_applied(&mut self, machine: &M) {
        let _ = machine;
    }

    /// Called for each new query. Returns it to start it now, or `None` if it was queued.
    fn on_query(
        &mut self,
        machine: &M,
        responder: Responder,
        query: Bytes,
    ) -> Option<(Responder, Bytes)> {
        let _ = machine;
        Some((responder, query))
    }

    /// Called when a query was evaluated. Returns the result for the client, or `None` if the query
    /// was queued again.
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

    /// Returns whether [`next_scheduled`](Self::next_scheduled) would return a request.
    fn has_scheduled(&self) -> bool {
        false
    }

    /// Removes the next released request. Commands are proposed in this order.
    fn next_scheduled(&mut self) -> Option<Scheduled> {
        None
    }

    /// Removes the next message to emit as an
    /// [`Output::Notification`](crate::message::Output::Notification).
    fn next_notification(&mut self) -> Option<Bytes> {
        None
    }
}

impl<M: StateMachine> Scheduler<M> for () {}
