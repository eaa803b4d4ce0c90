//! The gateway's own metrics: connections and requests.

mod samples;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use protocol::Histogram;
pub use samples::{Labels, Samples};

/// The protocol of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Protocol {
    Redis,
    Http,
}

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Outcome {
    Ok,
    /// The client's mistake, or a failed condition.
    Refused,
    /// The store could not serve it, and has not applied it.
    Unavailable,
    /// It may have been applied.
    Unknown,
}

/// The label values of [`Protocol`] and [`Outcome`], in the order of their variants.
const PROTOCOLS: [&str; 2] = ["redis", "http"];
const OUTCOMES: [&str; 4] = ["ok", "refused", "unavailable", "unknown"];

/// The requests with one protocol and command.
#[derive(Default)]
struct Requests {
    outcomes: [u64; OUTCOMES.len()],
    durations: Histogram,
}

pub(crate) struct Metrics {
    /// For each protocol, a value of which each open connection holds a clone.
    connections: [Arc<()>; PROTOCOLS.len()],
    /// Bounded, because the commands are constants of the program.
    requests: Mutex<BTreeMap<(Protocol, &'static str), Requests>>,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        Self { connections: <_>::default(), requests: Mutex::default() }
    }

    /// Counts a connection until the result is dropped.
    pub(crate) fn connection(&self, protocol: Protocol) -> impl Send + use<> {
        Arc::clone(&self.connections[protocol as usize])
    }

    /// Counts a finished request. This is on the path of every Redis command.
    pub(crate) fn request(
        &self,
        protocol: Protocol,
        command: &'static str,
        outcome: Outcome,
        duration: Duration,
    ) {
        let mut all = self.requests();
        let requests = all.entry((protocol, command)).or_default();
        requests.outcomes[outcome as usize] += 1;
        requests.durations.record(duration);
    }

    pub(crate) fn add_to(&self, samples: &mut Samples) {
        for (protocol, clones) in PROTOCOLS.into_iter().zip(&self.connections) {
            let (help, open) = ("Open connections to the gateway.", Arc::strong_count(clones) - 1);
            samples.gauge("synod_connections", help, &[("protocol", protocol)], open as f64);
        }
        for (&(protocol, command), requests) in self.requests().iter() {
            let labels = [("protocol", PROTOCOLS[protocol as usize]), ("command", command)];
            let help = "Durations of the gateway's requests.";
            samples.histogram("synod_request_duration_seconds", help, &labels, &requests.durations);
            for (result, count) in OUTCOMES.into_iter().zip(requests.outcomes) {
                let labels = [labels[0], labels[1], ("result", result)];
                let help = "Requests that the gateway has answered.";
                samples.counter("synod_requests_total", help, &labels, count as f64);
            }
        }
    }

    fn requests(&self) -> MutexGuard<'_, BTreeMap<(Protocol, &'static str), Requests>> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
