//! Invariants of a replicated state machine on any consensus core, checked after every event.
//!
//! - **Agreement:** all replicas apply the same commands at an index, also after crashes.
//! - **Apply order:** each replica applies all committed entries in order.
//! - **Deterministic apply:** replicas that applied the same entries have the same state.
//! - **Snapshot before truncation:** a durable snapshot covers every truncated entry.
//! - **Bounded log:** replicas take snapshots in time and truncate their logs.

use std::collections::BTreeMap;

use bytes::Bytes;
use paxosrsm::{
    Slot,
    consensus::{Role, Status},
    snapshot::ChunkRequest,
};
use protocol::NodeId;
use simulator::{CheckResult, CodeProbes};

use super::{GroupParams, snapshots::SimSnapshots};

/// A replica may apply this many times the bytes at which a snapshot is due, before the check fails.
const SNAPSHOT_TOLERANCE: u64 = 2;

/// The indexes of the last two snapshots in a sequence, or 0 where there is none.
#[derive(Clone, Copy, Debug, Default)]
struct LatestSnapshots {
    newest: Slot,
    previous: Slot,
}

impl LatestSnapshots {
    fn push(&mut self, upto: Slot) {
        self.previous = self.newest;
        self.newest = upto;
    }
}

/// What a replica has done since its start.
#[derive(Debug, Default)]
struct ObservedReplica {
    /// The applied index according to the replica's outputs.
    applied: Slot,
    /// The first entry that has not been truncated.
    floor: Slot,
    /// Snapshot jobs that the replica has started, and whose results it does not have.
    pending_writes: u32,
    /// The latest snapshots that the replica knows to be durable.
    saved: LatestSnapshots,
    /// The latest snapshot that was saved after the log had grown by `served_bytes`. A download may still
    /// hold back its truncation.
    spaced: Slot,
    /// The earlier values of `spaced`. No download excuses a log that is not truncated for these.
    overdue: LatestSnapshots,
    /// Bytes applied since `spaced`.
    grown_bytes: u64,
    /// The size of the largest snapshot that the replica has served.
    served_bytes: u64,
    /// Bytes applied since the latest snapshot.
    unsaved_bytes: u64,
}

impl ObservedReplica {
    /// Checks that the log is truncated for the snapshots `due`.
    fn check_truncated(
        &self,
        node: NodeId,
        due: LatestSnapshots,
        params: &GroupParams,
    ) -> CheckResult {
        // A group of one keeps its log back to the previous snapshot.
        let covered = if params.replicas == 1 { due.previous } else { due.newest };
        let floor = self.floor;
        if floor.0 + params.trailing_slots < covered.0 {
            return Err(format!(
                "bounded log: {node} keeps entries {floor}..{covered}, which a snapshot covers"
            ));
        }
        Ok(())
    }
}

/// An entry, as the first replica has applied it.
#[derive(Debug)]
pub struct Entry {
    pub commands: Vec<Bytes>,
    node: NodeId,
    /// The hash of all entries up to and including this one.
    hash: u64,
}

/// A leader and its term. A higher term is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Leadership {
    term: u64,
    leader: NodeId,
}

/// Tracks the outputs of a group's replicas and checks the invariants.
#[derive(Debug, Default)]
pub struct ReplicaChecker {
    replicas: BTreeMap<NodeId, ObservedReplica>,
    /// Every entry that any replica has applied.
    pub log: Vec<Entry>,
    /// The highest term that has had a leader, and that leader.
    latest_leader: Option<Leadership>,
    /// The latest chunk request, by requester and source.
    last_chunk_requests: BTreeMap<(NodeId, NodeId), ChunkRequest>,
}

impl ReplicaChecker {
    pub(super) fn on_start(&mut self, node: NodeId, applied: Slot) {
        self.last_chunk_requests.retain(|(requester, _), _| *requester != node);
        self.replicas.insert(node, ObservedReplica { applied, ..ObservedReplica::default() });
    }

    /// Asserts that `index` is the replica's next entry, and that it equals the other replicas'.
    pub(super) fn on_applied(
        &mut self,
        node: NodeId,
        index: Slot,
        commands: Vec<Bytes>,
        hash: u64,
    ) {
        let observed = self.replicas.entry(node).or_default();
        let next = observed.applied;
        assert!(index == next, "apply order: {node} applied entry {index}, but {next} was next");
        observed.applied = index.next();

        let bytes: u64 = commands.iter().map(|command| command.len() as u64).sum();
        observed.grown_bytes += bytes;
        if observed.pending_writes == 0 {
            observed.unsaved_bytes += bytes;
        }

        let Some(first) = self.log.get(index.0 as usize) else {
            assert!(index.0 == self.log.len() as u64, "apply order: {node} skipped to {index}");
            self.log.push(Entry { commands, node, hash });
            return;
        };
        assert!(
            commands == first.commands,
            "agreement: entry {index} is {:.200} at {node}, but was {:.200} at {}",
            format!("{commands:?}"),
            format!("{:?}", first.commands),
            first.node
        );
        assert!(
            hash == first.hash,
            "deterministic apply: {node} gave other responses than {} to entry {index}: {:.200}",
            first.node,
            format!("{commands:?}")
        );
    }

    pub(super) fn on_write_started(&mut self, node: NodeId) {
        let observed = self.replicas.entry(node).or_default();
        observed.pending_writes += 1;
        observed.unsaved_bytes = 0;
    }

