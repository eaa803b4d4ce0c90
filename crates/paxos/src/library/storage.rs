//! The interface between a node and the storage of its log.

use std::io;

/// One entry of a [`Storage`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRecord {
    /// The record's number. Numbers are consecutive, start at 1, and continue after a restart. They
    /// are unrelated to the indexes of commands.
    pub number: u64,
    /// The content, less than 2 MiB. The storage must return it unchanged, or report an error.
    pub data: Vec<u8>,
}

/// The durable log of one node: its identity, its promises and its votes.
///
/// Only one node may use a storage at a time. Never restore a storage from a backup: the node would
/// forget votes on which the others rely. `conformance::check_storage` tests an implementation.
pub trait Storage {
    /// Returns the records of all finished writes in order, perhaps followed by the first records
    /// of an unfinished write. Deleted records are left out. Called once, before any write.
    ///
    /// All returned records must survive later crashes, also those of an unfinished write.
    ///
    /// # Errors
    ///
    /// If the storage cannot be read, or a record of a finished write is damaged.
    fn load(&mut self) -> io::Result<Vec<StoredRecord>>;

    /// Appends at least one record, and returns when all of them are durable.
    ///
    /// Once they are durable, the records numbered below `first_needed` may be deleted, at any time
    /// and in any order. `first_needed` never decreases.
    ///
    /// # Errors
    ///
    /// If the records may not be durable. The node then stops.
    fn write(&mut self, records: &[StoredRecord], first_needed: u64) -> io::Result<()>;

    /// Checks that a restart would still find the records. A [`Node`](crate::Node) calls this four
    /// times a second, also while it is idle.
    ///
    /// # Errors
    ///
    /// If, for example, another program has removed the file. The node then stops.
    fn check(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<S: Storage + ?Sized> Storage for &mut S {
    fn load(&mut self) -> io::Result<Vec<StoredRecord>> {
        (**self).load()
    }

    fn write(&mut self, records: &[StoredRecord], first_needed: u64) -> io::Result<()> {
        (**self).write(records, first_needed)
    }

    fn check(&mut self) -> io::Result<()> {
        (**self).check()
    }
}

impl<S: Storage + ?Sized> Storage for Box<S> {
    fn load(&mut self) -> io::Result<Vec<StoredRecord>> {
        (**self).load()
    }

    fn write(&mut self, records: &[StoredRecord], first_needed: u64) -> io::Result<()> {
        (**self).write(records, first_needed)
    }

    fn check(&mut self) -> io::Result<()> {
        (**self).check()
    }
}

/// A [`Storage`] that lasts only as long as the process, for examples and tests.
///
/// A node that restarts with a new `MemoryStorage` gets [`StorageLost`](crate::Error::StorageLost).
/// To test a restart, keep the old one with [`Node::into_storage`](crate::Node::into_storage).
#[derive(Clone, Debug, Default)]
pub struct MemoryStorage(Vec<StoredRecord>);

impl Storage for MemoryStorage {
    fn load(&mut self) -> io::Result<Vec<StoredRecord>> {
        Ok(self.0.clone())
    }

    fn write(&mut self, records: &[StoredRecord], first_needed: u64) -> io::Result<()> {
        self.0.extend_from_slice(records);
        let unneeded = self.0.partition_point(|record| record.number < first_needed);
        self.0.drain(..unneeded);
        Ok(())
    }
}
