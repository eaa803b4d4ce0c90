//! A result that many callers share, so that they cause one computation.

use std::time::Duration;

use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The latest result of a computation, of which at most one runs at a time.
pub(super) struct Cache<T> {
    /// How long a result is reused, counted from the start of its computation.
    max_age: Duration,
    latest: Mutex<Option<Computation<T>>>,
}

struct Computation<T> {
    started_at: Instant,
    result: Shared<BoxFuture<'static, T>>,
}

impl<T: Clone + Send + Sync + 'static> Cache<T> {
    pub(super) fn new(max_age: Duration) -> Self {
        Self { max_age, latest: Mutex::new(None) }
    }

    /// Returns the result of a running or recent computation. If there is none, runs `compute`.
    pub(super) fn get<F: Future<Output = T> + Send + 'static>(
        &self,
        compute: F,
    ) -> Shared<BoxFuture<'static, T>> {
        let mut latest = self.latest.lock();
        if let Some(Computation { started_at, result }) = &*latest {
            let is_running = result.peek().is_none();
            if is_running || started_at.elapsed() < self.max_age {
                return result.clone();
            }
        }

        // The computation must finish without its callers, or a later caller would resume it and
        // get old facts.
        let result = compute.boxed().shared();
        tokio::spawn(result.clone());
        *latest = Some(Computation { started_at: Instant::now(), result: result.clone() });
        result
    }
}
