//! Simulates `synod bench txn` with a machine for each node, and prints the report as JSON.
//!
//! `cargo run --release -p layer-simulations --example scale -- --groups 64 --cross 10`

use std::time::Duration;

use bytesize::ByteSize;
use clap::{Parser, value_parser};
use layer_simulations::shard::throughput::{Benchmark, TxnMix};

/// Simulate `synod bench txn` with a machine for each node. Times are virtual.
#[derive(Parser)]
struct Flags {
    /// Start this many groups of three replicas.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u32).range(1..=256))]
    groups: u32,
    /// Run this many clients for each group.
    #[arg(long, default_value_t = 128)]
    clients_per_group: u32,
    /// Make this percentage of transactions span two groups.
    #[arg(long, default_value_t = 0)]
    cross: u64,
    /// Use this many keys.
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// Select keys from a Zipf distribution with this exponent.
    #[arg(long, default_value_t = 0.0)]
    zipf: f64,
    /// Allow each node to send this much in a second.
    #[arg(long, default_value = "1GiB")]
    bandwidth: ByteSize,
    /// Run for this long before measuring.
    #[arg(long, default_value = "50ms", value_parser = humantime::parse_duration)]
    warmup: Duration,
    /// Measure for this long.
    #[arg(long, default_value = "100ms", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Use this seed for all random choices.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

fn main() {
    let flags = Flags::parse();
    let mix =
        TxnMix { keys: flags.keys, zipf: flags.zipf, writes: 2, cross: Some(flags.cross), span: 2 };
    let benchmark = Benchmark {
        groups: flags.groups,
        clients_per_group: flags.clients_per_group,
        mix,
        bandwidth: flags.bandwidth.0,
        warmup: flags.warmup,
        duration: flags.duration,
        seed: flags.seed,
    };
    println!("{}", benchmark.run());
}

/// A simulation spends a third of its time in the system's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
