//! The `synod` binary: runs nodes, sends client requests, and tests local clusters under faults.
//!
//! ```text
//! synod start &
//! synod put greeting hello
//! ```
//!
//! A program that calls [`main_with`] is this binary on another consensus core or log.
//!
//! # Guarantees
//!
//! - **Explicit outcomes.** The [exit code](Exit) says whether a request was applied, was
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
//! `cli.rs` lists the commands, and `dispatch.rs` calls their modules in `commands/`.
//! `commands/start.rs` runs a node of the whole store, and `commands/serve.rs` one of a single layer.
//! `parts.rs` starts that layer on the program's core and log.
//! `store.rs` finds what runs at `--addr` and is its client.
//! This crate contains no protocol logic.
//!
//! `commands/testing/` has `demo`, `chaos`, `bench` and `check`. Only these commands use a test
//! tool: [`process_cluster`] runs their local clusters, and [`history_checker`] checks histories.

/// Replaces `std::eprintln!`, which panics if standard error is closed, and blocks if nothing
/// reads standard error.
macro_rules! eprintln {
    ($($arguments:tt)*) => {
        $crate::logging::write_line((format!($($arguments)*) + "\n").as_bytes())
    };
}

mod arguments;
mod cli;
mod color;
mod commands;
mod config;
mod data_dir;
mod dispatch;
mod endpoints;
mod entries;
mod error;
mod features;
mod flags;
mod gateway;
mod group_dirs;
mod help;
mod inspection;
mod line_editor;
mod loading;
mod logging;
mod memory;
mod monitor;
mod next_steps;
mod output;
mod output_file;
mod pair;
mod parent;
mod parts;
mod progress;
mod security;
mod service;
mod signals;
mod store;
mod supervisor;
mod words;

pub use self::gateway::MonitorFlags;
pub use cli::command;
pub use cluster::backup::Put;
pub use commands::serve::NodeFlags;
pub use commands::testing::local_cluster::supervise;
pub use dispatch::{main, main_with};
pub use endpoints::Endpoints;
pub use error::{CliError, Exit};
pub use flags::Format;
pub use next_steps::{NEXT_STEPS, NextStep};
pub use pair::pair_report;
pub use parts::Parts;
pub use store::{Client, Connections};

/// Compiles the README's Rust example as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../../../README.md")]
mod readme {}
