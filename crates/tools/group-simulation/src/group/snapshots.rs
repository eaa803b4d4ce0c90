//! A simulated snapshot worker. Jobs take time, and a crash discards unfinished ones.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use paxosrsm::{
    Slot, StateMachine,
    message::MAX_CHUNK_BYTES,
    snapshot::{Job, JobResult, Restored},
};
use protocol::{NodeId, Rng};
use simulator::CodeProbes;

use super::{GroupParams, memory_worker::MemoryWorker};

/// One of the two job queues of a node's incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueId {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u64,
    loads_chunks: bool,
}

impl QueueId {
    /// Returns the queue for a `job` that this incarnation of `node` submits.
    pub(crate) fn of(job: &Job, node: NodeId, incarnation: u64) -> Self {
        Self { node, incarnation, loads_chunks: matches!(job, Job::LoadChunk { .. }) }
    }
}

/// The snapshots of all nodes.
#[derive(Debug, Default)]
pub struct SimSnapshots {
    workers: BTreeMap<NodeId, MemoryWorker>,
    queues: BTreeMap<QueueId, VecDeque<Job>>,
    /// Every snapshot that became durable on any node, by index.
    all_snapshots: BTreeMap<Slot, Bytes>,
    /// The size of the largest snapshot.
    pub max_bytes: u64,
    /// While set, replicas do not learn that their snapshots are durable.
    pub loses_reports: bool,
    /// The nodes that have lost their snapshots.
    lost: BTreeSet<NodeId>,
}

impl SimSnapshots {
    /// Returns the index and bytes of the newest durable snapshot of `node`.
    pub fn newest(&self, node: NodeId) -> Option<(Slot, &Bytes)> {
        let (upto, snapshot) = self.workers.get(&node)?.files.last_key_value()?;
        Some((*upto, snapshot))
    }

    /// Returns the index below which `node` may truncate its log, unless it has lost snapshots.
    pub fn covered(&self, node: NodeId) -> Option<Slot> {
        if self.lost.contains(&node) {
            return None;
        }
        Some(self.newest(node).map_or(Slot(0), |(upto, _)| upto))
    }

    /// Deletes the snapshots of `node`, which must be down.
    pub fn lose(&mut self, node: NodeId) {
        self.workers.remove(&node);
        self.lost.insert(node);
    }

    /// Returns every snapshot that became durable on any node, in index order.
    pub fn all_snapshots(&self) -> impl Iterator<Item = (Slot, &Bytes)> {
        self.all_snapshots.iter().map(|(upto, snapshot)| (*upto, snapshot))
    }

    /// Queues a job. Returns the time after which to run the first job of that queue.
    pub(crate) fn submit(
        &mut self,
        queue: QueueId,
        job: Job,
        params: &GroupParams,
        rng: &mut Rng,
    ) -> Duration {
        let max_delay = match job {
            Job::Save { .. } => params.max_write_time,
            Job::Verify { .. } | Job::Decode(..) => params.max_write_time / 2,
            _ => Duration::from_micros(500),
        };
        self.queues.entry(queue).or_default().push_back(job);
        rng.between(Duration::from_micros(100), max_delay)
    }

    /// Runs the first job of a queue.
    pub(crate) fn run_next<M: StateMachine + std::fmt::Debug>(
        &mut self,
        queue: QueueId,
        params: &GroupParams,
        probes: &mut CodeProbes,
        rng: &mut Rng,
    ) -> Option<JobResult> {
        let node = queue.node;
        let worker = self.workers.entry(node).or_default();
        let result = match self.queues.get_mut(&queue)?.pop_front()? {
            Job::Save { upto, .. } if rng.chance(params.write_failure_rate) => {
                probes.hit("snapshot write failed");
                JobResult::Failed(upto)
            }
            Job::Verify { upto, .. } if rng.chance(params.write_failure_rate) => {
                if rng.chance(500) { JobResult::Failed(upto) } else { JobResult::Damaged(upto) }
            }
            job => worker.run::<M>(job, params.chunk_bytes.min(MAX_CHUNK_BYTES))?,
        };

        // All replicas must write the same bytes for the snapshot at one index.
        if let JobResult::Saved { upto, .. } | JobResult::Verified { upto, .. } = result {
            probes.hit("snapshot taken");
            let file = &worker.files[&upto];
            let first = self.all_snapshots.entry(upto).or_insert_with(|| file.clone());
            let decode = |file| (Restored::<M>::from_snapshot(file), file);
            assert!(
                *first == *file,
                "deterministic apply: the snapshot of {node} differs\n{}",
                simulator::difference(&decode(file), &decode(first))
            );
            self.max_bytes = self.max_bytes.max(file.len() as u64);
        }

        if self.loses_reports { None } else { Some(result) }
    }
}
