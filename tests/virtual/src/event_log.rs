//! A running hash of all events. Two runs of the same seed must produce the same hash.
//!
//! Each line of a trace ends with the hash so far, so `diff` finds where two runs diverge.

use std::{
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

pub static HASH: AtomicU64 = AtomicU64::new(0);
/// Whether each event is printed.
pub static IS_TRACING: AtomicBool = AtomicBool::new(false);

/// Returns the virtual time on the calling host, or zero outside of a host.
pub fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

/// Records an event and the bytes that it carries.
pub fn record(at: Duration, event: fmt::Arguments<'_>, bytes: &[u8]) {
    let (event, mut hasher) = (event.to_string(), DefaultHasher::new());
    (HASH.load(Relaxed), at, &event, bytes).hash(&mut hasher);
    HASH.store(hasher.finish(), Relaxed);
    if IS_TRACING.load(Relaxed) {
        println!("{:>12.6} {event} ={:016x}", at.as_secs_f64(), hasher.finish());
    }
}
