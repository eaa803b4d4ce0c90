//! Why a node has no leader, for the operator's log. No decision of the protocol depends on it.
//!
//! A node without a leader repeats its pre-vote several times a second. It outputs a cause only when
//! that cause differs from the previous one.

use std::mem;

use protocol::{NodeId, Time};

use super::{Fx, NoLeader, Output, Paxos};

/// The number of election timeouts for which a cause must last that a normal start also shows.
const LASTING_TIMEOUTS: u32 = 4;

/// What a node has noticed since it last had a working leader.
#[derive(Debug, Default)]
pub(super) struct Diagnosis {
    first_pre_vote_at: Option<Time>,
    /// The first of the leader's latest answers that no heartbeat has accompanied.
    uncalled_since: Option<Time>,
    reported: Option<NoLeader>,
}

impl Paxos {
    /// Explains the pre-vote that is about to start.
    pub(super) fn diagnose_pre_vote(&mut self, now: Time, fx: &mut Fx) {
        let timeout = self.config.tuning.election_timeout;
        let since = *self.diagnosis.first_pre_vote_at.get_or_insert(now);
        let answers = |node| {
            let last_reply_at = self.contacts.get(node).last_reply_at;
            node == self.config.me || last_reply_at.is_some_and(|at| now.since(at) < timeout)
        };

        let cause = match self.leader() {
            Some(leader) if !self.election.is_leader_suspected => {
                if self.election.has_lost_connection() {
                    NoLeader::Disconnected(leader)
                } else if answers(leader) {
                    NoLeader::Unhealthy(leader)
                } else {
                    NoLeader::Silent(leader)
                }
            }
            _ if now.since(since) < timeout * LASTING_TIMEOUTS => return,
            _ if self.disk.is_stalled() => NoLeader::DiskStalled,
            _ if self.membership.is_quorum(answers) => return,
            _ => NoLeader::NoQuorum(self.other_voters().filter(|voter| !answers(*voter)).collect()),
        };
        self.report_cause(cause, fx);
    }

    /// Checks that `leader`, which has just answered a probe, also reaches this node.
    pub(super) fn diagnose_contact(&mut self, now: Time, leader: NodeId, fx: &mut Fx) {
        if self.election.last_heartbeat.is_some() {
            if mem::take(&mut self.diagnosis).reported.is_some() {
                fx.output_immediately(Output::LeaderReached(leader));
            }
            return;
        }

        let since = *self.diagnosis.uncalled_since.get_or_insert(now);
        if now.since(since) >= self.config.tuning.election_timeout * LASTING_TIMEOUTS
            && let Some(own) = self.membership.member(self.config.me)
        {
            self.report_cause(NoLeader::NotCalled { leader, address: own.address.clone() }, fx);
        }
    }

    fn report_cause(&mut self, cause: NoLeader, fx: &mut Fx) {
        if self.diagnosis.reported.as_ref() != Some(&cause) {
            self.diagnosis.reported = Some(cause.clone());
            fx.output_immediately(Output::NoLeader(cause));
        }
    }
}
