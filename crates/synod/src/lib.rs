//! The `synod` binary: runs nodes, sends client requests, and tests local clusters under faults.
//!
//! ```text
//! synod kv --id 1 --peers 1=127.0.0.1:7001 --data data/1 --bootstrap &
//! synod put greeting hello --peers 1=127.0.0.1:7001
//! ```
//!
//! # Guarantees
//!
//! - **Explicit outcomes.** The [exit code](error::Exit) says whether a request was applied, was
//!   not applied, or has an unknown outcome.
//! - **Scriptable.** Results go to standard output, as a table, plain text or JSON. Progress and
//!   errors go to standard error. A closed output pipe is not an error.
//! - **Strict verdicts.** `demo` and `chaos` pass only if the history is linearizable, every
//!   acknowledged write was applied exactly once, and all replicas hold the same state. A check
//!   that times out or has nothing to check fails.
//! - **No orphans.** The nodes of a local test cluster exit with their parent, even after SIGKILL.
//!
//! # Assumptions
//!
//! The disk honors `fsync`, and local clusters can use the loopback interface.
//!
//! # Limits
//!
//! A primary/backup store supports only put, append, get, delete, load, shell and status. There is
//! no daemon mode: use a service manager to start and stop nodes.
//!
//! # Where to start reading
//!
//! [`cli`] lists the commands, and `dispatch` calls their modules in [`commands`].
//! [`commands::node`] runs servers, and [`store`] is the client for all kinds of store. [`testbed`]
//! runs the local clusters of `demo`, `chaos` and `bench`. This crate contains no protocol logic.

/// Replaces `std::eprintln!`, which panics if standard error is closed, and blocks if nothing
/// reads standard error.
macro_rules! eprintln {
    ($($arguments:tt)*) => {
        $crate::logging::write_line((format!($($arguments)*) + "\n").as_bytes())
    };
}

pub mod cli;
pub mod commands;
pub mod config;
mod data_dir;
mod dispatch;
pub mod endpoints;
pub mod error;
pub mod flags;
mod line_editor;
mod logging;
mod membership;
pub mod output;
mod output_file;
pub mod store;
mod supervisor;
pub mod testbed;

pub use dispatch::main;

/// Compiles the README's Rust example as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
mod readme {}
