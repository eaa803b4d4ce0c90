//! The client's calls for keys that expire. Each is a transaction with an [`Op::Expire`].

use bytes::Bytes;
use kvpaxos::{Expect, Expiry, Timestamp, Version};

use super::{Client, Error};
use crate::{Op, OpResult, Query, QueryResult, ShardReply, ShardRequest};

impl Client {
    /// Like [`put`](Self::put), but the key is deleted at `expiry`. Appends and additions keep the
    /// deadline, and a plain put removes it.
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

    /// Like [`cas`](Self::cas), but the key is deleted at `expiry`.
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
        match self.exec_single(key, Op::Expire(expiry)).await? {
            OpResult::DeadlineSet(existed) => Ok(existed),
            _ => Err(Error::OutcomeUnknown),
        }
    }

    /// Returns the time of the group that serves `key`. Only that time decides the key's deadline.
    ///
    /// # Errors
    ///
    /// [`Error::NoTime`] if too few clocks of the group agree. See also [`Error`].
    pub async fn time(&self, key: &[u8]) -> Result<Timestamp, Error> {
        let shard = match self.map() {
            Some(map) => map.shard_of(key),
            None => self.latest_map().await?.shard_of(key),
        };
        match self.request(ShardRequest::Query(vec![shard], Query::Time(shard))).await? {
            ShardReply::QueryResult(QueryResult::Time(time)) => time.ok_or(Error::NoTime),
            _ => Err(Error::Malformed),
        }
    }
}
