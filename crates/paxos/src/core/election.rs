//! Leader election: failure detection, pre-vote and heartbeats. Agreement does not depend on it.
//!
//! A follower probes its leader. Only replies to these probes count as contact, so a leader that
//! can send but not receive is replaced. So is a leader that reports itself unhealthy because it
//! lost its quorum or its disk stalled.
//!
//! On a timeout, a follower first runs a pre-vote (Raft thesis, section 9.6). It campaigns only if
//! a quorum replies and no reply names a healthy leader. A node that returns from a partition
//! therefore does not depose the leader. A follower also waits while another node is campaigning.
//! If its own log is far behind, it gives the other nodes time to campaign first.

use std::time::Duration;

use protocol::{CallId, NodeId, PeerReply, Responder, Rng, Time, mutants};

use super::{
    Fx, Paxos, Role, Votes,
    replication::{Progress, next_watermark},
};
use crate::{
    Ballot, Config, Slot,
    core::{
        Heartbeat, HeartbeatReply, Ignored, Output, Probe, ProbeReply, RoleChangeReason,
        message::MAX_ROUND, timeouts::with_backoff,
    },
};

/// The range of the election timeout when there is evidence that the leader is gone, such as a
/// broken connection.
const SHORT_TIMEOUT: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(150));

/// The number of pre-votes retried with the short timeout after the connection to the leader broke.
const MAX_FAST_RETRIES: u8 = 3;

/// The number of times that a new ballot may restart the election timer. The count starts over when
/// a healthy leader answers a probe.
///
/// Without a limit, two nodes that can send but not receive could depose each other forever, and no
/// other node would time out.
const MAX_TIMEOUT_RESETS: u8 = 3;

/// The timeout of a first campaign, in probe timeouts. Unlike a probe, a promise waits for a sync.
const CAMPAIGN_TIMEOUT_FACTOR: u32 = 4;

/// A node that lacks more committed slots than this, or needs a snapshot, postpones its campaign. As
/// the leader it could answer no request until it had caught up.
const MAX_CANDIDATE_LAG_SLOTS: u64 = 1024;

/// The number of election timeouts for which a lagging node postpones its campaign. Without a
/// limit, a group would have no leader while only lagging nodes can reach a majority.
const MAX_POSTPONEMENTS: u8 = 3;

/// Election timers and this node's view of the leader, which may be stale.
#[derive(Debug)]
pub(super) struct Election {
    rng: Rng,
    /// The highest round seen in any message.
    pub(super) highest_round: u64,
    /// The ballot of the last known leader, which may be this node.
    pub(super) following: Option<Ballot>,
    /// The ballot of the last leader that transferred its leadership to this node.
    pub(super) released: Option<Ballot>,
    /// The last time the leader answered a probe and reported itself healthy.
    pub(super) last_leader_contact: Option<Time>,
    /// Whether the election timeout has expired without such an answer. A new ballot clears the
    /// suspicion.
    is_leader_suspected: bool,
    /// The arrival of the leader's latest heartbeat. Cleared if the leader answers a probe although
    /// no heartbeat has arrived for an election timeout.
    last_heartbeat: Option<Time>,
    /// The time at which a follower starts a pre-vote, or a candidate gives up.
    pub(super) timeout_at: Time,
    /// Counts down from [`MAX_TIMEOUT_RESETS`].
    timeout_resets_left: u8,
    /// Counts down from [`MAX_FAST_RETRIES`]. The first pre-vote can fail because peers notice the
    /// leader's failure slightly later.
    fast_retries_left: u8,
    /// The time at which a follower next probes its leader, or a candidate retries `Prepare`.
    pub(super) probe_at: Time,
    /// The latest unanswered probe of the leader, and when it was sent.
    pending_probe: Option<(CallId, Time)>,
    pub(super) pre_vote: Option<PreVote>,
    /// The acceptor and first slot of each failed `Prepare` call, to be sent again at `probe_at`.
    pub(super) prepares_to_retry: Vec<(NodeId, Slot)>,
    /// Unanswered `Prepare` calls, each with its acceptor and the first slot of the requested page.
    pub(super) pending_prepares: Vec<(CallId, NodeId, Slot)>,
    pub(super) is_disk_healthy: bool,
    /// The number of campaigns since startup.
    pub(super) campaigns: u64,
    /// The number of ballots used or followed since there last was a healthy leader.
    ballots_without_leader: u32,
    /// Counts up to [`MAX_POSTPONEMENTS`].
    postponements: u8,
    /// The end of the time in which this lagging node lets the others campaign first. Evidence that
    /// there is no leader does not shorten that time.
    postponed_until: Time,
    /// The first slot that this leader lacks, and the time at which its catch-up last advanced.
    pub(super) last_catch_up_progress: (Slot, Time),
}

