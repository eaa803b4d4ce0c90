//! The flags that `demo`, `chaos` and `bench` share.

use std::{path::PathBuf, time::Duration};

use clap::{Args, ValueEnum, value_parser};

use super::history_page::HtmlFlag;
use crate::flags::parse_duration;

/// The kind of store that `demo`, `chaos` or `bench` starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum StoreKind {
    /// Start a single replicated group.
    Kv,
    /// Start a primary and a backup.
    Pb,
    /// Start a sharded store.
    Shard,
}

/// The flags that `demo` and `chaos` share.
#[derive(Args, Clone, Debug)]
pub(crate) struct ProcessClusterFlags {
    /// Run this many single-key clients. A sharded store also gets half as many transaction
    /// clients.
    #[arg(long, default_value_t = 16)]
    #[arg(value_parser = value_parser!(u16).range(1..))]
    pub(crate) clients: u16,
    /// Use this seed for all random choices.
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Allow a key to be unavailable for this long while its group has a majority.
    #[arg(long, default_value = "5s")]
    #[arg(value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) max_outage: Duration,
    /// Keep the nodes' data and logs here. By default they are kept only after a failure.
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
    /// Write every request and reply to this file, for `synod check history`.
    #[arg(long, value_name = "FILE")]
    pub(crate) history: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) html: HtmlFlag,
}
