//! The time limit of a client operation, over all of its attempts.

use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::{Instant, sleep, timeout_at};

use crate::ClientError;

/// The deadline for all attempts of one operation, and the cause of the latest failure.
pub struct Retries {
    deadline: Instant,
    cause: String,
}

impl Retries {
    /// Starts an operation that may take up to `timeout`.
    #[must_use]
    pub fn new(timeout: Duration) -> Self {
        Self { deadline: Instant::now() + timeout, cause: String::new() }
    }

    /// Waits for `backoff`, and returns whether there is time for another attempt.
    pub async fn back_off(&self, backoff: Duration) -> bool {
        if !backoff.is_zero() {
            sleep(backoff).await;
        }
        Instant::now() < self.deadline
    }

    /// Runs `call`, which yields a result and an optional cause of failure. Returns `None` if the
    /// deadline passes first.
    pub fn attempt<T>(
        &mut self,
        call: impl Future<Output = (T, Option<String>)>,
    ) -> impl Future<Output = Option<T>> {
        timeout_at(self.deadline, call).map(move |outcome| {
            let (result, cause) = outcome.ok()?;
            if let Some(cause) = cause {
                self.cause = cause;
            }
            Some(result)
        })
    }

    /// Returns the error for an operation whose deadline has passed.
    #[must_use]
    pub fn timed_out(self, may_be_applied: bool) -> ClientError {
        if may_be_applied {
            ClientError::OutcomeUnknown
        } else {
            ClientError::Unreachable(self.cause)
        }
    }
}
