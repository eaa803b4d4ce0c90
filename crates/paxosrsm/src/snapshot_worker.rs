//! Writing and reading snapshots, beside the replica: disks are slow, and it never waits for one.

use std::{io, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use net::Inbox;
use tokio::sync::mpsc;
use wal::{SnapshotId, SnapshotStore, StreamId, storage::SnapshotExecutor};

use crate::{
    agreement::Index,
    message::{MAX_CHUNK_BYTES, Output, Request},
};

/// Jobs waiting to be done, at most. A replica has one snapshot being written and at most
/// sixteen pieces being read, so this is never full.
const QUEUE_CAPACITY: usize = 64;

/// The job queue of the snapshot worker. Once it is dropped, the worker finishes its jobs and ends.
pub(crate) struct SnapshotWorker(mpsc::Sender<Output>);

impl SnapshotWorker {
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

    /// Hands on a job, if the output is one.
    pub(crate) fn submit(&self, output: Output) {
        if matches!(output, Output::SaveSnapshot { .. } | Output::LoadChunk { .. }) {
            // Full or gone: the job is lost as if the disk had failed, and is asked for again.
            drop(self.0.try_send(output));
        }
    }
}

/// Does one job; what to report, if there was one.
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

/// Writes a snapshot, then removes all but it and the one before.
fn save(stream: StreamId, snapshots: &SnapshotStore, upto: Index, snapshot: Vec<u8>) -> bool {
    if let Err(error) = snapshots.save(stream, upto.0, snapshot) {
        tracing::error!(%error, upto = upto.0, "a snapshot could not be written; the log stays long");
        return false;
    }
    let stored = snapshots.list(stream).unwrap_or_default();
    if let Some(previous) = stored.get(1) {
        let removed = snapshots.remove_below(stream, previous.index);
        if let Err(error) = removed {
            tracing::warn!(%error, "an old snapshot could not be removed");
        }
    }
    true
}
