//! Carrying out the actions of the [scheduler](crate::scheduler).
//!
//! Replies and evaluations happen right after the scheduler's step. Requests for the consensus core wait
//! for the end of the replica's step, because the replica may be in the middle of that core's outputs.

use std::{collections::VecDeque, mem, time::Duration};

use protocol::{Effects, Time};

use super::{Application, ReplicaCore, forwarding::OLD_LEADER_GRACE};
use crate::{
    consensus::{Consensus, RequestError},
    message::{ClientReply, LocalResult, Output},
    scheduler::{Action, Now, Pending},
};

/// The shortest delay that moves scheduled requests into a later step.
const NEXT_STEP_DELAY: Duration = Duration::from_micros(1);

/// The requests that the scheduler has released.
#[derive(Debug, Default)]
pub(super) struct Scheduled {
    evaluations: VecDeque<Pending>,
    proposals: VecDeque<Pending>,
    reads: VecDeque<Pending>,
    /// The time at which to run the requests that `defer_scheduled` has postponed.
    pub(super) due: Option<Time>,
}

impl<C: Consensus, S: Application + ?Sized> ReplicaCore<C, S> {
    /// Carries out the actions of the scheduler's latest step, and of the steps that these cause.
    pub(super) fn run_actions(&mut self, now: Time, fx: &mut Effects<Self>) {
        while !self.actions.is_empty() || !self.scheduled.evaluations.is_empty() {
            let mut actions = mem::take(&mut self.actions);
            actions.drain(..).for_each(|action| self.run_action(action, fx));
            self.actions = actions;
            if let Some(query) = self.scheduled.evaluations.pop_front() {
                self.evaluate_or_queue(now, query, fx);
            }
        }
    }

    fn run_action(&mut self, action: Action, fx: &mut Effects<Self>) {
        match action {
            Action::Propose(command) => self.scheduled.proposals.push_back(command),
            Action::Read(query) => self.scheduled.reads.push_back(query),
            Action::Evaluate(query) => self.scheduled.evaluations.push_back(query),
            Action::Reply(Pending { responder, is_local, evaluations, .. }, result) => {
                if evaluations > 0 {
                    self.read_queue.result_bytes += result.len();
                }
                match is_local {
                    true => fx.reply_immediately(responder, LocalResult(result, self.applied)),
                    false => fx.reply_immediately(responder, ClientReply::local(result)),
                }
            }
            Action::Reject(request) => {
                let redirect = RequestError::NotLeader(self.consensus.leader());
                let error = if self.is_leader() { RequestError::Busy } else { redirect };
                fx.reply_immediately(request.responder, error);
            }
            Action::Notify(message) => fx.output_immediately(Output::Notification(message)),
        }
    }

    /// Tells the scheduler the time, so that it fires its timers.
    pub(super) fn wake_scheduler(&mut self, now: Time, fx: &mut Effects<Self>) {
        let group = self.group_epoch.map(|epoch| epoch.saturating_add(now.since(Time::ZERO)));
        self.application.wake(Now { local: now, group }, &mut self.actions);
        self.run_actions(now, fx);
    }

    /// Returns whether this replica leads, and has a state to serve requests from.
    pub(super) fn is_leader(&self) -> bool {
        self.consensus.leader() == Some(self.config.me) && !self.downloader.is_decoding()
    }

    /// Notifies the scheduler of a change of leadership, and redirects queued clients on step-down.
    pub(super) fn check_leadership(&mut self, now: Time, fx: &mut Effects<Self>) {
        let (leader, reachable) = (self.consensus.leader(), self.consensus.reachable_leader());
        if mem::replace(&mut self.reported_leader, reachable) != reachable {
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
        if !self.was_leader {
            let Scheduled { proposals, reads, .. } = &mut self.scheduled;
            self.actions.extend(proposals.drain(..).chain(reads.drain(..)).map(Action::Reject));
        }
        self.application.set_leading(self.was_leader, &mut self.actions);
        self.run_actions(now, fx);
    }

    /// Passes all released requests to the consensus core. That can release further ones.
    pub(super) fn run_scheduled(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.check_leadership(now, fx);
        self.scheduled.due = None;
        loop {
            if let Some(command) = self.scheduled.proposals.pop_front() {
                self.propose(now, command.bytes, command.responder, fx);
            } else if let Some(query) = self.scheduled.reads.pop_front() {
                self.read(now, query.bytes, query.responder, fx);
            } else {
                break;
            }
        }
    }

    /// Leaves for the next step any requests that the scheduler released during this wake-up.
    ///
    /// A wake-up must leave the deadline in the future. Proposing these requests now would start a
    /// new batch, which is due immediately.
    pub(super) fn defer_scheduled(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.check_leadership(now, fx);
        if !self.scheduled.proposals.is_empty() || !self.scheduled.reads.is_empty() {
            self.scheduled.due.get_or_insert(now.plus(NEXT_STEP_DELAY));
        }
    }
}
