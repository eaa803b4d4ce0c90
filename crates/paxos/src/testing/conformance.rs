//! The conformance suite for implementations of [`Storage`].
//!
//! It is the suite of [`wal::conformance`], which cuts the power under a live instance. The feature
//! `files` brings that crate, without tokio.

use std::{
    io,
    task::{Context, Poll},
};

use protocol::{Log, Lsn};
use wal::storage::OpenedLog;
pub use wal::{
    SimDisk,
    conformance::{Directory, Medium},
};

use crate::{Storage, StoredRecord, library::error::invalid_data};

/// Runs the conformance suite on the [`Storage`] that `open` opens or creates on a [`Medium`].
///
/// Take a [`SimDisk`] if the storage can keep its files there. Otherwise take a [`Directory`],
/// which cannot show a missing sync, or implement `Medium` for a simulator of your own.
///
/// The guarantees are those of [`check_log`](wal::conformance::check_log). An LSN is the number of
/// a record, and a record is *reported* when its `write` returns. A storage that has lost its files
/// may load nothing, because the other members then refuse the node.
///
/// # Panics
///
/// If the storage breaks a guarantee. The message starts with its name, and gives the seed.
pub fn check_storage<M: Medium, S: Storage>(open: impl Fn(&M) -> io::Result<S>) {
    wal::conformance::check_log_on(|medium: &M| StorageLog::load(open(medium)?));
}

/// A [`Log`] that uses a storage as a node does.
struct StorageLog<S> {
    storage: S,
    unwritten: Vec<StoredRecord>,
    next: u64,
    first_needed: u64,
    /// The number of the last record that is written, unless `poll_durable` has reported it.
    unreported: Option<u64>,
    /// The error of a failed write. A node stops then, so nothing more is written.
    failure: Option<io::Error>,
}

impl<S: Storage> StorageLog<S> {
    fn load(mut storage: S) -> io::Result<OpenedLog<Self>> {
        let loaded = storage.load()?;
        if !loaded.is_sorted_by(|a, b| a.number < b.number) {
            return Err(invalid_data("`load` returns records out of order"));
        }

        // Records may be deleted in any order, so the log starts after the last gap.
        let kept = loaded.chunk_by(|a, b| a.number + 1 == b.number).last().unwrap_or_default();
        let first = kept.first().map_or(1, |record| record.number);
        let next = first + kept.len() as u64;
        let log = Self {
            storage,
            unwritten: Vec::new(),
            next,
            first_needed: first,
            unreported: None,
            failure: None,
        };
        let records = kept.iter().map(|record| record.data.clone()).collect();
        Ok(OpenedLog { log, first_lsn: Lsn(first), records })
    }
}

impl<S: Storage> Log for StorageLog<S> {
    fn append(&mut self, record: &[u8]) {
        self.unwritten.push(StoredRecord { number: self.next, data: record.to_vec() });
        self.next += 1;
    }

    fn submit(&mut self) {
        let records = std::mem::take(&mut self.unwritten);
        let Some(last) = records.last() else { return };
        if self.failure.is_some() {
            return;
        }

        match self.storage.write(&records, self.first_needed) {
            Ok(()) => self.unreported = Some(last.number),
            Err(error) => self.failure = Some(error),
        }
    }

    fn poll_durable(&mut self, _: &mut Context<'_>) -> Poll<io::Result<Lsn>> {
        if let Some(error) = &self.failure {
            return Poll::Ready(Err(io::Error::other(error.to_string())));
        }
        match self.unreported.take() {
            Some(last) => Poll::Ready(Ok(Lsn(last))),
            None => Poll::Pending,
        }
    }

    fn truncate_prefix(&mut self, first_needed: Lsn) {
        self.first_needed = first_needed.0;
    }
}
