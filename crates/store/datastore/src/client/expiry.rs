//! The client's calls for keys that expire. Each is a transaction with an [`Op::Expire`].

use bytes::Bytes;
use txn2pc::{AbortReason, Compare, Op, OpResult};

use crate::{Client, Error, Expect, Expiry, Version};

impl Client {
    /// Like [`put`](shardkv::Client::put), but the key is deleted at `expiry`. Appends and
    /// additions keep the deadline, and a plain put removes it.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn put_expiring(
        &self,
        key: Bytes,
        value: Bytes,
        expiry: Expiry,
    ) -> Result<Version, Error> {
        let written = self.put_if(key, None, value, expiry).await?;
        written.map_err(|_| Error::OutcomeUnknown)
    }

    /// Like [`cas`](shardkv::Client::cas), but the key is deleted at `expiry`.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn cas_expiring(
        &self,
        key: Bytes,
        expect: Expect,
        value: Bytes,
        expiry: Expiry,
    ) -> Result<Result<Version, Option<Version>>, Error> {
        self.put_if(key, Some(expect), value, expiry).await
    }

    /// Sets, renews or removes the deadline of `key`, and returns whether the key existed. The key
    /// gets a new version.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn expire(&self, key: Bytes, expiry: Expiry) -> Result<bool, Error> {
        let results = self.txn2pc.update(key, Vec::new(), vec![Op::Expire(expiry)]).await?;
        match results.map_err(not_applied)?[..] {
            [OpResult::DeadlineSet(existed)] => Ok(existed),
            _ => Err(Error::OutcomeUnknown),
        }
    }

    /// Writes an expiring key if it matches `expect`. The inner error has the key's present version.
    async fn put_if(
        &self,
        key: Bytes,
        expect: Option<Expect>,
        value: Bytes,
        expiry: Expiry,
    ) -> Result<Result<Version, Option<Version>>, Error> {
        let compares = match expect {
            None => Vec::new(),
            Some(Expect::Absent) => vec![Compare::Absent],
            Some(Expect::Value(value)) => vec![Compare::Value(value)],
            Some(Expect::Version(version)) => vec![Compare::Exists, Compare::Version(version)],
        };

        match self.txn2pc.update(key, compares, vec![Op::Put(value), Op::Expire(expiry)]).await? {
            Ok(results) => match results[..] {
                [OpResult::Written(version), _] => Ok(Ok(version)),
                _ => Err(Error::OutcomeUnknown),
            },
            Err(AbortReason::CompareFailed { version: current, .. }) => Ok(Err(current)),
            Err(reason) => Err(not_applied(reason)),
        }
    }
}

/// Returns the error for a write that has aborted although its conditions hold.
fn not_applied(reason: AbortReason) -> Error {
    if reason == AbortReason::NoTime { Error::NoTime } else { Error::TooLarge }
}
