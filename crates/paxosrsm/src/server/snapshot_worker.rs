//! The background worker that runs a replica's [`Job`]s, so that the replica never blocks.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join};
use net::Inbox;
use paxos::Membership;
use protocol::{Gid, NodeId};
use tokio::sync::{mpsc, watch};
use wal::{
    StreamId,
    snapshots::{SnapshotId, SnapshotStore},
    storage::SnapshotExecutor,
};

use crate::{
    consensus::{Level, Slot},
    message::{MAX_CHUNK_BYTES, Request},
    production::notice::log_notice,
    snapshot::{ChunkRequest, Decoder, Digest, Job, JobResult, RestoredState},
};

/// The rate at which a learner downloads a snapshot, in bytes per second. A faster copy can halve the
/// throughput of the group's clients. A voter has no limit, because the group may be waiting for it.
const LEARNER_BYTES_PER_SECOND: u32 = 32 << 20;

/// The sending ends of the worker's queues. Once they are dropped, the worker finishes its jobs and
/// ends. The replica limits the number of jobs.
pub(super) struct SnapshotQueue {
    /// Chunk reads have their own queue, so that a peer does not wait while a snapshot is written.
    reads: mpsc::UnboundedSender<Job>,
    others: mpsc::UnboundedSender<Job>,
}

impl SnapshotQueue {
    pub(super) fn submit(&self, job: Job) {
        let queue = if matches!(job, Job::LoadChunk(..)) { &self.reads } else { &self.others };
        // Fails only if the worker has stopped.
        drop(queue.send(job));
    }
}

#[derive(Clone)]
pub(super) struct SnapshotWorker {
    pub(super) stream: StreamId,
    pub(super) snapshots: Arc<SnapshotStore>,
    pub(super) executor: SnapshotExecutor,
    pub(super) decoder: Decoder,
    pub(super) me: NodeId,
    pub(super) membership: watch::Receiver<Option<Arc<Membership>>>,
}

impl SnapshotWorker {
    /// Returns the queue and the worker's task, which reports each result to `inbox`.
    pub(super) fn start<Q: Send + 'static, R: Send + 'static>(
        self,
        inbox: Inbox<Request<Q>, R>,
    ) -> (SnapshotQueue, BoxFuture<'static, io::Result<()>>) {
        let (reads, read_jobs) = mpsc::unbounded_channel();
        let (others, other_jobs) = mpsc::unbounded_channel();
        let reader = self.clone().serve(read_jobs, inbox.clone());
        let both = try_join(reader, self.serve(other_jobs, inbox));
        (SnapshotQueue { reads, others }, Box::pin(async { both.await.map(drop) }))
    }

    async fn serve<Q, R>(
        self,
        mut jobs: mpsc::UnboundedReceiver<Job>,
        inbox: Inbox<Request<Q>, R>,
    ) -> io::Result<()> {
        while let Some(job) = jobs.recv().await {
            if let Job::WriteChunk(_, bytes) = &job
                && self.membership.borrow().as_ref().is_some_and(|it| !it.is_voter(self.me))
            {
                let seconds = bytes.len() as f64 / f64::from(LEARNER_BYTES_PER_SECOND);
                tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
            }
            if let Some(result) = self.execute(job).await? {
                inbox.send(Request::JobDone(result)).await;
            }
        }
        Ok(())
    }

    async fn execute(&self, job: Job) -> io::Result<Option<JobResult>> {
        let SnapshotExecutor::Task(wait_for_disk) = &self.executor else {
            let worker = self.clone();
            return tokio::task::spawn_blocking(move || worker.run(job)).await?;
        };
        let result = self.run(job);
        wait_for_disk().await;
        result
    }

    fn run(&self, job: Job) -> io::Result<Option<JobResult>> {
        let store = &self.snapshots;
        let group = self.stream.0;
        let id = |upto: Slot| SnapshotId { stream: self.stream, index: upto.0 };
        let log = |action: &'static str, upto: Slot| {
            move |error: &io::Error| {
                let text = format!("failed to {action} a snapshot at index {}: {error}", upto.0);
                log_notice(Gid(group), Level::ERROR, &text);
            }
        };
        let finish = |event: &str, upto: Slot, keep: Slot, bytes: u64| {
            tracing::info!(group, upto = upto.0, bytes, "{event} a snapshot");
            let removed = store.retain(self.stream, &|index| index >= upto.0 || index == keep.0);
            drop(removed.inspect_err(log("clean up after", upto)));
        };
        Ok(Some(match job {
            Job::Save { upto, keep, payload } => store
                .save(&id(upto), payload.into_payload())
                .inspect(|size| finish("wrote", upto, keep, *size))
                .inspect_err(log("write", upto))
                .map_or(JobResult::Failed(upto), |size| JobResult::Saved(upto, size)),
            Job::LoadChunk(load_id, ChunkRequest { tag: upto, offset }) => {
                let chunk = store.read_chunk(&id(upto), offset, MAX_CHUNK_BYTES);
                let chunk = chunk.map(|(total, bytes)| (total, Bytes::from(bytes)));
                JobResult::ChunkLoaded(load_id, chunk.inspect_err(log("read", upto)).ok())
            }
            Job::WriteChunk(ChunkRequest { tag: upto, offset }, bytes) => {
                if offset == 0 {
                    tracing::info!(group, upto = upto.0, "downloading a snapshot");
                }
                let written = store.write_chunk(&id(upto), offset, &bytes);
                JobResult::ChunkWritten(written.inspect_err(log("download", upto)).is_ok())
            }
            Job::Verify { upto, keep } => {
                match store.finish(&id(upto)).inspect_err(log("install", upto)) {
                    Ok(size) => {
                        finish("downloaded", upto, keep, size);
                        JobResult::Verified(upto, size)
                    }
                    Err(e) if e.kind() == io::ErrorKind::InvalidData => JobResult::Damaged(upto),
                    Err(_) => JobResult::Failed(upto),
                }
            }
            Job::Hash(applied, state) => {
                JobResult::Hashed(Digest { applied, state_hash: state.into_hash() })
            }
            Job::Discard(upto) => {
                drop(store.discard(&id(upto)).inspect_err(log("discard", upto)));
                return Ok(None);
            }
            Job::Decode(upto, old_machine) => {
                drop(old_machine);
                let state =
                    store.read(&id(upto), self.decoder).inspect_err(log("install", upto))?;
                let reason = "cannot decode a peer's snapshot: run the same version on all nodes";
                let state = state.ok_or_else(|| io::Error::other(reason))?;
                tracing::info!(group, upto = upto.0, bytes = state.size, "installed a snapshot");
                JobResult::Restored(upto, RestoredState::once(state))
            }
        }))
    }
}
