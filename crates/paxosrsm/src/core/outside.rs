//! Before the agreement: what waits outside until its turn has come.

use std::time::Duration;

use protocol::{Effects, Time};

use super::{Application, ReplicaCore};
use crate::{
    agreement::{Consensus, RequestError},
    message::{ClientReply, Output},
    scheduler::Scheduled,
};

/// How long somebody waits whose turn comes at the end of a wake.
const NEXT_STEP_DELAY: Duration = Duration::from_micros(1);

impl<A: Consensus, S: Application + ?Sized> ReplicaCore<A, S> {
    fn is_leader(&self) -> bool {
        self.consensus.leader() == Some(self.config.me)
    }

    /// If this replica leads no longer, everybody who waits hears of it.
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

    /// Those whose turn has come go in.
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

    /// The end of a step that was a wake: whoever has his turn now comes in the next one. An agreement
    /// that has just gathered what came would want to be woken for him at once.
    pub(super) fn defer_scheduled(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.check_leadership(fx);
        if self.scheduled_due.is_none() && self.application.has_scheduled() {
            self.scheduled_due = Some(now.plus(NEXT_STEP_DELAY));
        }
    }
}
