//! The roof: the one binary, whose verbs start nodes, talk to them, break them and judge them.
//!
//! # What it promises
//!
//! Each verb ends with a number that says whether anything may have happened, and a failure with
//! one sentence that names the next step. A verdict is *pass* only if every acknowledged write is
//! there exactly once, the recorded history is linearizable and all replicas hold the same state.
//! Whatever a verb started is gone when it ends.
//!
//! # What it assumes
//!
//! A directory on a disk whose sync means it, and the loopback device. It knows the layers below
//! only by their doors; nothing here decides what is chosen, applied or durable.
//!
//! # The idea in one picture
//!
//! ```text
//!   put get mget scan-all load shell      demo   chaos   bench
//!              │                            │ ▲      │
//!              ▼                            ▼ │      ▼ kill, cut, heal
//!        store::Client            trial: witnesses   nodes: processes
//!              │                            │              │
//!              └────────── TCP ─────────────┴──────▶ node: paxosrsm on a wal
//!                                           │        view, pb: a view service and servers
//!                                           │        master, shard: a shardmaster and groups
//!                                           ▼ everything asked and heard
//!                                       histcheck ──▶ verdict
//! ```
//!
//! # Invariants
//!
//! * Results go to standard output, narration to standard error; when nobody reads the results any
//!   more, the verb ends, and that is no failure.
//! * Every flag is a variable of the same name, and every command takes a format.
//! * What a client was not told is recorded as unknown, never as failed, and whoever goes on from
//!   there counts as another client.
//! * An unknown verdict is no pass, and neither is a verdict over nothing.
//! * No node outlives the command that started it, even if that command is killed.
//!
//! # What was left out
//!
//! A primary/backup store has only the verbs that its layer has. There is no daemon mode and no remote control of nodes: the system's own
//! tools start and stop processes.
//!
//! # Reading order
//!
//! [`cli`], [`config`], `dispatch` and [`error`] lead from the command line to the exit code.
//! `node` and `pb` run servers. [`store`] is the client behind `kv`, `txn`, `load` and `shell`.
//! [`testbed`] and [`processes`] are the testbed of `demo`, `chaos` and [`mod@bench`]. Each other
//! command has a module of its own.

/// Says something on standard error. Whoever speaks to a terminal that is gone goes on all the same: the
/// macro of this name in the standard library would end the program there.
macro_rules! eprintln {
    ($($words:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), $($words)*);
    }};
}

pub mod bench;
pub mod chaos;
pub mod check;
pub mod cli;
mod cluster;
pub mod config;
pub mod demo;
mod dispatch;
pub mod error;
mod kv;
mod line_editor;
mod load;
mod lock;
pub mod logtool;
pub mod membership;
mod node;
pub mod output;
mod pb;
pub mod processes;
mod records;
mod shell;
pub mod snapshottool;
mod status;
pub mod store;
pub mod testbed;
mod txn;
mod version;

pub use dispatch::main;

/// What the README shows is compiled.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
mod readme {}
