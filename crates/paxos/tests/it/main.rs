//! Integration tests of `paxos`.
#![allow(unreachable_pub, reason = "a test binary exports nothing")]

mod examples;
mod golden;
mod instances;
mod interleavings;
mod leadership;
mod model_check;
mod node;
mod random_runs;
mod replica;
mod restored_copies;
mod scenarios;
mod scripts;
#[cfg(feature = "net")]
mod server;
mod sim_cluster;
mod slow_hardware;
mod storages;
mod testing;
