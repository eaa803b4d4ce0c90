//! Flags that several commands share.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Id, ValueEnum, value_parser};

use crate::{addresses::HostPort, endpoints::Endpoints, error::CliError};

/// The longest run of `bench` or `chaos`, in seconds.
const MAX_SECONDS: f64 = 86_400.0;

/// The output format of results.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Print human-readable text and tables.
    Table,
    /// Print one JSON object per line.
    Json,
    /// Print only the values, for scripts.
    Plain,
}

/// The kind of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum StoreKind {
    /// Use a single Paxos group (`synod kv`).
    Kv,
    /// Use a primary and a backup (`synod pb`). Supports put, append, get, delete, load, shell
    /// and status.
    Pb,
    /// Use a sharded store (`synod master` and `synod shard`).
    Shard,
}

/// Returns the kind of store that the flags `typed` on the command line imply, if any. `store` is
/// the value of `--store`.
///
/// A typed address must win over exported settings, which may describe a different store.
pub(crate) fn typed_store(typed: &[Id], store: StoreKind) -> Result<Option<StoreKind>, CliError> {
    use StoreKind::{Kv, Pb, Shard};
    let flags = [("store", store), ("peers", Kv), ("view", Pb), ("master", Shard)];
    let mut named = flags.into_iter().filter(|(flag, _)| typed.iter().any(|id| id == flag));
    let Some((first, kind)) = named.next() else { return Ok(None) };
    match named.find(|(_, other)| *other != kind) {
        Some((second, _)) => Err(CliError::usage(format!(
            "--{first} and --{second} name different kinds of store: omit one"
        ))),
        None => Ok(Some(kind)),
    }
}

/// The flags for connecting to a store.
#[derive(Args, Clone, Debug)]
pub(crate) struct StoreFlags {
    /// Connect to these replicas (for --store kv): HOST:PORT,... or 1=HOST:PORT,2=...
    #[arg(long, global = true, env = "SYNOD_PEERS")]
    pub(crate) peers: Option<Endpoints>,
    /// Connect to this view service (for --store pb): HOST:PORT.
    #[arg(long, global = true, env = "SYNOD_VIEW", value_name = "ADDR")]
    pub(crate) view: Option<HostPort>,
    /// Connect to this shardmaster (for --store shard): HOST:PORT,... or 1=HOST:PORT,2=...
    #[arg(long, global = true, env = "SYNOD_MASTER")]
    pub(crate) master: Option<Endpoints>,
    #[command(flatten)]
    pub(crate) client: ClientFlags,
}

/// The flags that every client of a store has.
#[derive(Args, Clone, Debug)]
pub(crate) struct ClientFlags {
    /// Retry a request for this many milliseconds.
    #[arg(long, global = true, env = "SYNOD_TIMEOUT", default_value_t = 5000, value_name = "MS")]
    pub(crate) timeout: u64,
}

impl StoreFlags {
    /// Returns the time limit for a request, including retries.
    #[must_use]
    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_millis(self.client.timeout)
    }
}

/// Returns the command-line spelling of an enum value.
pub(crate) fn value_name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

pub(crate) fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().ok().filter(|seconds| (0.0..=MAX_SECONDS).contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or(format!("expected 0 to {MAX_SECONDS} seconds"))
}

/// The flags that `demo` and `chaos` share.
#[derive(Args, Clone, Debug)]
pub(crate) struct TestbedFlags {
    /// Run this many single-key clients. A sharded store also gets half as many transaction
    /// clients.
    #[arg(long, env = "SYNOD_CLIENTS", default_value_t = 16)]
    #[arg(value_parser = value_parser!(u16).range(1..))]
    pub(crate) clients: u16,
    /// Use this seed for all random choices.
    #[arg(long, env = "SYNOD_SEED")]
    pub(crate) seed: Option<u64>,
    /// Allow a key to be unavailable for this long while its group has a majority.
    #[arg(long, env = "SYNOD_MAX_OUTAGE", default_value = "5s")]
    #[arg(value_parser = humantime::parse_duration)]
    pub(crate) max_outage: Duration,
    /// Keep the nodes' data and logs here. By default they are kept only after a failure.
    #[arg(long, env = "SYNOD_DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Write every request and reply to this file, for `synod check history`.
    #[arg(long, env = "SYNOD_HISTORY", value_name = "FILE")]
    pub(crate) history: Option<PathBuf>,
}
