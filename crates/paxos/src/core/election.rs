//! Leader election: when a node campaigns, and when it steps down.
//!
//! A follower probes its leader. Only replies to these probes count as contact, so a leader that
//! can send but not receive is replaced. So is a leader that reports itself unhealthy because it
//! lost its quorum, because its disk hangs, or because the others have better disks.
//!
//! On a timeout, a follower first runs a pre-vote (Raft thesis, section 9.6). It campaigns only if
//! a quorum replies and no reply names a healthy leader. A node that returns from a partition
//! therefore does not depose the leader. A follower also waits while another node is campaigning.
//! If its own log is far behind, it gives the other nodes time to campaign first. A learner
//! finds its leader in the same way, but never campaigns. Neither does a voter without
//! [`Config::can_lead`].

use std::{collections::BTreeSet, ops::Range, time::Duration};

use protocol::{CallId, DiskHealth, NodeId, PeerReply, Responder, Rng, Time};

use super::{
    Fx, Output, Paxos, Probe, ProbeReply, Role, RoleChangeReason,
    timeouts::{MAX_DOUBLINGS, with_backoff},
};
use crate::{Config, Membership, Slot, agreement::Ballot};

/// The range of the election timeout when there is evidence that the leader is gone, such as a
/// broken connection.
const SHORT_TIMEOUT: Range<Duration> = Duration::from_millis(20)..Duration::from_millis(150);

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
    /// The ballot of the last known leader, which may be this node, or of a candidate that it follows.
    pub(super) following: Option<Ballot>,
    /// The ballot of the last leader that transferred its leadership to this node. This node's
    /// `Prepare` names that ballot, so that the acceptors need not wait for the end of its lease.
    pub(super) released: Option<Ballot>,
    /// The last time the leader answered a probe and reported itself healthy.
    last_leader_contact: Option<Time>,
    /// Whether the election timeout has expired without a healthy answer from the leader. A new ballot
    /// clears the suspicion.
    pub(super) is_leader_suspected: bool,
    /// The arrival of the leader's latest heartbeat. Cleared if the leader answers a probe although
    /// no heartbeat has arrived for an election timeout.
    pub(super) last_heartbeat: Option<Time>,
    /// The time at which a follower starts a pre-vote, or a candidate gives up.
    pub(super) timeout_at: Time,
    /// Counts down from [`MAX_TIMEOUT_RESETS`].
    timeout_resets_left: u8,
    /// Counts down from [`MAX_FAST_RETRIES`]. The first pre-vote can fail because peers notice the
    /// leader's failure slightly later.
    fast_retries_left: u8,
    /// The time at which a follower next probes its leader.
    probe_at: Time,
    /// The latest unanswered probe of the leader.
    pending_probe: Option<PendingProbe>,
    pre_vote: Option<PreVote>,
    /// See [`LocalRequest::Resign`](super::LocalRequest::Resign).
    pub(super) has_resigned: bool,
    /// The time since which the application has been [behind](Paxos::set_behind) without a break.
    pub(super) behind_since: Option<Time>,
    /// The last time that this node handed its leadership over because its application was behind.
    pub(super) gave_way_at: Option<Time>,
    /// The number of campaigns since startup.
    pub(super) campaigns: u64,
    /// The number of ballots used or followed since there last was a healthy leader.
    ballots_without_leader: u32,
    /// Counts up to [`MAX_POSTPONEMENTS`].
    postponements: u8,
    /// The end of the time in which this lagging node lets the others campaign first. Evidence that
    /// there is no leader does not shorten that time.
    postponed_until: Time,
    last_catch_up_progress: CatchUpProgress,
    /// The time at which this leader noticed that no majority replies.
    quorum_lost_at: Option<Time>,
}

/// A follower's probe of its leader that has no answer yet.
#[derive(Clone, Copy, Debug)]
struct PendingProbe {
    call: CallId,
    sent_at: Time,
}

