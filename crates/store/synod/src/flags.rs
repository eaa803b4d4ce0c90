//! Flags that several commands share, and the parsers of durations and sizes.

use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use protocol::ClusterId;

use crate::endpoints::Endpoints;

/// The longest duration in a flag: a century, which can be added to any point in time.
const MAX_DURATION: Duration = Duration::from_secs(100 * 365 * 86_400);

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

/// The variable in which `synod shell` gives its child processes its cluster id and its `--addr`,
/// separated by a space.
pub(crate) const SHELL_CLUSTER: &str = "SYNOD_SHELL_CLUSTER";

/// The flags that every client command has.
#[derive(Args, Clone, Debug)]
pub(crate) struct ClientFlags {
    /// Connect to one of these nodes, which names the others [default: 127.0.0.1:7001].
    #[arg(long, global = true, env = "SYNOD_ADDR", value_name = "HOST:PORT,...")]
    #[arg(help_heading = "Connection")]
    pub(crate) addr: Option<Endpoints>,
    /// Use no other cluster than this one, whose id `synod status` prints.
    #[arg(long, global = true, env = "SYNOD_CLUSTER", value_name = "ID")]
    #[arg(value_parser = parse_cluster, help_heading = "Connection")]
    pub(crate) cluster: Option<ClusterId>,
    /// Retry a request for this long.
    #[arg(long, global = true, env = "SYNOD_TIMEOUT", default_value = "5s")]
    #[arg(value_name = "DURATION", value_parser = parse_duration, help_heading = "Connection")]
    pub(crate) timeout: Duration,
}

impl ClientFlags {
    /// Returns `--addr`, or its default.
    pub(crate) fn endpoints(&self) -> Endpoints {
        self.addr.clone().unwrap_or_default()
    }

    /// Returns `--cluster`, or else the cluster of the shell that runs this command.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.cluster.or_else(|| self.shell_cluster())
    }

    /// Returns the cluster of the shell that runs this command, unless the command has another `--addr`.
    fn shell_cluster(&self) -> Option<ClusterId> {
        let text = std::env::var(SHELL_CLUSTER).ok()?;
        let (id, shell_addr) = text.split_once(' ')?;
        if shell_addr.parse().ok() != self.addr {
            return None;
        }
        id.parse().ok()
    }
}

/// Returns the command-line spelling of an enum value.
pub(crate) fn value_name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// Parses the id of a cluster.
pub(crate) fn parse_cluster(text: &str) -> Result<ClusterId, &'static str> {
    text.parse().map_err(|_| "a cluster's id has up to 16 hexadecimal digits: see `synod status`")
}

/// Parses a duration, which must have a unit.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    match humantime::parse_duration(text) {
        Ok(duration) if duration <= MAX_DURATION => Ok(duration),
        Ok(_) => Err("a duration must be less than 100 years"),
        Err(_) => Err("a duration is a number with a unit, such as 500ms, 5s or 10m"),
    }
}

/// Parses a size, which must have a unit, and returns it in bytes.
pub(crate) fn parse_size(text: &str) -> Result<u64, &'static str> {
    match text.parse::<ByteSize>() {
        Ok(size) if text.ends_with(char::is_alphabetic) => Ok(size.0),
        _ => Err("a size is a number with a unit, such as 256B, 64MiB or 8GiB"),
    }
}