/// A pre-vote in progress.
#[derive(Debug, Default)]
pub(super) struct PreVote {
    pending_calls: Vec<CallId>,
    /// The peers that replied.
    replies: Votes,
    has_healthy_leader: bool,
    has_candidate: bool,
    /// The log length that the replies require of a candidate. If this node lacks an earlier slot,
    /// it postpones its campaign.
    required: Slot,
    /// The time at which the pre-vote ends or, with too few replies, probes again.
    deadline: Time,
}

impl Election {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            rng: Rng::new(seed),
            highest_round: 0,
            following: None,
            released: None,
            last_leader_contact: None,
            is_leader_suspected: false,
            last_heartbeat: None,
            fast_retries_left: 0,
            timeout_at: Time::ZERO,
            timeout_resets_left: MAX_TIMEOUT_RESETS,
            probe_at: Time::ZERO,
            pending_probe: None,
            pre_vote: None,
            prepares_to_retry: Vec::new(),
            pending_prepares: Vec::new(),
            is_disk_healthy: true,
            campaigns: 0,
            ballots_without_leader: 0,
            postponements: 0,
            postponed_until: Time::ZERO,
            last_catch_up_progress: (Slot(0), Time::ZERO),
        }
    }

    /// Records `ballot`, so that this node's next campaign uses a higher one.
    pub(super) fn observe_ballot(&mut self, ballot: Ballot) {
        self.highest_round = self.highest_round.max(ballot.round.min(MAX_ROUND));
    }

    /// Returns the last known leader.
    pub(super) fn leader(&self) -> Option<NodeId> {
        self.following.map(|ballot| ballot.node)
    }

    /// Returns the ballot of the last known leader.
    pub(super) fn following(&self) -> Option<Ballot> {
        self.following
    }

    /// Returns whether calls between this follower and its leader work in both directions. A
    /// follower that the leader cannot call gets no values, even if its own probes are answered.
    pub(super) fn has_two_way_contact(&self) -> bool {
        !self.is_leader_suspected
            && (self.last_heartbeat.is_some() || mutants::is_enabled("one-way-contact-suffices"))
    }

    pub(super) fn on_new_ballot(&mut self) {
        self.last_heartbeat = None;
        self.is_leader_suspected = false;
        self.ballots_without_leader = self.ballots_without_leader.saturating_add(1);
    }

    /// Resets the backoff because this node was elected or has reached a healthy leader.
    pub(super) fn on_leader_established(&mut self) {
        self.is_leader_suspected = false;
        self.ballots_without_leader = 0;
        self.postponements = 0;
        self.postponed_until = Time::ZERO;
    }

    /// Delays the next pre-vote by `timeouts` election timeouts, so that another node can win.
    fn postpone(&mut self, now: Time, timeouts: u32, config: &Config) {
        self.postponed_until = now.plus(timeouts * self.random_timeout(config));
        self.timeout_at = self.postponed_until;
    }

    /// Gives a candidate time for the next promise or page. The time doubles with each failed ballot
    /// in the group, until it suffices for slow links and disks.
    pub(super) fn restart_campaign_timer(&mut self, now: Time, config: &Config) {
        let timeout = config.probe_timeout * CAMPAIGN_TIMEOUT_FACTOR;
        let failures = self.ballots_without_leader.saturating_sub(1);
        self.timeout_at = now.plus(with_backoff(timeout, failures));
    }

    /// Shortens the election timeout because there is probably no leader.
    pub(super) fn shorten_timeout(&mut self, now: Time) {
        let soon = now.plus(self.rng.between(SHORT_TIMEOUT.0, SHORT_TIMEOUT.1));
        self.timeout_at = self.timeout_at.min(soon.max(self.postponed_until));
    }

    pub(super) fn random_timeout(&mut self, config: &Config) -> Duration {
        let timeout = config.election_timeout;
        self.rng.between(timeout, timeout + timeout / 2)
    }

    /// Returns a random delay, which keeps nodes from acting at the same time.
    pub(super) fn jitter_millis(&mut self, min_millis: u64, max_millis: u64) -> Duration {
        self.rng.between(Duration::from_millis(min_millis), Duration::from_millis(max_millis))
    }

    pub(super) fn deadline(&self, is_leader: bool, is_candidate: bool) -> Time {
        if is_leader {
            return Time(u64::MAX);
        }
        let mut deadline = self.timeout_at;
        if let Some(pre_vote) = &self.pre_vote {
            deadline = pre_vote.deadline;
        } else if self.following.is_some() || is_candidate {
            deadline = deadline.min(self.probe_at);
        }
        deadline
    }
}

