//! Simulated snapshot storage. Writes take time, and a crash discards unfinished ones.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use paxosrsm::{
    Index,
    message::{ChunkRequest, MAX_CHUNK_BYTES, Request},
};
use protocol::{Core, NodeId};
use sim::Io;

use crate::{code_probes::CodeProbes, group::GroupParams};

/// A node retains its newest snapshot and the previous one, which a peer may still be downloading.
const RETAINED_SNAPSHOTS: usize = 2;

/// A finished disk operation. `snapshot` or `chunk` is `None` if the operation failed.
///
/// A chunk comes with the total size of its snapshot.
#[derive(Debug)]
pub(crate) enum DiskCompletion {
    Written { issuer: (NodeId, u64), upto: Index, snapshot: Option<Bytes> },
    Read { issuer: (NodeId, u64), load_id: u64, chunk: Option<(u64, Bytes)> },
}

impl DiskCompletion {
    /// Returns the node that issued the operation, and its incarnation at that time.
    pub(crate) fn issuer(&self) -> (NodeId, u64) {
        match self {
            Self::Written { issuer, .. } | Self::Read { issuer, .. } => *issuer,
        }
    }
}

/// The snapshots of all nodes.
#[derive(Debug, Default)]
pub struct SimSnapshots {
    durable: BTreeMap<NodeId, BTreeMap<Index, Bytes>>,
    /// Every snapshot that became durable on any node, by index.
    all_snapshots: BTreeMap<Index, Bytes>,
    /// The size of the largest snapshot.
    pub max_bytes: u64,
}

impl SimSnapshots {
    /// Returns the index and bytes of the newest durable snapshot of `node`.
    pub fn newest(&self, node: NodeId) -> Option<(Index, &Bytes)> {
        let (upto, snapshot) = self.durable.get(&node)?.last_key_value()?;
        Some((*upto, snapshot))
    }

    /// Returns every snapshot that became durable on any node, in index order.
    pub fn all_snapshots(&self) -> impl Iterator<Item = (Index, &Bytes)> {
        self.all_snapshots.iter().map(|(upto, snapshot)| (*upto, snapshot))
    }

    /// Starts writing a snapshot. Returns how long that takes, and the result.
    pub(crate) fn save<C: Core>(
        &self,
        issuer: (NodeId, u64),
        upto: Index,
        snapshot: Bytes,
        params: &GroupParams,
        io: &mut Io<C>,
    ) -> (Duration, DiskCompletion) {
        let delay = io.rng.between(Duration::from_micros(100), params.max_write_time);
        let snapshot = (!io.rng.chance(params.write_failure_rate)).then_some(snapshot);
        (delay, DiskCompletion::Written { issuer, upto, snapshot })
    }

    /// Starts reading a chunk. Returns how long that takes, and the result.
    pub(crate) fn load<C: Core>(
        &self,
        issuer: (NodeId, u64),
        load_id: u64,
        request: ChunkRequest,
        params: &GroupParams,
        io: &mut Io<C>,
    ) -> (Duration, DiskCompletion) {
        let delay = io.rng.between(Duration::from_micros(50), Duration::from_micros(500));
        let snapshot = self.durable.get(&issuer.0).and_then(|retained| retained.get(&request.upto));
        let chunk = snapshot.and_then(|snapshot| {
            let from =
                usize::try_from(request.offset).ok().filter(|from| *from < snapshot.len())?;
            let end = snapshot.len().min(from + params.chunk_bytes.min(MAX_CHUNK_BYTES));
            Some((snapshot.len() as u64, snapshot.slice(from..end)))
        });
        (delay, DiskCompletion::Read { issuer, load_id, chunk })
    }

    /// Applies a finished operation and returns the request that reports it to the replica.
    pub(crate) fn complete(
        &mut self,
        completion: DiskCompletion,
        probes: &mut CodeProbes,
    ) -> Request<paxos::Request> {
        match completion {
            DiskCompletion::Read { load_id, chunk, .. } => Request::ChunkLoaded { load_id, chunk },
            DiskCompletion::Written { upto, snapshot: None, .. } => {
                probes.hit("snapshot write failed");
                Request::SnapshotSaved { upto, is_durable: false }
            }
            DiskCompletion::Written { issuer: (node, _), upto, snapshot: Some(snapshot) } => {
                probes.hit("snapshot taken");
                let first = self.all_snapshots.entry(upto).or_insert_with(|| snapshot.clone());
                assert!(*first == snapshot, "deterministic apply: the snapshot of {node} differs");
                self.max_bytes = self.max_bytes.max(snapshot.len() as u64);
                let retained = self.durable.entry(node).or_default();
                retained.insert(upto, snapshot);
                while retained.len() > RETAINED_SNAPSHOTS {
                    retained.pop_first();
                }
                Request::SnapshotSaved { upto, is_durable: true }
            }
        }
    }
}
