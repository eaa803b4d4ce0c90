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

/// A client that retries one request at a time until it succeeds or times out.
///
/// Results are in the state machine's encoding. A [`ClientError`] tells whether the request may
/// have been applied.
pub struct RetryingClient {
    clerk: Clerk,
    connections: Connections<()>,
}

impl RetryingClient {
    /// Creates a client. `seed` should be different for each client.
    #[must_use]
    pub fn new<P>(connections: Connections<P>, seed: u64) -> Self {
        let connections = connections.untyped();
        Self { clerk: Clerk::new(connections.servers().to_vec(), seed), connections }
    }

    /// Submits a command, which is applied at most once despite retries.
    pub async fn submit(
        &mut self,
        command: impl Codec,
        timeout: Duration,
    ) -> Result<Bytes, ClientError> {
        let first = self.clerk.submit(command);
        self.run(first, timeout).await
    }

    /// Submits a command that is safe to repeat, bypassing deduplication.
    pub async fn submit_idempotent(
        &mut self,
        command: impl Codec,
        timeout: Duration,
    ) -> Result<Bytes, ClientError> {
        let first = self.clerk.submit_idempotent(command);
        self.run(first, timeout).await
    }

    /// Submits a command to a state machine that is not wrapped in [`Sessions`](crate::Sessions).
    pub async fn submit_without_session(
        &mut self,
        command: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, ClientError> {
        let first = self.clerk.submit_without_session(command);
        self.run(first, timeout).await
    }

    /// Runs a linearizable query.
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
