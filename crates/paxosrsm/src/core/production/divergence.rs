//! Detects a state machine that is not deterministic: replicas must have equal hashes at equal indexes.
//!
//! Each replica sends its recent hashes to the other members. It only reports a difference, because it
//! cannot tell which side is right.

use std::collections::{BTreeMap, VecDeque};

use protocol::{Effects, NodeId};

use crate::{
    consensus::{Consensus, Level, Slot},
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

    /// Returns `None` if one side has no such hash.
    fn is_equal(self, own: &EntryHashes, other: &EntryHashes) -> Option<bool> {
        match self {
            Self::Responses => Some(own.responses == other.responses),
            Self::States => Some(own.state? == other.state?),
        }
    }
}

/// The result of comparing one [`Subject`] with a peer.
enum Finding {
    /// The replicas have no index at which both have a hash.
    NothingInCommon,
    Equal,
    /// This is the lowest index at which the hashes differ.
    DiffersAt(Slot),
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
    /// The index at which each difference was first seen.
    differences: BTreeMap<(NodeId, Subject), Slot>,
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
        for (&(peer, _), &index) in &self.differences {
            lowest.entry(peer).and_modify(|known| *known = index.min(*known)).or_insert(index);
        }
        lowest
    }

    /// Compares a peer's hashes with those of this replica, whose next index to apply is `applied`.
    fn compare(&self, subject: Subject, applied: Slot, peer: &PeerHashes) -> Finding {
        let mut finding = Finding::NothingInCommon;
        // The latest entry comes first, so the last difference has the lowest index.
        for (index, other) in (0..peer.applied.0).rev().zip(&peer.recent) {
            let Some(own) = self.hashes_at(index, applied) else { continue };
            match subject.is_equal(own, other) {
                Some(false) => finding = Finding::DiffersAt(Slot(index)),
                Some(true) if matches!(finding, Finding::NothingInCommon) => {
                    finding = Finding::Equal;
                }
                _ => {}
            }
        }
        finding
    }

    /// Returns the hashes of the entry `index`, if this replica has applied that entry recently.
    fn hashes_at(&self, index: u64, applied: Slot) -> Option<&EntryHashes> {
        let age = applied.0.checked_sub(index + 1)?;
        self.recent.get(usize::try_from(age).ok()?)
    }
}

impl<C: Consensus> Replica<C> {
    /// Compares a member's hashes with this replica's, and reports a new difference.
    pub(in crate::core) fn on_peer_hashes(
        &mut self,
        peer: NodeId,
        hashes: &PeerHashes,
        fx: &mut Effects<Self>,
    ) {
        if self.consensus.membership().is_none_or(|members| members.member(peer).is_none()) {
            return;
        }

        for subject in [Subject::Responses, Subject::States] {
            let finding = self.comparison.compare(subject, self.applied, hashes);
            let differences = &mut self.comparison.differences;
            match finding {
                Finding::Equal => {
                    differences.remove(&(peer, subject));
                }
                Finding::DiffersAt(Slot(index)) if !differences.contains_key(&(peer, subject)) => {
                    differences.insert((peer, subject), Slot(index));
                    let name = subject.name();
                    let text = format!(
                        "{} and {peer} have different {name}, first seen at index {index}: check that \
                         `apply` is deterministic, and that they have the same program and initial state",
                        self.config.me
                    );
                    fx.output_immediately(Output::Notice(Level::ERROR, text));
                }
                Finding::DiffersAt(_) | Finding::NothingInCommon => {}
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
