//! The flags of whatever puts a store to the test.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum, builder::FalseyValueParser, value_parser};

use super::StoreKind;
use crate::config::Addresses;

/// The longest warm-up or measurement, in seconds.
const MAX_SECONDS: f64 = 86_400.0;

/// Returns the command-line spelling of an enum value.
pub fn value_name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().ok().filter(|seconds| (0.0..=MAX_SECONDS).contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or(format!("expected 0 to {MAX_SECONDS} seconds"))
}

/// The flags that `demo` and `chaos` share.
#[derive(Args, Clone, Debug)]
pub struct TestbedFlags {
    /// Run this many single-key clients. A sharded store also gets half as many transaction
    /// clients.
    #[arg(long, env = "SYNOD_CLIENTS", default_value_t = 16, value_parser = value_parser!(u16).range(1..))]
    pub clients: u16,
    /// Use this seed for all random choices.
    #[arg(long, env = "SYNOD_SEED")]
    pub seed: Option<u64>,
    /// Keep the nodes' data and logs here. By default they are kept only after a failure.
    #[arg(long, env = "SYNOD_DIR")]
    pub dir: Option<PathBuf>,
    /// Write every request and reply to this file, for `synod check history`.
    #[arg(long, env = "SYNOD_HISTORY", value_name = "FILE")]
    pub history: Option<PathBuf>,
}

/// The flags of `synod demo`.
#[derive(Args, Clone, Debug)]
pub struct DemoFlags {
    /// Run the demo on this kind of store.
    #[arg(long, env = "SYNOD_LAYER", default_value = "shard")]
    pub layer: StoreKind,
    /// Exit after the verdict instead of opening a shell.
    #[arg(long, env = "SYNOD_NO_SHELL", value_parser = FalseyValueParser::new())]
    pub no_shell: bool,
    /// Wait this long between two events.
    #[arg(long, env = "SYNOD_PAUSE", default_value = "1500ms", value_parser = humantime::parse_duration)]
    pub pause: Duration,
    #[command(flatten)]
    pub testbed: TestbedFlags,
}

pub(super) const DEMO_HELP: &str = "\
Examples:
  synod demo                           faults, a verdict, then a shell on the cluster
  synod demo --no-shell --seed 1       exit with the verdict
  synod demo --layer kv                one group, whose leader is killed and cut off
  synod demo --layer pb                a primary and a backup
  synod demo --history run.jsonl       then: synod check history run.jsonl";

/// The arguments of `synod check`.
#[derive(Args, Clone, Debug)]
pub struct CheckFlags {
    #[command(subcommand)]
    pub command: CheckCommand,
}

pub(super) const CHECK_HELP: &str = "\
Example:
  synod check history run.jsonl";

/// The subcommands of `synod check`.
#[derive(Clone, Debug, Subcommand)]
pub enum CheckCommand {
    /// Check a history for linearizability, and its transactions for strict serializability.
    #[command(after_help = HISTORY_HELP)]
    History {
        /// Read this file, as written by `demo --history` or `chaos --history`.
        file: PathBuf,
        /// Write a timeline of the history to this self-contained HTML file.
        #[arg(long, env = "SYNOD_HTML", value_name = "OUT")]
        html: Option<PathBuf>,
    },
}

const HISTORY_HELP: &str = "\
Examples:
  synod check history run.jsonl
  synod check history run.jsonl -o json
  synod check history run.jsonl --html run.html

It ends with 0 if one order explains every answer, and with 1 if none does, if none was found in
time, or if nothing in the history could have been wrong.";

/// A benchmark workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum WorkloadKind {
    /// Send only puts.
    Put,
    /// Send only gets.
    Get,
    /// Send only appends.
    Append,
    /// Send half gets and half puts.
    Mixed,
    /// Write two keys per transaction, in a sharded store.
    Txn,
    /// Run transfers between accounts, in a sharded store.
    Bank,
    /// Read and then write two Zipf-distributed keys per transaction, in a sharded store.
    Contended,
    /// Acquire and release exclusive locks, in a lock service.
    Lock,
}

/// The point at which a cross-group transaction is acknowledged.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum CommitProtocol {
    /// Acknowledge once all participants have voted yes: one round of consensus.
    Votes,
    /// Acknowledge once the decision is logged too, as in classic two-phase commit: two rounds.
    Classic,
}