impl Paxos {
    /// Gives an existing leader a short time to make contact after startup. The only member of a
    /// group campaigns immediately.
    pub(super) fn start_election_timer(&mut self, now: Time, fx: &mut Fx) {
        self.election.observe_ballot(self.acceptor.promised);
        if self.members.len() > 1 {
            self.election.timeout_at = now.plus(self.election.jitter_millis(20, 150));
        } else {
            self.campaign(now, fx);
        }
    }

    /// Returns the leader's ballot if this node has recent evidence that the leader is healthy.
    pub(super) fn healthy_leader(&self, now: Time) -> Option<Ballot> {
        match &self.role {
            Role::Leader(leader) => self.is_healthy_leader(now).then_some(leader.ballot),
            Role::Candidate(_) => None,
            Role::Follower => {
                let last_contact = self.election.last_leader_contact?;
                let is_recent = now.since(last_contact) < self.config.election_timeout;
                self.election.following.filter(|_| is_recent)
            }
        }
    }

    /// Becomes a follower of the leader or candidate that owns `ballot`.
    pub(super) fn follow(&mut self, now: Time, ballot: Ballot, fx: &mut Fx) {
        if self.election.following != Some(ballot) && self.role.ballot() != Some(ballot) {
            self.follow_new(now, ballot, fx);
        }
    }

    #[cold]
    fn follow_new(&mut self, now: Time, ballot: Ballot, fx: &mut Fx) {
        if ballot.node == self.config.me {
            return; // This node has stepped down from that ballot.
        }
        if self.election.following.is_some_and(|followed| followed > ballot) {
            return;
        }
        let reason = if self.role.ballot().is_some() {
            RoleChangeReason::HigherBallot
        } else {
            RoleChangeReason::LeaderDiscovered
        };
        self.step_down(reason, Some(ballot.node), fx);
        self.election.following = Some(ballot);
        self.election.on_new_ballot();
        self.redirect_catch_up();
        self.election.last_leader_contact = None;
        let timeout_at = now.plus(self.election.random_timeout(&self.config));
        if self.election.timeout_resets_left > 0 {
            self.election.timeout_resets_left -= 1;
            self.election.timeout_at = timeout_at;
            self.election.pre_vote = None;
        } else {
            self.election.timeout_at = self.election.timeout_at.min(timeout_at);
        }
        self.election.probe_at = now;
        fx.output_immediately(Output::RoleChanged { ballot, is_leader: false, reason });
    }

