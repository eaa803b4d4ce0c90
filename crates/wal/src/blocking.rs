//! Waiting for a [`Log`] without an asynchronous runtime.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use protocol::{Log, Lsn};

/// Time limit of [`await_durable`].
const DURABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A waker that unparks a thread and counts its wakeups.
struct CountingWaker {
    thread: Thread,
    wakeups: AtomicU64,
}

impl Wake for CountingWaker {
    fn wake(self: Arc<Self>) {
        self.wakeups.fetch_add(1, Ordering::Release);
        self.thread.unpark();
    }
}

/// Blocks until the log reports at least `lsn` as durable, and returns the reported LSN.
///
/// # Errors
///
/// The log's error, or `TimedOut` after one minute.
pub fn await_durable(log: &mut impl Log, lsn: Lsn) -> io::Result<Lsn> {
    let counter = Arc::new(CountingWaker { thread: thread::current(), wakeups: AtomicU64::new(0) });
    let waker = Waker::from(counter.clone());
    let deadline = Instant::now() + DURABLE_TIMEOUT;

    loop {
        let wakeups = counter.wakeups.load(Ordering::Acquire);
        match log.poll_durable(&mut Context::from_waker(&waker)) {
            Poll::Ready(Ok(durable)) if durable >= lsn => return Ok(durable),
            Poll::Ready(Ok(_)) => {}
            Poll::Ready(Err(error)) => return Err(error),
            // Ignore spurious unparks, so that a log that never wakes its caller cannot pass.
            Poll::Pending => {
                while counter.wakeups.load(Ordering::Acquire) == wakeups {
                    let remaining = deadline.saturating_duration_since(Instant::now());
                    if remaining.is_zero() {
                        return Err(ErrorKind::TimedOut.into());
                    }
                    thread::park_timeout(remaining);
                }
            }
        }
    }
}
