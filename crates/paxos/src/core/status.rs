//! A node's report on itself and its peers.

use std::{sync::Arc, time::Duration};

use protocol::NodeId;
use serde::{Deserialize, Serialize};

use super::{Paxos, Role, replication::Progress};
use crate::{Member, Membership, Slot, agreement::Ballot};

/// A summary of a node's state, for monitoring.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The id of this node.
    pub me: NodeId,
    /// `leader`, `candidate` or `follower`.
    pub role: String,
    /// The ballot of this leader or candidate, or the ballot that this follower follows.
    pub ballot: Ballot,
    /// The last known leader, unless calls between it and this node fail in either direction.
    pub leader: Option<NodeId>,
    /// The highest ballot promised.
    pub promised: Ballot,
    /// The end (exclusive) of the committed prefix.
    pub committed: Slot,
    /// The first slot not yet delivered to the application.
    pub delivered: Slot,
    /// The first slot that has not been truncated.
    pub floor: Slot,
    /// The number of slots proposed and not yet chosen.
    pub undecided: u64,
    /// The number of commands waiting for a slot.
    pub queued: u64,
    /// The newest membership that this node knows, once it has founded or joined its group.
    pub membership: Option<Arc<Membership>>,
    /// This node's disk and address, once they are durable. A group needs them to add the node.
    pub member: Option<Member>,
    /// The other members. Only a leader is in contact with all of them.
    pub peers: Vec<PeerHealth>,
    /// The founders for which the first start of the group still waits.
    pub waiting_for: Vec<NodeId>,
    /// The number of campaigns since startup.
    pub campaigns: u64,
    /// The number of batches proposed since startup.
    pub batches: u64,
    /// The number of commands in those batches.
    pub batched_commands: u64,
    /// The number of reads since startup that a leader lease has confirmed.
    pub lease_reads: u64,
}

/// What a node knows about another member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHealth {
    /// The member.
    pub node: NodeId,
    /// The time since its latest reply. `None` if there was none since this node started.
    pub last_contact: Option<Duration>,
    /// The committed slots that it lacks. Known only to a leader, and only if the member has replied
    /// within the election timeout.
    pub lag: Option<u64>,
    /// Whether its disk hangs, or has stalled and may hang. A disk that is known to be only slow does not
    /// count.
    pub is_disk_stalled: bool,
    /// Whether it has reported to this leader that it needs long to apply the slots that it has.
    pub is_behind: bool,
    /// Whether the member has come back with another disk since its latest reply. It may not vote then.
    pub is_refused: bool,
}

impl Paxos {
    /// Returns a summary of the node's state for monitoring.
    #[must_use]
    pub fn status(&self) -> Status {
        let role = match self.role {
            Role::Follower => "follower",
            Role::Candidate(_) => "candidate",
            Role::Leader(_) => "leader",
        };
        let me = self.config.me;
        let has_membership = self.has_membership();
        let has_disk = has_membership || self.founding.is_durable();
        let waiting_for = if has_membership {
            Vec::new()
        } else {
            self.founding.waiting_for().filter(|node| *node != me).collect()
        };

        Status {
            me,
            role: role.to_owned(),
            ballot: self.role.ballot().or(self.election.following).unwrap_or_default(),
            leader: self.reachable_leader(),
            promised: self.acceptor.promised(),
            committed: self.chosen_log.committed(),
            delivered: self.delivery.next,
            floor: self.chosen_log.floor(),
            undecided: self.replication.undecided.len() as u64,
            queued: self.replication.queue.len() as u64,
            membership: self.membership().cloned(),
            member: has_disk.then(|| self.founding.roster().member.clone()),
            peers: self.peers().map(|node| self.peer_health(node)).collect(),
            waiting_for,
            campaigns: self.election.campaigns,
            batches: self.replication.batches,
            batched_commands: self.replication.batched_commands,
            lease_reads: self.reads.lease_reads,
        }
    }

    fn peer_health(&self, node: NodeId) -> PeerHealth {
        let contact = self.contacts.get(node);
        let progress = self.replication.peers.get(&node);
        let last_contact = contact.last_reply_at.map(|at| self.now.since(at));
        let is_in_contact = !contact.is_refused
            && last_contact.is_some_and(|silence| silence < self.config.tuning.election_timeout);
        let lag = if is_in_contact { progress.and_then(|peer| peer.lag) } else { None };

        PeerHealth {
            node,
            last_contact,
            lag,
            is_disk_stalled: progress.is_some_and(Progress::is_disk_stalled),
            is_behind: progress.is_some_and(|peer| peer.is_behind),
            is_refused: contact.is_refused,
        }
    }
}
