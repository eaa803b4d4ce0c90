//! What must be true of the replicas after every event, and of all of them at rest.

use std::collections::BTreeMap;

use paxos::{Ballot, Paxos, Slot, core::Role, invariants::InvariantChecker};
use paxosrsm::{Index, Replica, StateMachine, message::ChunkRequest};
use protocol::NodeId;
use sim::CheckResult;

use super::{GroupParams, snapshots::SimSnapshots};
use crate::code_probes::CodeProbes;

/// How far a replica was when it was last looked at.
#[derive(Debug, Default)]
struct ObservedReplica {
    applied: Index,
    reported: Index,
    floor: Slot,
    /// Snapshots that it has asked to write and not acknowledged yet.
    pending_writes: u32,
    /// What the latest snapshot covers that it has acknowledged as durable.
    saved: u64,
    /// Bytes applied since it last wrote a snapshot.
    unsaved_bytes: u64,
}

/// Remembers what replicas announced.
#[derive(Debug, Default)]
pub(crate) struct ReplicaChecker {
    replicas: BTreeMap<NodeId, ObservedReplica>,
    /// The fingerprint of everything up to and with each index, as first announced.
    applied_hashes: BTreeMap<Index, u64>,
    /// Announced in the event under way; judged when its disks have been read.
    newly_applied: Vec<(NodeId, Index)>,
    /// The highest ballot that was ever led.
    leader_ballot: Option<Ballot>,
    /// A client's read is about to arrive here.
    pending_read: Option<NodeId>,
    /// The last piece each node asked of another.
    last_chunk_requests: BTreeMap<(NodeId, NodeId), ChunkRequest>,
}

impl ReplicaChecker {
    /// A node begins a life with this much applied.
    pub(crate) fn on_start(&mut self, node: NodeId, applied: Index) {
        self.last_chunk_requests.retain(|(requester, _), _| *requester != node);
        self.replicas.insert(
            node,
            ObservedReplica { applied, reported: applied, ..ObservedReplica::default() },
        );
    }

    /// A replica announced a command applied: the next one, with the fingerprint of all others.
    pub(crate) fn on_applied(&mut self, node: NodeId, index: Index, hash: u64) {
        let observed = self.replicas.entry(node).or_default();
        assert_eq!(index, observed.reported, "S12 order: {node} applied out of order");
        observed.reported = Index(index.0 + 1);
        let first = *self.applied_hashes.entry(index).or_insert(hash);
        assert!(hash == first, "S16 apply determinism: {node} differs at {}", index.0);
        self.newly_applied.push((node, index));
    }

    pub(crate) fn on_save(&mut self, node: NodeId) {
        let observed = self.replicas.entry(node).or_default();
        (observed.pending_writes, observed.unsaved_bytes) = (observed.pending_writes + 1, 0);
    }

    /// A replica has acknowledged the end of a write, and uses the snapshot if there is `upto`.
    pub(crate) fn on_saved(&mut self, node: NodeId, upto: Option<u64>) {
        let observed = self.replicas.entry(node).or_default();
        (observed.pending_writes, observed.saved) =
            (observed.pending_writes - 1, upto.unwrap_or(observed.saved));
    }

    /// Asserts that the log stays short: snapshots are taken in time, and truncate it.
    pub(crate) fn assert_short_log(
        &self,
        node: NodeId,
        params: &GroupParams,
        snapshots: &SimSnapshots,
    ) {
        let ObservedReplica { floor, saved, unsaved_bytes, .. } = self.replicas[&node];
        let limit = 2 * params.snapshot_bytes.max(snapshots.max_bytes);
        assert!(unsaved_bytes <= limit, "long log: {node} has {unsaved_bytes} bytes to snapshot");
        assert!(
            floor.0 + params.trailing_slots >= saved,
            "long log: {node} keeps {floor}..{saved}"
        );
    }

    /// A replica went on from a snapshot.
    pub(crate) fn on_installed(&mut self, node: NodeId, upto: Index) {
        self.replicas.entry(node).or_default().reported = upto;
    }

    /// A client's read is about to arrive at `node`.
    pub(crate) fn on_read(&mut self, node: NodeId) {
        self.pending_read = Some(node);
    }

    /// A node asks another for a piece of a snapshot: a piece other than the first that is asked
    /// for again means that the transfer had broken.
    pub(crate) fn on_chunk_request(
        &mut self,
        pair: (NodeId, NodeId),
        chunk: ChunkRequest,
        probes: &mut CodeProbes,
    ) {
        let is_repeat = self.last_chunk_requests.insert(pair, chunk) == Some(chunk);
        if is_repeat && chunk.offset > 0 {
            probes.hit("transfer resumed");
        }
    }

    /// Looks at one replica after an event. Returns whose office it took over, if it just did.
    pub(crate) fn check<M: StateMachine>(
        &mut self,
        node: NodeId,
        core: &Replica<Paxos, M>,
        snapshots: &SimSnapshots,
        paxos_checker: &InvariantChecker,
        probes: &mut CodeProbes,
    ) -> Result<Option<NodeId>, String> {
        for (node, index) in self.newly_applied.drain(..) {
            let slot = Slot(index.0);
            if let Some(value) = core.consensus().acceptor().chosen(slot) {
                paxos_checker.check_decision(node, slot, value)?;
                let observed = self.replicas.entry(node).or_default();
                if observed.pending_writes == 0 {
                    observed.unsaved_bytes += value.len() as u64;
                }
            }
        }
        self.check_progress(node, core, snapshots, probes)?;
        Ok(self.track_leader(node, core.consensus(), probes))
    }

    /// S11, S12: nothing falls, and nothing is let go that no durable snapshot covers.
    fn check_progress<M: StateMachine>(
        &mut self,
        node: NodeId,
        core: &Replica<Paxos, M>,
        snapshots: &SimSnapshots,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        let observed = self.replicas.entry(node).or_default();
        let (applied, floor) = (core.applied(), core.consensus().acceptor().floor());
        let delivered = core.consensus().delivered();
        if applied < observed.applied || applied != observed.reported {
            return Err(format!(
                "S11 stability: {node} has applied {}, after {} and {}",
                applied.0, observed.applied.0, observed.reported.0
            ));
        }
        if delivered.0 != applied.0 {
            return Err(format!(
                "S12 order: {node} has applied {}, but was handed {delivered}",
                applied.0
            ));
        }
        let covered = snapshots.newest(node).map_or(Index(0), |(upto, _)| upto);
        if floor.0 > covered.0 {
            return Err(format!(
                "S12 order: {node} let go of everything below {floor}, its snapshot covers {}",
                covered.0
            ));
        }
        if floor > observed.floor {
            probes.hit("log shortened");
        }
        (observed.applied, observed.floor) = (applied, floor);
        Ok(())
    }

    /// Who leads, and what came in the middle of a takeover.
    fn track_leader(
        &mut self,
        node: NodeId,
        paxos: &Paxos,
        probes: &mut CodeProbes,
    ) -> Option<NodeId> {
        let read_arrived =
            self.pending_read.take_if(|read_arrived| *read_arrived == node).is_some();
        let Role::Leader(leader) = paxos.role() else { return None };
        if read_arrived && paxos.delivered() < leader.recovery_end {
            probes.hit("read came during a takeover");
        }
        if self.leader_ballot >= Some(leader.ballot) {
            return None;
        }
        self.leader_ballot.replace(leader.ballot).map(|old| old.node)
    }
}