/// How far a new leader has come in fetching the slots that were committed before its election.
#[derive(Clone, Copy, Debug)]
struct CatchUpProgress {
    /// The first slot that the leader lacks.
    needed: Slot,
    /// The time at which the catch-up last advanced.
    advanced_at: Time,
}

/// A pre-vote in progress.
#[derive(Debug, Default)]
struct PreVote {
    pending_calls: Vec<CallId>,
    /// The peers that replied.
    replies: BTreeSet<NodeId>,
    has_healthy_leader: bool,
    /// Whether a peer is campaigning, and this node's disk is no better than that peer's.
    has_candidate: bool,
    /// The log length that the replies require of a candidate. If this node lacks an earlier slot,
    /// it postpones its campaign.
    required: Slot,
    /// The time at which the pre-vote ends or, with too few replies, probes again.
    deadline: Time,
}

impl PreVote {
    /// Notes the reply of `peer` to the probe `call`.
    fn on_reply(&mut self, peer: NodeId, call: CallId, reply: &ProbeReply, own_disk: DiskHealth) {
        self.pending_calls.retain(|pending| *pending != call);
        self.replies.insert(peer);
        self.has_candidate |= reply.is_campaigning && !own_disk.is_better_than(reply.disk);
        self.has_healthy_leader |= reply.healthy_leader.is_some();

        // A candidate should be close behind this peer, and should not need its snapshot.
        let recent = Slot(reply.committed.0.saturating_sub(MAX_CANDIDATE_LAG_SLOTS));
        self.required = self.required.max(recent).max(reply.floor);
    }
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
            has_resigned: false,
            behind_since: None,
            gave_way_at: None,
            campaigns: 0,
            ballots_without_leader: 0,
            postponements: 0,
            postponed_until: Time::ZERO,
            last_catch_up_progress: CatchUpProgress { needed: Slot(0), advanced_at: Time::ZERO },
            quorum_lost_at: None,
        }
    }

    /// Records `ballot`, so that this node's next campaign uses a higher one.
    pub(super) fn observe_ballot(&mut self, ballot: Ballot) {
        self.highest_round = self.highest_round.max(ballot.round);
    }

    /// Notes that this node has become a candidate with `ballot`.
    pub(super) fn on_campaign(&mut self, now: Time, ballot: Ballot, config: &Config) {
        self.observe_ballot(ballot);
        self.campaigns += 1;
        self.following = None;
        self.pre_vote = None;
        // Forget the probe of the old leader. If that probe failed later, it would shorten
        // `timeout_at`, even if this node leads by then.
        self.pending_probe = None;
        self.on_new_ballot();
        self.restart_campaign_timer(now, config);
    }

    /// Notes that this node leads with `ballot`, and lacks the slots from `needed` on.
    pub(super) fn on_elected(&mut self, now: Time, ballot: Ballot, needed: Slot) {
        self.following = Some(ballot);
        self.timeout_at = Time(u64::MAX); // A leader has no election timeout.
        self.last_catch_up_progress = CatchUpProgress { needed, advanced_at: now };
        self.quorum_lost_at = None;
        self.on_leader_established();
    }

    /// Handles a new membership: ends a pre-vote, which has asked the earlier voters, and stops
    /// following a leader that is no longer a voter.
    pub(super) fn on_membership(&mut self, now: Time, membership: &Membership) {
        self.pre_vote = None;
        if self.following.is_some_and(|ballot| !membership.is_voter(ballot.node)) {
            self.following = None;
            self.last_leader_contact = None;
            self.shorten_timeout(now);
        }
    }

    /// Probes the leader again at once if `call` was the probe. The leader has not served that call,
    /// because it named an outdated membership.
    pub(super) fn repeat_probe(&mut self, now: Time, call: CallId) {
        if self.pending_probe.is_some_and(|probe| probe.call == call) {
            self.pending_probe = None;
            self.probe_at = now;
        }
    }

    fn on_new_ballot(&mut self) {
        self.last_heartbeat = None;
        self.is_leader_suspected = false;
        self.ballots_without_leader = self.ballots_without_leader.saturating_add(1);
    }

    /// Resets the backoff because this node was elected or has reached a healthy leader.
    fn on_leader_established(&mut self) {
        self.is_leader_suspected = false;
        self.ballots_without_leader = 0;
        self.postponements = 0;
        self.postponed_until = Time::ZERO;
    }

    /// Notes that the leader itself has reported that it is healthy, and restarts the timer.
    fn on_leader_contact(&mut self, now: Time, config: &Config) {
        self.last_leader_contact = Some(now);

        // If a healthy leader's heartbeats do not arrive, the leader cannot call this node.
        if self.last_heartbeat.is_some_and(|at| now.since(at) > config.tuning.election_timeout) {
            self.last_heartbeat = None;
        }

        self.timeout_resets_left = MAX_TIMEOUT_RESETS;
        self.fast_retries_left = 0;
        self.on_leader_established();
        self.timeout_at = now.plus(self.random_timeout(config));
    }

    /// Returns whether a probe has just failed in a way that shows a broken connection.
    pub(super) fn has_lost_connection(&self) -> bool {
        self.fast_retries_left == MAX_FAST_RETRIES
    }

    /// Delays the next pre-vote by `timeouts` election timeouts, so that another node can win.
    pub(super) fn postpone(&mut self, now: Time, timeouts: u32, config: &Config) {
        self.postponed_until = now.plus(timeouts * self.random_timeout(config));
        self.timeout_at = self.postponed_until;
    }

    /// Gives a candidate time for the next promise or page. The time doubles with each failed ballot
    /// in the group, until it suffices for slow links and disks.
    pub(super) fn restart_campaign_timer(&mut self, now: Time, config: &Config) {
        let failures = self.ballots_without_leader.saturating_sub(1);
        self.timeout_at = now.plus(campaign_timeout(failures, config));
    }

    /// Shortens the election timeout because there is probably no leader.
    pub(super) fn shorten_timeout(&mut self, now: Time) {
        let soon = now.plus(self.rng.between(SHORT_TIMEOUT.start, SHORT_TIMEOUT.end));
        self.timeout_at = self.timeout_at.min(soon.max(self.postponed_until));
    }

    fn random_timeout(&mut self, config: &Config) -> Duration {
        let timeout = config.tuning.election_timeout;
        self.rng.between(timeout, timeout + timeout / 2)
    }

    /// Returns a random delay, which keeps nodes from acting at the same time.
    pub(super) fn jitter_millis(&mut self, min_millis: u64, max_millis: u64) -> Duration {
        self.rng.between(Duration::from_millis(min_millis), Duration::from_millis(max_millis))
    }

    /// Returns the time at which a follower must be woken.
    pub(super) fn deadline(&self) -> Time {
        match &self.pre_vote {
            Some(pre_vote) => pre_vote.deadline,
            None if self.following.is_some() => self.timeout_at.min(self.probe_at),
            None => self.timeout_at,
        }
    }
}

