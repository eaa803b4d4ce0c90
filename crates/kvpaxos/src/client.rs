//! The client of a store: finds the leader, repeats itself safely, and says what it knows.

use std::time::Duration;

use bytes::Bytes;
use paxosrsm::{
    Coded,
    front::{self, Errands},
};

use crate::{
    command::{Command, Expect, Response, Version},
    core::Store,
    question::{Cursor, Found, Page, Question, Show, Value},
};

/// Connections to the servers of a store, shared by as many clients as wanted.
pub type Connections = front::Connections<Store>;

/// Why an operation failed, and whether it may have been applied.
pub type Error = net::ClientError;

/// One client of a store, with one request under way at a time.
pub struct Client {
    errands: Errands,
    /// How long an operation is tried for before it is given up.
    pub budget: Duration,
}

impl Client {
    /// A client over these connections. `seed` should differ from client to client.
    #[must_use]
    pub fn new(connections: Connections, seed: u64) -> Self {
        Self { errands: Errands::new(connections, seed), budget: Duration::from_secs(5) }
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    ///
    /// See [`Error`]: each variant says whether it may have happened.
    pub async fn put(&mut self, key: Bytes, value: Bytes) -> Result<Version, Error> {
        self.written(Command::Put(key, value)).await
    }

    /// Adds `tail` to the end of what `key` has.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn append(&mut self, key: Bytes, tail: Bytes) -> Result<Version, Error> {
        self.written(Command::Append(key, tail)).await
    }

    /// Forgets `key`. Whether there was anything.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn delete(&mut self, key: Bytes) -> Result<bool, Error> {
        match self.change(Command::Delete(key)).await? {
            Response::Deleted(existed) => Ok(existed),
            _ => Err(Error::Unknown),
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
        match self.change(Command::Cas(key, expect, value)).await? {
            Response::Written(version) => Ok(Ok(version)),
            Response::Differs(version) => Ok(Err(version)),
            _ => Err(Error::Unknown),
        }
    }

    /// The value of `key` and its version, as of some moment during the call.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn get(&mut self, key: Bytes) -> Result<Option<Value>, Error> {
        match self.look(&Question::Get(key)).await? {
            Found::One(found) => Ok(found),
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
        let Version(last) = self.written(Command::PutMany(pairs)).await?;
        Ok((0..count).rev().map(|before| Version(last.saturating_sub(before))).collect())
    }

    /// The values of these keys and their versions, in their order and all as of one moment during
    /// the call. At most [`MAX_KEYS_PER_CALL`](crate::MAX_KEYS_PER_CALL) keys, whose values have at most [`MAX_ANSWER`](crate::MAX_ANSWER) bytes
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
        match self.look(&Question::GetMany(keys)).await? {
            Found::Many(found) if found.len() == count => Ok(found),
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
    pub async fn scan(&mut self, prefix: Bytes, from: Cursor, show: Show) -> Result<Page, Error> {
        match self.look(&Question::Scan { prefix, from, show }).await? {
            Found::Page(page) => Ok(page),
            _ => Err(Error::Malformed),
        }
    }

    async fn look(&mut self, question: &Question) -> Result<Found, Error> {
        if !question.fits() {
            return Err(Error::TooLarge);
        }
        let answer = self.errands.query(question.to_bytes(), self.budget).await?;
        match Found::decode(&answer) {
            Some(Found::TooMuch) => Err(Error::TooMuch),
            found => found.ok_or(Error::Malformed),
        }
    }

    async fn written(&mut self, command: Command) -> Result<Version, Error> {
        match self.change(command).await? {
            Response::Written(version) => Ok(version),
            _ => Err(Error::Unknown),
        }
    }

    async fn change(&mut self, command: Command) -> Result<Response, Error> {
        if !command.fits() {
            return Err(Error::TooLarge);
        }
        let response = self.errands.submit(command, self.budget).await?;
        match Response::decode(&response) {
            Some(Response::TooLarge) => Err(Error::TooLarge),
            Some(response) => Ok(response),
            None => Err(Error::Unknown),
        }
    }
}
