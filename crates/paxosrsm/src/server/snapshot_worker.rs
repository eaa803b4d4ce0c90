//! The background worker that runs a replica's [`Job`]s, so that the replica never blocks.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join};
use net::Inbox;
use paxos::Membership;
use protocol::{Gid, NodeId};
use tokio::sync::{mpsc, watch};
use wal::{snapshots::SnapshotStore, storage::SnapshotExecutor};

use crate::{
    consensus::{Level, Slot},
    message::{MAX_CHUNK_BYTES, Request},
    production::notice::log_notice,
    snapshot::{ChunkRequest, Decoder, Digest, Job, JobResult, LoadedChunk, RestoredState},
    state_machine::LazySnapshot,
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
        let queue = if matches!(job, Job::LoadChunk { .. }) { &self.reads } else { &self.others };
        // Fails only if the worker has stopped.
        let _ = queue.send(job);
    }
}

/// What the jobs of one replica need.
#[derive(Clone)]
pub(super) struct SnapshotWorker {
    pub(super) group: Gid,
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

    /// Runs the jobs of one queue in order.
    async fn serve<Q, R>(
        self,
        mut jobs: mpsc::UnboundedReceiver<Job>,
        inbox: Inbox<Request<Q>, R>,
    ) -> io::Result<()> {
        while let Some(job) = jobs.recv().await {
            if let Job::WriteChunk(_, bytes) = &job
                && self.is_learner()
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

    fn is_learner(&self) -> bool {
        self.membership.borrow().as_ref().is_some_and(|members| !members.is_voter(self.me))
    }

    /// Runs a job on a thread that may block, unless the storage asks for it to run in this task.
    async fn execute(&self, job: Job) -> io::Result<Option<JobResult>> {
        let SnapshotExecutor::Task(wait_for_disk) = &self.executor else {
            let worker = self.clone();
            return tokio::task::spawn_blocking(move || worker.run(job)).await?;
        };
        let result = self.run(job);
        wait_for_disk().await;
        result
    }

    /// Does the work of a job. An error stops the node.
    fn run(&self, job: Job) -> io::Result<Option<JobResult>> {
        let result = match job {
            Job::Save { upto, keep, payload } => self.save(upto, keep, payload),
            Job::LoadChunk { load_id, request } => {
                JobResult::ChunkLoaded { load_id, chunk: self.load_chunk(request) }
            }
            Job::WriteChunk(request, bytes) => self.write_chunk(request, &bytes),
            Job::Verify { upto, keep } => self.verify(upto, keep),
            Job::Hash(applied, state) => {
                JobResult::Hashed(Digest { applied, state_hash: state.into_hash() })
            }
            Job::Discard(upto) => {
                if let Err(error) = self.snapshots.discard(upto.0) {
                    self.log_failure("discard", upto, &error);
                }
                return Ok(None);
            }
            Job::Decode(upto, old_machine) => {
                // The old state goes first, so that the node needs memory for only one state.
                drop(old_machine);
                self.decode(upto)?
            }
        };
        Ok(Some(result))
    }

    fn save(&self, upto: Slot, keep: Slot, payload: LazySnapshot) -> JobResult {
        match self.snapshots.save(upto.0, payload.into_payload()) {
            Ok(size) => {
                self.on_durable("wrote", upto, keep, size);
                JobResult::Saved { upto, size }
            }
            Err(error) => {
                self.log_failure("write", upto, &error);
                JobResult::Failed(upto)
            }
        }
    }

    fn load_chunk(&self, request: ChunkRequest) -> Option<LoadedChunk> {
        let ChunkRequest { tag: upto, offset } = request;
        match self.snapshots.read_chunk(upto.0, offset, MAX_CHUNK_BYTES) {
            Ok((total, bytes)) => Some(LoadedChunk { total, bytes: Bytes::from(bytes) }),
            Err(error) => {
                self.log_failure("read", upto, &error);
                None
            }
        }
    }

    fn write_chunk(&self, request: ChunkRequest, bytes: &Bytes) -> JobResult {
        let ChunkRequest { tag: upto, offset } = request;
        if offset == 0 {
            tracing::info!(group = self.group.0, upto = upto.0, "downloading a snapshot");
        }

        let written = self.snapshots.write_chunk(upto.0, offset, bytes);
        if let Err(error) = &written {
            self.log_failure("download", upto, error);
        }
        JobResult::ChunkWritten { is_ok: written.is_ok() }
    }

    fn verify(&self, upto: Slot, keep: Slot) -> JobResult {
        match self.snapshots.finish(upto.0) {
            Ok(size) => {
                self.on_durable("downloaded", upto, keep, size);
                JobResult::Verified { upto, size }
            }
            Err(error) => {
                self.log_failure("install", upto, &error);
                if error.kind() == io::ErrorKind::InvalidData {
                    JobResult::Damaged(upto)
                } else {
                    JobResult::Failed(upto)
                }
            }
        }
    }

    fn decode(&self, upto: Slot) -> io::Result<JobResult> {
        let read = self.snapshots.read(upto.0, self.decoder);
        let Some(state) = read.inspect_err(|error| self.log_failure("install", upto, error))?
        else {
            let reason = "cannot decode a peer's snapshot: run the same version on all nodes";
            return Err(io::Error::other(reason));
        };

        let group = self.group.0;
        tracing::info!(group, upto = upto.0, bytes = state.size, "installed a snapshot");
        Ok(JobResult::Restored(upto, RestoredState::once(state)))
    }

    /// Logs that the snapshot `upto` is durable, and removes all older snapshots except `keep`.
    fn on_durable(&self, event: &str, upto: Slot, keep: Slot, bytes: u64) {
        tracing::info!(group = self.group.0, upto = upto.0, bytes, "{event} a snapshot");
        let is_needed = |index| index >= upto.0 || index == keep.0;
        if let Err(error) = self.snapshots.retain(&is_needed) {
            self.log_failure("clean up after", upto, &error);
        }
    }

    fn log_failure(&self, action: &str, upto: Slot, error: &io::Error) {
        let text = format!("failed to {action} a snapshot at index {}: {error}", upto.0);
        log_notice(self.group, Level::ERROR, &text);
    }
}
