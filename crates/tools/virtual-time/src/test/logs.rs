//! Makes the `tracing` events of a test part of its trace.

use std::{
    fmt::{self, Write},
    sync::atomic::Ordering::Relaxed,
};

use tracing::{
    Event, Level, Subscriber,
    field::{Field, Visit},
    level_filters::LevelFilter,
};
use tracing_subscriber::{Layer, filter::Targets, layer::Context, prelude::*};

use crate::{
    event_log::{HASH, hash},
    now,
};

/// Adds all later events to the hash. A traced test also prints them, except those of the level `TRACE`.
pub(super) fn add_to_trace() {
    // tarpc tells of each call, which the bytes on the network show as well.
    let filter = Targets::new().with_default(Level::TRACE).with_target("tarpc", LevelFilter::OFF);
    tracing_subscriber::registry().with(filter).with(Recorder).init();
}

struct Recorder;

impl<S: Subscriber> Layer<S> for Recorder {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut line = Line(String::new());
        event.record(&mut line);
        hash(&line.0);
        if *event.metadata().level() <= Level::DEBUG {
            let seconds = now().as_secs_f64();
            simulator::event!("{seconds:>8.3}{} ={:016x}", line.0, HASH.load(Relaxed));
        }
    }
}

/// The text of an event.
struct Line(String);

impl Visit for Line {
    /// Bytes would take long to format, and nobody could read them.
    fn record_bytes(&mut self, _: &Field, bytes: &[u8]) {
        hash(bytes);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let _ = match field.name() {
            "message" => write!(self.0, " {value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
    }
}
