//! The async client of the store.

use std::time::Duration;

use bytes::Bytes;
use net::ClientError;
use paxosrsm::sessions::Sessions;

use crate::{
    Page, Scan, Version,
    command::{Command, Expect, Query, QueryResult, Response, VersionedValue},
    state_machine::Store,
};

/// Connections to the servers of a store, which any number of clients can share.
pub type Connections = paxosrsm::client::Connections<Sessions<Store>>;

/// The error of an operation, which tells whether the operation may have been applied.
pub type Error = ClientError;

/// A client with one request in flight. It finds the leader and retries without applying a write
/// twice.
pub struct Client {
    inner: paxosrsm::Client<Store>,
    /// The time limit of an operation, including all retries. Default: 5 seconds.
    pub timeout: Duration,
}

impl Client {
    /// Creates a client. `seed` randomizes its retries, and should differ between clients.
    #[must_use]
    pub fn new(connections: Connections, seed: u64) -> Self {
        let inner = paxosrsm::Client::with_connections(connections, seed);
        Self { timeout: inner.timeout, inner }
    }

    /// Sets `key` to `value` and returns the new version.
    pub async fn put(&mut self, key: Bytes, value: Bytes) -> Result<Version, Error> {
        self.submit(Command::Put(key, value)).await?.written()
    }

    /// Appends `suffix` to the value of `key`, creating the key if necessary. Returns the new
    /// version.
    pub async fn append(&mut self, key: Bytes, suffix: Bytes) -> Result<Version, Error> {
        self.submit(Command::Append(key, suffix)).await?.written()
    }

    /// Deletes `key` and returns whether it existed.
    pub async fn delete(&mut self, key: Bytes) -> Result<bool, Error> {
        self.submit(Command::Delete(key)).await?.existed()
    }

    /// Sets `key` to `value` if the key's current state matches `expect`.
    ///
    /// The inner result is `Ok` with the new version, or `Err` with the current version (`None` for
    /// an absent key) if the comparison failed.
    pub async fn cas(
        &mut self,
        key: Bytes,
        expect: Expect,
        value: Bytes,
    ) -> Result<Result<Version, Option<Version>>, Error> {
        self.submit(Command::Cas { key, expect, value }).await?.compared()
    }

    /// Returns the value and version of `key`. The read is linearizable.
    pub async fn get(&mut self, key: Bytes) -> Result<Option<VersionedValue>, Error> {
        match self.query(Query::Get(key)).await? {
            QueryResult::One(value) => Ok(value),
            _ => Err(Error::Malformed),
        }
    }

    /// Writes all pairs atomically and returns their versions in order.
    ///
    /// If a key occurs twice, the later value wins. The limits are
    /// [`MAX_KEYS_PER_CALL`](crate::MAX_KEYS_PER_CALL) pairs and
    /// [`MAX_COMMAND`](crate::MAX_COMMAND) bytes, counting 8 bytes of overhead per pair. An empty
    /// list sends no request.
    pub async fn put_many(&mut self, pairs: Vec<(Bytes, Bytes)>) -> Result<Vec<Version>, Error> {
        let count = pairs.len() as u64;
        if count == 0 {
            return Ok(Vec::new());
        }

        // The pairs received consecutive versions, and the response has the last one.
        let Version(last) = self.submit(Command::PutMany(pairs)).await?.written()?;
        Ok((0..count).rev().map(|offset| Version(last.saturating_sub(offset))).collect())
    }

    /// Reads all keys atomically and returns their values and versions in order.
    ///
    /// The limits are [`MAX_KEYS_PER_CALL`](crate::MAX_KEYS_PER_CALL) keys and
    /// [`MAX_RESULT_BYTES`](crate::MAX_RESULT_BYTES) of values. An empty list sends no request.
    pub async fn get_many(
        &mut self,
        keys: Vec<Bytes>,
    ) -> Result<Vec<Option<VersionedValue>>, Error> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }

        let count = keys.len();
        match self.query(Query::GetMany(keys)).await? {
            QueryResult::Many(values) if values.len() == count => Ok(values),
            _ => Err(Error::Malformed),
        }
    }

    /// Returns the first keys of a range in byte order, as they are at one moment.
    ///
    /// To list the whole range, repeat the call from [`Page::next`] until that is `None`.
    pub async fn scan(&mut self, scan: Scan) -> Result<Page, Error> {
        match self.query(Query::Scan(scan)).await? {
            QueryResult::Page(page) => Ok(page),
            _ => Err(Error::Malformed),
        }
    }

    async fn query(&mut self, query: Query) -> Result<QueryResult, Error> {
        self.inner.timeout = self.timeout;
        match self.inner.query(query).await.map_err(ClientError::widen)? {
            QueryResult::TooLarge => Err(Error::ReplyTooLarge),
            result => Ok(result),
        }
    }

    async fn submit(&mut self, command: Command) -> Result<Response, Error> {
        self.inner.timeout = self.timeout;
        self.inner.submit(command).await.map_err(ClientError::widen)
    }
}

/// What a client returns for a response.
impl Response {
    /// Returns the version that a put or an append has written.
    pub fn written(self) -> Result<Version, Error> {
        match self {
            Self::Written(version) => Ok(version),
            Self::TooLarge => Err(Error::TooLarge),
            Self::Existed(_) | Self::CompareFailed(_) => Err(Error::OutcomeUnknown),
        }
    }

    /// Returns the result of a compare-and-set, as [`Client::cas`] does.
    pub fn compared(self) -> Result<Result<Version, Option<Version>>, Error> {
        match self {
            Self::Written(version) => Ok(Ok(version)),
            Self::CompareFailed(version) => Ok(Err(version)),
            Self::TooLarge => Err(Error::TooLarge),
            Self::Existed(_) => Err(Error::OutcomeUnknown),
        }
    }

    /// Returns whether a deleted key existed.
    pub fn existed(self) -> Result<bool, Error> {
        match self {
            Self::Existed(existed) => Ok(existed),
            Self::TooLarge => Err(Error::TooLarge),
            Self::Written(_) | Self::CompareFailed(_) => Err(Error::OutcomeUnknown),
        }
    }
}
