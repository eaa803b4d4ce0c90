//! Deterministic simulations of the replicated store (`kv`), the primary/backup store (`pb`) and
//! the sharded store (`shard`).
//!
//! The simulations run the production logic of servers (cores) and clients (clerks) without I/O,
//! and check invariants after every event.
//!
//! After the fault phase, the store must reach quiescence and its clients' history must be
//! linearizable. A failing seed prints the command that replays it.
//!
//! Start reading at `sim_cluster`, which drives a store. The tests are in `random_runs`, where the
//! seed determines sizes, workload and faults, and in `scenarios`, which follow scripts.
//! `slow_hardware` has random runs on slow links and disks. `combinations` and `full_disks` run
//! real servers instead of the simulator.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

mod clients;
mod code_probes;
mod combinations;
mod full_disks;
mod group;
mod history;
mod hosts;
mod kv;
mod kv_client;
mod pb;
mod random_runs;
mod scenarios;
mod shard;
mod sim_cluster;
mod slow_hardware;
mod workload;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