    /// Steps down and follows `ballot`, which was just promised, unless it is this node's own.
    pub(super) fn on_higher_ballot(&mut self, now: Time, ballot: Ballot, fx: &mut Fx) {
        if ballot.node != self.config.me {
            self.follow(now, ballot, fx);
        }
    }

    /// Becomes a follower and fails all pending requests, with `successor` as the leader hint.
    #[cold]
    pub(super) fn step_down(
        &mut self,
        reason: RoleChangeReason,
        successor: Option<NodeId>,
        fx: &mut Fx,
    ) {
        if self.role.ballot().is_none() {
            return;
        }
        self.role = Role::Follower;
        self.election.following = None;
        self.election.last_leader_contact = None;
        self.fail_proposals(successor, fx);
        self.fail_reads(successor, fx);
        self.fail_forwards(successor, fx);
        fx.output_immediately(Output::RoleChanged {
            ballot: Ballot::NONE,
            is_leader: false,
            reason,
        });
    }

    /// Handles the election timers of the current role.
    pub(super) fn tick_election(&mut self, now: Time, fx: &mut Fx) {
        match &self.role {
            Role::Leader(leader) => self.tick_leader(now, leader.start, fx),
            Role::Candidate(_) if now >= self.election.timeout_at => {
                self.step_down(RoleChangeReason::CampaignFailed, None, fx);
                self.election.timeout_at = now.plus(self.election.jitter_millis(50, 300));
            }
            Role::Candidate(candidate) => {
                if now >= self.election.probe_at {
                    let (ballot, from) = (candidate.ballot, candidate.from);
                    self.election.probe_at = now.plus(self.config.heartbeat_interval);
                    for (to, page_start) in std::mem::take(&mut self.election.prepares_to_retry) {
                        self.send_prepare(to, ballot, page_start.max(from), fx);
                    }
                }
            }
            Role::Follower => self.tick_follower(now, fx),
        }
    }

    /// Steps down if this leader cannot serve. Either it cannot fetch the slots below `start`,
    /// its application has no state, or it is cut off from the majority. The checks need no deadline
    /// of their own, because heartbeats wake the leader.
    fn tick_leader(&mut self, now: Time, start: Slot, fx: &mut Fx) {
        let needed = self.next_needed();
        let (last_needed, advanced_at) = self.election.last_catch_up_progress;
        if (needed != last_needed || needed >= start) && !self.lacks_state() {
            self.election.last_catch_up_progress = (needed, now);
        } else if self.lacks_state() || now.since(advanced_at) > self.config.stall_timeout {
            self.step_down(RoleChangeReason::CatchUpStalled, None, fx);
            // Wait longer than any follower, so that one of them takes over.
            self.election.postpone(now, 2, &self.config);
            if mutants::is_enabled("stalled-leader-campaigns-again") {
                self.campaign(now, fx);
            }
            return;
        }
        if self.has_active_quorum(now, |_| true) || mutants::is_enabled("isolated-leader-stays") {
            self.replication.quorum_lost_at = None;
            return;
        }
        // Wait for another election timeout. If this process was paused, the peers are silent only
        // because they got no heartbeats to answer.
        let lost_at = *self.replication.quorum_lost_at.get_or_insert(now);
        if now.since(lost_at) >= self.config.election_timeout {
            self.step_down(RoleChangeReason::QuorumLost, None, fx);
            self.election.shorten_timeout(now);
        }
    }

    #[cold]
    fn tick_follower(&mut self, now: Time, fx: &mut Fx) {
        if let Some(pre_vote) = &self.election.pre_vote
            && now >= pre_vote.deadline
        {
            let is_conclusive =
                pre_vote.has_healthy_leader || self.is_quorum_with(pre_vote.replies.count());
            if is_conclusive || mutants::is_enabled("pre-vote-ignores-late-replies") {
                self.finish_pre_vote(now, fx);
            } else {
                // The probes may be lost, or the round trip may exceed the timeout. Probe again,
                // but still count late replies to the earlier probes.
                self.send_pre_vote(now, fx);
            }
        }
        if self.election.pre_vote.is_none() && now >= self.election.timeout_at {
            self.send_pre_vote(now, fx);
        }
        if self.election.pre_vote.is_some() || self.role.ballot().is_some() {
            return;
        }
        if let Some(leader) = self.election.leader()
            && now >= self.election.probe_at
        {
            let votes = self.known_votes.report();
            let call = fx.send_immediately(leader, Probe { is_pre_vote: false, votes });
            self.election.pending_probe = Some((call, now));
            self.election.probe_at = now.plus(self.config.heartbeat_interval);
        }
    }

