//! The events of a run, from which a failure is explained.
//!
//! The trace is global, because a panic or a signal must be explained too.

use std::{
    collections::VecDeque,
    fmt::{self, Write},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use project::machine::{CALL_EVENTS, name};
use protocol::NodeId;
use tracing::{
    Level, Subscriber,
    field::{Field, Visit},
    level_filters::LevelFilter,
};
use tracing_subscriber::{Layer, filter::Targets, layer::Context, prelude::*};

/// The number of events that are kept. Older ones are dropped.
const MAX_EVENTS: usize = 200_000;
/// The longest text of an event, in bytes.
const MAX_TEXT_BYTES: usize = 400;

/// The libraries whose own events would only hide those of the design.
const SILENT_CRATES: [&str; 3] = ["tarpc::", "net::", "wal::"];
/// The layers that a project may be given. Their events count from the level `INFO` on.
const GIVEN_CRATES: [&str; 4] = ["viewservice::", "paxos::", "paxosrsm::", "shardmaster::"];

static TRACE: Mutex<Trace> = Mutex::new(Trace {
    now: Duration::ZERO,
    running_machine: None,
    is_printing: false,
    events: VecDeque::new(),
});

struct Trace {
    /// The start of the present tick. All events of a tick have this time.
    now: Duration,
    running_machine: Option<NodeId>,
    is_printing: bool,
    events: VecDeque<Event>,
}

/// One line of the trace.
#[derive(Clone)]
pub(crate) struct Event {
    pub(crate) time: Duration,
    /// `None` for an act of the test.
    pub(crate) machine: Option<NodeId>,
    pub(crate) kind: Kind,
    pub(crate) text: String,
    /// For a step of a call, the description of its request.
    pub(crate) request: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The test has begun or ended a fault, or has acted as the operator.
    Fault,
    /// A client has begun or finished an operation.
    Operation,
    /// A step of a call, or a fault of the network that affects only a few messages.
    Call,
    /// A `tracing` event of the design, or of a layer that it was given.
    Log,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let who = self.machine.map_or("==".to_owned(), name);
        write!(f, "{:>7.3} {who:<3} {}", self.time.as_secs_f64(), with_names(&self.text))
    }
}

/// Replaces each `NodeId(2)` in `text` by the name that the trace uses, `n2`.
fn with_names(text: &str) -> String {
    let mut parts = text.split("NodeId(");
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let id = part.split_once(')').and_then(|(id, rest)| Some((id.parse().ok()?, rest)));
        match id {
            Some((id, rest)) => result += &format!("{}{rest}", name(NodeId(id))),
            None => result += &format!("NodeId({part}"),
        }
    }
    result
}

fn trace() -> MutexGuard<'static, Trace> {
    TRACE.lock()
}

/// Makes the `tracing` events of this process part of the trace. With `is_printing`, each event is printed.
pub(crate) fn start(is_printing: bool) {
    trace().is_printing = is_printing;
    let filter = Targets::new()
        .with_default(Level::DEBUG)
        .with_targets(GIVEN_CRATES.map(|name| (name, Level::INFO)))
        .with_targets(SILENT_CRATES.map(|name| (name, LevelFilter::OFF)));
    tracing_subscriber::registry().with(filter).with(Recorder).init();
}

pub(crate) fn now() -> Duration {
    trace().now
}

pub(crate) fn set_now(now: Duration) {
    trace().now = now;
}

/// Returns the machine whose tasks are running, or `None` while the test itself is.
pub(crate) fn running_machine() -> Option<NodeId> {
    trace().running_machine
}

pub(crate) fn set_running_machine(machine: Option<NodeId>) {
    trace().running_machine = machine;
}

/// Adds an event of the test or of a client.
pub(crate) fn record(kind: Kind, machine: Option<NodeId>, text: String) {
    push(Event { time: now(), machine, kind, text, request: None });
}

/// Returns the events so far, oldest first.
pub(crate) fn events() -> Vec<Event> {
    trace().events.iter().cloned().collect()
}

fn push(mut event: Event) {
    event.text.truncate(event.text.floor_char_boundary(MAX_TEXT_BYTES));
    event.text = event.text.replace('\n', " ");

    let mut trace = trace();
    if trace.is_printing {
        println!("{event}");
    }
    if trace.events.len() == MAX_EVENTS {
        trace.events.pop_front();
    }
    trace.events.push_back(event);
}

/// Adds each `tracing` event to the trace, as an event of the machine that is running.
struct Recorder;

impl<S: Subscriber> Layer<S> for Recorder {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let kind = if event.metadata().target() == CALL_EVENTS { Kind::Call } else { Kind::Log };
        let text = String::new();
        let mut line = Event { time: now(), machine: running_machine(), kind, text, request: None };
        event.record(&mut line);
        push(line);
    }
}

impl Visit for Event {
    fn record_str(&mut self, field: &Field, value: &str) {
        if self.kind == Kind::Call && field.name() == "request" {
            self.request = Some(value.to_owned());
        } else {
            self.record_debug(field, &value);
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.text.insert_str(0, &format!("{value:?}"));
        } else {
            let _ = write!(self.text, " {field}={value:?}");
        }
    }
}
