//! How the nodes of a group come to have the same membership.
//!
//! Every request has the sender's membership as its [`Stamp`]. The receiver first adopts that
//! membership if it is newer. The receiver then serves the request only if both nodes have the same
//! membership, and otherwise replies with its own membership. So a node cannot win a promise, a vote or
//! a chosen value from a peer without learning of every change that the peer knows. Otherwise a node
//! that has missed changes could take a majority of outdated voters for a quorum.
//!
//! `change` has the leader's side, and `joining` the time before and after a node is a member.

use std::{collections::BTreeMap, sync::Arc};

use protocol::{CallId, Immediate, NodeId, PeerReply, Time};

use super::{
    Fx, NodeRecord, Output, Paxos, PeerRequest, Reply, RoleChangeReason, Stamp,
    joining::leaves_behind, message::Stamped,
};
use crate::Membership;

/// What a node has heard from the members, itself included.
#[derive(Debug)]
pub(super) struct Contacts {
    /// The hash of this node's origin, for its stamps.
    pub(super) origin: u64,
    members: BTreeMap<NodeId, Contact>,
    /// The call whose reply shows that this node's newest membership is durable.
    pub(super) durable_notice: Option<CallId>,
}

/// What a node has heard from one member.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Contact {
    /// The number of the newest membership that the member has reported to be durable.
    pub(super) membership: Option<u64>,
    /// The time of its latest reply.
    pub(super) last_reply_at: Option<Time>,
    /// Whether a node with this id but another disk has asked to found the group since the latest
    /// reply. If so, the member has lost its log.
    pub(super) is_refused: bool,
}

impl Paxos {
    /// Adopts the membership of a peer's request if it is newer. Returns whether this node now has
    /// the same one.
    pub(super) fn check_stamp(&mut self, now: Time, stamp: Stamp, fx: &mut Fx) -> bool {
        let group = stamp.group();
        let number = stamp.number();
        if let Stamp::Full { membership, .. } = stamp {
            self.adopt_from_peer(now, membership, fx);
        }
        group == self.membership.group && number == self.membership.number
    }

    /// Handles the reply of a peer that has not served a request, because of its stamp.
    pub(super) fn on_other_membership(
        &mut self,
        now: Time,
        origin: &PeerReply<()>,
        theirs: Option<Arc<Membership>>,
        fx: &mut Fx,
    ) {
        let own = &self.membership;
        if let Some(theirs) = theirs
            && theirs.group == own.group
            && theirs.number >= own.number
        {
            // The request had an outdated stamp.
            self.election.repeat_probe(now, origin.call());
            self.adopt_from_peer(now, theirs, fx);
        } else {
            // The peer lacks this node's membership, so the next request carries all of it.
            self.contacts.get_mut(origin.from()).membership = None;
        }

        self.on_call_failed(now, origin.from(), origin.call(), fx);
    }

    /// Adopts a membership that this node's own ballot has not chosen, if it is newer.
    ///
    /// A leader or candidate steps down. Its promises came from the earlier voters, and the new voters
    /// may have chosen values that none of those promises has reported.
    fn adopt_from_peer(&mut self, now: Time, membership: Arc<Membership>, fx: &mut Fx) {
        if membership.group != self.membership.group || membership.number <= self.membership.number
        {
            return;
        }

        if self.role.ballot().is_some() {
            self.step_down(RoleChangeReason::NewerMembership, None, fx);
            self.election.shorten_timeout(now);
        }
        self.adopt(now, membership, fx);
    }

    /// Makes a chosen membership this node's own. No other function changes the membership of a running
    /// node.
    pub(super) fn adopt(&mut self, now: Time, membership: Arc<Membership>, fx: &mut Fx) {
        // Save the membership first. Its record must precede every vote that is cast in this
        // membership, and every record whose `committed` covers the membership's slot.
        fx.save(NodeRecord::Membership(Arc::clone(&membership)));
        self.contacts.durable_notice = Some(fx.reply_to_self(Reply::Durable));

        self.contacts.members.retain(|node, _| membership.member(*node).is_some());
        self.known_votes.on_membership(&membership);
        self.election.on_membership(now, &membership);
        self.catch_up.skip_delay();

        self.is_left_behind |= leaves_behind(self.config.me, &self.membership, &membership);
        self.membership = membership;
        if !self.is_member() {
            // The timer now drives `tick_removed`.
            self.election.following = None;
            self.election.timeout_at = now;
        }
        self.announce_membership(fx);
    }

    /// Tells the application of the membership, and where to reach its members.
    pub(super) fn announce_membership(&mut self, fx: &mut Fx) {
        let addresses = self.addresses.update(&self.config, &self.membership, fx);
        let membership = Arc::clone(&self.membership);
        fx.output_immediately(Output::Membership { membership, addresses });
    }

    /// Saves what makes this node a member again, because the log is about to be truncated.
    pub(super) fn save_membership_again(&self, fx: &mut Fx) {
        fx.save(self.founding.roster().clone().into());
        if self.has_membership() {
            fx.save(NodeRecord::Membership(Arc::clone(&self.membership)));
            self.addresses.save(fx);
        }
    }

    /// Returns whether a majority of the voters has this node's membership durably. Until then, a
    /// restarted voter may need a removed node to learn of the removal.
    pub(super) fn is_change_complete(&self) -> bool {
        self.membership.is_quorum(|voter| self.durable_membership(voter) >= self.membership.number)
    }

    /// Returns the number of the newest membership that `node` is known to have durably.
    pub(super) fn durable_membership(&self, node: NodeId) -> u64 {
        self.contacts.get(node).membership.unwrap_or(0)
    }

    /// Calls a peer without waiting for the log.
    pub(super) fn send<M>(&self, to: NodeId, request: M, fx: &mut Fx) -> CallId
    where
        M: Immediate + Into<PeerRequest>,
    {
        fx.send_immediately(to, self.contacts.stamp(&self.membership, to, request))
    }
}

impl Contacts {
    pub(super) fn new(origin: u64) -> Self {
        Self { origin, members: BTreeMap::new(), durable_notice: None }
    }

    /// Stamps a request. The whole membership goes along until `to` is known to have it.
    pub(super) fn stamp<M>(&self, own: &Arc<Membership>, to: NodeId, request: M) -> Stamped<M> {
        let is_known = self.get(to).membership.is_some_and(|number| number >= own.number);
        let stamp = if is_known {
            Stamp::Known { group: own.group, number: own.number }
        } else {
            Stamp::Full { membership: Arc::clone(own), origin: self.origin }
        };
        Stamped { stamp, request }
    }

    /// Notes a member's reply to a request that it has served.
    pub(super) fn on_reply(&mut self, now: Time, from: NodeId, reply: &Reply) {
        let durable = match reply {
            Reply::HeartbeatReply(reply) => Some(reply.membership),
            Reply::ProbeReply(reply) => Some(reply.membership),
            _ => None,
        };

        let contact = self.get_mut(from);
        contact.last_reply_at = Some(now);
        contact.is_refused = false;
        if let Some(number) = durable {
            // Replies can overtake each other, so keep the highest number.
            contact.membership = Some(contact.membership.unwrap_or(0).max(number));
        }
    }

    pub(super) fn get(&self, node: NodeId) -> Contact {
        self.members.get(&node).copied().unwrap_or_default()
    }

    pub(super) fn get_mut(&mut self, node: NodeId) -> &mut Contact {
        self.members.entry(node).or_default()
    }
}
