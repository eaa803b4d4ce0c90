//! The client of a store: finds the leader, repeats itself safely, and says what it knows.

use std::time::Duration;

use bytes::Bytes;
use paxosrsm::{
    Codec,
    client_service::{self, RetryingClient},
};

use crate::{
    command::{Command, Expect, Response, Version},
    question::{Cursor, Page, Projection, Query, QueryResult, Value},
    state_machine::Store,
};

/// Connections to the servers of a store, shared by as many clients as wanted.
pub type Connections = client_service::Connections<Store>;

/// Why an operation failed, and whether it may have been applied.
pub type Error = net::ClientError;

/// One client of a store, with one request under way at a time.
pub struct Client {
    inner: RetryingClient,
    /// How long an operation is tried for before it is given up.
    pub timeout: Duration,
}

impl Client {
    /// A client over these connections. `seed` should differ from client to client.
    #[must_use]
    pub fn new(connections: Connections, seed: u64) -> Self {
        Self { inner: RetryingClient::new(connections, seed), timeout: Duration::from_secs(5) }
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    ///
    /// See [`Error`]: each variant says whether it may have happened.
    pub async fn put(&mut self, key: Bytes, value: Bytes) -> Result<Version, Error> {
        self.write(Command::Put(key, value)).await
    }

    /// Adds `suffix` to the end of what `key` has.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn append(&mut self, key: Bytes, suffix: Bytes) -> Result<Version, Error> {
        self.write(Command::Append(key, suffix)).await
    }

    /// Forgets `key`. Whether there was anything.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn delete(&mut self, key: Bytes) -> Result<bool, Error> {
        match self.submit(Command::Delete(key)).await? {
            Response::Deleted(existed) => Ok(existed),
            _ => Err(Error::OutcomeUnknown),
        }
    }

    /// Sets `key` to `value` if it is as expected: the new version, or the one that is there.
    ///
    /// # Errors
    ///
    /// See [`Error`]. That something else was there is no error.
    pub async fn cas(
        &mut self,
        key: Bytes,
        expect: Expect,
        value: Bytes,
    ) -> Result<Result<Version, Option<Version>>, Error> {
        match self.submit(Command::Cas(key, expect, value)).await? {
            Response::Written(version) => Ok(Ok(version)),
            Response::CompareFailed(version) => Ok(Err(version)),
            _ => Err(Error::OutcomeUnknown),
        }
    }

    /// The value of `key` and its version, as of some moment during the call.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn get(&mut self, key: Bytes) -> Result<Option<Value>, Error> {
        match self.query(&Query::Get(key)).await? {
            QueryResult::One(value) => Ok(value),
            _ => Err(Error::Malformed),
        }
    }

    /// Sets every key to its value: all of them at one moment, or none. The versions are those of
    /// the pairs, in their order; of a key that comes twice the later value stays. At most
    /// [`MAX_KEYS_PER_CALL`](crate::MAX_KEYS_PER_CALL) pairs of [`MAX_COMMAND`](crate::MAX_COMMAND) bytes, eight for each pair included; without
    /// pairs nothing is asked of anybody.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn put_many(&mut self, pairs: Vec<(Bytes, Bytes)>) -> Result<Vec<Version>, Error> {
        let count = pairs.len() as u64;
        if count == 0 {
            return Ok(Vec::new());
        }
        // Each pair was a write of its own, and none came between.
        let Version(last) = self.write(Command::PutMany(pairs)).await?;
        Ok((0..count).rev().map(|offset| Version(last.saturating_sub(offset))).collect())
    }

    /// The values of these keys and their versions, in their order and all as of one moment during
    /// the call. At most [`MAX_KEYS_PER_CALL`](crate::MAX_KEYS_PER_CALL) keys, whose values have at most [`MAX_RESULT_BYTES`](crate::MAX_RESULT_BYTES) bytes
    /// together; without keys nothing is asked of anybody.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn get_many(&mut self, keys: Vec<Bytes>) -> Result<Vec<Option<Value>>, Error> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let count = keys.len();
        match self.query(&Query::GetMany(keys)).await? {
            QueryResult::Many(values) if values.len() == count => Ok(values),
            _ => Err(Error::Malformed),
        }
    }

    /// A page of the keys that begin with `prefix`. Begin with [`Cursor::START`] and go on with
    /// what each page names as next, until one names nothing. A key that is there from the first
    /// call to the last is found at least once; one that came or went meanwhile may be found or
    /// not, and any may be found again. A page may be empty and not the last.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn scan(
        &mut self,
        prefix: Bytes,
        cursor: Cursor,
        projection: Projection,
    ) -> Result<Page, Error> {
        match self.query(&Query::Scan { prefix, cursor, projection }).await? {
            QueryResult::Page(page) => Ok(page),
            _ => Err(Error::Malformed),
        }
    }

    async fn query(&mut self, query: &Query) -> Result<QueryResult, Error> {
        if !query.is_within_limits() {
            return Err(Error::TooLarge);
        }
        let result = self.inner.query(query.to_bytes(), self.timeout).await?;
        match QueryResult::decode(&result) {
            Some(QueryResult::TooLarge) => Err(Error::ReplyTooLarge),
            decoded => decoded.ok_or(Error::Malformed),
        }
    }

    async fn write(&mut self, command: Command) -> Result<Version, Error> {
        match self.submit(command).await? {
            Response::Written(version) => Ok(version),
            _ => Err(Error::OutcomeUnknown),
        }
    }

    async fn submit(&mut self, command: Command) -> Result<Response, Error> {
        if !command.is_within_limits() {
            return Err(Error::TooLarge);
        }
        let response = self.inner.submit(command, self.timeout).await?;
        match Response::decode(&response) {
            Some(Response::TooLarge) => Err(Error::TooLarge),
            Some(response) => Ok(response),
            None => Err(Error::OutcomeUnknown),
        }
    }
}
