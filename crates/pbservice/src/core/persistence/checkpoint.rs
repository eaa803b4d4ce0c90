//! Incremental checkpoints, which keep the log from growing forever.
//!
//! The server logs its whole state as a *checkpoint*, and then truncates the records before that
//! checkpoint. Writing a large state at once would delay the pings, which wait for the log, and the server
//! would be suspected. So the checkpoint is logged in chunks between the operations: about 128 KiB of
//! state after each 32 KiB of operations.

use protocol::{Effects, Lsn};

use super::Persister;
use crate::{
    core::Replica,
    message::{MAX_CHUNK_BYTES, Record, StreamItem},
    state::{State, TransferProgress},
};

/// The bytes of a checkpoint that are written for each byte of operations.
const CHECKPOINT_RATIO: usize = 4;

/// The bytes of operations logged between two chunks of a checkpoint. The interval is longer after
/// a chunk with a large value.
pub(super) const CHUNK_INTERVAL: usize = MAX_CHUNK_BYTES / CHECKPOINT_RATIO;

/// A checkpoint whose chunks are still being logged.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct RunningCheckpoint {
    /// The part of the state that the chunks have covered so far.
    progress: TransferProgress,
    /// The checkpoint's first record. After the last chunk, all earlier records are unnecessary.
    start_lsn: Lsn,
}

impl Persister {
    /// Starts a checkpoint if the log exceeds `max_log_bytes`, and writes the chunks that are due.
    pub(super) fn advance_checkpoint(
        &mut self,
        max_log_bytes: usize,
        state: &State,
        fx: &mut Effects<Replica>,
    ) {
        if self.checkpoint.is_none() && self.bytes_since_checkpoint > max_log_bytes {
            let start_lsn = fx.save(Record::Checkpoint(self.incarnations.clone()));
            self.bytes_since_checkpoint = 0;
            self.save(vec![state.begin_transfer()], fx);
            self.checkpoint =
                Some(RunningCheckpoint { progress: TransferProgress::start(), start_lsn });
            self.chunk_credit = 0;
        }

        while self.chunk_credit >= CHUNK_INTERVAL as isize
            && let Some(RunningCheckpoint { progress, start_lsn }) = self.checkpoint.take()
        {
            let (chunk, progress) = state.next_chunk(&progress);
            let chunk_bytes = self.save(vec![chunk], fx);
            self.chunk_credit -= CHUNK_INTERVAL.max(chunk_bytes / CHECKPOINT_RATIO) as isize;

            if progress == TransferProgress::Complete {
                // The view is logged again, because its earlier record may be truncated.
                self.log_view(self.view, fx);
                fx.truncate_log(start_lsn);
            } else {
                self.checkpoint = Some(RunningCheckpoint { progress, start_lsn });
            }
        }

        // Operations earn credit for chunks only while a checkpoint is running.
        if self.checkpoint.is_none() {
            self.chunk_credit = 0;
        }
    }

    /// Tracks the checkpoint during recovery. `item` was logged at `lsn` and is about to be applied
    /// to `state`.
    ///
    /// An interrupted checkpoint is resumed, because the disk may have no space for a second one.
    pub(super) fn replay_item(&mut self, lsn: Lsn, item: &StreamItem, state: &State) {
        if matches!(item, StreamItem::Begin { .. }) && state.is_complete() {
            // The checkpoint starts at the preceding record, a `Record::Checkpoint`.
            let start_lsn = Lsn(lsn.0 - 1);
            self.checkpoint =
                Some(RunningCheckpoint { progress: TransferProgress::start(), start_lsn });
            self.bytes_since_checkpoint = 0;
        } else if let Some(RunningCheckpoint { progress, start_lsn }) = self.checkpoint.take()
            && let Some(progress) = progress.advance(item)
        {
            self.checkpoint = Some(RunningCheckpoint { progress, start_lsn });
        }
        self.bytes_since_checkpoint += item.size();
    }
}
