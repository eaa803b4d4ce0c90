//! Heartbeats, with which a leader announces chosen slots and learns how its followers are doing.
//!
//! Without the replies, a leader that is cut off from the majority would keep leading, and its clients
//! would wait in vain. A reply also says how far the follower has committed, and how well its disk
//! works.
//!
//! The same messages confirm the leadership for reads (`read_index`), and ask for and grant leases
//! (`lease`).

use protocol::{DiskHealth, NodeId, Responder, Time};

use super::{Fx, Heartbeat, HeartbeatReply, Ignored, Paxos, ignore, replication::Progress};

impl Paxos {
    /// Sends a heartbeat to every peer, and schedules the next ones.
    pub(super) fn broadcast_heartbeat(&mut self, now: Time, fx: &mut Fx) {
        let sent_at = self.config.leader_lease.then_some(now);
        let heartbeat = self.next_heartbeat(sent_at);
        for (node, peer) in &mut self.replication.peers {
            peer.has_extra_heartbeat = false;
            let mut heartbeat = heartbeat.clone();
            peer.limit_watermark(now, &self.config, &mut heartbeat.watermark);
            fx.send_immediately(*node, self.contacts.stamp(&self.membership, *node, heartbeat));
        }

        self.replication.heartbeat_at = now.plus(self.config.tuning.heartbeat_interval);
        self.replication.announce_at = None;
    }

    /// Returns this leader's heartbeat. With `sent_at`, it asks for a lease.
    pub(super) fn next_heartbeat(&mut self, sent_at: Option<Time>) -> Heartbeat {
        Heartbeat {
            ballot: self.role.ballot().expect("only a leader sends heartbeats"),
            watermark: self.next_watermark(),
            read_seq: self.reads.read_seq(),
            sent_at,
            done: self.instances.done(),
        }
    }

    /// Follows the sender and applies its watermark, unless a higher ballot was promised.
    pub(super) fn on_heartbeat(
        &mut self,
        now: Time,
        responder: Responder,
        heartbeat: &Heartbeat,
        fx: &mut Fx,
    ) {
        let ballot = heartbeat.ballot;
        self.election.observe_ballot(ballot);
        if !self.can_confirm(ballot) {
            self.reject_heartbeat(responder, fx);
            return;
        }

        self.follow(now, ballot, fx);
        self.election.last_heartbeat = Some(now);
        self.merge_done(&heartbeat.done, fx);
        self.on_watermark(ballot, &heartbeat.watermark, fx);

        let reply = HeartbeatReply {
            ballot,
            read_seq: heartbeat.read_seq,
            lease_until: self.grant_lease(now, heartbeat),
            can_take_over: self.can_take_over(now, ballot),
            is_behind: self.election.behind_since.is_some(),
            committed: self.chosen_log.committed(),
            membership: self.durable_membership(self.config.me),
            disk: if self.is_backlog_full() { DiskHealth::Hung } else { self.disk },
            done: self.instances.done(),
        };
        fx.reply_immediately(responder, reply);
    }

    /// Answers a heartbeat whose ballot is below this node's promise.
    ///
    /// A `Nack` waits for the disk. Behind a stalled disk, the `Nack`s for all further heartbeats
    /// would pile up in memory, so the node then sends a reply that the leader ignores.
    fn reject_heartbeat(&self, responder: Responder, fx: &mut Fx) {
        if self.disk.is_stalled() {
            fx.reply_immediately(responder, HeartbeatReply::default());
        } else {
            fx.reply(responder, self.acceptor.nack().into());
        }
    }

    /// Confirms reads, updates the peer's progress, and resumes replication to it.
    pub(super) fn on_heartbeat_reply(
        &mut self,
        now: Time,
        from: NodeId,
        reply: &HeartbeatReply,
        fx: &mut Fx,
    ) {
        self.merge_done(&reply.done, fx);
        self.count_confirmation(from, reply, fx);
        self.count_grant(from, reply);

        if self.role.ballot() == Some(reply.ballot)
            && let Some(peer) = self.replication.peers.get_mut(&from)
        {
            peer.on_heartbeat_reply(now, reply, self.chosen_log.committed(), self.disk);
            self.send_missing_accepts(from, fx);
            self.tick_change(fx);
            self.advance_transfer(now, from, reply, fx);
        } else {
            ignore(Ignored::StaleBallot, fx);
        }
    }

    /// Returns whether this leader should keep leading.
    ///
    /// A quorum must be replying, and the leader must not be the cause of a delay. If all disks are
    /// slow, a new leader would not help.
    pub(super) fn is_healthy_leader(&self, now: Time) -> bool {
        self.has_active_quorum(now, |_| true)
            && !self.should_give_way_for_disk(now)
            && !self.has_stalled_proposal(now)
    }

    /// Returns whether the other voters would do better without this leader's disk.
    fn should_give_way_for_disk(&self, now: Time) -> bool {
        // A voter that this leader takes for dead may only be cut off from it, and form a quorum with the
        // others. So a leader that can write nothing gives way whatever it sees.
        if self.disk == DiskHealth::Hung {
            return true;
        }
        // A disk that has had nothing to write counts as fast, however slow it is. So a leader whose
        // disk is only stalled waits for evidence: a slot that was chosen without its own vote.
        self.replication.is_own_vote_late() && self.has_quorum_with_better_disks(now)
    }

    /// Returns whether the other voters are a quorum by themselves, and have better disks than this
    /// leader. Otherwise any leader would have to wait for a disk that is as bad as this one.
    pub(super) fn has_quorum_with_better_disks(&self, now: Time) -> bool {
        self.has_active_quorum(now, |disk| disk.is_better_than(self.disk))
    }

    /// Returns whether a proposal is overdue although a quorum has fast disks.
    fn has_stalled_proposal(&self, now: Time) -> bool {
        let oldest = self.replication.undecided.values().next();
        let is_overdue = oldest
            .is_some_and(|value| now.since(value.arrives_by) > self.config.tuning.stall_timeout);
        is_overdue && self.has_active_quorum(now, |disk| disk == DiskHealth::Fast)
    }

    /// Returns whether a quorum has replied recently and has disks that satisfy `condition`. The quorum
    /// may include this leader.
    pub(super) fn has_active_quorum(
        &self,
        now: Time,
        condition: impl Fn(DiskHealth) -> bool,
    ) -> bool {
        let is_active = |peer: &Progress| {
            now < peer.last_reply_at.plus(self.config.tuning.election_timeout)
                && condition(peer.disk)
        };
        self.membership.is_quorum(|node| {
            if node == self.config.me {
                condition(self.disk)
            } else {
                self.replication.peers.get(&node).is_some_and(is_active)
            }
        })
    }
}
