//! Carrying out the actions of the [scheduler](crate::scheduler).
//!
//! Replies and `EvaluateNow` happen right after the scheduler's step. `Propose`, `Read` and `Evaluate`
//! wait for the end of the replica's step. The scheduler may have run while the replica was handling
//! the outputs of the consensus core, and the remaining outputs must be handled first.

use std::{collections::VecDeque, mem, time::Duration};

use protocol::{Effects, Time};

use super::{Replica, backlog::MAX_RESULT_BYTES, forwarding::OLD_LEADER_GRACE};
use crate::{
    consensus::{Consensus, RequestError},
    message::{ClientReply, LocalResult, Output, Unavailable},
    scheduler::{Action, Now, Pending},
};

/// The shortest delay that moves scheduled requests into a later step.
const NEXT_STEP_DELAY: Duration = Duration::from_micros(1);

/// The requests that the scheduler has released.
#[derive(Debug, Default)]
pub(super) struct Scheduled {
    /// The queries of `EvaluateNow`.
    urgent: VecDeque<Pending>,
    /// The actions that wait for the end of the step.
    later: VecDeque<Action>,
    /// The time at which to run the requests that `defer_scheduled` has postponed.
    pub(super) deadline: Option<Time>,
}

impl<C: Consensus> Replica<C> {
    /// Carries out the actions of the scheduler's latest step, and of the steps that these cause.
    pub(super) fn run_actions(&mut self, fx: &mut Effects<Self>) {
        let max_result_bytes = self.backlog.result_bytes + MAX_RESULT_BYTES;
        while !self.actions.is_empty() || !self.scheduled.urgent.is_empty() {
            let mut actions = mem::take(&mut self.actions);
            for action in actions.drain(..) {
                self.run_action(action, fx);
            }
            self.actions = actions;

            // Evaluating a query is a step of the scheduler, which may produce further actions.
            let Some(query) = self.scheduled.urgent.pop_front() else { return };
            if self.backlog.result_bytes < max_result_bytes {
                self.run_query(query, fx);
            } else {
                self.scheduled.later.push_back(Action::Evaluate(query));
            }
        }
    }

    fn run_action(&mut self, action: Action, fx: &mut Effects<Self>) {
        match action {
            Action::Propose(_) | Action::Read(_) | Action::Evaluate(_) => {
                self.scheduled.later.push_back(action);
            }
            Action::EvaluateNow(query) => self.scheduled.urgent.push_back(query),
            Action::Reply(Pending { responder, is_local, .. }, result) => {
                self.backlog.result_bytes += result.len();
                if is_local {
                    fx.reply_immediately(
                        responder,
                        LocalResult { bytes: result, applied: self.applied },
                    );
                } else {
                    fx.reply_immediately(responder, ClientReply::local(result));
                }
            }
            Action::RejectForGood(request, cause) if self.is_leader() && !request.is_local => {
                fx.reply_immediately(request.responder, Unavailable(cause.to_owned()));
            }
            Action::Reject(request) | Action::RejectForGood(request, _) => {
                let error = if self.is_leader() {
                    RequestError::Busy
                } else {
                    RequestError::NotLeader(self.consensus.leader())
                };
                fx.reply_immediately(request.responder, error);
            }
            Action::Notify(message) => fx.output_immediately(Output::Notification(message)),
        }
    }

    /// Tells the scheduler the time, so that it fires its timers.
    pub(super) fn wake_scheduler(&mut self, now: Time, fx: &mut Effects<Self>) {
        let group = self.group_epoch.map(|epoch| epoch.saturating_add(now.since(Time::ZERO)));
        self.application.wake(Now { local: now, group }, &mut self.actions);
        self.run_actions(fx);
    }

    /// Returns whether this replica leads, and has a state to serve requests from.
    pub(super) fn is_leader(&self) -> bool {
        self.consensus.leader() == Some(self.config.me) && !self.downloader.is_decoding()
    }

    /// Notifies the scheduler of a change of leadership, and redirects queued clients on step-down.
    pub(super) fn check_leadership(&mut self, now: Time, fx: &mut Effects<Self>) {
        let reachable = self.consensus.reachable_leader();
        if reachable != self.reported_leader {
            self.reported_leader = reachable;
            fx.output_immediately(Output::Leader(reachable));
        }

        // The requests that were forwarded to the former leader may never get a reply.
        if let Some(leader) = self.consensus.leader()
            && self.latest_leader != Some(leader)
        {
            self.latest_leader = Some(leader);
            self.leader_changes += 1;
            self.forwards_deadline =
                if self.forwarded.is_empty() { None } else { Some(now.plus(OLD_LEADER_GRACE)) };
        }

        let is_leader = self.is_leader();
        if is_leader != self.was_leader {
            self.was_leader = is_leader;
            self.application.set_leading(is_leader, &mut self.actions);
            self.run_actions(fx);
        }
    }

    /// Runs the actions that have waited for the end of the step. They can cause further ones.
    pub(super) fn run_scheduled(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.check_leadership(now, fx);
        self.scheduled.deadline = None;
        while let Some(action) = self.scheduled.later.pop_front() {
            match action {
                Action::Propose(request) | Action::Read(request) if !self.is_leader() => {
                    self.run_action(Action::Reject(request), fx);
                }
                Action::Propose(command) => self.propose(now, command.bytes, command.responder, fx),
                Action::Read(query) => self.read(now, query.bytes, query.responder, fx),
                Action::Evaluate(query) => self.read_at(now, self.delivered, query, fx),
                action => self.run_action(action, fx),
            }
        }
    }

    /// Leaves for the next step any requests that the scheduler released during this wake-up.
    ///
    /// After an `Input::Wake`, a core's deadline must lie in the future. Proposing these requests now
    /// would break that rule, because they would start a new batch, which is due immediately.
    pub(super) fn defer_scheduled(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.check_leadership(now, fx);
        if !self.scheduled.later.is_empty() {
            self.scheduled.deadline.get_or_insert(now.plus(NEXT_STEP_DELAY));
        }
    }
}
