//! The flags of `synod bench`.

use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use process_cluster::TxnMix;

use crate::{
    commands::testing::flags::StoreKind,
    endpoints::Endpoints,
    flags::{parse_duration, parse_size},
};

/// The default of `--zipf` for the workload `contended`, as in YCSB.
const ZIPF_EXPONENT: f64 = 0.99;

/// A benchmark workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum WorkloadKind {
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

impl WorkloadKind {
    pub(super) fn is_transactional(self) -> bool {
        matches!(self, Self::Txn | Self::Bank | Self::Contended)
    }
}

/// The point at which a cross-group transaction is acknowledged.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum CommitProtocol {
    /// Acknowledge once all participants have voted yes: one round of consensus.
    Votes,
    /// Acknowledge once the decision is logged too, as in classic two-phase commit: two rounds.
    Classic,
}

/// The way in which the workload `contended` reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ReadMode {
    /// Lock each key when it is read.
    ForUpdate,
    /// Read without locks, so that conflicts show at the commit.
    Plain,
}

/// The flags of `synod bench`.
#[derive(Args, Clone, Debug)]
pub(crate) struct BenchFlags {
    /// Run this workload.
    #[arg(value_enum, default_value_t = WorkloadKind::Put, value_name = "WORKLOAD")]
    pub(super) workload: WorkloadKind,
    /// Start this kind of store [default: kv, or shard if the workload or a flag needs it].
    #[arg(long, value_name = "KIND")]
    pub(super) store: Option<StoreKind>,
    /// Measure the running store at these nodes instead. Writes keys with the prefix
    /// `synod-bench/`, even for the workload `get`, and deletes them after the run.
    // No environment variable: a benchmark must not write to a real store by accident.
    #[arg(long, value_name = "HOST:PORT,...")]
    #[arg(conflicts_with_all = ["store", "groups", "shards", "colocated"])]
    #[arg(conflicts_with_all = ["round_trip", "bandwidth"])]
    pub(super) addr: Option<Endpoints>,
    /// Start this many groups, each on three nodes of `synod start` [default: 3].
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=64))]
    pub(super) groups: Option<u32>,
    /// Split the keys of a sharded store into this many shards, under `synod serve` [default: 256].
    #[arg(long, value_name = "N", requires = "groups")]
    #[arg(value_parser = value_parser!(u16).range(1..=i64::from(shardmaster::limits::MAX_SHARDS)))]
    pub(super) shards: Option<u16>,
    /// Host all groups on the same three nodes, under `synod serve`.
    #[arg(long)]
    pub(super) colocated: bool,
    /// Make this percentage of transactions span several groups. By default keys are picked
    /// independently.
    #[arg(long, value_name = "PERCENT")]
    #[arg(value_parser = value_parser!(u64).range(..=100))]
    pub(super) cross: Option<u64>,
    /// Make such a transaction span this many groups [default: 2].
    #[arg(long, value_name = "N", requires = "cross")]
    #[arg(value_parser = value_parser!(u8).range(1..))]
    pub(super) span: Option<u8>,
    /// Write this many keys in each transaction [default: 2].
    #[arg(long, value_name = "N")]
    #[arg(value_parser = value_parser!(u8).range(1..=64))]
    pub(super) writes: Option<u8>,
    /// Select the keys of transactions from a Zipf distribution with this exponent [default: 0, which
    /// is uniform; 0.99 for the workload `contended`].
    #[arg(long, value_name = "EXPONENT")]
    pub(super) zipf: Option<f64>,
    /// Use this commit protocol [default: votes].
    #[arg(long)]
    pub(super) commit: Option<CommitProtocol>,
    /// Read in this way in the workload `contended` [default: for-update].
    #[arg(long, value_name = "MODE")]
    pub(super) read: Option<ReadMode>,
    /// Add this round-trip time, such as 2ms, to all peer and client connections.
    #[arg(long, default_value = "0ms")]
    #[arg(value_name = "DURATION", value_parser = parse_duration)]
    pub(super) round_trip: Duration,
    /// Allow each node to send this much per second, such as 256KiB, over all its connections.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub(super) bandwidth: Option<u64>,
    /// Run primary and backup without a log.
    #[arg(long)]
    pub(super) in_memory: bool,
    /// Start the replicas with --leader-lease.
    #[arg(long)]
    pub(super) leader_lease: bool,
    /// Run this many clients, each with one request in flight.
    #[arg(long, short, default_value_t = 64)]
    #[arg(value_parser = value_parser!(u16).range(1..))]
    pub(super) clients: u16,
    /// Run this many clients for each group, instead of --clients.
    #[arg(long, value_name = "N", requires = "groups")]
    #[arg(value_parser = value_parser!(u16).range(1..))]
    pub(super) clients_per_group: Option<u16>,
    /// Use this many connections [default: one per 64 clients].
    #[arg(long)]
    pub(super) connections: Option<u16>,
    /// Write values of this size.
    #[arg(long, default_value = "256B", value_parser = parse_size)]
    pub(super) size: u64,
    /// Use this many keys or locks.
    #[arg(long, default_value_t = 10_000)]
    #[arg(value_parser = value_parser!(u64).range(1..))]
    pub(super) keys: u64,
    /// Measure for this long.
    #[arg(long, default_value = "5s", value_parser = parse_duration)]
    pub(super) duration: Duration,
    /// Run for this long before measuring.
    #[arg(long, default_value = "1s", value_parser = parse_duration)]
    #[arg(value_name = "DURATION")]
    pub(super) warmup: Duration,
    /// Use this seed for all random choices.
    #[arg(long, default_value_t = 1)]
    pub(super) seed: u64,
}

impl BenchFlags {
    /// Returns the total number of clients.
    pub(super) fn clients(&self) -> u32 {
        match (self.clients_per_group, self.groups) {
            (Some(clients), Some(groups)) => u32::from(clients) * groups,
            _ => self.clients.into(),
        }
    }

    pub(super) fn txn_mix(&self) -> TxnMix {
        let default_zipf =
            if self.workload == WorkloadKind::Contended { ZIPF_EXPONENT } else { 0.0 };
        TxnMix {
            keys: self.keys,
            zipf: self.zipf.unwrap_or(default_zipf),
            writes: self.writes.unwrap_or(2).into(),
            cross: self.cross,
            span: self.span.unwrap_or(2).into(),
        }
    }
}
