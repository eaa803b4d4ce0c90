//! The conformance suite for [`Log`].

use std::io;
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
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                    thread::park_timeout(remaining);
                }
            }
        }
    }
}

/// Polls the log without waiting.
fn poll_once(log: &mut impl Log) -> Poll<io::Result<Lsn>> {
    log.poll_durable(&mut Context::from_waker(Waker::noop()))
}

/// Runs the conformance suite on a [`Log`] implementation.
///
/// Each call to `open` must open the same, initially empty log, and return it with its first LSN
/// and recovered records. Unless `is_persistent`, `open` is called only once.
///
/// # Panics
///
/// If the log violates a rule. The message names the rule.
pub fn check_log<L: Log>(mut open: impl FnMut() -> (L, Lsn, Vec<Vec<u8>>), is_persistent: bool) {
    let (mut log, first, records) = open();
    assert_eq!((first, records.len()), (Lsn(1), 0), "a new log must be empty and start at LSN 1");
    assert!(poll_once(&mut log).is_pending(), "an empty log must report nothing");

    log.append(b"one");
    log.append(b"");
    assert!(poll_once(&mut log).is_pending(), "unsubmitted records must not be reported");
    log.submit();
    let durable = await_durable(&mut log, Lsn(2)).expect("a healthy log");
    assert_eq!(durable, Lsn(2), "LSNs must be consecutive");
    assert!(poll_once(&mut log).is_pending(), "an LSN must not be reported twice");
    log.submit();
    assert!(poll_once(&mut log).is_pending(), "an empty submit must report nothing");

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
            assert!(durable > previous, "the durable LSN must increase");
            assert_eq!(
                durable,
                Lsn(expected.len() as u64),
                "only submitted records may be durable"
            );
            previous = durable;
        }
    }
    await_durable(&mut log, Lsn(expected.len() as u64)).expect("a healthy log");
    log.truncate_prefix(Lsn(101));
    log.append(b"after truncation");
    expected.push(b"after truncation".to_vec());
    log.submit();
    let durable = await_durable(&mut log, Lsn(expected.len() as u64)).expect("a healthy log");
    assert_eq!(durable, Lsn(expected.len() as u64), "truncation must not change LSNs");
    log.truncate_prefix(Lsn(101));
    log.submit();
    assert!(poll_once(&mut log).is_pending(), "truncation must report nothing");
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
        assert!(first <= Lsn(101), "needed records must not be truncated");
        let skipped = (first.0 - 1) as usize;
        assert_eq!(records, expected[skipped..], "retained records must be recovered unchanged");
        assert!(poll_once(&mut log).is_pending(), "recovered records must not be reported");
        let record = vec![incarnation; 100];
        log.append(&record);
        expected.push(record);
        log.submit();
        let durable = await_durable(&mut log, Lsn(expected.len() as u64)).expect("a healthy log");
        assert_eq!(durable, Lsn(expected.len() as u64), "LSNs must continue after reopening");
    }
}
