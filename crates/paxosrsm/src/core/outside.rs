//! Before the agreement: what waits outside until its turn has come.

use std::time::Duration;

use protocol::{Effects, Time};

use super::{Application, ReplicaCore};
use crate::{
    agreement::{Consensus, RequestError},
    message::{ClientReply, Output},
    scheduler::Scheduled,
};

/// The shortest delay that moves scheduled requests into a later step.
const NEXT_STEP_DELAY: Duration = Duration::from_micros(1);

impl<A: Consensus, S: Application + ?Sized> ReplicaCore<A, S> {
    fn is_leader(&self) -> bool {
        self.consensus.leader() == Some(self.config.me)
    }

    /// Notifies the scheduler of a change of leadership, and redirects queued clients on step-down.
    fn check_leadership(&mut self, fx: &mut Effects<Self>) {
        if self.is_leader() == self.was_leader {
            return;
        }
        self.was_leader = !self.was_leader;
        if self.was_leader {
            return self.application.on_leader_start();
        }
        let leader = self.consensus.leader();
        for responder in self.application.on_leader_stop() {
            fx.reply_immediately(responder, RequestError::NotLeader(leader));
        }
    }

    /// Runs all requests that the scheduler has released, and outputs its notifications.
    pub(super) fn run_scheduled(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.check_leadership(fx);
        self.scheduled_due = None;
        while let Some(scheduled) = self.application.next_scheduled() {
            match scheduled {
                Scheduled::Propose(responder, command) => {
                    self.request_consensus(now, responder, paxos::Request::Propose(command), fx);
                }
                Scheduled::Query(responder, query) => {
                    self.request_consensus(now, responder, paxos::Request::ReadIndex(query), fx)
                }
                Scheduled::AnswerNow(responder, query) => self.run_query(responder, &query, fx),
                Scheduled::Reply(responder, result) => {
                    fx.reply_immediately(responder, ClientReply::local(result))
                }
                Scheduled::Reject(responder) => fx.reply_immediately(responder, RequestError::Busy),
            }
        }
        while let Some(notification) = self.application.next_notification() {
            fx.output_immediately(Output::Notification(notification));
        }
    }

    /// Defers requests that were released during a wake-up to the next step.
    ///
    /// The consensus core has just proposed its batch. A further proposal would leave its deadline
    /// due immediately after the wake-up.
    pub(super) fn defer_scheduled(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.check_leadership(fx);
        if self.scheduled_due.is_none() && self.application.has_scheduled() {
            self.scheduled_due = Some(now.plus(NEXT_STEP_DELAY));
        }
    }
}
