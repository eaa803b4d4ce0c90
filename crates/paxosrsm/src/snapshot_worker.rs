//! The background worker that writes and reads snapshot files, so that the replica never blocks.

use std::{io, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use net::Inbox;
use tokio::sync::mpsc;
use wal::{SnapshotId, SnapshotStore, StreamId, storage::SnapshotExecutor};

use crate::{
    consensus::Index,
    message::{MAX_CHUNK_BYTES, Output, Request},
};

/// The capacity of the job queue. It is never reached: a replica has at most two writes and sixteen
/// chunk reads outstanding.
const QUEUE_CAPACITY: usize = 64;

/// The sending end of the worker's job queue. Once it is dropped, the worker finishes its jobs and
/// ends.
pub(crate) struct SnapshotQueue(mpsc::Sender<Output>);

impl SnapshotQueue {
    /// Returns the queue and the worker, which reports each finished job to `inbox`.
    pub(crate) fn new<Q: Send + 'static, R: Send + 'static>(
        stream: StreamId,
        snapshots: Arc<SnapshotStore>,
        executor: SnapshotExecutor,
        inbox: Inbox<Request<Q>, R>,
    ) -> (Self, BoxFuture<'static, io::Result<()>>) {
        let (queue, mut jobs) = mpsc::channel(QUEUE_CAPACITY);
        let worker = async move {
            while let Some(job) = jobs.recv().await {
                let snapshots = Arc::clone(&snapshots);
                let work = move || run_job(stream, &snapshots, job);
                let report = match &executor {
                    SnapshotExecutor::Thread => tokio::task::spawn_blocking(work).await?,
                    SnapshotExecutor::Task(wait_for_disk) => {
                        let report = work();
                        wait_for_disk().await;
                        report
                    }
                };
                if let Some(report) = report {
                    inbox.send(report).await;
                }
            }
            Ok(())
        };
        (Self(queue), Box::pin(worker))
    }

    /// Queues `output` if it is a snapshot job, and ignores it otherwise.
    pub(crate) fn submit(&self, output: Output) {
        if matches!(output, Output::SaveSnapshot { .. } | Output::LoadChunk { .. }) {
            // Fails only if the worker has stopped; see `QUEUE_CAPACITY`.
            drop(self.0.try_send(output));
        }
    }
}

/// Runs one job and returns the request that reports its result to the replica.
fn run_job<Q>(stream: StreamId, snapshots: &SnapshotStore, job: Output) -> Option<Request<Q>> {
    match job {
        Output::SaveSnapshot { upto, snapshot } => {
            let is_durable = save(stream, snapshots, upto, snapshot.into_bytes());
            Some(Request::SnapshotSaved { upto, is_durable })
        }
        Output::LoadChunk { load_id, request } => {
            let id = SnapshotId { stream, index: request.upto.0 };
            let chunk = snapshots.read_chunk(&id, request.offset, MAX_CHUNK_BYTES).ok();
            let chunk = chunk.map(|(total, bytes)| (total, Bytes::from(bytes)));
            Some(Request::ChunkLoaded { load_id, chunk })
        }
        Output::Applied { .. } | Output::SnapshotInstalled(_) | Output::Notification(_) => None,
    }
}

/// Writes a snapshot and removes all but the two newest. Returns whether the snapshot is durable.
fn save(stream: StreamId, snapshots: &SnapshotStore, upto: Index, snapshot: Vec<u8>) -> bool {
    if let Err(error) = snapshots.save(stream, upto.0, snapshot) {
        tracing::error!(%error, upto = upto.0, "failed to write a snapshot; log not truncated");
        return false;
    }
    let newest_first = snapshots.list(stream).unwrap_or_default();
    if let Some(previous) = newest_first.get(1) {
        let removed = snapshots.remove_below(stream, previous.index);
        if let Err(error) = removed {
            tracing::warn!(%error, "failed to remove an old snapshot");
        }
    }
    true
}
