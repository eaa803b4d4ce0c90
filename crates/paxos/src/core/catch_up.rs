//! Catch-up: a node fetches the chosen values that it has missed, one page at a time.
//!
//! A node that was down or has lost an `Accept` learns from its peers that they have committed more
//! slots. It asks the leader for the values from its first missing slot on. A chosen value never
//! changes, so any peer may answer, and the node tries the others in turn if the leader cannot help.
//!
//! The peer may have truncated its log. Here the node lacks the slots from 40 on:
//!
//! ```text
//!   this node   0 ────── 40
//!   the peer                    70 ────── 100
//!                               floor     committed
//! ```
//!
//! The peer's reply then has no values. In a replicated log, the node asks its application to
//! download the peer's snapshot, and fetches the remaining slots afterwards.

use protocol::{CallId, NodeId, PeerReply, Responder, Time};

use super::{Fetch, FetchReply, Fx, Ignored, Output, Paxos, ignore};
use crate::{Config, Mode, Slot, Value};

/// The estimated bytes that each slot adds to a `Promise` or `FetchReply`, besides its value.
const PAGE_ENTRY_OVERHEAD: usize = 32;

/// The state of a node's fetches.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// Some member has committed all slots below this one.
    target: Slot,
    /// The highest `committed` of a fetch reply. This node has the memberships of all lower slots.
    pub(super) skippable: Slot,
    /// The unanswered fetch.
    in_flight: Option<PendingFetch>,
    /// See [`Fetch::failures`].
    failures: u32,
    /// Whether a value was already missing at the previous tick.
    is_gap_noticed: bool,
    /// The earliest time for the next fetch.
    not_before: Time,
    /// The number of unsuccessful fetches. It selects the peer to try next.
    rotations: usize,
    /// The longest committed prefix that a peer has reported since the last campaign.
    pub(super) most_advanced: Option<PeerPrefix>,
}

/// A fetch that has no reply yet.
#[derive(Clone, Copy, Debug)]
struct PendingFetch {
    call: CallId,
    to: NodeId,
}

/// The end of a peer's committed prefix. Prefixes are ordered by their ends, and then by peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PeerPrefix {
    committed: Slot,
    peer: NodeId,
}

impl CatchUp {
    /// Makes this node fetch the values that it lacks below `committed`.
    pub(super) fn raise_target(&mut self, committed: Slot) {
        self.target = self.target.max(committed);
    }

    /// Notes how far `node` has committed, in order to fetch from the most advanced peer.
    pub(super) fn note_committed(&mut self, node: NodeId, committed: Slot, config: &Config) {
        let prefix = PeerPrefix { committed, peer: node };
        if node != config.me && self.most_advanced.is_none_or(|longest| prefix > longest) {
            self.most_advanced = Some(prefix);
        }
    }

    /// Allows the next fetch at the next tick.
    pub(super) fn skip_delay(&mut self) {
        self.not_before = Time::ZERO;
    }

    /// Switches to another peer if `call` was the fetch in flight.
    pub(super) fn on_failed(&mut self, call: CallId) {
        if self.finish(call) {
            self.failures = self.failures.saturating_add(1);
            self.rotations += 1;
        }
    }

    /// Clears the fetch in flight if it is `call`, and returns whether it was.
    fn finish(&mut self, call: CallId) -> bool {
        self.in_flight.take_if(|fetch| fetch.call == call).is_some()
    }
}

/// Returns the slot of the first of `values` that does not fit on one page. The first always fits.
pub(super) fn next_page<'a>(
    values: impl Iterator<Item = (Slot, &'a Value)>,
    config: &Config,
) -> Option<Slot> {
    let mut bytes = 0;
    for (slot, value) in values {
        if bytes > 0 && bytes + value.size() > config.tuning.max_page_bytes {
            return Some(slot);
        }
        bytes += value.size() + PAGE_ENTRY_OVERHEAD;
    }
    None
}

impl Paxos {
    /// Fetches missing values, first from the leader and then from each peer in turn.
    pub(super) fn tick_catch_up(&mut self, now: Time, fx: &mut Fx) {
        if self.fetch_deadline().is_none_or(|deadline| now < deadline) {
            return;
        }

        let Some(from) = self.first_missing() else {
            // The node has caught up, so the next gap starts afresh.
            self.catch_up.is_gap_noticed = false;
            self.catch_up.rotations = 0;
            self.catch_up.failures = 0;
            self.catch_up.target = self.catch_up.target.min(self.chosen_log.committed());
            return;
        };

        if !self.catch_up.is_gap_noticed {
            // Messages can be reordered, so the missing `Accept` may still arrive.
            self.catch_up.is_gap_noticed = true;
            self.catch_up.not_before = now.plus(self.config.tuning.commit_linger);
            if self.catch_up.not_before > now {
                return;
            }
        }

        self.send_fetch(now, from, fx);
    }

