//! A log of typed records, on the write-ahead log of chapter 4.

use std::{future::poll_fn, marker::PhantomData};

use protocol::Lsn;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use wal::NodeStorage;

use crate::{decode, encode};

/// A sequence of records on a server's disk, from [`Host::open_log`](crate::Host::open_log).
///
/// After a crash, the log has each record that was [synced](Self::sync). It may also have some of the
/// records after those, in order and without a gap. It never has a part of a record.
pub struct Log<R> {
    writer: Writer,
    record: PhantomData<fn(R)>,
}

/// A record as it is stored.
#[derive(Serialize, Deserialize)]
enum Stored<R> {
    Appended(R),
    /// The records before this one do not count, even if the disk still has them.
    Replacing(R),
}

impl<R: Serialize + DeserializeOwned> Log<R> {
    /// Adds a record of at most 4 MiB. It is not durable before [`sync`](Self::sync) has returned.
    pub fn append(&mut self, record: &R) {
        self.writer.append(&encode(&Stored::Appended(record)));
    }

    /// Adds a record that replaces all earlier ones, such as a snapshot. The next
    /// [`sync`](Self::sync) frees their space.
    ///
    /// After a crash before that, the log begins either with its old records or with this one.
    pub fn replace(&mut self, record: &R) {
        let lsn = self.writer.append(&encode(&Stored::Replacing(record)));
        self.writer.discard_below(lsn);
    }

    /// Waits until all records are durable. That takes a few milliseconds, and much longer on a slow disk.
    ///
    /// # Panics
    ///
    /// If the disk fails, which no verdict lets happen.
    pub async fn sync(&mut self) {
        self.writer.sync().await;
    }

    pub(crate) fn recover(storage: NodeStorage) -> anyhow::Result<(Self, Vec<R>)> {
        let (writer, recovered) = Writer::new(storage);
        let mut records = Vec::new();
        for bytes in &recovered.records {
            match decode(bytes)? {
                Stored::Appended(record) => records.push(record),
                Stored::Replacing(record) => records = vec![record],
            }
        }
        Ok((Self { writer, record: PhantomData }, records))
    }
}

/// A log of bytes whose sync can be awaited.
pub(crate) struct Writer {
    /// A mutex only so that a design can share a reference to its log between threads. It is never locked.
    log: std::sync::Mutex<Box<dyn protocol::Log + Send>>,
    appended: Lsn,
    submitted: Lsn,
    durable: Lsn,
    /// The records below this one are discarded once all records are durable.
    first_needed: Option<Lsn>,
}

impl Writer {
    /// Returns the writer, and the records that the storage has.
    pub(crate) fn new(storage: NodeStorage) -> (Self, wal::Recovered) {
        let last = storage.recovered.last_lsn();
        let writer = Self {
            log: storage.log.into(),
            appended: last,
            submitted: last,
            durable: last,
            first_needed: None,
        };
        (writer, storage.recovered)
    }

    pub(crate) fn append(&mut self, record: &[u8]) -> Lsn {
        self.log().append(record);
        self.appended.0 += 1;
        self.appended
    }

    pub(crate) fn discard_below(&mut self, first_needed: Lsn) {
        self.first_needed = Some(first_needed);
    }

    /// Waits until all records are durable. If the future is dropped, another call continues the wait.
    pub(crate) async fn sync(&mut self) {
        if self.submitted < self.appended {
            self.submitted = self.appended;
            self.log().submit();
        }

        while self.durable < self.appended {
            let durable = poll_fn(|cx| self.log().poll_durable(cx)).await;
            self.durable = durable.unwrap_or_else(|error| panic!("the disk has failed: {error}"));
        }

        if let Some(first_needed) = self.first_needed.take() {
            self.log().truncate_prefix(first_needed);
        }
    }

    fn log(&mut self) -> &mut dyn protocol::Log {
        &mut **self.log.get_mut().expect("the mutex is never locked")
    }
}