    /// Asks all peers whether they have a healthy leader.
    fn send_pre_vote(&mut self, now: Time, fx: &mut Fx) {
        self.election.is_leader_suspected = true;
        if !self.election.is_disk_healthy {
            self.election.pre_vote = None;
            self.election.timeout_at = now.plus(self.config.election_timeout);
            return;
        }
        let peers = self.members.iter().filter(|node| *node != self.config.me);
        let calls = peers.map(|node| {
            let votes = self.known_votes.report();
            fx.send_immediately(node, Probe { is_pre_vote: true, votes })
        });
        let pre_vote = self.election.pre_vote.get_or_insert_default();
        pre_vote.pending_calls.extend(calls);
        pre_vote.deadline = now.plus(self.config.probe_timeout);
        if self.members.len() == 1 {
            self.finish_pre_vote(now, fx);
        }
    }

    /// Decides whether to campaign, once all peers have replied or the pre-vote has timed out.
    fn finish_pre_vote(&mut self, now: Time, fx: &mut Fx) {
        let Some(pre_vote) = self.election.pre_vote.take() else { return };
        let grants_end = self.grants.end(self.election.released);
        if pre_vote.has_healthy_leader {
            self.election.timeout_at = now.plus(self.election.random_timeout(&self.config));
            if self.election.fast_retries_left > 0 {
                self.election.fast_retries_left -= 1;
                self.election.shorten_timeout(now);
            }
        } else if pre_vote.has_candidate
            || !self.is_quorum_with(pre_vote.replies.count())
            || !self.known_votes.can_vote_for(now, self.config.me)
        {
            self.election.timeout_at = now.plus(self.election.jitter_millis(50, 150));
        } else if now < grants_end && !mutants::is_enabled("campaigns-during-lease") {
            self.election.timeout_at = grants_end.plus(self.election.jitter_millis(5, 100));
        } else if self.lacks_state() {
            self.election.postpone(now, 1, &self.config);
        } else if self.should_postpone_campaign(pre_vote.required) {
            self.election.postponements += 1;
            self.election.postpone(now, 1, &self.config);
        } else {
            self.election.postponements = 0;
            self.campaign(now, fx);
        }
    }

    fn lacks_state(&self) -> bool {
        self.is_delivery_paused && !mutants::is_enabled("leads-without-a-state")
    }

    fn should_postpone_campaign(&self, required: Slot) -> bool {
        let is_far_behind = self.next_needed() < required.max(self.acceptor.floor);
        let can_wait = self.election.postponements < MAX_POSTPONEMENTS
            || mutants::is_enabled("lagging-node-waits-forever");
        is_far_behind && can_wait && !mutants::is_enabled("lagging-node-campaigns")
    }

    /// Replies with this node's view of the leader.
    #[cold]
    pub(super) fn on_probe(&mut self, now: Time, responder: Responder, probe: &Probe, fx: &mut Fx) {
        if !self.check_votes(&probe.votes, fx) {
            return;
        }
        let sender = responder.peer();
        // The sender's own earlier leadership must not keep it from campaigning.
        let healthy_leader = self.healthy_leader(now).filter(|ballot| Some(ballot.node) != sender);
        let reply = ProbeReply {
            ballot: self.acceptor.promised,
            healthy_leader,
            committed: self.acceptor.committed,
            floor: self.acceptor.floor,
            votes: self.known_votes.report(),
            is_campaigning: matches!(self.role, Role::Candidate(_))
                && self.election.is_disk_healthy,
        };
        fx.reply_immediately(responder, reply);
    }