/// The flags of `synod bench`.
#[derive(Args, Clone, Debug)]
pub struct BenchFlags {
    /// Run this workload.
    #[arg(value_enum, default_value_t = WorkloadKind::Put, value_name = "WORKLOAD")]
    pub workload: WorkloadKind,
    /// Measure a running store, given by its replicas or its shardmaster. Writes keys with the
    /// prefix `synod-bench/`, even for the workload `get`.
    #[arg(long, conflicts_with_all = ["groups", "colocated", "round_trip"])]
    pub peers: Option<Addresses>,
    /// Use this cluster id.
    #[arg(long, env = "SYNOD_CLUSTER", default_value_t = 1)]
    pub cluster: u64,
    /// Start a sharded store with this many groups of three replicas [default: 3].
    // No environment variable: `SYNOD_GROUPS` lists a node's group ids, and this is a count.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=64))]
    pub groups: Option<u32>,
    /// Host all groups on the same three nodes.
    #[arg(long, env = "SYNOD_COLOCATED", value_parser = FalseyValueParser::new())]
    pub colocated: bool,
    /// Make this percentage of transactions span two groups. By default keys are picked
    /// independently.
    #[arg(long, env = "SYNOD_CROSS", value_name = "PERCENT", value_parser = value_parser!(u64).range(..=100))]
    pub cross: Option<u64>,
    /// Use this commit protocol [default: votes].
    #[arg(long, env = "SYNOD_COMMIT")]
    pub commit: Option<CommitProtocol>,
    /// Add this round-trip time to every connection, those of clients included: 2ms.
    #[arg(long, env = "SYNOD_ROUND_TRIP", default_value = "0ms", value_parser = humantime::parse_duration)]
    pub round_trip: Duration,
    /// Run primary and backup without a log.
    #[arg(long, env = "SYNOD_IN_MEMORY", value_parser = FalseyValueParser::new())]
    pub in_memory: bool,
    /// Run this many clients, each with one request in flight.
    #[arg(long, short, env = "SYNOD_CLIENTS", default_value_t = 64, value_parser = value_parser!(u16).range(1..))]
    pub clients: u16,
    /// Use this many connections [default: one per 64 clients].
    #[arg(long, env = "SYNOD_CONNECTIONS")]
    pub connections: Option<u16>,
    /// Write values of this many bytes.
    #[arg(long, env = "SYNOD_SIZE", default_value_t = 256)]
    pub size: usize,
    /// Use this many keys or locks.
    #[arg(long, env = "SYNOD_KEYS", default_value_t = 10_000, value_parser = value_parser!(u64).range(1..))]
    pub keys: u64,
    /// Measure for this many seconds.
    #[arg(long, env = "SYNOD_SECONDS", default_value = "5", value_parser = parse_seconds)]
    pub seconds: Duration,
    /// Run for this many seconds before measuring.
    #[arg(long, env = "SYNOD_WARMUP", default_value = "1", value_parser = parse_seconds)]
    pub warmup: Duration,
    /// Use this seed for all random choices.
    #[arg(long, env = "SYNOD_SEED", default_value_t = 1)]
    pub seed: u64,
}

pub(super) const BENCH_HELP: &str = "\
Examples:
  synod bench                                    puts of 64 clients, on three temporary nodes
  synod bench put --store pb --clients 1         a primary and its backup
  synod bench lock --keys 1                      all clients compete for one lock
  synod bench txn --groups 4 --cross 10 --round-trip 2ms --commit classic -o json
  synod bench mixed --peers 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003";

/// The flags of `synod chaos`.
#[derive(Args, Clone, Debug)]
pub struct ChaosFlags {
    /// Inject faults for this many seconds.
    #[arg(long, env = "SYNOD_SECONDS", default_value_t = 60)]
    pub seconds: u32,
    #[command(flatten)]
    pub testbed: TestbedFlags,
}

pub(super) const CHAOS_HELP: &str = "\
Examples:
  synod chaos                                    a minute of it
  synod chaos --store shard                      and shards move all the time
  synod chaos --seconds 10 --seed 7 --history run.jsonl";
