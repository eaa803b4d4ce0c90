//! Runs a local cluster of real processes, injects faults, and checks what its clients saw.
//!
//! The nodes are processes of the `synod` binary. `synod demo` and `synod chaos` differ only in the
//! faults that they inject into a [`ProcessCluster`], and `synod bench` calls [`measure()`].
//! `cargo run -p synod --example quickstart` kills a leader and checks the history.
//!
//! # Guarantees
//!
//! - **Strict checks.** A check that times out or has nothing to check fails.
//! - **No orphans.** The nodes exit with their parent, even after SIGKILL.
//!
//! # Assumptions
//!
//! The loopback interface is available. Workloads run in a tokio `LocalSet`.
//!
//! # Where to start reading
//!
//! `run.rs` is one run from start to checks. `processes.rs` starts and kills nodes, and `proxy.rs`
//! cuts their links. `workload.rs` and `bank.rs` are the clients, `recorder.rs` records their
//! history, and `verdict.rs` checks it.

mod addresses;
mod bank;
pub mod cluster;
mod error;
mod measure;
mod processes;
mod proxy;
mod recorder;
mod run;
mod store;
mod txn_keys;
mod verdict;
mod workload;

pub use addresses::free_addresses;
pub use bank::{Bank, BankCounts};
pub use error::{Error, ErrorKind, check_failed};
pub use measure::{Latencies, measure};
pub use net::NodeAddrs;
pub use processes::{Processes, REPLICAS, Topology};
pub use proxy::Partition;
pub use recorder::{Recorder, RecordingClient};
pub use run::{ProcessCluster, RunOptions, RunReport};
pub use store::Connections;
pub use txn_keys::{TxnKeys, TxnMix};
pub use verdict::{Check, interruptions, longest_outage, run_checks};
pub use workload::Workload;
