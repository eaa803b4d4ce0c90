//! Invariants of a replicated state machine, checked after every event.
//!
//! - **Apply order:** each replica applies all committed entries in order.
//! - **Deterministic apply:** replicas that applied the same entries have the same state.
//! - **Monotonic progress:** the applied index of a running replica never decreases.
//! - **Snapshot before truncation:** a durable snapshot covers every truncated slot.
//! - **Bounded log:** replicas take snapshots in time and truncate their logs.
//!
//! `paxos::core::invariants` checks the consensus layer below.

use std::collections::BTreeMap;

use paxos::{
    Ballot, Slot,
    core::{Paxos, Role, invariants::InvariantChecker},
};
use paxosrsm::{Replica, StateMachine, snapshot::ChunkRequest};
use protocol::NodeId;
use sim::CheckResult;

use super::{GroupParams, snapshots::SimSnapshots};
use crate::code_probes::CodeProbes;

/// A replica's progress at the latest check.
#[derive(Debug, Default)]
struct ObservedReplica {
    applied: Slot,
    /// The applied index according to the replica's outputs.
    reported: Slot,
    /// The first slot that has not been truncated.
    floor: Slot,
    /// Snapshot writes that the replica has started and not yet acknowledged.
    pending_writes: u32,
    /// The index of the latest snapshot that the replica has acknowledged as durable.
    saved: u64,
    /// The index of the second latest snapshot. A group of one truncates its log only this far.
    previous: u64,
    /// Bytes applied since the latest snapshot.
    unsaved_bytes: u64,
}

/// Tracks the outputs of a group's replicas and checks the invariants.
#[derive(Debug, Default)]
pub(crate) struct ReplicaChecker {
    replicas: BTreeMap<NodeId, ObservedReplica>,
    /// The hash of all entries up to and including each index, as first reported.
    applied_hashes: BTreeMap<Slot, u64>,
    /// Entries applied in the current event. They are checked once the durable votes are counted.
    newly_applied: Vec<(NodeId, Slot)>,
    /// The highest ballot that has had a leader.
    leader_ballot: Option<Ballot>,
    /// The node at which a client's read is about to arrive.
    pending_read: Option<NodeId>,
    /// The latest chunk request, by requester and source.
    last_chunk_requests: BTreeMap<(NodeId, NodeId), ChunkRequest>,
}

impl ReplicaChecker {
    pub(crate) fn on_start(&mut self, node: NodeId, applied: Slot) {
        self.last_chunk_requests.retain(|(requester, _), _| *requester != node);
        self.replicas.insert(
            node,
            ObservedReplica { applied, reported: applied, ..ObservedReplica::default() },
        );
    }

    /// Asserts that `index` is the replica's next entry and that its hash matches the other
    /// replicas'.
    pub(crate) fn on_applied(&mut self, node: NodeId, index: Slot, hash: u64) {
        let observed = self.replicas.entry(node).or_default();
        assert_eq!(index, observed.reported, "apply order: {node} applied out of order");
        observed.reported = Slot(index.0 + 1);
        let first = *self.applied_hashes.entry(index).or_insert(hash);
        assert!(hash == first, "deterministic apply: {node} differs at {}", index.0);
        self.newly_applied.push((node, index));
    }

    pub(crate) fn on_save(&mut self, node: NodeId) {
        let observed = self.replicas.entry(node).or_default();
        observed.pending_writes += 1;
        observed.unsaved_bytes = 0;
    }

    /// Records the end of a snapshot write. `upto` is `Some` if the replica uses the snapshot.
    pub(crate) fn on_saved(&mut self, node: NodeId, upto: Option<u64>) {
        let observed = self.replicas.entry(node).or_default();
        observed.pending_writes -= 1;
        if let Some(upto) = upto {
            observed.previous = std::mem::replace(&mut observed.saved, upto);
        }
    }

