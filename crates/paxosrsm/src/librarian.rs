//! Writing and reading snapshots, beside the replica: disks are slow, and it never waits for one.

use std::{io, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use net::Inbox;
use tokio::sync::mpsc;
use wal::{Snapshot, Snapshots, StreamId, storage::Aside};

use crate::{
    agreement::Index,
    message::{CHUNK, Output, Request},
};

/// Jobs waiting to be done, at most. A replica has one snapshot being written and at most
/// sixteen pieces being read, so this is never full.
const ROOM: usize = 64;

/// The job queue of the snapshot worker. Once it is dropped, the worker finishes its jobs and ends.
pub(crate) struct Librarian(mpsc::Sender<Output>);

impl Librarian {
    /// Returns the queue and the worker, which reports each finished job to `inbox`.
    pub(crate) fn new<Q: Send + 'static, R: Send + 'static>(
        stream: StreamId,
        snapshots: Arc<Snapshots>,
        aside: Aside,
        inbox: Inbox<Request<Q>, R>,
    ) -> (Self, BoxFuture<'static, io::Result<()>>) {
        let (queue, mut jobs) = mpsc::channel(ROOM);
        let worker = async move {
            while let Some(job) = jobs.recv().await {
                let snapshots = Arc::clone(&snapshots);
                let work = move || perform(stream, &snapshots, job);
                let report = match &aside {
                    Aside::Thread => tokio::task::spawn_blocking(work).await?,
                    Aside::Task(settled) => {
                        let report = work();
                        settled().await;
                        report
                    }
                };
                if let Some(report) = report {
                    inbox.tell(report).await;
                }
            }
            Ok(())
        };
        (Self(queue), Box::pin(worker))
    }

    /// Hands on a job, if the output is one.
    pub(crate) fn give(&self, output: Output) {
        if matches!(output, Output::Save { .. } | Output::Load { .. }) {
            // Full or gone: the job is lost as if the disk had failed, and is asked for again.
            drop(self.0.try_send(output));
        }
    }
}

/// Does one job; what to report, if there was one.
fn perform<Q>(stream: StreamId, snapshots: &Snapshots, job: Output) -> Option<Request<Q>> {
    match job {
        Output::Save { upto, image } => {
            let written = save(stream, snapshots, upto, image.write());
            Some(Request::Saved { upto, written })
        }
        Output::Load { ticket, chunk } => {
            let snapshot = Snapshot { stream, index: chunk.upto.0 };
            let piece = snapshots.chunk(&snapshot, chunk.offset, CHUNK).ok();
            let piece = piece.map(|(total, bytes)| (total, Bytes::from(bytes)));
            Some(Request::Loaded { ticket, piece })
        }
        Output::Applied { .. } | Output::Installed(_) | Output::Notice(_) => None,
    }
}

/// Writes a snapshot, then removes all but it and the one before.
fn save(stream: StreamId, snapshots: &Snapshots, upto: Index, image: Vec<u8>) -> bool {
    if let Err(error) = snapshots.save(stream, upto.0, image) {
        tracing::error!(%error, upto = upto.0, "a snapshot could not be written; the log stays long");
        return false;
    }
    let kept = snapshots.list(stream).unwrap_or_default();
    if let Some(before) = kept.get(1) {
        let removed = snapshots.remove_below(stream, before.index);
        if let Err(error) = removed {
            tracing::warn!(%error, "an old snapshot could not be removed");
        }
    }
    true
}
