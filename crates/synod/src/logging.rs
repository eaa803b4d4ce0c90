//! Log lines and other messages on standard error.
//!
//! A node must keep serving while nothing reads its standard error. Its lines therefore go through
//! a bounded queue to a thread. Lines that do not fit are dropped, and their number is reported.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    io::{self, Write},
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tracing_subscriber::{filter::Targets, prelude::*};

use crate::color;

/// The default of `SYNOD_LOG` for `synod serve`.
const DEFAULT_FILTER: &str = "info,tarpc=off";
/// The default for all other commands. The replicas of `synod start` would each report a lost
/// connection, and their wait to be added, which the cluster does by itself. A client would report
/// its connections to nodes that have no id yet.
const BRIEF_FILTER: &str =
    "warn,cluster=info,net::tls=info,tarpc=off,net::peers=error,net::identity=error";
/// The size of the queue at which further lines are dropped, in bytes.
const MAX_QUEUED_BYTES: usize = 256 << 10;
/// The longest time that an exiting process waits for its last lines to be read.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Queue {
    lines: Vec<u8>,
    /// The number of lines that were dropped after `lines`.
    dropped: u64,
    is_writing: bool,
}

/// `None` while lines are written directly.
static QUEUE: Mutex<Option<Queue>> = Mutex::new(None);
static QUEUE_CHANGED: Condvar = Condvar::new();

fn lock_queue() -> MutexGuard<'static, Option<Queue>> {
    QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sends the events that `SYNOD_LOG` selects to standard error. `is_brief` selects the default.
pub(crate) fn init(is_brief: bool) -> Result<(), String> {
    let chosen = std::env::var("SYNOD_LOG").ok();
    let is_brief = is_brief && chosen.is_none();
    let filter = chosen.as_deref().unwrap_or(if is_brief { BRIEF_FILTER } else { DEFAULT_FILTER });
    let filter: Targets = filter.parse().map_err(|error| format!("SYNOD_LOG: {error}"))?;
    let log = tracing_subscriber::fmt::layer()
        .with_ansi(color::supports_color(&io::stderr()))
        .with_target(!is_brief)
        .with_writer(|| EventWriter);
    tracing_subscriber::registry().with(log).with(filter).init();
    Ok(())
}

/// Queues all later lines, so that [`write_line`] never blocks. Call [`flush`] before exiting.
pub(crate) fn write_in_background() -> io::Result<()> {
    std::thread::Builder::new().name("stderr".to_owned()).spawn(write_queued_lines)?;
    *lock_queue() = Some(Queue::default());
    // The default hook could block, and so keep a broken node from exiting.
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("synod {panic}");
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            eprintln!("{backtrace}");
        }
        flush();
    }));
    Ok(())
}

/// Writes `line`, which must end with a newline or a carriage return. Errors are ignored.
pub(crate) fn write_line(line: &[u8]) {
    match &mut *lock_queue() {
        None => drop(io::stderr().write_all(line)),
        Some(queue) if queue.lines.len() >= MAX_QUEUED_BYTES => queue.dropped += 1,
        Some(queue) => {
            queue.lines.extend_from_slice(line);
            QUEUE_CHANGED.notify_all();
        }
    }
}

/// Waits up to [`FLUSH_TIMEOUT`] until all queued lines are written.
pub(crate) fn flush() {
    drop(QUEUE_CHANGED.wait_timeout_while(lock_queue(), FLUSH_TIMEOUT, |queue| {
        queue.as_ref().is_some_and(|queue| queue.is_writing || !queue.lines.is_empty())
    }));
}

fn write_queued_lines() {
    loop {
        let Queue { mut lines, dropped, .. } = take_queue();
        if dropped > 0 {
            let _ = writeln!(lines, "dropped {dropped} log lines: standard error was not read");
        }
        let _ = io::stderr().write_all(&lines);
    }
}

/// Marks the previous lines as written, and waits for new ones.
fn take_queue() -> Queue {
    let mut guard = lock_queue();
    loop {
        if let Some(queue) = &mut *guard {
            if !queue.lines.is_empty() {
                return std::mem::replace(queue, Queue { is_writing: true, ..Queue::default() });
            }
            queue.is_writing = false;
            QUEUE_CHANGED.notify_all();
        }
        guard = QUEUE_CHANGED.wait(guard).unwrap_or_else(PoisonError::into_inner);
    }
}

/// Receives each event of `tracing` as one write.
struct EventWriter;

impl Write for EventWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        write_line(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
