//! The general form of every command: read its keys, compute, and write at the commit.

use std::collections::BTreeSet;

use bytes::Bytes;
use datastore::Expiry;
use futures_util::future::try_join_all;
use txn2pc::{Error, MAX_OPERATIONS, ReadResult, Txn};

use super::{
    command::Command,
    keyspace::{Change, Entry, Keyspace},
    reply::{MAX_REPLY_BYTES, Reply},
};

/// The number of keys that a transaction reads at a time.
const CONCURRENT_READS: usize = 16;

/// One attempt at a transaction.
pub(super) struct Transaction {
    txn: Txn,
    pub(super) keyspace: Keyspace,
}

impl Transaction {
    pub(super) fn new(txn: Txn) -> Self {
        Self { txn, keyspace: Keyspace::default() }
    }

    /// Executes `command`.
    pub(super) async fn call(&mut self, command: &Command) -> Result<Reply, Error> {
        self.load(command.reads()).await?;
        if let Some(key) = self.keyspace.time_needed(command) {
            self.keyspace.now = self.txn.time(key).await?;
        }
        let reply = self.keyspace.apply(command);
        self.check_size().map(|()| reply)
    }

    /// Reads those of `keys` that the transaction does not know yet.
    pub(super) async fn load(&mut self, keys: Vec<Bytes>) -> Result<(), Error> {
        let missing = BTreeSet::from_iter(keys.into_iter().filter(|key| !self.keyspace.knows(key)));
        for keys in Vec::from_iter(missing).chunks(CONCURRENT_READS) {
            let reads = try_join_all(keys.iter().map(|key| read(&self.txn, key.clone()))).await?;
            for (key, read) in keys.iter().zip(reads) {
                self.keyspace.load(key.clone(), read);
            }
            self.check_size()?;
        }
        Ok(())
    }

    fn check_size(&self) -> Result<(), Error> {
        let (keys, bytes) = self.keyspace.size();
        if keys > MAX_OPERATIONS || bytes > MAX_REPLY_BYTES { Err(Error::TooLarge) } else { Ok(()) }
    }

    /// Hands the writes to the store's transaction, which commits them.
    pub(super) fn finish(self) {
        for (key, Entry { value, expiry, change }) in self.keyspace.changes() {
            match value {
                None => self.txn.delete(key.clone()),
                Some(value) if *change == Change::Value => self.txn.put(key.clone(), value.clone()),
                Some(_) => {}
            }
            if *change == Change::Deadline || *expiry != Expiry::Never {
                self.txn.expire(key.clone(), *expiry);
            }
        }
    }
}

/// Reads a key. One that exists is validated by its version, which also covers its deadline. A missing
/// one is validated by its absence, because its version changes with each deletion in its shard.
async fn read(txn: &Txn, key: Bytes) -> Result<ReadResult, Error> {
    match txn.get(key.clone()).await? {
        Some(_) => txn.get_stored(key).await,
        None => Ok(ReadResult::default()),
    }
}
