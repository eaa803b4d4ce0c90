//! Where snapshots are kept: writing takes time, and a crash takes what was not finished.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use paxosrsm::{
    Index,
    message::{ChunkRequest, MAX_CHUNK_BYTES, Request},
};
use protocol::{Core, NodeId};
use sim::Io;

use crate::{code_probes::CodeProbes, group::GroupParams};

/// Snapshots kept by a node: the newest, and the one before it, which a peer may be pulling.
const RETAINED_SNAPSHOTS: usize = 2;

/// A disk has done something, unless its machine lost power meanwhile.
#[derive(Debug)]
pub(crate) enum DiskCompletion {
    Written { issuer: (NodeId, u64), upto: Index, snapshot: Option<Bytes> },
    Read { issuer: (NodeId, u64), request_id: u64, data: Option<(u64, Bytes)> },
}

impl DiskCompletion {
    /// The node, and which of its lives.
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
    /// Every image that became durable anywhere: what it covers, and its bytes.
    all_snapshots: BTreeMap<Index, Bytes>,
    /// The size of the largest image, in bytes.
    pub max_bytes: u64,
}

impl SimSnapshots {
    /// The newest durable snapshot of `node`: what it covers, and its bytes.
    pub fn newest(&self, node: NodeId) -> Option<(Index, &Bytes)> {
        let (upto, snapshot) = self.durable.get(&node)?.last_key_value()?;
        Some((*upto, snapshot))
    }

    /// Every image that became durable anywhere, by what it covers.
    pub fn all_snapshots(&self) -> impl Iterator<Item = (Index, &Bytes)> {
        self.all_snapshots.iter().map(|(upto, snapshot)| (*upto, snapshot))
    }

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

    pub(crate) fn load<C: Core>(
        &self,
        issuer: (NodeId, u64),
        request_id: u64,
        request: ChunkRequest,
        params: &GroupParams,
        io: &mut Io<C>,
    ) -> (Duration, DiskCompletion) {
        let delay = io.rng.between(Duration::from_micros(50), Duration::from_micros(500));
        let snapshot = self.durable.get(&issuer.0).and_then(|retained| retained.get(&request.upto));
        let data = snapshot.and_then(|snapshot| {
            let from =
                usize::try_from(request.offset).ok().filter(|from| *from < snapshot.len())?;
            let end = snapshot.len().min(from + params.chunk_bytes.min(MAX_CHUNK_BYTES));
            Some((snapshot.len() as u64, snapshot.slice(from..end)))
        });
        (delay, DiskCompletion::Read { issuer, request_id, data })
    }

    /// What a node's process says to its replica now.
    pub(crate) fn complete(
        &mut self,
        completion: DiskCompletion,
        probes: &mut CodeProbes,
    ) -> Request<paxos::Request> {
        match completion {
            DiskCompletion::Read { request_id, data, .. } => {
                Request::ChunkLoaded { load_id: request_id, chunk: data }
            }
            DiskCompletion::Written { upto, snapshot: None, .. } => {
                probes.hit("snapshot not written");
                Request::SnapshotSaved { upto, is_durable: false }
            }
            DiskCompletion::Written { issuer: (node, _), upto, snapshot: Some(snapshot) } => {
                probes.hit("snapshot taken");
                let first = self.all_snapshots.entry(upto).or_insert_with(|| snapshot.clone());
                assert!(*first == snapshot, "S16 apply determinism: {node} has another snapshot");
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
