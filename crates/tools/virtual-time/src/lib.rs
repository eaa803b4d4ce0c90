//! Makes the clock and the randomness of a process follow a seed, so that async code repeats its run.
//!
//! ```no_run
//! #[virtual_time::test]
//! async fn an_hour_passes_at_once() {
//!     let started = std::time::Instant::now();
//!     tokio::time::sleep(std::time::Duration::from_secs(3600)).await;
//!     assert_eq!(started.elapsed().as_secs(), 3600);
//! }
//! # fn main() {}
//! ```
//!
//! Pausing tokio's clock is not enough for that. tarpc takes its deadlines from the system's clock, and
//! `select!`, hash maps and nonces take their randomness from the system too. So this crate defines the C
//! library's functions for both. They work as usual until [`take_over_process`] is called, and tests in real
//! time can share a program with tests in virtual time.
//!
//! # Limits
//!
//! No seed decides the order of threads, or what comes from a socket, a file or a raw system call. A run
//! therefore has no sockets, and a test fails if it starts a thread. To find the other causes, a test runs
//! twice, and fails if its two runs differ.
//!
//! A run must not call `tokio::time::resume`, which would wait for the system's clock for ever.
//!
//! Only tests and simulations may link this crate.
//!
//! # Where to start reading
//!
//! `process.rs` has the time and the randomness of a run, and `c_library.rs` puts them in place of the
//! system's. [`event_log`] shows whether two runs were the same. `test.rs` gives each test its processes.

mod begin;
#[allow(unsafe_code, reason = "it defines functions of the C library")]
mod c_library;
pub mod event_log;
mod process;
#[cfg(feature = "test")]
mod test;

pub use begin::begin_run;
pub use process::{new_runtime, now, take_over_process};
#[cfg(feature = "test")]
pub use test::{assert_repeats, seeds};
#[cfg(feature = "test")]
pub use virtual_time_macros::test;
