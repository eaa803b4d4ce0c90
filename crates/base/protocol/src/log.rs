//! The interface between a driver and its write-ahead log.

use std::{io, task};

use crate::Lsn;

/// An append-only sequence of encoded records. The `wal` crate implements it on disk and in memory.
pub trait Log {
    /// Buffers a record without blocking. Errors are reported by
    /// [`poll_durable`](Self::poll_durable).
    fn append(&mut self, record: &[u8]);

    /// Submits the buffered records to the writer. Called once per batch.
    fn submit(&mut self);

    /// Returns the LSN of the last durable record, once it has advanced since the previous result.
    /// That record may be in the middle of a batch.
    ///
    /// An error is permanent: the disk has failed, and the process must stop.
    fn poll_durable(&mut self, cx: &mut task::Context<'_>) -> task::Poll<io::Result<Lsn>>;

    /// Allows the log to discard the records below `first_needed` and reuse their space.
    ///
    /// The log may keep any number of the newest of these records, for example because it frees only
    /// whole segments. After `truncate_prefix(Lsn(7))`, each restart may begin at any record from 1 to 7.
    fn truncate_prefix(&mut self, first_needed: Lsn);
}

impl<L: Log + ?Sized> Log for Box<L> {
    fn append(&mut self, record: &[u8]) {
        (**self).append(record);
    }

    fn submit(&mut self) {
        (**self).submit();
    }

    fn poll_durable(&mut self, cx: &mut task::Context<'_>) -> task::Poll<io::Result<Lsn>> {
        (**self).poll_durable(cx)
    }

    fn truncate_prefix(&mut self, first_needed: Lsn) {
        (**self).truncate_prefix(first_needed);
    }
}
