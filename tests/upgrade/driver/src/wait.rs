//! The clock of the run, and waiting with a deadline.

use std::{
    fmt::Display,
    sync::LazyLock,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use process_cluster::cluster::TIMEOUT;

/// The pause between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns the nanoseconds since the start. All times of the history come from this clock.
pub(crate) fn now() -> u64 {
    START.elapsed().as_nanos() as u64
}

/// Prints a step of a scenario, with its time.
pub(crate) fn log(text: impl Display) {
    println!("{:>6.1} s  {text}", START.elapsed().as_secs_f64());
}

/// The result of one poll.
pub(crate) enum Poll<T> {
    Ready(T),
    /// Holds what is still missing, which becomes the error if the time runs out.
    Pending(String),
}

/// Calls `poll` until it is ready or fails, but not for longer than [`TIMEOUT`].
pub(crate) fn wait_for<T>(mut poll: impl FnMut() -> Result<Poll<T>>) -> Result<T> {
    let started = Instant::now();
    loop {
        match poll()? {
            Poll::Ready(result) => return Ok(result),
            Poll::Pending(reason) if started.elapsed() > TIMEOUT => {
                bail!("after {TIMEOUT:?}, {reason}")
            }
            Poll::Pending(_) => thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Runs a future of today's libraries to its end.
pub(crate) fn block_on<T, E: Into<anyhow::Error>>(
    future: impl Future<Output = Result<T, E>>,
) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(Box::pin(future)).map_err(Into::into)
}
