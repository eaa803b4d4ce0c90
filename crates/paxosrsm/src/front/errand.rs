//! A clerk with connections and a watch: one thing at a time, tried until it is answered or the time
//! is up.

use std::time::Duration;

use bytes::Bytes;
use net::ClientError;
use tokio::time::Instant;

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

    async fn run(&mut self, first: Try, budget: Duration) -> Result<Bytes, ClientError> {
        let deadline = Instant::now() + budget;
        let mut attempt = first;
        let mut why = String::new();
        loop {
            if !attempt.after.is_zero() {
                tokio::time::sleep(attempt.after).await;
            }
            if Instant::now() >= deadline {
                let exposed = self.clerk.exposed();
                self.clerk.give_up();
                return Err(if exposed {
                    ClientError::Unknown
                } else {
                    ClientError::Unreachable(why)
                });
            }
            let tried = self.connections.attempt(attempt.to, attempt.ask);
            let heard = match tokio::time::timeout_at(deadline, tried).await {
                Ok((heard, refusal)) => {
                    why = refusal.unwrap_or(why);
                    heard
                }
                Err(_) => Heard::Silence,
            };
            match self.clerk.heard(heard) {
                Next::Try(next) => attempt = next,
                Next::Done(bytes) => return Ok(bytes),
                Next::Unknown => return Err(ClientError::Unknown),
                Next::Refused(Refused::TooLarge) => return Err(ClientError::TooLarge),
                Next::Refused(_) => return Err(ClientError::Malformed),
            }
        }
    }
}
