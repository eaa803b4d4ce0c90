//! The client's calls for keys that expire.

use bytes::Bytes;

use super::{Client, Error};
use crate::{Command, Expect, ExpiringCommand, Expiry, Timestamp, Version};

impl Client {
    /// Like [`put`](Self::put), but the key is deleted at `expiry`. Appends keep the deadline, and a
    /// plain put removes it.
    pub async fn put_expiring(
        &mut self,
        key: Bytes,
        value: Bytes,
        expiry: Expiry,
    ) -> Result<Version, Error> {
        self.put_many_expiring(vec![(key, value, expiry)]).await
    }

    /// Like [`put_many`](Self::put_many), with an expiry for each key. Returns the last version.
    /// The list must not be empty, and each key counts 32 bytes of overhead.
    pub async fn put_many_expiring(
        &mut self,
        puts: Vec<(Bytes, Bytes, Expiry)>,
    ) -> Result<Version, Error> {
        self.write(without_time(ExpiringCommand::PutMany(puts))).await
    }

    /// Like [`cas`](Self::cas), but the key is deleted at `expiry`.
    pub async fn cas_expiring(
        &mut self,
        key: Bytes,
        expect: Expect,
        value: Bytes,
        expiry: Expiry,
    ) -> Result<Result<Version, Option<Version>>, Error> {
        self.write_if(without_time(ExpiringCommand::Cas(key, expect, value, expiry))).await
    }

    /// Sets, renews or removes the deadline of `key`, and returns whether the key existed. The key
    /// gets a new version.
    pub async fn expire(&mut self, key: Bytes, expiry: Expiry) -> Result<bool, Error> {
        self.write_existing(without_time(ExpiringCommand::Expire(key, expiry))).await
    }
}

fn without_time(command: ExpiringCommand) -> Command {
    Command::Expiring(Timestamp::default(), command)
}
