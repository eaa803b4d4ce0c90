//! A clerk with connections and a watch: one thing at a time, tried until it is answered or the time
//! is up.

use std::time::Duration;

use bytes::Bytes;
use net::{ClientError, Retries};

use super::Connections;
use crate::{
    agreement::RequestError,
    clerk::{Attempt, AttemptResult, Clerk, NextStep},
    state_machine::Codec,
};

/// A client of a replicated machine, with one request under way at a time.
pub struct RetryingClient {
    clerk: Clerk,
    connections: Connections<()>,
}

impl RetryingClient {
    /// A client over these connections. `seed` should differ from client to client.
    #[must_use]
    pub fn new<P>(connections: Connections<P>, seed: u64) -> Self {
        let connections = connections.untyped();
        Self { clerk: Clerk::new(connections.servers().to_vec(), seed), connections }
    }

    /// Gets a command done, once however often it is tried.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn submit(
        &mut self,
        command: impl Codec,
        timeout: Duration,
    ) -> Result<Bytes, ClientError> {
        let first = self.clerk.submit(command);
        self.run(first, timeout).await
    }

    /// Gets a command done that is harmless the second time.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn submit_idempotent(
        &mut self,
        command: impl Codec,
        timeout: Duration,
    ) -> Result<Bytes, ClientError> {
        let first = self.clerk.submit_idempotent(command);
        self.run(first, timeout).await
    }

    /// Gets a command done of a machine that wears no coat of sessions.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn submit_without_session(
        &mut self,
        command: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, ClientError> {
        let first = self.clerk.submit_without_session(command);
        self.run(first, timeout).await
    }

    /// Gets a question answered.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn query(&mut self, query: Bytes, timeout: Duration) -> Result<Bytes, ClientError> {
        let first = self.clerk.query(query);
        self.run(first, timeout).await
    }

    async fn run(&mut self, mut attempt: Attempt, timeout: Duration) -> Result<Bytes, ClientError> {
        let mut retries = Retries::new(timeout);
        while retries.back_off(attempt.delay).await {
            let result =
                retries.attempt(self.connections.attempt(attempt.to, attempt.request)).await;
            match self.clerk.on_result(result.unwrap_or(AttemptResult::NoReply)) {
                NextStep::Retry(next) => attempt = next,
                NextStep::Done(bytes) => return Ok(bytes),
                NextStep::Unknown => return Err(ClientError::OutcomeUnknown),
                NextStep::Error(RequestError::TooLarge) => return Err(ClientError::TooLarge),
                NextStep::Error(_) => return Err(ClientError::Malformed),
            }
        }
        let error = retries.timed_out(self.clerk.may_have_applied());
        self.clerk.abandon();
        Err(error)
    }
}
