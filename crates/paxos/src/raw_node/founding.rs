//! The exchange of rosters at the first start of a group. [`protocol::Roster`] has the rules.
//!
//! A node that is not founded sends its roster to all peers, whenever the roster changes and at
//! every heartbeat interval. A founded node answers with its own. That answer either completes the
//! founding or shows the sender that it has lost its storage.

use protocol::{DiskId, NodeId, Rng, Roster, Time};

use super::RawNode;
use crate::{Config, ConfigError, Error, Mode, message::Body};

/// The state of a node that may not vote yet.
#[derive(Default)]
pub(super) struct Founding {
    /// The roster that arrived last from each peer.
    others: Vec<Roster>,
    send_at: Time,
    /// Whether to send the roster as soon as it is durable.
    is_send_due: bool,
}

impl Founding {
    pub(super) fn deadline(&self) -> Time {
        self.send_at
    }
}

/// Returns the roster of a node whose storage is empty.
pub(super) fn new_roster(config: &Config, rng: &mut Rng) -> Roster {
    let origin = match config.mode {
        Mode::Append => "log",
        Mode::Explicit => "instances",
    };
    Roster {
        node: config.me,
        disk: DiskId(rng.next_u64()),
        members: config.members.iter().copied().collect(),
        origin: origin.to_owned(),
        ..Roster::default()
    }
}

impl<C> RawNode<C> {
    pub(super) fn on_roster(&mut self, from: NodeId, other: Roster) {
        let own = &self.log.roster;
        match &mut self.founding {
            None if !other.is_founded => self.send_roster(from),
            Some(founding) if !own.is_founded && other.node == from => {
                if own.mismatch(&other).is_some() {
                    self.fail(ConfigError::PeerDiffers(from).into());
                } else if own.is_refused_by(&other) {
                    self.fail(Error::StorageLost);
                } else {
                    founding.others.retain(|known| known.node != from);
                    founding.others.push(other);
                }
            }
            _ => {}
        }
    }

    /// Once the roster is durable, sends it and takes the next step. The last step starts the core.
    pub(super) fn tick_founding(&mut self, now: Time, turn_start: Time) {
        let Some(mut founding) = self.founding.take() else { return };
        if founding.send_at <= turn_start {
            founding.send_at = now.plus(self.config().heartbeat_interval);
            founding.is_send_due |= !self.log.roster.is_founded;
        }
        let is_durable = self.log.durable == self.paxos.saved_lsn();
        if is_durable {
            if std::mem::take(&mut founding.is_send_due) {
                for peer in self.peers() {
                    self.send_roster(peer);
                }
            }
            if self.log.roster.is_founded {
                return self.paxos.wake(now);
            }
            if let Some(next) = self.log.roster.advance(&founding.others) {
                self.log.roster = next;
                self.save_identity();
                founding.is_send_due = true;
            }
        }
        self.founding = Some(founding);
    }

    /// Returns the peers whose rosters the next step of founding needs.
    pub(super) fn missing_founders(&self) -> Vec<NodeId> {
        let own = &self.log.roster;
        let Some(founding) = self.founding.as_ref().filter(|_| !own.is_founded) else {
            return Vec::new();
        };
        let mut missing = self.peers();
        for other in &founding.others {
            if own.disks.is_empty() || other.disks == own.disks {
                missing.retain(|peer| *peer != other.node);
            }
        }
        missing
    }

    fn peers(&self) -> Vec<NodeId> {
        let Roster { node, members, .. } = &self.log.roster;
        members.iter().copied().filter(|member| member != node).collect()
    }

    fn send_roster(&mut self, to: NodeId) {
        self.send(to, Body::Roster(Box::new(self.log.roster.clone())));
    }
}