    /// Handles the reply to a leader probe or a pre-vote.
    #[cold]
    pub(super) fn on_probe_reply(
        &mut self,
        now: Time,
        origin: &PeerReply<()>,
        reply: &ProbeReply,
        fx: &mut Fx,
    ) {
        if !self.check_votes(&reply.votes, fx) {
            return;
        }
        self.known_votes.on_answer(origin.from());
        self.election.observe_ballot(reply.ballot);
        let call = origin.call();
        if self.grants.pending_save.take_if(|save| *save == call).is_some() {
            return;
        }
        if self.election.pending_probe.is_some_and(|(probe, _)| probe == call) {
            self.election.pending_probe = None;
        }
        if let Some(pre_vote) = &mut self.election.pre_vote
            && pre_vote.pending_calls.contains(&call)
        {
            pre_vote.pending_calls.retain(|pending| *pending != call);
            pre_vote.replies.insert(&self.members, origin);
            let recent = Slot(reply.committed.0.saturating_sub(MAX_CANDIDATE_LAG_SLOTS));
            pre_vote.required = pre_vote.required.max(recent).max(reply.floor);
            pre_vote.has_candidate |=
                reply.is_campaigning && !mutants::is_enabled("campaigns-interrupt-each-other");
            pre_vote.has_healthy_leader |= reply.healthy_leader.is_some();
            if pre_vote.pending_calls.is_empty() {
                self.finish_pre_vote(now, fx);
            }
        }
        let Some(ballot) = reply.healthy_leader else { return };
        if self.role.ballot().is_none_or(|own_ballot| own_ballot < ballot) {
            self.follow(now, ballot, fx);
            if ballot.node == origin.from() && self.election.following == Some(ballot) {
                self.election.last_leader_contact = Some(now);
                self.election
                    .last_heartbeat
                    .take_if(|at| now.since(*at) > self.config.election_timeout);
                self.election.timeout_resets_left = MAX_TIMEOUT_RESETS;
                self.election.fast_retries_left = 0;
                self.election.on_leader_established();
                self.election.timeout_at = now.plus(self.election.random_timeout(&self.config));
            }
        }
    }

    /// Handles a failed `Probe` or `Prepare` call.
    pub(super) fn on_election_call_failed(
        &mut self,
        now: Time,
        to: NodeId,
        call: CallId,
        fx: &mut Fx,
    ) {
        if let Some((probe, sent_at)) = self.election.pending_probe
            && probe == call
        {
            self.election.pending_probe = None;
            if now.since(sent_at) < self.config.probe_timeout / 2 {
                // A fast failure means that the connection was refused or reset.
                self.election.last_leader_contact = None;
                self.election.fast_retries_left = MAX_FAST_RETRIES;
                self.election.shorten_timeout(now);
            }
        }
        if let Some(pre_vote) = &mut self.election.pre_vote
            && pre_vote.pending_calls.contains(&call)
        {
            pre_vote.pending_calls.retain(|pending| *pending != call);
            if pre_vote.pending_calls.is_empty() {
                self.finish_pre_vote(now, fx);
            }
        }
        if let Some(index) =
            self.election.pending_prepares.iter().position(|(pending, _, _)| *pending == call)
        {
            let (_, _, from) = self.election.pending_prepares.swap_remove(index);
            self.election.prepares_to_retry.push((to, from));
        }
    }

