//! The load generator: a closed loop of clients, each with one request in flight.
//!
//! The comparisons with other systems in `xtask/peers` use it for both sides.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    rc::Rc,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::{Error, ErrorKind, check_failed};

/// A distribution of durations.
pub struct Latencies(Vec<Duration>);

impl Latencies {
    /// Sorts the samples.
    #[must_use]
    pub fn new(mut samples: Vec<Duration>) -> Self {
        samples.sort_unstable();
        Self(samples)
    }

    /// Returns a quantile (0 to 1) in milliseconds, or `None` if there are no samples.
    #[must_use]
    pub fn quantile_ms(&self, quantile: f64) -> Option<f64> {
        let sample = self.0.get((self.0.len() as f64 * quantile) as usize).or(self.0.last())?;
        Some(sample.as_nanos() as f64 / 1e6)
    }

    /// Returns the count, selected quantiles, and a histogram of `[microseconds, count]` pairs.
    ///
    /// The histogram rounds each sample up to two significant digits.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let bucket = |sample: &Duration| {
            let micros = sample.as_nanos().div_ceil(1000).max(1) as u64;
            micros.next_multiple_of(10_u64.pow(micros.ilog10().saturating_sub(1)))
        };
        let buckets = self.0.chunk_by(|previous, next| bucket(previous) == bucket(next));
        let histogram: Vec<_> =
            buckets.map(|samples| [bucket(&samples[0]), samples.len() as u64]).collect();
        json!({
            "ops": self.0.len(),
            "p50_ms": self.quantile_ms(0.5),
            "p90_ms": self.quantile_ms(0.9),
            "p99_ms": self.quantile_ms(0.99),
            "max_ms": self.quantile_ms(1.0),
            "histogram_us": histogram,
        })
    }
}

#[derive(Default)]
struct Samples {
    by_kind: BTreeMap<&'static str, Vec<Duration>>,
    errors: u64,
    /// The number of errors that left the outcome unknown.
    unknown: u64,
    first_error: Option<String>,
}

impl Samples {
    fn add(&mut self, result: Result<&'static str, Error>, latency: Duration) {
        match result {
            Ok(kind) => self.by_kind.entry(kind).or_default().push(latency),
            Err(error) => {
                self.errors += 1;
                if error.kind == ErrorKind::OutcomeUnknown {
                    self.unknown += 1;
                }
                self.first_error.get_or_insert(error.message);
            }
        }
    }
}

/// Runs the clients for `warmup`, then measures their throughput and latency for `duration`.
///
/// Each client is a closure that performs one request and returns a label, such as `"get"`, by
/// which latencies are grouped. `servers` lists the ids of the processes whose CPU time is
/// measured. Requests still in flight at the end count toward latency and errors, but not toward
/// throughput. Must run in a `LocalSet`.
pub async fn measure(
    clients: Vec<impl AsyncFnMut() -> Result<&'static str, Error> + 'static>,
    (warmup, duration): (Duration, Duration),
    servers: &[u32],
) -> Result<Value, Error> {
    let end = Instant::now() + warmup + duration;
    let samples = Rc::<RefCell<Samples>>::default();
    let mut tasks = JoinSet::new();
    for mut request in clients {
        let samples = Rc::clone(&samples);
        tasks.spawn_local(async move {
            let mut now = Instant::now();
            while now < end {
                let result = request().await;
                let sent_at = std::mem::replace(&mut now, Instant::now());
                samples.borrow_mut().add(result, now - sent_at);
            }
        });
    }

    if !warmup.is_zero() {
        tokio::time::sleep(warmup).await;
        samples.borrow_mut().by_kind.clear();
    }

    let client = [std::process::id()];
    let started = Instant::now();
    let server_before = cpu_micros(servers);
    let client_before = cpu_micros(&client);
    tokio::time::sleep(duration).await;
    let completed: usize = samples.borrow().by_kind.values().map(Vec::len).sum();
    let seconds = started.elapsed().as_secs_f64();
    let server_after = cpu_micros(servers);
    let client_after = cpu_micros(&client);
    tasks.join_all().await;

    let Samples { by_kind, errors, unknown, first_error } = samples.take();
    let all_samples: Vec<_> = by_kind.values().flatten().copied().collect();
    if completed == 0 {
        let reason = first_error.as_deref().unwrap_or("the run was too short");
        return Err(check_failed(format!("no request succeeded: {reason}")));
    }

    let ops = completed as f64;
    let server_us = (server_after - server_before) / ops;
    let client_us = (client_after - client_before) / ops;
    let mut report = Latencies::new(all_samples).to_json();
    for (kind, samples) in by_kind {
        report["by_kind"][kind] = Latencies::new(samples).to_json();
    }
    report["per_second"] = (ops / seconds).into();
    report["server_cpu_us_per_op"] = (!servers.is_empty()).then_some(server_us).into();
    report["client_cpu_us_per_op"] = client_us.into();
    report["errors"] = errors.into();
    report["unknown"] = unknown.into();
    report["first_error"] = first_error.into();
    Ok(report)
}

/// Returns the total CPU time of these processes, with a resolution of 10 ms.
fn cpu_micros(pids: &[u32]) -> f64 {
    /// The time unit of `/proc/PID/stat`, independent of the kernel's tick rate.
    const TICK_MICROS: f64 = 10_000.0;
    let ticks = |pid: &u32| -> Option<f64> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // Fields 14 and 15 are user and system time. Count from the end of field 2, the process
        // name in parentheses, because it may contain spaces.
        let (_, after_name) = stat.rsplit_once(')')?;
        let times = after_name.split_whitespace().skip(11).take(2);
        times.map(|ticks| ticks.parse::<f64>().ok()).sum()
    };
    pids.iter().filter_map(ticks).sum::<f64>() * TICK_MICROS
}