    /// Asserts that snapshots are taken in time and truncate the log.
    pub(crate) fn assert_bounded_log(
        &self,
        node: NodeId,
        params: &GroupParams,
        snapshots: &SimSnapshots,
    ) {
        let ObservedReplica { floor, saved, previous, unsaved_bytes, .. } = self.replicas[&node];
        let saved = if self.replicas.len() == 1 { previous } else { saved };
        let limit = 2 * params.snapshot_bytes.max(snapshots.max_bytes);
        assert!(
            unsaved_bytes <= limit,
            "bounded log: {node} applied {unsaved_bytes} bytes without taking a snapshot"
        );
        assert!(
            floor.0 + params.trailing_slots >= saved,
            "bounded log: {node} keeps slots {floor}..{saved}, which a snapshot covers"
        );
    }

    /// Records that a replica has installed a snapshot from a peer.
    pub(crate) fn on_installed(&mut self, node: NodeId, upto: Slot) {
        self.replicas.entry(node).or_default().reported = upto;
    }

    /// Records that a client's read is about to arrive at `node`.
    pub(crate) fn on_read(&mut self, node: NodeId) {
        self.pending_read = Some(node);
    }

    /// Detects a resumed transfer: a repeated request for any chunk but the first.
    pub(crate) fn on_chunk_request(
        &mut self,
        pair: (NodeId, NodeId),
        chunk: ChunkRequest,
        probes: &mut CodeProbes,
    ) {
        let last = self.last_chunk_requests.insert(pair, chunk);
        let is_repeat =
            last.is_some_and(|last| last.upto == chunk.upto && last.offset >= chunk.offset);
        if is_repeat && chunk.offset > 0 {
            probes.hit("transfer resumed");
        }
    }

    /// Checks a replica after an event. If it has just become the leader, returns the previous one.
    pub(crate) fn check<M: StateMachine>(
        &mut self,
        node: NodeId,
        core: &Replica<Paxos, M>,
        snapshots: &SimSnapshots,
        paxos_checker: &InvariantChecker,
        probes: &mut CodeProbes,
    ) -> Result<Option<NodeId>, String> {
        for (node, slot) in self.newly_applied.drain(..) {
            if let Some(value) = core.consensus().learner().value(slot) {
                paxos_checker.check_decision(node, slot, value)?;
                let observed = self.replicas.entry(node).or_default();
                if observed.pending_writes == 0 {
                    observed.unsaved_bytes += value.size() as u64;
                }
            }
        }
        self.check_progress(node, core, snapshots, probes)?;
        Ok(self.track_leader(node, core.consensus(), probes))
    }

    /// Checks monotonic progress, apply order, and snapshot before truncation.
    fn check_progress<M: StateMachine>(
        &mut self,
        node: NodeId,
        core: &Replica<Paxos, M>,
        snapshots: &SimSnapshots,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        let observed = self.replicas.entry(node).or_default();
        let (applied, floor) = (core.applied(), core.consensus().learner().floor());
        let delivered = core.consensus().delivered();
        if applied < observed.applied || applied != observed.reported {
            return Err(format!(
                "monotonic progress: {node} is at index {}, but was at {} and reported {}",
                applied.0, observed.applied.0, observed.reported.0
            ));
        }
        if delivered.0 != applied.0 {
            return Err(format!(
                "apply order: {node} applied up to {}, but Paxos delivered up to {delivered}",
                applied.0
            ));
        }
        let covered = snapshots.newest(node).map_or(Slot(0), |(upto, _)| upto);
        if floor.0 > covered.0 {
            return Err(format!(
                "snapshot before truncation: {node} truncated below {floor}, but its snapshot \
                 ends at {}",
                covered.0
            ));
        }
        if floor > observed.floor {
            probes.hit("log truncated");
        }
        observed.applied = applied;
        observed.floor = floor;
        Ok(())
    }

    /// Returns the previous leader if `node` has just won a higher ballot.
    fn track_leader(
        &mut self,
        node: NodeId,
        paxos: &Paxos,
        probes: &mut CodeProbes,
    ) -> Option<NodeId> {
        let read_arrived = self.pending_read.take_if(|target| *target == node).is_some();
        let Role::Leader(leader) = paxos.role() else { return None };
        if read_arrived && paxos.delivered() < leader.adopted_end() {
            probes.hit("read arrived during leader recovery");
        }
        if self.leader_ballot >= Some(leader.ballot()) {
            return None;
        }
        self.leader_ballot.replace(leader.ballot()).map(|old| old.node)
    }
}
