//! What every implementation of [`Log`] must do.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use protocol::{Log, Lsn};

/// How long a healthy disk may take before a test gives up on it.
const DURABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Wakes a thread, and counts how often.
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

/// Waits, woken by the log alone, until `lsn` records are durable.
///
/// # Errors
///
/// The log's own error, or `TimedOut` after a minute without a report.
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
            // Only a ring may end the wait: a log that forgets to wake must not pass by luck.
            Poll::Pending => {
                while counter.wakeups.load(Ordering::Acquire) == wakeups {
                    let remaining = deadline.saturating_duration_since(Instant::now());
                    if remaining.is_zero() {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                    thread::park_timeout(remaining);
                }
            }
        }
    }
}

/// One look without waiting.
fn poll_once(log: &mut impl Log) -> Poll<io::Result<Lsn>> {
    log.poll_durable(&mut Context::from_waker(Waker::noop()))
}

/// Runs every rule on one implementation. `open` opens the same log again each time it is called
/// and says what it held: the number of the first record and the records. It is called for the
/// first time on an empty log. `is_persistent` says whether records outlive the handle; a log in
/// memory passes `false` and is then opened once.
///
/// # Panics
///
/// With the broken rule.
pub fn check_log<L: Log>(mut open: impl FnMut() -> (L, Lsn, Vec<Vec<u8>>), is_persistent: bool) {
    let (mut log, first, records) = open();
    assert_eq!((first, records.len()), (Lsn(1), 0), "a new log is empty and begins with record 1");
    assert!(poll_once(&mut log).is_pending(), "an empty log has nothing to report");

    log.append(b"one");
    log.append(b"");
    assert!(poll_once(&mut log).is_pending(), "what was not pushed is not durable");
    log.submit();
    let durable = await_durable(&mut log, Lsn(2)).expect("a healthy log");
    assert_eq!(durable, Lsn(2), "the count is dense: two records, number two");
    assert!(poll_once(&mut log).is_pending(), "the same count is not reported twice");
    log.submit();
    assert!(poll_once(&mut log).is_pending(), "a push of nothing is no news");

    let mut expected: Vec<Vec<u8>> = vec![b"one".to_vec(), Vec::new()];
    let mut previous = Lsn(2);
    for round in 0..40u64 {
        for size in [1, 7, 8, 9, 511, 512, 700] {
            let record = vec![round as u8 ^ size as u8; size];
            log.append(&record);
            expected.push(record);
        }
        log.submit();
        if round % 4 == 0 {
            let durable =
                await_durable(&mut log, Lsn(expected.len() as u64)).expect("a healthy log");
            assert!(durable > previous, "counts only rise");
            assert_eq!(durable, Lsn(expected.len() as u64), "nothing counts that was not pushed");
            previous = durable;
        }
    }
    await_durable(&mut log, Lsn(expected.len() as u64)).expect("a healthy log");
    log.truncate_prefix(Lsn(101));
    log.append(b"after forgetting");
    expected.push(b"after forgetting".to_vec());
    log.submit();
    let durable = await_durable(&mut log, Lsn(expected.len() as u64)).expect("a healthy log");
    assert_eq!(durable, Lsn(expected.len() as u64), "forgetting does not change the count");
    log.truncate_prefix(Lsn(101));
    log.submit();
    assert!(poll_once(&mut log).is_pending(), "forgetting is no news");
    if is_persistent {
        check_log_after_reopen(log, &mut open, expected);
    }
}

fn check_log_after_reopen<L: Log>(
    log: L,
    open: &mut impl FnMut() -> (L, Lsn, Vec<Vec<u8>>),
    mut expected: Vec<Vec<u8>>,
) {
    drop(log);
    for incarnation in 0..3u8 {
        let (mut log, first, records) = open();
        assert!(first <= Lsn(101), "records from `keep` on are there");
        let skipped = (first.0 - 1) as usize;
        assert_eq!(records, expected[skipped..], "every kept record is there, in order, unchanged");
        assert!(poll_once(&mut log).is_pending(), "what was recovered is no news");
        let record = vec![incarnation; 100];
        log.append(&record);
        expected.push(record);
        log.submit();
        let durable = await_durable(&mut log, Lsn(expected.len() as u64)).expect("a healthy log");
        assert_eq!(durable, Lsn(expected.len() as u64), "the count goes on where it ended");
    }
}
