//! Requests to change the members of the group.

use protocol::{Effects, Responder, Time};

use crate::{
    consensus::{ChangeError, Consensus, MembershipChange, RequestError},
    core::{
        Replica,
        forwarding::{Forwarded, MAX_FORWARDED},
    },
    message::Request,
};

impl<C: Consensus> Replica<C> {
    /// Passes a change of the membership to the consensus core or, like a command, to the leader.
    pub(in crate::core) fn change_membership(
        &mut self,
        now: Time,
        responder: Responder,
        expected: u64,
        change: MembershipChange,
        fx: &mut Effects<Self>,
    ) {
        let can_forward = responder.peer().is_none() && self.forwarded.len() < MAX_FORWARDED;
        if let Some(leader) = self.consensus.leader()
            && leader != self.config.me
            && can_forward
        {
            let call = fx.send(leader, Request::ChangeMembership { expected, change });
            self.forwarded.insert(call, Forwarded { responder, to: leader, query: None, bytes: 0 });
            return;
        }

        // A consensus core with fixed members gives the responder back.
        let mut unsupported = None;
        self.with_consensus(now, fx, |core, fx| {
            unsupported = core.change_membership(now, expected, &change, responder, fx);
        });
        if let Some(responder) = unsupported {
            fx.reply_immediately(responder, RequestError::Refused(ChangeError::Unsupported));
        }
    }

    /// Returns whether this replica is a voter or a learner, as far as it knows.
    pub(in crate::core) fn is_member(&self) -> bool {
        self.members.as_ref().is_some_and(|members| members.addrs.contains_key(&self.config.me))
    }

    /// Returns whether the group has other voters, from which this one could get a snapshot.
    pub(in crate::core) fn has_peers(&self) -> bool {
        self.consensus.membership().is_some_and(|membership| membership.voters.len() > 1)
    }
}
