//! Running the requests that the leader's [`Scheduler`](crate::Scheduler) has released.

use std::time::Duration;

use protocol::{Effects, Time};

use super::{Application, ReplicaCore, forwarding::OLD_LEADER_GRACE};
use crate::{
    consensus::{Consensus, RequestError},
    message::{ClientReply, Output},
    state_machine::Scheduled,
};

/// The shortest delay that moves scheduled requests into a later step.
const NEXT_STEP_DELAY: Duration = Duration::from_micros(1);

impl<C: Consensus, S: Application + ?Sized> ReplicaCore<C, S> {
    /// Returns whether this replica leads, and has a state to serve requests from.
    pub(super) fn is_leader(&self) -> bool {
        self.consensus.leader() == Some(self.config.me) && !self.downloader.is_decoding()
    }

    /// Notifies the scheduler of a change of leadership, and redirects queued clients on step-down.
    pub(super) fn check_leadership(&mut self, now: Time, fx: &mut Effects<Self>) {
        let (leader, reachable) = (self.consensus.leader(), self.consensus.reachable_leader());
        if std::mem::replace(&mut self.reported_leader, reachable) != reachable {
            fx.output_immediately(Output::Leader(reachable));
        }
        if let Some(leader) = leader
            && self.leaders_seen.0.replace(leader) != Some(leader)
        {
            self.leaders_seen.1 += 1;
            self.forwards_due = (!self.forwarded.is_empty()).then(|| now.plus(OLD_LEADER_GRACE));
        }
        if self.is_leader() == self.was_leader {
            return;
        }
        self.was_leader = !self.was_leader;
        if self.was_leader {
            return self.application.on_leader_start();
        }
        for responder in self.application.on_leader_stop() {
            fx.reply_immediately(responder, RequestError::NotLeader(leader));
        }
    }

    /// Runs all requests that the scheduler has released, and outputs its notifications.
    pub(super) fn run_scheduled(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.check_leadership(now, fx);
        self.scheduled_due = None;
        while let Some(scheduled) = self.application.next_scheduled() {
            match scheduled {
                Scheduled::Propose(responder, command) => self.propose(now, command, responder, fx),
                Scheduled::Query(responder, query) => self.read(now, query, responder, fx),
                Scheduled::AnswerNow(responder, query) => {
                    self.on_read_ready(now, responder, query, fx)
                }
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

    /// Leaves for the next step any requests that the scheduler released during this wake-up.
    ///
    /// A wake-up must leave the deadline in the future. Proposing these requests now would start a
    /// new batch, which is due immediately.
    pub(super) fn defer_scheduled(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.check_leadership(now, fx);
        if self.scheduled_due.is_none() && self.application.has_scheduled() {
            self.scheduled_due = Some(now.plus(NEXT_STEP_DELAY));
        }
    }
}
