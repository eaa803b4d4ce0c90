//! The story of a run, and a running hash of all its events. Two runs of one seed have the same hash.
//!
//! Each line of a trace ends with the hash so far, so `diff` finds where two runs diverge.

use std::{
    cell::RefCell,
    hash::{DefaultHasher, Hash, Hasher},
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use crate::now;

/// The hash of all events so far.
pub static HASH: AtomicU64 = AtomicU64::new(0);
/// Whether each event is printed.
pub static IS_TRACING: AtomicBool = AtomicBool::new(false);

thread_local! {
    static STORY: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Adds an event to the hash.
pub fn hash(event: impl Hash) {
    let mut hasher = DefaultHasher::new();
    (HASH.load(Relaxed), now(), event).hash(&mut hasher);
    HASH.store(hasher.finish(), Relaxed);
}

/// Adds an event to the hash and the trace.
pub fn trace(event: &str) {
    hash(event);
    if IS_TRACING.load(Relaxed) {
        println!("{:>8.3} {event} ={:016x}", now().as_secs_f64(), HASH.load(Relaxed));
    }
}

/// Adds a fault, an act or a verdict to the story, which is printed if the run fails.
pub fn tell(event: &str) {
    trace(event);
    STORY.with_borrow_mut(|story| *story += &format!("{:>8.3} {event}\n", now().as_secs_f64()));
}

/// Returns the story so far, and begins a new one.
#[must_use]
pub fn story() -> String {
    STORY.take()
}
