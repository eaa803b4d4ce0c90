//! Machines, links and their faults, on which async code runs in virtual time, the same way for each seed.
//!
//! Servers run on this hardware unchanged, with their real log, RPC and timers. Three harnesses share it: the
//! verdicts on projects (`project-suites`), the whole store (`tests/virtual-store`), and the tests of
//! `cluster`. A harness decides what runs on a machine, and when a fault begins and ends. This crate names
//! no layer above `wal`.
//!
//! The clock and the randomness of a run come from `virtual-time`.
//!
//! # Where to start reading
//!
//! [`Hardware`] connects the [`Machine`]s, and lets each [`Fault`] begin and end. A machine's disk is a
//! [`Volume`], and `network.rs` has what its connections do at random.
//!
//! # Adding a fault
//!
//! Add a variant to [`Fault`], and the compiler names the three places that must handle it. Each harness can
//! then begin the fault. Random runs meet it once `random_fault` draws it, in `tests/virtual-store` and in
//! `project-suites`. That step is deliberate, because a project's page must name each fault of its verdict.

mod disk;
mod fault;
mod hardware;
mod machine;
mod network;

pub use disk::{Condition, INTERRUPTED_SYNCS, Volume};
pub use fault::Fault;
pub use hardware::Hardware;
pub use machine::Machine;
