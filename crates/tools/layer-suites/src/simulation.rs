//! Deterministic simulations of the replicated store ([`kv`]), the primary/backup store ([`pb`]), the
//! sharded store ([`shard`]) and the lock service ([`locks`]). [`present`] puts them into words.
//!
//! The simulations run the production logic of servers (cores) and clients (clerks) without I/O,
//! and check invariants after every event. After the fault phase, the store must reach quiescence and
//! its clients' history must be linearizable.
//!
//! Start reading at [`sim_cluster`], which drives a store. In [`random_runs`] the seed determines
//! sizes, workload and faults, while [`scenarios`] follow scripts. The tests themselves are in the
//! crates of their layers.

pub mod clients;
pub mod history;
#[cfg(feature = "kvpaxos")]
pub mod kv;
#[cfg(feature = "lockmgr")]
pub mod locks;
#[cfg(feature = "pbservice")]
pub mod pb;
pub mod present;
pub mod random_runs;
#[cfg(feature = "kvpaxos")]
pub mod replacements;
pub mod scenarios;
#[cfg(feature = "shardkv")]
pub mod shard;
pub mod sim_cluster;
pub mod slow_hardware;
pub mod workload;
