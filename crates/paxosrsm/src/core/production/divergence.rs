//! Detects a state machine that is not deterministic: replicas must have equal hashes at equal indexes.
//!
//! Each replica sends its recent hashes to the other members, and reports each difference. It stops only
//! if a majority of the voters agree with each other against it. If all three of a group differ, none can
//! tell which is right, and stopping them all would only add an outage.

use std::collections::{BTreeMap, VecDeque};

use protocol::{Effects, NodeId};

use crate::{
    consensus::{Consensus, Level, Membership, Slot, Stop},
    core::Replica,
    message::{EntryHashes, Output, PeerHashes},
};

/// The number of entries whose hashes a replica keeps, which is some seconds' worth under load.
const MAX_ENTRIES: usize = 16_384;
/// The number of entries between two checksums of the state, which cost too much for each entry.
const CHECKSUM_INTERVAL_SLOTS: u64 = 1024;

/// What two replicas compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Responses,
    States,
}

impl Subject {
    fn name(self) -> &'static str {
        match self {
            Self::Responses => "responses",
            Self::States => "states",
        }
    }

    /// Returns `None` if the entry has no such hash.
    fn hash(self, hashes: &EntryHashes) -> Option<u64> {
        match self {
            Self::Responses => Some(hashes.responses),
            Self::States => hashes.state,
        }
    }
}

/// A peer's hashes that differ from this replica's, by index.
type OtherHashes = BTreeMap<Slot, u64>;

/// How a peer differs in one [`Subject`].
#[derive(Debug)]
struct Difference {
    /// The index at which the difference was first seen.
    first_index: Slot,
    /// Those of its latest report that had a difference. At most [`MAX_ENTRIES`].
    hashes: OtherHashes,
}

/// The hashes of a replica's latest entries, and the differences that it has found.
#[derive(Debug, Default)]
pub(in crate::core) struct Comparison {
    /// One element for each index, the latest first.
    recent: VecDeque<EntryHashes>,
    /// The value of `applied` at the last report.
    last_report: Slot,
    /// The value of `applied` at the report before the last.
    previous_report: Slot,
    differences: BTreeMap<(NodeId, Subject), Difference>,
}

impl Comparison {
    /// Starts over at a snapshot with this hash chain.
    pub(in crate::core) fn new(applied_hash: u64) -> Self {
        let recent = [EntryHashes { responses: applied_hash, state: None }].into();
        Self { recent, ..Self::default() }
    }

    /// Returns the lowest index at which each peer is known to differ.
    pub(in crate::core) fn differences(&self) -> BTreeMap<NodeId, Slot> {
        let mut lowest = BTreeMap::new();
        for (&(peer, _), difference) in &self.differences {
            let index = difference.first_index;
            lowest.entry(peer).and_modify(|known| *known = index.min(*known)).or_insert(index);
        }
        lowest
    }

    /// Compares a peer's hashes with those of this replica, whose next index to apply is `applied`.
    /// Returns `None` if the replicas have no index at which both have a hash.
    fn compare(&self, subject: Subject, applied: Slot, peer: &PeerHashes) -> Option<OtherHashes> {
        let mut differing = None;
        for (index, other) in (0..peer.applied.0).rev().zip(&peer.recent) {
            let own = self.hashes_at(index, applied).and_then(|own| subject.hash(own));
            let (Some(own), Some(other)) = (own, subject.hash(other)) else { continue };

            let differing: &mut OtherHashes = differing.get_or_insert_default();
            if own != other {
                differing.insert(Slot(index), other);
            }
        }
        differing
    }

    /// Returns the lowest index of `hashes` at which a majority of the voters have reported that hash.
    fn outvoted_at(
        &self,
        subject: Subject,
        hashes: &OtherHashes,
        membership: &Membership,
    ) -> Option<Slot> {
        let voters = &membership.voters;
        let reports: Vec<_> =
            voters.keys().filter_map(|voter| self.differences.get(&(*voter, subject))).collect();

        let has_majority = |(index, hash): &(&Slot, &u64)| {
            let agreeing = reports.iter().filter(|report| report.hashes.get(index) == Some(hash));
            agreeing.count() > voters.len() / 2
        };
        hashes.iter().find(has_majority).map(|(index, _)| *index)
    }

    /// Returns the hashes of the entry `index`, if this replica has applied that entry recently.
    fn hashes_at(&self, index: u64, applied: Slot) -> Option<&EntryHashes> {
        let age = applied.0.checked_sub(index + 1)?;
        self.recent.get(usize::try_from(age).ok()?)
    }
}

impl<C: Consensus> Replica<C> {
    /// Compares a member's hashes with this replica's. Reports a new difference, and stops the replica if
    /// a majority agrees against it.
    pub(in crate::core) fn on_peer_hashes(
        &mut self,
        peer: NodeId,
        hashes: &PeerHashes,
        fx: &mut Effects<Self>,
    ) {
        let Some(membership) = self.consensus.membership() else { return };
        if membership.member(peer).is_none() {
            return;
        }

        for subject in [Subject::Responses, Subject::States] {
            let Some(hashes) = self.comparison.compare(subject, self.applied, hashes) else {
                continue;
            };
            let differences = &mut self.comparison.differences;
            let known = differences.remove(&(peer, subject));
            let Some(&lowest) = hashes.keys().next() else { continue };

            if known.is_none() {
                let text = format!(
                    "{} and {peer} have different {}, first seen at index {}: check that `apply` is \
                     deterministic, and that they have the same program and initial state",
                    self.config.me,
                    subject.name(),
                    lowest.0
                );
                fx.output_immediately(Output::Notice(Level::ERROR, text));
            }
            let first_index = known.map_or(lowest, |known| known.first_index);
            differences.insert((peer, subject), Difference { first_index, hashes });

            let hashes = &self.comparison.differences[&(peer, subject)].hashes;
            if let Some(index) = self.comparison.outvoted_at(subject, hashes, membership) {
                self.stop(Stop::Diverged(index), fx);
                return;
            }
        }
    }

    /// Notes the hashes of the entry that was just applied.
    pub(in crate::core) fn record_hashes(&mut self) {
        let is_due = self.applied.0.is_multiple_of(CHECKSUM_INTERVAL_SLOTS);
        let state = if is_due { self.application.checksum() } else { None };
        self.comparison.recent.truncate(MAX_ENTRIES - 1);
        self.comparison.recent.push_front(EntryHashes { responses: self.applied_hash, state });
    }

    /// Sends the recent hashes to the other members. Each hash is sent twice, because a peer may not
    /// have applied its entry the first time.
    pub(in crate::core) fn send_hashes(&mut self, fx: &mut Effects<Self>) {
        let Some(membership) = self.consensus.membership() else { return };
        let Comparison { recent, last_report, previous_report, differences } = &mut self.comparison;
        differences.retain(|(peer, _), _| membership.member(*peer).is_some());

        // Add a checksum of the state to the latest entry, unless the last report has done so. If the
        // group now falls quiet, all replicas stop at this index, and can compare their states there.
        let applied = self.applied;
        if applied != *last_report && !self.backlog.is_within_entry() {
            recent[0].state = self.application.checksum();
        }

        // Report the entries of the last two intervals, and in a quiet group still the latest entry.
        let count = (applied.0 - previous_report.0).clamp(1, MAX_ENTRIES as u64) as usize;
        *previous_report = *last_report;
        *last_report = applied;

        for (peer, _) in membership.members().filter(|(peer, _)| *peer != self.config.me) {
            let recent = recent.iter().take(count).copied().collect();
            fx.send_immediately(peer, PeerHashes { applied, recent });
        }
    }
}
