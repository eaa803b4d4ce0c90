//! A clerk with connections and a watch: one thing at a time, tried until it is answered or the time
//! is up.

use std::time::Duration;

use bytes::Bytes;
use net::{ClientError, Retries};

use super::Connections;
use crate::{
    agreement::Refused,
    clerk::{Clerk, Heard, Next, Try},
    machine::Coded,
};

/// A client of a replicated machine, with one request under way at a time.
pub struct Errands {
    clerk: Clerk,
    connections: Connections<()>,
}

impl Errands {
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
        command: impl Coded,
        budget: Duration,
    ) -> Result<Bytes, ClientError> {
        let first = self.clerk.submit(command);
        self.run(first, budget).await
    }

    /// Gets a command done that is harmless the second time.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn bare(
        &mut self,
        command: impl Coded,
        budget: Duration,
    ) -> Result<Bytes, ClientError> {
        let first = self.clerk.bare(command);
        self.run(first, budget).await
    }

    /// Gets a command done of a machine that wears no coat of sessions.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn plain(&mut self, command: Bytes, budget: Duration) -> Result<Bytes, ClientError> {
        let first = self.clerk.plain(command);
        self.run(first, budget).await
    }

    /// Gets a question answered.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn query(&mut self, query: Bytes, budget: Duration) -> Result<Bytes, ClientError> {
        let first = self.clerk.query(query);
        self.run(first, budget).await
    }

    async fn run(&mut self, mut attempt: Try, budget: Duration) -> Result<Bytes, ClientError> {
        let mut retries = Retries::new(budget);
        while retries.back_off(attempt.after).await {
            let heard = retries.attempt(self.connections.attempt(attempt.to, attempt.ask)).await;
            match self.clerk.heard(heard.unwrap_or(Heard::Silence)) {
                Next::Try(next) => attempt = next,
                Next::Done(bytes) => return Ok(bytes),
                Next::Unknown => return Err(ClientError::Unknown),
                Next::Refused(Refused::TooLarge) => return Err(ClientError::TooLarge),
                Next::Refused(_) => return Err(ClientError::Malformed),
            }
        }
        let error = retries.timed_out(self.clerk.exposed());
        self.clerk.give_up();
        Err(error)
    }
}