    /// Records that a replica has got the result of a write, and the index of its new snapshot.
    pub(super) fn on_write_ended(&mut self, node: NodeId, upto: Option<Slot>) {
        let observed = self.replicas.entry(node).or_default();
        observed.pending_writes -= 1;
        let Some(upto) = upto else { return };
        observed.saved.push(upto);
        if observed.grown_bytes >= observed.served_bytes {
            observed.overdue.push(observed.spaced);
            observed.spaced = upto;
            observed.grown_bytes = 0;
        }
    }

    /// Records that a replica has sent a chunk of a snapshot of `total_bytes`.
    pub(super) fn on_chunk_served(&mut self, node: NodeId, total_bytes: u64) {
        let observed = self.replicas.entry(node).or_default();
        observed.served_bytes = observed.served_bytes.max(total_bytes);
    }

    /// Records that a replica has installed a snapshot from a peer.
    pub(super) fn on_installed(&mut self, node: NodeId, upto: Slot) {
        let observed = self.replicas.entry(node).or_default();
        // The core may postpone its truncations until it has caught up with this state.
        observed.saved = LatestSnapshots::default();
        observed.spaced = Slot(0);
        observed.overdue = LatestSnapshots::default();
        observed.applied = upto;
    }

    /// Detects a resumed transfer: a repeated request for any chunk but the first.
    pub(super) fn on_chunk_request(
        &mut self,
        requester: NodeId,
        source: NodeId,
        chunk: ChunkRequest,
        probes: &mut CodeProbes,
    ) {
        let last = self.last_chunk_requests.insert((requester, source), chunk);
        let is_repeat =
            last.is_some_and(|last| last.tag == chunk.tag && last.offset >= chunk.offset);
        if is_repeat && chunk.offset > 0 {
            probes.hit("transfer resumed");
        }
    }

    /// Checks a replica after an event.
    pub(super) fn check(
        &mut self,
        node: NodeId,
        applied: Slot,
        floor: Slot,
        params: &GroupParams,
        snapshots: &SimSnapshots,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        let observed = self.replicas.entry(node).or_default();

        if applied != observed.applied {
            return Err(format!("apply order: {node} is at {applied}, not {}", observed.applied));
        }
        if let Some(covered) = snapshots.covered(node)
            && floor > covered
        {
            return Err(format!(
                "snapshot before truncation: {node} truncated below {floor}, but its snapshot \
                 ends at {covered}"
            ));
        }

        if floor > observed.floor {
            probes.hit("log truncated");
        }
        observed.floor = floor;

        let unsaved = observed.unsaved_bytes;
        if unsaved / SNAPSHOT_TOLERANCE > params.snapshot_bytes.max(snapshots.max_bytes) {
            return Err(format!("bounded log: {node} applied {unsaved} bytes without a snapshot"));
        }

        // A downloading peer may hold the log back until the next snapshot, and beyond it until the
        // log has grown by the size of the download.
        observed.check_truncated(node, observed.overdue, params)
    }

    /// Checks that the log of `node` is truncated for its latest snapshot.
    pub(super) fn check_quiescent(&self, node: NodeId, params: &GroupParams) -> CheckResult {
        let observed = &self.replicas[&node];
        observed.check_truncated(node, observed.saved, params)
    }

    /// Returns the previous leader if `node` has just won a higher term.
    pub(super) fn track_leader(&mut self, node: NodeId, status: &Status) -> Option<NodeId> {
        let current = Leadership { term: status.term, leader: node };
        if status.role != Role::Leader || self.latest_leader.is_some_and(|latest| latest >= current)
        {
            return None;
        }
        self.latest_leader.replace(current).map(|previous| previous.leader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);
    const ENTRY_BYTES: u64 = 100;

    fn params() -> GroupParams {
        GroupParams { trailing_slots: 0, ..GroupParams::new(3) }
    }

    /// Applies the entry at `index`, saves a snapshot, truncates nothing, and checks the replica.
    fn save_without_truncating(checker: &mut ReplicaChecker, index: Slot) -> CheckResult {
        checker.on_applied(NODE, index, vec![vec![0; ENTRY_BYTES as usize].into()], 0);
        checker.on_write_started(NODE);
        checker.on_write_ended(NODE, Some(index.next()));
        let snapshots = SimSnapshots::default();
        let mut probes = CodeProbes::default();
        checker.check(NODE, index.next(), Slot(0), &params(), &snapshots, &mut probes)
    }

    #[test]
    fn download_excuses_untruncated_log_until_it_has_grown_by_that_size() {
        // The size of the download, and the index of the entry at which the check must fail.
        for (bytes, reported) in [(0, 1), (5 * ENTRY_BYTES, 5), (5 * ENTRY_BYTES + 1, 6)] {
            let mut checker = ReplicaChecker::default();
            save_without_truncating(&mut checker, Slot(0)).unwrap();
            checker.on_chunk_served(NODE, bytes);
            for index in 1..reported {
                save_without_truncating(&mut checker, Slot(index)).unwrap();
            }
            let error = save_without_truncating(&mut checker, Slot(reported)).unwrap_err();
            assert!(error.starts_with("bounded log: n1 keeps entries"), "{error}");
        }
    }

    #[test]
    fn download_does_not_excuse_untruncated_log_of_idle_group() {
        let mut checker = ReplicaChecker::default();
        checker.on_chunk_served(NODE, 5 * ENTRY_BYTES);
        save_without_truncating(&mut checker, Slot(0)).unwrap();
        let error = checker.check_quiescent(NODE, &params()).unwrap_err();
        assert!(error.starts_with("bounded log: n1 keeps entries"), "{error}");
    }
}
