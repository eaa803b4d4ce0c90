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
            // This at most doubles what the transaction reads.
            let count = self.keyspace.size().0.min(MAX_READ_AHEAD_KEYS);
            keys.extend(self.listed.range(key.clone()..).take(count).cloned());
        }
        self.load(keys, false).await?;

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
        self.check_size().map(|()| reply)
    }

    /// Returns the key whose group answers `TIME`. If possible, it is a key of the transaction: that
    /// group is needed anyway, and its time decides the deadlines that a script computes.
    fn clock_key(&mut self) -> Bytes {
        let own_key = self.keyspace.first_key().cloned();
        let choose = || own_key.unwrap_or_else(|| self.account.outages().served_key());
        self.clock_key.get_or_insert_with(choose).clone()
    }

    /// Takes the reply of `KEYS` or `SCAN`, and removes the keys that the transaction has deleted.
    #[cfg(feature = "scripts")]
    pub(super) fn on_listing(&mut self, reply: &mut Reply, db: super::database::Database) {
        let Reply::Array(items) = reply else { return };
        if let [_cursor, keys @ Reply::Array(_)] = &mut items[..] {
            return self.on_listing(keys, db);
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
    pub(super) async fn load(&mut self, keys: Vec<Bytes>, should_lock: bool) -> Result<(), Error> {
        let missing: BTreeSet<_> =
            keys.into_iter().filter(|key| !self.keyspace.knows(key)).collect();
        if missing.is_empty() {
            return Ok(());
        }
        // A script may read keys that it has not declared, and holds a thread while it waits for them.
        if should_lock {
            self.account.outages().check_writes(&missing)?;
        } else {
            self.account.outages().check_reads(&missing)?;
        }
        let to_read = missing.iter().cloned().collect();
        let reads = if should_lock {
            self.txn.get_many_stored_for_update(to_read).await?
        } else {
            self.txn.get_many_stored(to_read).await?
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
        let (keys, bytes) = self.keyspace.size();
        if keys > MAX_OPERATIONS || bytes.max(self.reply_bytes) > MAX_REPLY_BYTES {
            return Err(Error::TooLarge);
        }
        self.charge.set(keys * KEY_MEMORY + self.size().1);
        Ok(())
    }

    /// Returns the number of keys, and the bytes of all keys, values and replies.
    pub(super) fn size(&self) -> (usize, usize) {
        let (keys, bytes) = self.keyspace.size();
        (keys, bytes + self.read_bytes + self.reply_bytes)
    }

    /// Hands the writes to the store's transaction, which commits them. Returns whether there are any.
    pub(super) fn finish(self) -> bool {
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
        self.keyspace.changes().next().is_some()
    }
}
