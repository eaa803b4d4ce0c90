//! A snapshot worker without a disk, for simulations.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use paxosrsm::{
    Slot, StateMachine,
    snapshot::{Digest, Job, JobResult, LoadedChunk, Restored, RestoredState, to_file},
};

/// Runs the jobs of one replica on files in memory.
#[derive(Debug, Default)]
pub(super) struct MemoryWorker {
    /// The durable snapshots, by index.
    pub(super) files: BTreeMap<Slot, Bytes>,
    download: Vec<u8>,
}

impl MemoryWorker {
    /// Runs a job for the state machine `M`. Chunks have at most `chunk_bytes`.
    pub(super) fn run<M: StateMachine>(
        &mut self,
        job: Job,
        chunk_bytes: usize,
    ) -> Option<JobResult> {
        Some(match job {
            Job::Save { upto, keep, payload } => {
                self.store(upto, keep, to_file(upto, payload));
                JobResult::Saved { upto, size: self.files[&upto].len() as u64 }
            }
            Job::Verify { upto, keep } => {
                let file = Bytes::from(std::mem::take(&mut self.download));
                self.store(upto, keep, file);
                JobResult::Verified { upto, size: self.files[&upto].len() as u64 }
            }
            Job::Decode(upto, _) => {
                let file = self.files[&upto].clone();
                // A simulation may deliver the result to two copies of the replica.
                let decode = move || Restored::<M>::from_snapshot(&file).map(Restored::into_any);
                JobResult::Restored(upto, RestoredState(Arc::new(decode)))
            }
            Job::LoadChunk { load_id, request } => {
                let chunk = self.files.get(&request.tag).map(|file| {
                    let start = file.len().min(request.offset as usize);
                    let bytes = file.slice(start..file.len().min(start + chunk_bytes));
                    LoadedChunk { total: file.len() as u64, bytes }
                });
                JobResult::ChunkLoaded { load_id, chunk }
            }
            Job::WriteChunk(request, bytes) => {
                let range = request.offset as usize..request.offset as usize + bytes.len();
                // Offset 0 starts a new download, so drop what an earlier download has left.
                let kept = if range.start == 0 { 0 } else { self.download.len() };
                self.download.resize(kept.max(range.end), 0);
                self.download[range].copy_from_slice(&bytes);
                JobResult::ChunkWritten { is_ok: true }
            }
            Job::Hash(applied, state) => {
                JobResult::Hashed(Digest { applied, state_hash: state.into_hash() })
            }
            Job::Discard(_) => return None,
        })
    }

    fn store(&mut self, upto: Slot, keep: Slot, file: Bytes) {
        self.files.insert(upto, file);
        self.files.retain(|index, _| *index >= upto || *index == keep);
    }
}
