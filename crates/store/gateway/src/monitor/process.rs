//! The metrics of the process itself, under the names that Prometheus's own libraries use.

use std::{
    fs,
    time::{SystemTime, UNIX_EPOCH},
};

use net::tls::Certificates;
use rustix::process::{Resource, getrlimit};

use crate::metrics::Samples;

/// The unit of the CPU times in `/proc`, which Linux keeps fixed.
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the figures that this system offers. Most need `/proc`.
pub(super) fn samples(started_at: SystemTime, certificates: Option<&Certificates>) -> Samples {
    let mut samples = Samples::default();
    let labels = [("version", env!("CARGO_PKG_VERSION"))];
    samples.gauge("synod_build_info", "Always 1, with the version as a label.", &labels, 1.0);
    if let Some(seconds) = cpu_seconds() {
        samples.counter("process_cpu_seconds_total", "User and system CPU time.", &[], seconds);
    }

    let started_at = unix_seconds(started_at);
    let expires_at = certificates.and_then(|certificates| unix_seconds(certificates.expires_at()));
    let open_files = fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as f64);
    let max_files = getrlimit(Resource::Nofile).current.map(|limit| limit as f64);
    for (name, help, value) in [
        ("process_start_time_seconds", "The start of the process, in Unix time.", started_at),
        ("process_resident_memory_bytes", "Resident memory.", resident_bytes()),
        ("process_open_fds", "Open file descriptors.", open_files),
        ("process_max_fds", "The limit of open file descriptors.", max_files),
        ("synod_certificate_expiry_timestamp_seconds", "When the certificate expires.", expires_at),
    ] {
        if let Some(value) = value {
            samples.gauge(name, help, &[], value);
        }
    }
    samples
}

fn unix_seconds(time: SystemTime) -> Option<f64> {
    Some(time.duration_since(UNIX_EPOCH).ok()?.as_secs_f64())
}

fn cpu_seconds() -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // `utime` and `stime` are the 12th and 13th field after the name, which may contain spaces.
    let (_, after_name) = stat.rsplit_once(')')?;
    let times = after_name.split_whitespace().skip(11).take(2);
    let ticks = times.map(str::parse::<f64>).sum::<Result<f64, _>>().ok()?;
    Some(ticks / TICKS_PER_SECOND)
}

fn resident_bytes() -> Option<f64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let (_, after_label) = status.split_once("VmRSS:")?;
    let kib = after_label.split_whitespace().next()?;
    Some(kib.parse::<f64>().ok()? * 1024.0)
}
