//! Prints the events of a test, from which `cargo xtask test` explains a failure.
//!
//! Events are printed only while the test is *traced*. `xtask` repeats a failed test in that way, and
//! shows the events since the last [`begin_run`].

use std::{
    cell::Cell,
    env, fmt,
    panic::{self, AssertUnwindSafe},
};

/// Set if the test is traced.
const TRACE: &str = "SYNOD_TRACE";

thread_local! {
    static IS_TRACING: Cell<bool> = Cell::new(env::var_os(TRACE).is_some());
}

/// Prints one event of a traced test. It takes the arguments of [`format!`], and evaluates them only
/// then.
#[macro_export]
macro_rules! event {
    ($($argument:tt)+) => {
        if $crate::is_tracing() {
            $crate::print_event(format_args!($($argument)+));
        }
    };
}

#[doc(hidden)]
pub fn print_event(event: fmt::Arguments<'_>) {
    for line in event.to_string().lines() {
        eprintln!("| {line}");
    }
}

/// Returns whether events are printed.
#[must_use]
pub fn is_tracing() -> bool {
    IS_TRACING.get()
}

/// Says that the earlier events and panics of this test are no cause of a later failure.
pub fn begin_run() {
    if is_tracing() {
        eprintln!("|-- a new run");
    }
}

/// Calls `run` without printing its events.
pub fn untraced<T>(run: impl FnOnce() -> T) -> T {
    let is_tracing = false;
    with_tracing(is_tracing, run)
}

/// Calls `run` and prints its events, even if the test is not traced.
pub(crate) fn traced<T>(run: impl FnOnce() -> T) -> T {
    let is_tracing = true;
    with_tracing(is_tracing, run)
}

fn with_tracing<T>(is_tracing: bool, run: impl FnOnce() -> T) -> T {
    let before = IS_TRACING.replace(is_tracing);
    let result = panic::catch_unwind(AssertUnwindSafe(run));
    IS_TRACING.set(before);
    result.unwrap_or_else(|panic| panic::resume_unwind(panic))
}
