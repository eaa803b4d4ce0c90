//! LIVENESS: asking for chosen values that this node lacks, one page at a time.

use protocol::{CallId, NodeId, Time};

use super::{Fx, Paxos};
use crate::{Fetch, Mode, Slot};

/// What a node knows that it does not know.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// Everything below is settled somewhere.
    pub(super) target: Slot,
    /// A slot above that is known to be chosen, and the end of its run (door `Instances`).
    pub(super) missing_range: Option<(Slot, Slot)>,
    in_flight: Option<CallId>,
    /// Something was already lacking at the last wake.
    is_armed: bool,
    /// Not before this time.
    not_before: Time,
    /// Counts fruitless questions: each goes to another member.
    rotations: usize,
    /// Who said how far it is.
    peer_committed: Vec<(NodeId, Slot)>,
}

impl CatchUp {
    /// A member said how far it is.
    pub(super) fn observe_committed(&mut self, node: NodeId, committed: Slot) {
        match self.peer_committed.iter_mut().find(|(member, _)| *member == node) {
            Some((_, highest)) => *highest = committed.max(*highest),
            None => self.peer_committed.push((node, committed)),
        }
    }

    /// Whether this answers our question.
    pub(super) fn finish_fetch(&mut self, call: CallId) -> bool {
        let is_pending = self.in_flight == Some(call);
        if is_pending {
            self.in_flight = None;
        }
        is_pending
    }

    /// There may be more: ask as soon as the inbox is empty.
    pub(super) fn skip_delay(&mut self) {
        self.not_before = Time::ZERO;
    }

    /// The one we asked was of no help.
    pub(super) fn rotate_peer(&mut self) {
        self.rotations += 1;
    }
}

impl Paxos {
    /// The first slot that is known to be chosen and not known here.
    fn first_missing(&self) -> Option<Slot> {
        if self.acceptor.committed < self.catch_up.target {
            return Some(self.acceptor.committed);
        }
        let missing_range =
            self.catch_up.missing_range.filter(|_| self.config.mode == Mode::Explicit);
        missing_range.map(|(slot, _)| slot).filter(|slot| self.acceptor.chosen(*slot).is_none())
    }

    /// When to ask, if anything is lacking.
    pub(super) fn fetch_deadline(&self) -> Option<Time> {
        if self.catch_up.in_flight.is_some() {
            return None;
        }
        match (self.first_missing(), self.catch_up.is_armed) {
            (Some(_), true) => Some(self.catch_up.not_before),
            // Something began or ceased to be lacking: look at it once the inbox is empty.
            (Some(_), false) | (None, true) => Some(Time::ZERO),
            (None, false) => None,
        }
    }

    /// Asks for what is lacking: whoever leads first, then the others in turn.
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
            // Calls may overtake each other: what is lacking may be on its way.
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

    /// The question got lost.
    pub(super) fn on_fetch_failed(&mut self, call: CallId) {
        if self.catch_up.finish_fetch(call) {
            self.catch_up.rotate_peer();
        }
    }
}
