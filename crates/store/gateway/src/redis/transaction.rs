//! The general form of every command: read its keys, compute, and write at the commit.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use datastore::{Expiry, Version};
use txn2pc::{Error, MAX_OPERATIONS, Txn};

use super::{
    command::Command,
    keyspace::{Change, Entry, Keyspace},
    reply::{MAX_REPLY_BYTES, Reply},
};
use crate::budget::{Account, Charge};

/// The memory that a transaction takes for each key, besides its content, in bytes.
const KEY_MEMORY: usize = 384;
/// The most listed keys that are read together with one that a command needs.
const MAX_READ_AHEAD_KEYS: usize = 256;

/// How a transaction reads keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadMode {
    /// Without locks, unless the client of the store locks all reads after repeated conflicts.
    Plain,
    /// With locks, so that other writers wait for their turn.
    Locking,
}

/// One attempt at a transaction.
pub(super) struct Transaction {
    txn: Txn,
    pub(super) keyspace: Keyspace,
    /// The size of the values as they were read, which `txn` keeps, and of the replies, in bytes.
    read_bytes: usize,
    pub(super) reply_bytes: usize,
    /// Whether a script of the current block has tried to list keys.
    pub(super) has_listed: bool,
    /// The keys of the latest listing. A script that reads some will probably read the next ones.
    listed: BTreeSet<Bytes>,
    /// The key whose group has answered `TIME`. Asking another group later could turn the time back.
    clock_key: Option<Bytes>,
    account: Arc<Account>,
    charge: Charge,
}

impl Transaction {
    pub(super) fn new(txn: Txn, account: &Arc<Account>) -> Self {
        Self {
            txn,
            keyspace: Keyspace::default(),
            read_bytes: 0,
            reply_bytes: 0,
            has_listed: false,
            listed: BTreeSet::new(),
            clock_key: None,
            account: Arc::clone(account),
            charge: account.charge(0),
        }
    }

    /// Executes `command`.
    pub(super) async fn call(&mut self, command: &Command) -> Result<Reply, Error> {
        let mut keys = command.reads();
        if let [key] = &keys[..]
            && !self.keyspace.knows(key)
            && self.listed.contains(key)
        {
            // The script seems to go through its listing, so the next listed keys are read too.
            // This at most doubles what the transaction reads.
            let count = self.keyspace.key_count().min(MAX_READ_AHEAD_KEYS);
            keys.extend(self.listed.range(key.clone()..).take(count).cloned());
        }
        self.load(keys, ReadMode::Plain).await?;

        let time_key = match command {
            Command::Time => Some(self.clock_key()),
            _ => self.keyspace.time_needed(command).cloned(),
        };
        if let Some(key) = time_key {
            // A script would hold its thread while it waits for the time.
            self.account.outages().check_time(&key)?;
            self.keyspace.now = self.txn.time(&key).await?;
        }

        let reply = self.keyspace.apply(command);
        self.check_size()?;
        Ok(reply)
    }

    /// Returns the key whose group answers `TIME`. If possible, it is a key of the transaction: that
    /// group is needed anyway, and its time decides the deadlines that a script computes.
    fn clock_key(&mut self) -> Bytes {
        if let Some(key) = &self.clock_key {
            return key.clone();
        }

        let key = match self.keyspace.first_key() {
            Some(own_key) => own_key.clone(),
            None => self.account.outages().served_key(),
        };
        self.clock_key = Some(key.clone());
        key
    }

    /// Takes the reply of `KEYS` or `SCAN`, and removes the keys that the transaction has deleted.
    #[cfg(feature = "scripts")]
    pub(super) fn on_listing(&mut self, reply: &mut Reply, db: super::database::Database) {
        let Reply::Array(items) = reply else { return };
        // The reply of `SCAN` has the keys in an array of their own.
        if let [_cursor, keys @ Reply::Array(_)] = &mut items[..] {
            self.on_listing(keys, db);
            return;
        }

        self.listed.clear();
        items.retain(|item| {
            let Reply::Bulk(key) = item else { unreachable!("a key is a string") };
            let Ok(key) = db.stored_key(key) else { return true };
            self.listed.insert(key.clone());
            !self.keyspace.knows(&key) || self.keyspace.exists(&key)
        });
    }

    /// Reads those of `keys` that the transaction does not know yet.
    pub(super) async fn load(&mut self, keys: Vec<Bytes>, mode: ReadMode) -> Result<(), Error> {
        let missing: BTreeSet<_> =
            keys.into_iter().filter(|key| !self.keyspace.knows(key)).collect();
        if missing.is_empty() {
            return Ok(());
        }

        // A script may read keys that it has not declared, and holds a thread while it waits for them.
        match mode {
            ReadMode::Plain => self.account.outages().check_reads(&missing)?,
            ReadMode::Locking => self.account.outages().check_writes(&missing)?,
        }

        let to_read = missing.iter().cloned().collect();
        let reads = match mode {
            ReadMode::Plain => self.txn.get_many_stored(to_read).await?,
            ReadMode::Locking => self.txn.get_many_stored_for_update(to_read).await?,
        };
        for (key, read) in missing.into_iter().zip(reads) {
            self.read_bytes += read.value.as_ref().map_or(0, Bytes::len);
            self.keyspace.load(key, read);
        }
        self.check_size()
    }

    /// Ends a block, and returns whether it has tried to list keys.
    pub(super) fn end_block(&mut self) -> bool {
        self.listed.clear();
        std::mem::take(&mut self.has_listed)
    }

    /// Returns whether keys have these `versions`. The commit then requires it.
    pub(super) async fn has_versions(
        &self,
        versions: &BTreeMap<Bytes, Version>,
    ) -> Result<bool, Error> {
        for (key, version) in versions {
            if self.txn.get_stored(key.clone()).await?.version != *version {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Charges the connection for the transaction's memory, and fails beyond a limit.
    pub(super) fn check_size(&mut self) -> Result<(), Error> {
        let key_count = self.keyspace.key_count();
        if key_count > MAX_OPERATIONS
            || self.keyspace.bytes() > MAX_REPLY_BYTES
            || self.reply_bytes > MAX_REPLY_BYTES
        {
            return Err(Error::TooLarge);
        }
        self.charge.set(key_count * KEY_MEMORY + self.bytes());
        Ok(())
    }

    /// Returns the size of all keys, values and replies, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.keyspace.bytes() + self.read_bytes + self.reply_bytes
    }

    /// Hands the writes to the store's transaction, which commits them.
    pub(super) fn finish(self) {
        for (key, Entry { value, expiry, change }) in self.keyspace.changes() {
            match value {
                None => self.txn.delete(key.clone()),
                Some(value) if *change == Change::Value => self.txn.put(key.clone(), value.clone()),
                Some(_) => {}
            }
            // A put removes the key's deadline, so even an unchanged deadline is set again.
            if *change == Change::Deadline || *expiry != Expiry::Never {
                self.txn.expire(key.clone(), *expiry);
            }
        }
    }
}
