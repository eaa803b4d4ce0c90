//! The gateway's own metrics: connections, requests and refusals.

mod samples;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use protocol::Histogram;
pub use samples::{Labels, Samples};

/// The least time between two log lines about refusals with the same protocol and cause.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(10);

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

/// Why a client was refused, or its connection closed.
#[derive(Clone, Copy)]
pub(crate) enum Refusal {
    Login,
    Connections,
    Memory,
}

impl Refusal {
    pub(crate) fn explain(self) -> &'static str {
        match self {
            Self::Login => "failed login: there is no user with this name and password",
            Self::Connections => {
                "max number of clients reached: close some, use another node, or see `ulimit -Hn`"
            }
            Self::Memory => {
                "the memory for connections is used up, and this one held the most: send less \
                 before reading the replies, or give a node with under 4 GiB more memory"
            }
        }
    }
}

/// The label values of [`Protocol`], [`Outcome`] and [`Refusal`], in the order of their variants.
const PROTOCOLS: [&str; 2] = ["redis", "http"];
const OUTCOMES: [&str; 4] = ["ok", "refused", "unavailable", "unknown"];
const REFUSALS: [&str; 3] = ["login", "connections", "memory"];

/// The refusals with one protocol and cause.
#[derive(Default)]
struct Refusals {
    count: u64,
    logged_at: Option<Instant>,
}

/// The requests with one protocol and command.
#[derive(Default)]
struct Requests {
    outcomes: [u64; OUTCOMES.len()],
    durations: Histogram,
}

#[derive(Default)]
pub(crate) struct Metrics {
    /// For each protocol, a value of which each open connection holds a clone.
    connections: [Arc<()>; PROTOCOLS.len()],
    /// The requests by protocol and command. The map is bounded, because the commands are constants
    /// of the program.
    requests: Mutex<BTreeMap<(Protocol, &'static str), Requests>>,
    refusals: Mutex<[[Refusals; REFUSALS.len()]; PROTOCOLS.len()]>,
}

impl Metrics {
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
        let mut all = self.requests.lock();
        let requests = all.entry((protocol, command)).or_default();
        requests.outcomes[outcome as usize] += 1;
        requests.durations.record(duration);
    }

    /// Counts a refusal, and logs it at a bounded rate.
    pub(crate) fn refusal(&self, protocol: Protocol, cause: Refusal, peer: SocketAddr) {
        let mut refusals = self.refusals.lock();
        let Refusals { count, logged_at } = &mut refusals[protocol as usize][cause as usize];
        *count += 1;

        if logged_at.is_none_or(|logged_at| logged_at.elapsed() >= REFUSAL_LOG_INTERVAL) {
            *logged_at = Some(Instant::now());
            let protocol = PROTOCOLS[protocol as usize];
            let cause = cause.explain();
            tracing::warn!("refused the {protocol} client {peer} ({count} so far): {cause}");
        }
    }

    /// Adds the present counts to the samples of a scrape.
    pub(crate) fn add_to(&self, samples: &mut Samples) {
        for (protocol, refusals) in PROTOCOLS.into_iter().zip(&*self.refusals.lock()) {
            for (cause, Refusals { count, .. }) in REFUSALS.into_iter().zip(refusals) {
                let help = "Failed logins, and connections that were closed at a limit.";
                let labels = [("protocol", protocol), ("cause", cause)];
                samples.counter("synod_refused_clients_total", help, &labels, *count as f64);
            }
        }

        for (protocol, clones) in PROTOCOLS.into_iter().zip(&self.connections) {
            let help = "Open connections to the gateway.";
            let open = Arc::strong_count(clones) - 1;
            samples.gauge("synod_connections", help, &[("protocol", protocol)], open as f64);
        }

        for (&(protocol, command), requests) in self.requests.lock().iter() {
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
}