    /// Sends every peer the range of chosen slots (the watermark) and the read sequence number.
    pub(super) fn broadcast_heartbeat(&mut self, now: Time, fx: &mut Fx) {
        let watermark =
            next_watermark(&self.role, &mut self.replication.ranges_from, self.config.mode);
        let Role::Leader(leader) = &self.role else { return };
        let (ballot, read_seq) = (leader.ballot, self.reads.read_seq);
        let done = self.instances.done();
        let sent_at = self.config.leader_lease.then_some(now);
        for peer in &mut self.replication.peers {
            let watermark = peer.limit_watermark(now, &self.config, watermark.clone());
            let done = done.clone();
            fx.send_immediately(
                peer.node,
                Heartbeat { ballot, watermark, read_seq, sent_at, done },
            );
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
        let Heartbeat { ballot, ref watermark, read_seq, ref done, .. } = *heartbeat;
        self.election.observe_ballot(ballot);
        if ballot < self.acceptor.promised {
            return self.reject_heartbeat(responder, fx);
        }
        self.follow(now, ballot, fx);
        self.election.last_heartbeat = Some(now);
        self.merge_done(done, fx);
        self.on_watermark(ballot, watermark, fx);
        let lease_until = self.grant_lease(now, heartbeat);
        let priority = self.successor_priority(now, ballot);
        let committed = self.acceptor.committed;
        let is_disk_healthy = self.election.is_disk_healthy && !self.is_backlog_full();
        let done = self.instances.done();
        fx.reply_immediately(
            responder,
            HeartbeatReply {
                ballot,
                read_seq,
                lease_until,
                priority,
                committed,
                is_disk_healthy,
                done,
            },
        );
    }

    /// Answers a heartbeat whose ballot is below this node's promise.
    ///
    /// A `Nack` waits for the disk. Behind a stalled disk, the `Nack`s for all further heartbeats
    /// would pile up in memory, so the node then sends a reply that the leader ignores.
    #[cold]
    fn reject_heartbeat(&self, responder: Responder, fx: &mut Fx) {
        if self.election.is_disk_healthy || mutants::is_enabled("nacks-pile-up") {
            fx.reply(responder, self.nack(None).into());
        } else {
            let reply = HeartbeatReply { ballot: Ballot::NONE, ..HeartbeatReply::default() };
            fx.reply_immediately(responder, reply);
        }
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
        if reply.ballot != leader.ballot && !mutants::is_enabled("earlier-ballot-confirms-reads") {
            return self.ignore(Ignored::StaleBallot, fx);
        }
        if let Some(peer) = self.replication.progress_mut(origin.from()) {
            peer.last_reply_at = now;
            peer.is_paused &=
                !reply.is_disk_healthy && !mutants::is_enabled("feeds-a-stalled-disk");
            peer.read_seq = peer.read_seq.max(reply.read_seq);
            peer.lease_until = peer.lease_until.max(reply.lease_until.unwrap_or_default());
            peer.committed = peer.committed.max(reply.committed);
            peer.is_disk_healthy = reply.is_disk_healthy;
        }
        self.confirm_reads(fx);
        if !self.replication.undecided.is_empty() {
            self.send_missing_accepts(origin.from(), fx);
        }
        self.advance_transfer(now, origin.from(), reply, fx);
    }

    /// Returns whether this leader should keep leading.
    ///
    /// A quorum must be replying and the leader's disk must work. Proposals must also get chosen in
    /// time, unless the followers' disks cause the delay: a new leader would not help then.
    pub(super) fn is_healthy_leader(&self, now: Time) -> bool {
        let is_stalled = self
            .replication
            .undecided
            .first()
            .is_some_and(|oldest| now.since(oldest.arrives_by) > self.config.stall_timeout);
        let is_cause_of_stall =
            is_stalled && self.has_active_quorum(now, |peer| peer.is_disk_healthy);
        self.has_active_quorum(now, |_| true) && self.election.is_disk_healthy && !is_cause_of_stall
    }

    /// Returns whether enough peers for a quorum have replied recently and satisfy `condition`.
    fn has_active_quorum(&self, now: Time, condition: impl Fn(&Progress) -> bool) -> bool {
        let is_active = |peer: &&Progress| {
            now < peer.last_reply_at.plus(self.config.election_timeout) && condition(peer)
        };
        self.is_quorum_with(self.replication.peers.iter().filter(is_active).count())
    }

    /// Returns whether this node and `peers` other nodes form a quorum.
    pub(super) fn is_quorum_with(&self, peers: usize) -> bool {
        peers + 1 >= self.members.majority()
    }
}
