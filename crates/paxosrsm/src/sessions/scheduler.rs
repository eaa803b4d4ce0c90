//! Lets a state machine inside [`Sessions`] have a [`Scheduler`].

use std::time::Duration;

use bytes::Bytes;
use protocol::{Responder, Time};

use super::{Command, Sessions};
use crate::{Codec, Scheduled, Scheduler, StateMachine};

/// Shows the scheduler `S` the wrapped state machine, and commands without their session.
///
/// `S` may change or reject a client's command, and propose its own. It must not queue one, which
/// would lose its session, and is not told [`on_applied`](Scheduler::on_applied).
#[derive(Debug, Default)]
pub struct SessionScheduler<S>(S);

impl<M: StateMachine> Scheduler<Sessions<M>> for SessionScheduler<M::Scheduler> {
    fn on_command(
        &mut self,
        sessions: &Sessions<M>,
        responder: Responder,
        bytes: Bytes,
    ) -> Option<(Responder, Bytes)> {
        let Some(mut outer) = Command::<Bytes>::decode(&bytes) else {
            return Some((responder, bytes));
        };
        let (Command::Execute { command, .. } | Command::Idempotent(command)) = &mut outer else {
            return Some((responder, bytes));
        };
        let original = command.as_ptr_range();
        let (responder, admitted) =
            self.0.on_command(&sessions.machine, responder, std::mem::take(command))?;
        if admitted.as_ptr_range() == original {
            return Some((responder, bytes));
        }
        *command = admitted;
        Some((responder, outer.to_bytes()))
    }

    fn next_scheduled(&mut self) -> Option<Scheduled> {
        Some(match self.0.next_scheduled()? {
            Scheduled::Propose(responder, command) => {
                assert!(
                    responder == Responder::detached(),
                    "a queued command has lost its session"
                );
                Scheduled::Propose(responder, Command::Idempotent(command).to_bytes())
            }
            other => other,
        })
    }

    fn tick(&mut self, now: Time, sessions: &Sessions<M>) {
        self.0.tick(now, &sessions.machine);
    }

    fn deadline(&self) -> Option<Time> {
        self.0.deadline()
    }

    fn set_clock(&mut self, epoch: Option<Duration>) {
        self.0.set_clock(epoch);
    }

    fn on_leader_start(&mut self, sessions: &Sessions<M>) {
        self.0.on_leader_start(&sessions.machine);
    }

    fn on_leader_stop(&mut self) -> Vec<Responder> {
        self.0.on_leader_stop()
    }

    fn on_batch_applied(&mut self, sessions: &Sessions<M>) {
        self.0.on_batch_applied(&sessions.machine);
    }

    fn on_query(
        &mut self,
        sessions: &Sessions<M>,
        responder: Responder,
        query: Bytes,
    ) -> Option<(Responder, Bytes)> {
        self.0.on_query(&sessions.machine, responder, query)
    }

    fn on_query_result(
        &mut self,
        sessions: &Sessions<M>,
        responder: Responder,
        query: &Bytes,
        result: M::QueryResult,
    ) -> Option<(Responder, M::QueryResult)> {
        self.0.on_query_result(&sessions.machine, responder, query, result)
    }

    fn has_scheduled(&self) -> bool {
        self.0.has_scheduled()
    }

    fn next_notification(&mut self) -> Option<Bytes> {
        self.0.next_notification()
    }
}
