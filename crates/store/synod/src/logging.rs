//! Log lines and other messages on standard error.
//!
//! A node must keep serving while nothing reads its standard error. Its lines therefore go through
//! a bounded queue to a thread. Lines that do not fit are dropped, and their number is reported.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    io::{self, Write},
    path::Path,
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, Sender, bounded};
use tracing_subscriber::{filter::Targets, prelude::*};

use crate::{color, next_steps};

/// The default of `SYNOD_LOG` for `synod serve`.
const DEFAULT_FILTER: &str = "info,tarpc=off";
/// The default for all other commands. The replicas of `synod start` would each report a lost
/// connection, and their wait to be added, which the cluster does by itself. A client would report
/// its connections to nodes that have no id yet.
const BRIEF_FILTER: &str =
    "warn,cluster=info,net::tls=info,tarpc=off,net::peers=error,net::identity=error";
/// The length of the queue at which further lines are dropped.
const MAX_QUEUED_LINES: usize = 1024;
/// The longest time that an exiting process waits for its last lines to be read.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

enum Queued {
    Line(Vec<u8>),
    /// Is dropped once the lines before it are written.
    Flush(Sender<()>),
}

/// Unset while lines are written directly.
static QUEUE: OnceLock<Sender<Queued>> = OnceLock::new();
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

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

/// Writes the first line of a server: its version, and its `data` directory if it has one.
pub(crate) fn introduce(data: Option<&Path>) {
    let version = env!("CARGO_PKG_VERSION");
    let Some(data) = data else { return eprintln!("this is synod {version}") };
    // The reader of a service's log does not know its working directory.
    let data = std::path::absolute(data).unwrap_or_else(|_| data.to_owned());
    eprintln!("this is synod {version}, with its data in {}", data.display());
}

/// Queues all later lines, so that [`write_line`] never blocks. Call [`flush`] before exiting.
pub(crate) fn write_in_background() -> io::Result<()> {
    let (sender, queue) = bounded(MAX_QUEUED_LINES);
    std::thread::Builder::new().name("stderr".to_owned()).spawn(move || write_queued(&queue))?;
    QUEUE.get_or_init(|| sender);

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
///
/// The line may quote an error of a layer, whose [next step](next_steps) is made specific.
pub(crate) fn write_line(line: &[u8]) {
    let line = next_steps::make_specific(&String::from_utf8_lossy(line)).into_bytes();
    let Some(queue) = QUEUE.get() else {
        let _ = io::stderr().write_all(&line);
        return;
    };
    if queue.try_send(Queued::Line(line)).is_err() {
        DROPPED_LINES.fetch_add(1, Relaxed);
    }
}

/// Waits up to [`FLUSH_TIMEOUT`] until all queued lines are written.
pub(crate) fn flush() {
    let Some(queue) = QUEUE.get() else { return };
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    let (marker, written) = bounded(0);
    if queue.send_deadline(Queued::Flush(marker), deadline).is_ok() {
        // Nothing is ever sent. The wait ends when the writing thread drops the marker.
        let _ = written.recv_deadline(deadline);
    }
}

fn write_queued(queue: &Receiver<Queued>) {
    for queued in queue {
        match queued {
            Queued::Line(line) => {
                let _ = io::stderr().write_all(&line);
            }
            Queued::Flush(marker) => drop(marker),
        }

        let count = DROPPED_LINES.swap(0, Relaxed);
        if count > 0 {
            let _ =
                writeln!(io::stderr(), "dropped {count} log lines: standard error was not read");
        }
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
