//! LIVENESS: asking for chosen values that this node lacks, one page at a time.

use protocol::{CallId, NodeId, Time};

use super::{Fx, Paxos};
use crate::{Fetch, Mode, Slot};

/// The state of fetching chosen values that this node has missed, one page at a time.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// Some member has committed all slots below this one.
    pub(super) target: Slot,
    /// A chosen range above `target` whose first value is missing here (`Explicit` mode only).
    pub(super) missing_range: Option<(Slot, Slot)>,
    in_flight: Option<CallId>,
    /// Whether a value was already missing at the previous tick.
    is_armed: bool,
    /// The earliest time for the next fetch.
    not_before: Time,
    /// The number of unsuccessful fetches. It selects the peer to try next.
    rotations: usize,
    /// The end of each member's committed prefix, as last reported.
    peer_committed: Vec<(NodeId, Slot)>,
}

impl CatchUp {
    /// Records how far `node` has committed.
    pub(super) fn observe_committed(&mut self, node: NodeId, committed: Slot) {
        match self.peer_committed.iter_mut().find(|(member, _)| *member == node) {
            Some((_, highest)) => *highest = committed.max(*highest),
            None => self.peer_committed.push((node, committed)),
        }
    }

    /// Clears the fetch in flight if it is `call`, and returns whether it was.
    pub(super) fn finish_fetch(&mut self, call: CallId) -> bool {
        let is_pending = self.in_flight == Some(call);
        if is_pending {
            self.in_flight = None;
        }
        is_pending
    }

    /// Allows the next fetch as soon as the inbox is empty.
    pub(super) fn skip_delay(&mut self) {
        self.not_before = Time::ZERO;
    }

    /// Directs the next fetch to a different peer.
    pub(super) fn rotate_peer(&mut self) {
        self.rotations += 1;
    }
}

impl Paxos {
    /// Returns the first chosen slot whose value this node lacks.
    fn first_missing(&self) -> Option<Slot> {
        if self.acceptor.committed < self.catch_up.target {
            return Some(self.acceptor.committed);
        }
        let missing_range =
            self.catch_up.missing_range.filter(|_| self.config.mode == Mode::Explicit);
        missing_range.map(|(slot, _)| slot).filter(|slot| self.acceptor.chosen(*slot).is_none())
    }

    /// Returns when `tick_catch_up` must run next.
    pub(super) fn fetch_deadline(&self) -> Option<Time> {
        if self.catch_up.in_flight.is_some() {
            return None;
        }
        match (self.first_missing(), self.catch_up.is_armed) {
            (Some(_), true) => Some(self.catch_up.not_before),
            // `is_armed` is out of date: update it as soon as the inbox is empty.
            (Some(_), false) | (None, true) => Some(Time::ZERO),
            (None, false) => None,
        }
    }

    /// Fetches missing values, first from the leader and then from each peer in turn.
    pub(super) fn tick_catch_up(&mut self, now: Time, fx: &mut Fx) {
        if self.fetch_deadline().is_none_or(|at| at > now) {
            return;
        }
        let peers: Vec<_> = self.members.iter().filter(|n| *n != self.config.me).collect();
        let Some(from) = self.first_missing().filter(|_| !peers.is_empty()) else {
            self.catch_up.is_armed = false;
            self.catch_up.rotations = 0;
            self.catch_up.target = self.catch_up.target.min(self.acceptor.committed);
            return;
        };
        if !self.catch_up.is_armed {
            // Messages can be reordered, so the missing `Accept` may still arrive.
            self.catch_up.is_armed = true;
            self.catch_up.not_before = now.plus(self.config.commit_linger);
            if self.catch_up.not_before > now {
                return;
            }
        }
        let first = self
            .election
            .leader()
            .filter(|leader| *leader != self.config.me)
            .or_else(|| self.most_advanced_peer())
            .and_then(|node| peers.iter().position(|other| *other == node))
            .unwrap_or(0);
        let to = peers[(first + self.catch_up.rotations) % peers.len()];
        self.catch_up.in_flight = Some(fx.send_immediately(to, Fetch { from }));
        self.catch_up.not_before = now.plus(self.config.heartbeat_interval);
        if self.catch_up.rotations > 2 * peers.len() {
            self.catch_up.rotations = 0;
        }
    }

    fn most_advanced_peer(&self) -> Option<NodeId> {
        let peers = self.catch_up.peer_committed.iter().filter(|(node, _)| *node != self.config.me);
        peers.max_by_key(|(_, committed)| *committed).map(|(node, _)| *node)
    }

    /// Switches to another peer if `call` was the fetch in flight.
    pub(super) fn on_fetch_failed(&mut self, call: CallId) {
        if self.catch_up.finish_fetch(call) {
            self.catch_up.rotate_peer();
        }
    }
}