/// Returns the time that a candidate waits for a promise after `failures` failed ballots.
fn campaign_timeout(failures: u32, config: &Config) -> Duration {
    with_backoff(config.tuning.probe_timeout * CAMPAIGN_TIMEOUT_FACTOR, failures)
}

impl Paxos {
    /// Returns the last known leader.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.election.following.map(|ballot| ballot.node)
    }

    /// Returns the last known leader, unless calls between it and this node fail in either direction.
    /// A follower that the leader cannot call gets no values, even if its own probes are answered.
    #[must_use]
    pub fn reachable_leader(&self) -> Option<NodeId> {
        let has_contact =
            !self.election.is_leader_suspected && self.election.last_heartbeat.is_some();
        if self.is_leader() || has_contact { self.leader() } else { None }
    }

    /// Notes whether the application needs long to apply what was delivered. As the leader, the node
    /// could answer no request in that time. So it accepts no leadership transfer, and lets the others
    /// campaign first. If it leads and stays behind, it transfers its leadership. A learner that is
    /// behind is not promoted.
    pub fn set_behind(&mut self, is_behind: bool) {
        let since = self.election.behind_since.unwrap_or(self.now);
        self.election.behind_since = is_behind.then_some(since);
    }

    /// Gives an existing leader a short time to make contact after startup. The only voter of a
    /// group campaigns immediately.
    pub(super) fn start_election_timer(&mut self, now: Time, fx: &mut Fx) {
        self.election.observe_ballot(self.acceptor.promised());
        if self.is_only_voter() && self.config.can_lead {
            self.campaign(now, fx);
        } else {
            self.election.timeout_at = now.plus(self.election.jitter_millis(20, 150));
        }
    }

    /// Returns whether this node may become a candidate.
    pub(super) fn can_campaign(&self, now: Time) -> bool {
        self.is_voter()
            && self.config.can_lead
            && !self.election.has_resigned
            && self.known_votes.can_vote_for(now, self.config.me)
    }

    /// Returns the leader's ballot if this node has recent evidence that the leader is healthy.
    pub(super) fn healthy_leader(&self, now: Time) -> Option<Ballot> {
        match &self.role {
            Role::Leader(leader) => self.is_healthy_leader(now).then_some(leader.ballot()),
            Role::Candidate(_) => None,
            Role::Follower => {
                let last_contact = self.election.last_leader_contact?;
                let is_recent = now.since(last_contact) < self.config.tuning.election_timeout;
                if is_recent { self.election.following } else { None }
            }
        }
    }

    /// Becomes a follower of the leader or candidate that uses `ballot`.
    pub(super) fn follow(&mut self, now: Time, ballot: Ballot, fx: &mut Fx) {
        // A ballot of this node itself is its current one, or one from which it has stepped down.
        if ballot.node == self.config.me {
            return;
        }
        if self.election.following.is_some_and(|followed| followed >= ballot) {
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

        // Give the ballot's proposer a full timeout to prove itself, unless too many ballots
        // have had one already; see `MAX_TIMEOUT_RESETS`.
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

    /// Becomes a follower and fails all pending requests, with `successor` as the leader hint.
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
        self.leases.release();

        self.replication.stop(successor, fx);
        self.reads.stop(successor, fx);
        self.fail_change(successor, fx);
        self.fail_forwards(successor, fx);

        fx.output_immediately(Output::RoleChanged {
            ballot: Ballot::NONE,
            is_leader: false,
            reason,
        });
    }

    /// Handles the election timers of the current role.
    pub(super) fn tick_election(&mut self, now: Time, fx: &mut Fx) {
        // A candidate's `Prepare`s wait for its own disk, and the other disks may be as slow. So its
        // timeout is the longest one, and runs from the end of the stall. That delays no node with a
        // better disk, because such a node does not wait for this candidate.
        if matches!(self.role, Role::Candidate(_)) && self.disk == DiskHealth::Stalled {
            self.election.timeout_at = now.plus(campaign_timeout(MAX_DOUBLINGS, &self.config));
        }

        match &self.role {
            Role::Leader(leader) => self.tick_leader(now, leader.watermark().slots.start, fx),
            Role::Candidate(_) if now >= self.election.timeout_at => {
                self.step_down(RoleChangeReason::CampaignFailed, None, fx);
                self.election.timeout_at = now.plus(self.election.jitter_millis(50, 300));
            }
            Role::Candidate(_) if now >= self.prepares.retry_at => self.retry_prepares(now, fx),
            Role::Candidate(_) => {}
            Role::Follower => self.tick_follower(now, fx),
        }
    }

    /// Steps down if this leader cannot serve, which has three causes:
    ///
    /// - it cannot fetch the slots below `start`, which were committed before it could propose there;
    /// - its application has no state, because a snapshot is being loaded;
    /// - it is cut off from the majority.
    ///
    /// The checks need no deadline of their own, because heartbeats wake the leader.
    fn tick_leader(&mut self, now: Time, start: Slot, fx: &mut Fx) {
        let needed = self.next_needed();
        let progress = self.election.last_catch_up_progress;
        // The leader fetches a page only once the previous page is durable. That delay is no reason
        // to step down, unless the others have better disks.
        let is_as_slow_as_others =
            self.disk == DiskHealth::Stalled && !self.has_quorum_with_better_disks(now);
        let is_on_track = needed != progress.needed || needed >= start || is_as_slow_as_others;
        if is_on_track && !self.delivery.is_paused {
            self.election.last_catch_up_progress = CatchUpProgress { needed, advanced_at: now };
        } else if self.delivery.is_paused
            || now.since(progress.advanced_at) > self.config.tuning.stall_timeout
        {
            self.step_down(RoleChangeReason::CatchUpStalled, None, fx);
            // Wait longer than any follower, so that one of them takes over.
            self.election.postpone(now, 2, &self.config);
            return;
        }

        if self.has_active_quorum(now, |_| true) {
            self.election.quorum_lost_at = None;
            return;
        }

        // Wait for another election timeout. If this process was paused, the peers are silent only
        // because they got no heartbeats to answer.
        let lost_at = *self.election.quorum_lost_at.get_or_insert(now);
        if now.since(lost_at) >= self.config.tuning.election_timeout {
            self.step_down(RoleChangeReason::QuorumLost, None, fx);
            self.election.shorten_timeout(now);
        }
    }

    /// Ends, repeats or starts a pre-vote when its time has come. Otherwise probes the leader.
    fn tick_follower(&mut self, now: Time, fx: &mut Fx) {
        if let Some(pre_vote) = &self.election.pre_vote
            && now >= pre_vote.deadline
        {
            if pre_vote.has_healthy_leader || self.has_quorum_replied(pre_vote) {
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

        // A pre-vote probes all voters anyway, and a node that has just campaigned has no leader.
        if self.election.pre_vote.is_some() || self.role.ballot().is_some() {
            return;
        }
        if let Some(leader) = self.leader()
            && now >= self.election.probe_at
        {
            let call = self.send(leader, self.known_votes.probe(), fx);
            self.election.pending_probe = Some(PendingProbe { call, sent_at: now });
            self.election.probe_at = now.plus(self.config.tuning.heartbeat_interval);
        }
    }

    /// Asks the other voters whether they have a healthy leader.
    fn send_pre_vote(&mut self, now: Time, fx: &mut Fx) {
        self.diagnose_pre_vote(now, fx);
        self.election.is_leader_suspected = true;
        if self.disk.is_stalled() {
            // A candidate must sync its own promise, so this node could not win an election now. A
            // disk that is only slow catches up soon, because a group without a leader writes little.
            self.election.pre_vote = None;
            self.election.timeout_at = now.plus(self.config.tuning.election_timeout);
            return;
        }

        let mut calls = Vec::new();
        for peer in self.other_voters() {
            calls.push(self.send(peer, self.known_votes.probe(), fx));
        }
        let pre_vote = self.election.pre_vote.get_or_insert_default();
        pre_vote.pending_calls.extend(calls);
        pre_vote.deadline = now.plus(self.config.tuning.probe_timeout);

        // The only voter has no replies to wait for.
        if self.is_only_voter() {
            self.finish_pre_vote(now, fx);
        }
    }

    /// Decides whether to campaign, once all peers have replied or the pre-vote has timed out.
    fn finish_pre_vote(&mut self, now: Time, fx: &mut Fx) {
        let Some(pre_vote) = self.election.pre_vote.take() else { return };
        let grants_end = self.leases.grants_end(self.election.released);

        if pre_vote.has_healthy_leader {
            // A peer still reaches the leader, or has not noticed its failure yet.
            self.election.timeout_at = now.plus(self.election.random_timeout(&self.config));
            if self.election.fast_retries_left > 0 {
                self.election.fast_retries_left -= 1;
                self.election.shorten_timeout(now);
            }
        } else if pre_vote.has_candidate
            || !self.has_quorum_replied(&pre_vote)
            || !self.can_campaign(now)
        {
            // A campaign would compete with another one or lack a quorum, or is not allowed.
            self.election.timeout_at = now.plus(self.election.jitter_millis(50, 150));
        } else if now < grants_end {
            // This node has granted a lease, which forbids even a promise of its own ballot.
            self.election.timeout_at = grants_end.plus(self.election.jitter_millis(5, 100));
        } else if self.delivery.is_paused {
            // The application is loading a snapshot, so this node could not serve as the leader. This
            // wait does not count toward `MAX_POSTPONEMENTS`.
            self.election.postpone(now, 1, &self.config);
        } else if self.should_postpone_campaign(pre_vote.required) {
            self.election.postponements += 1;
            self.election.postpone(now, 1, &self.config);
        } else {
            self.election.postponements = 0;
            self.campaign(now, fx);
        }
    }

    fn has_quorum_replied(&self, pre_vote: &PreVote) -> bool {
        self.membership.is_quorum(|node| node == self.config.me || pre_vote.replies.contains(&node))
    }

    /// Returns whether this node lags so far that it lets the others campaign first once more.
    fn should_postpone_campaign(&self, required: Slot) -> bool {
        let is_far_behind = self.next_needed() < required.max(self.chosen_log.floor())
            || self.election.behind_since.is_some();
        is_far_behind && self.election.postponements < MAX_POSTPONEMENTS
    }

    /// Replies with this node's view of the leader.
    pub(super) fn on_probe(&mut self, now: Time, responder: Responder, probe: &Probe, fx: &mut Fx) {
        if !self.check_votes(&probe.votes, fx) {
            return;
        }

        let sender = responder.peer();
        // Do not name the sender as the healthy leader. A leader that has stepped down or restarted
        // would otherwise be kept from campaigning by its own earlier leadership.
        let healthy_leader = self.healthy_leader(now).filter(|ballot| Some(ballot.node) != sender);
        let reply = ProbeReply {
            ballot: self.acceptor.promised(),
            healthy_leader,
            committed: self.chosen_log.committed(),
            floor: self.chosen_log.floor(),
            membership: self.durable_membership(self.config.me),
            votes: self.known_votes.report(),
            is_campaigning: matches!(self.role, Role::Candidate(_)),
            disk: self.disk,
        };
        fx.reply_immediately(responder, reply);
    }

    /// Handles the reply to a leader probe or a pre-vote.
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
        if self.election.pending_probe.is_some_and(|probe| probe.call == call) {
            self.election.pending_probe = None;
        }
        if let Some(pre_vote) = &mut self.election.pre_vote
            && pre_vote.pending_calls.contains(&call)
        {
            pre_vote.on_reply(origin.from(), call, reply, self.disk);
            if pre_vote.pending_calls.is_empty() {
                self.finish_pre_vote(now, fx);
            }
        }

        // Any peer can point this node to a leader, but only the leader's own reply is contact.
        let Some(ballot) = reply.healthy_leader else { return };
        if self.role.ballot().is_none_or(|own_ballot| own_ballot < ballot) {
            self.follow(now, ballot, fx);
            if ballot.node == origin.from() && self.election.following == Some(ballot) {
                self.election.on_leader_contact(now, &self.config);
                self.diagnose_contact(now, ballot.node, fx);
            }
        }
    }

    /// Handles the failure of `call` if it was a probe.
    pub(super) fn on_probe_failed(&mut self, now: Time, call: CallId, fx: &mut Fx) {
        if let Some(probe) = self.election.pending_probe
            && probe.call == call
        {
            self.election.pending_probe = None;
            if now.since(probe.sent_at) < self.config.tuning.probe_timeout / 2 {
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
    }
}
