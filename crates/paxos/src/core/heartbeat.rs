//! LIVENESS: a leader's signs of life, their echoes, and whether the leader is well.

use protocol::{CallId, NodeId, PeerReply, Responder, Time};

use super::{
    Fx, Paxos, Role,
    replication::{Progress, next_watermark},
};
use crate::{Heartbeat, HeartbeatReply, Ignored};

impl Paxos {
    /// Sends the watermark and the current read sequence number to every peer.
    pub(super) fn broadcast_heartbeat(&mut self, now: Time, fx: &mut Fx) {
        let watermark =
            next_watermark(&self.role, &mut self.replication.ranges_from, self.config.mode);
        let Role::Leader(leader) = &self.role else { return };
        let (ballot, read_seq) = (leader.ballot, self.reads.read_seq);
        let done = self.instances.done();
        for peer in &self.replication.peers {
            let (watermark, done) = (watermark.clone(), done.clone());
            fx.send_immediately(peer.node, Heartbeat { ballot, watermark, read_seq, done });
        }
        self.replication.heartbeat_at = now.plus(self.config.heartbeat_interval);
        self.replication.announce_at = None;
    }

    /// Follows the sender and applies its watermark, unless a higher ballot was promised.
    pub(super) fn on_heartbeat(
        &mut self,
        now: Time,
        responder: Responder,
        heartbeat: &Heartbeat,
        fx: &mut Fx,
    ) {
        let Heartbeat { ballot, ref watermark, read_seq, ref done } = *heartbeat;
        self.election.observe_ballot(ballot);
        if ballot < self.acceptor.promised {
            let nack = self.nack(None);
            return fx.reply(responder, nack.into());
        }
        self.follow(now, ballot, fx);
        self.merge_done(done, fx);
        self.on_watermark(ballot, watermark, fx);
        let committed = self.acceptor.committed;
        let (is_disk_healthy, done) = (self.election.is_disk_healthy, self.instances.done());
        fx.reply_immediately(
            responder,
            HeartbeatReply { ballot, read_seq, committed, is_disk_healthy, done },
        );
    }

    /// Updates the peer's progress, confirms reads, and resumes replication to it.
    pub(super) fn on_heartbeat_reply(
        &mut self,
        now: Time,
        origin: &PeerReply<()>,
        reply: &HeartbeatReply,
        fx: &mut Fx,
    ) {
        self.merge_done(&reply.done, fx);
        let Role::Leader(leader) = &self.role else {
            return self.ignore(Ignored::StaleBallot, fx);
        };
        if reply.ballot != leader.ballot {
            return self.ignore(Ignored::StaleBallot, fx);
        }
        if let Some(peer) = self.replication.progress_mut(origin.from()) {
            peer.last_reply_at = now;
            peer.is_unreachable = false;
            peer.read_seq = peer.read_seq.max(reply.read_seq);
            peer.committed = peer.committed.max(reply.committed);
            peer.is_disk_healthy = reply.is_disk_healthy;
        }
        self.confirm_reads(fx);
        self.send_missing_accepts(origin.from(), fx);
    }

    /// Pauses replication to `to` after a failed `Accept`, until the peer replies again.
    pub(super) fn on_accept_failed(&mut self, to: NodeId, call: CallId, fx: &mut Fx) {
        let Some(peer) = self.replication.progress_mut(to) else { return };
        let before = peer.in_flight.len();
        peer.in_flight.retain(|(sent, _)| *sent != call);
        if peer.in_flight.len() == before || peer.is_unreachable {
            return;
        }
        peer.is_unreachable = true;
        let watermark =
            next_watermark(&self.role, &mut self.replication.ranges_from, self.config.mode);
        if let Role::Leader(leader) = &self.role {
            let (ballot, read_seq, done) =
                (leader.ballot, self.reads.read_seq, self.instances.done());
            fx.send_immediately(to, Heartbeat { ballot, watermark, read_seq, done });
        }
    }

    /// Returns whether this leader should keep leading.
    ///
    /// A quorum must be replying and the leader's disk must work. Proposals must also get chosen in
    /// time, unless the followers' disks cause the delay: a new leader would not help then.
    pub(super) fn is_healthy_leader(&self, now: Time) -> bool {
        let is_active =
            |peer: &&Progress| now.since(peer.last_reply_at) < self.config.election_timeout;
        let active_peers = self.replication.peers.iter().filter(is_active).count();
        let healthy_peers =
            self.replication.peers.iter().filter(is_active).filter(|p| p.is_disk_healthy).count();
        let is_stalled = self
            .replication
            .undecided
            .first_key_value()
            .is_some_and(|(_, since)| now.since(*since) > self.config.stall_timeout);
        let majority = self.members.majority();
        active_peers + 1 >= majority
            && self.election.is_disk_healthy
            && !(is_stalled && healthy_peers + 1 >= majority)
    }
}