    /// Asks the peer whose turn it is for the values from the slot `from` on.
    fn send_fetch(&mut self, now: Time, from: Slot, fx: &mut Fx) {
        let peers: Vec<_> = self.peers().collect();
        let preferred = self
            .preferred_source()
            .and_then(|node| peers.iter().position(|peer| *peer == node))
            .unwrap_or(0);
        let to = peers[(preferred + self.catch_up.rotations) % peers.len()];

        // `fx.send` holds the fetch back until the previous page is durable. Otherwise pages could
        // arrive faster than the disk takes them, and pile up in memory.
        let fetch = Fetch { from, failures: self.catch_up.failures };
        let call = fx.send(to, self.contacts.stamp(&self.membership, to, fetch).into());
        self.catch_up.in_flight = Some(PendingFetch { call, to });
        self.catch_up.not_before = now.plus(self.config.tuning.heartbeat_interval);

        // Every peer was tried twice: start over with the preferred one.
        if self.catch_up.rotations > 2 * peers.len() {
            self.catch_up.rotations = 0;
        }
    }

    /// Replies with one page of chosen values.
    pub(super) fn on_fetch(&mut self, responder: Responder, fetch: &Fetch, fx: &mut Fx) {
        let committed = self.chosen_log.committed();
        let floor = self.chosen_log.floor();

        // Below the floor, the peer needs a snapshot first. Values would only slow that download.
        let chosen = if fetch.from < floor { Vec::new() } else { self.page_from(fetch.from) };

        let snapshot = self.compaction.snapshot;
        fx.reply_immediately(responder, FetchReply { chosen, committed, floor, snapshot });
    }

    /// Returns as many chosen values from the slot `from` on as fit on one page.
    fn page_from(&self, from: Slot) -> Vec<(Slot, Value)> {
        let mut end =
            next_page(self.chosen_log.values_from(from), &self.config).unwrap_or(Slot::END);
        // In a log, values above a gap are of no use yet, and would outlive a forced membership.
        if self.config.mode == Mode::Append {
            end = end.min(self.chosen_log.committed());
        }

        let page = self.chosen_log.values_from(from).take_while(|(slot, _)| *slot < end);
        page.map(|(slot, value)| (slot, value.clone())).collect()
    }

    /// Learns a page of chosen values and schedules the next fetch.
    pub(super) fn on_fetch_reply(
        &mut self,
        origin: &PeerReply<()>,
        reply: FetchReply,
        fx: &mut Fx,
    ) {
        if !self.catch_up.finish(origin.call()) {
            ignore(Ignored::Unsolicited, fx);
            return;
        }
        let FetchReply { chosen, committed, floor, snapshot } = reply;

        // The peer may have truncated slots that this node's log lacks. If the application's state
        // covers those slots, the node can do without their values.
        self.catch_up.skippable = self.catch_up.skippable.max(committed);
        let mut has_skipped = false;
        if self.chosen_log.committed() < floor {
            has_skipped = self.skip_applied(committed, fx);
        }

        let is_new =
            |slot: Slot| slot >= self.next_needed() && self.chosen_log.value(slot).is_none();
        let has_new_values = chosen.iter().any(|(slot, _)| is_new(*slot));
        for (slot, value) in chosen {
            self.learn_value(slot, value, fx);
        }

        // Decide how to get what is still missing.
        let is_truncated = self.next_needed() < floor;
        match (self.config.mode, snapshot) {
            // All members have released these slots with `Done`, so their values are not needed.
            (Mode::Explicit, _) if is_truncated => self.truncate_log(floor, fx),
            (Mode::Append, Some(upto)) if is_truncated && upto > self.delivery.next => {
                fx.output_immediately(Output::NeedSnapshot { from: origin.from(), upto });
            }
            // This peer has helped: ask it for the next page at once.
            _ if (has_new_values || has_skipped) && !is_truncated => self.catch_up.skip_delay(),
            // This peer cannot help: try another one after the usual delay.
            _ => self.fetch_from_next_peer(),
        }
    }

    /// Returns the first chosen slot whose value this node lacks.
    fn first_missing(&self) -> Option<Slot> {
        let is_behind = self.next_needed() < self.catch_up.target.max(self.chosen_log.floor());
        if is_behind { Some(self.next_needed()) } else { self.first_missing_instance() }
    }

    /// Returns when `tick_catch_up` must run next.
    pub(super) fn fetch_deadline(&self) -> Option<Time> {
        if self.catch_up.in_flight.is_some()
            || self.delivery.is_paused
            || self.peers().next().is_none()
        {
            return None;
        }

        let has_gap = self.first_missing().is_some();
        if has_gap != self.catch_up.is_gap_noticed {
            // A gap has opened or closed, and a tick must note that at once.
            return Some(Time::ZERO);
        }
        has_gap.then_some(self.catch_up.not_before)
    }

    /// Returns the peer that most likely has the missing values.
    fn preferred_source(&self) -> Option<NodeId> {
        match self.leader() {
            Some(leader) if leader != self.config.me => Some(leader),
            _ => self.catch_up.most_advanced.map(|prefix| prefix.peer),
        }
    }

    /// Abandons the fetch in flight after a change of leader, unless it went to the preferred peer.
    /// A fetch from a dead leader may take seconds to fail.
    pub(super) fn redirect_catch_up(&mut self) {
        let preferred = self.preferred_source();
        if self.catch_up.in_flight.is_some_and(|fetch| Some(fetch.to) != preferred) {
            self.catch_up.in_flight = None;
        }
        self.catch_up.rotations = 0;
    }

    /// Directs the next fetch to another peer, for example because the snapshot of the previous one
    /// was unusable.
    pub fn fetch_from_next_peer(&mut self) {
        self.catch_up.rotations += 1;
    }
}
