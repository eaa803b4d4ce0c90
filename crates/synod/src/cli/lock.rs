//! The flags of `synod lock`.

use std::time::Duration;

use clap::{Args, Subcommand};
use humantime::parse_duration;
use lockmgr::{Mode, Policy};

use crate::config::Addresses;

/// The arguments of `synod lock`.
#[derive(Args)]
pub struct LockFlags {
    #[command(subcommand)]
    pub command: LockCommand,
}

/// The subcommands of `synod lock`.
#[derive(Subcommand)]
pub enum LockCommand {
    /// Run a replica of a lock service.
    #[command(after_help = SERVE_HELP)]
    Serve(ServeFlags),
    /// Run a command while holding a lock.
    #[command(after_help = WITH_HELP)]
    With(WithFlags),
    /// List the first 256 locks with their holders and waiters.
    #[command(after_help = "Example:\n  synod lock list --locks 1=127.0.0.1:7200")]
    List(LockEndpoints),
}

/// The flags of `synod lock serve`.
#[derive(Args)]
pub struct ServeFlags {
    #[command(flatten)]
    pub replica: super::ReplicaFlags,
    /// Set the deadlock policy of a new service: detect, wound-wait or wait-die.
    #[arg(long, env = "SYNOD_POLICY", default_value = "detect")]
    pub policy: Policy,
}

/// The flags for connecting to a lock service.
#[derive(Args)]
pub struct LockEndpoints {
    /// Connect to these replicas of the lock service: 1=HOST:PORT,2=...
    #[arg(long, env = "SYNOD_LOCKS")]
    pub locks: Addresses,
    /// Retry for this many milliseconds, in addition to the wait for a lock.
    #[arg(long, env = "SYNOD_TIMEOUT", default_value_t = 5000, value_name = "MS")]
    pub timeout: u64,
    /// Use this cluster id, which all nodes and clients must share.
    #[arg(long, env = "SYNOD_CLUSTER", default_value_t = 1)]
    pub cluster: u64,
}

/// The flags of `synod lock with`.
#[derive(Args)]
pub struct WithFlags {
    /// Acquire the lock with this name.
    pub name: String,
    /// Set the lock mode: X (exclusive) or S (shared).
    #[arg(long, env = "SYNOD_MODE", default_value = "X")]
    pub mode: Mode,
    /// Set the lease: how long the service keeps the lock without a renewal.
    #[arg(long, env = "SYNOD_LEASE", default_value = "30s", value_parser = parse_duration)]
    pub lease: Duration,
    /// Keep the lock blocked for this long if its lease expires.
    #[arg(long, env = "SYNOD_LOCK_DELAY", default_value = "0s", value_parser = parse_duration)]
    pub lock_delay: Duration,
    /// Wait this long for the lock; 0s fails immediately if it is held.
    #[arg(long, env = "SYNOD_WAIT", default_value = "10s", value_parser = parse_duration)]
    pub wait: Duration,
    #[command(flatten)]
    pub endpoints: LockEndpoints,
    /// Run this command with these arguments.
    #[arg(last = true, required = true)]
    pub command: Vec<String>,
}

pub(super) const LOCK_HELP: &str = "\
Examples:
  synod lock serve --id 1 --peers 1=127.0.0.1:7200 --data data/locks --bootstrap
  synod lock with nightly-backup --locks 1=127.0.0.1:7200 -- ./backup.sh";

const SERVE_HELP: &str = "\
Example:
  synod lock serve --id 1 --data data/locks-1 --peers 1=127.0.0.1:7201,2=127.0.0.1:7202,3=127.0.0.1:7203

Locks, sessions and tokens survive restarts. A service of three replicas stays available while one is
down. A replica runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7).";

const WITH_HELP: &str = "\
Example:
  synod lock with printer --mode S --wait 5m --locks 1=127.0.0.1:7200 -- lp letter.ps

The command gets SYNOD_LOCK_NAME, SYNOD_LOCK_SESSION and the fencing token SYNOD_LOCK_TOKEN. Its exit
code is passed on. If the lock is lost, a warning is printed and the command keeps running; exit code
0 then becomes 5. While the command runs, SIGTERM, SIGHUP and Ctrl-C do not release the lock. Before
that, SIGTERM and Ctrl-C cancel the request (exit codes 143 and 130).";
