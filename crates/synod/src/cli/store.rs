//! The flags of a store's clients.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum, builder::FalseyValueParser};

use crate::config::{Addresses, HostPort};

/// The kind of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum StoreKind {
    /// Use a single Paxos group (`synod kv`).
    Kv,
    /// Use a primary and a backup (`synod pb`). Supports put, append, get, delete and status.
    Pb,
    /// Use a sharded store (`synod master` and `synod shard`).
    Shard,
}

/// The flags for connecting to a store.
#[derive(Args, Clone, Debug)]
pub struct StoreFlags {
    /// Connect to these replicas, with --store kv: 1=127.0.0.1:7001,2=...
    #[arg(long, global = true, env = "SYNOD_PEERS")]
    pub peers: Option<Addresses>,
    /// Connect to this view service, with --store pb: HOST:PORT.
    #[arg(long, global = true, env = "SYNOD_VIEW", value_name = "ADDR")]
    pub view: Option<HostPort>,
    /// Connect to these shardmaster replicas, with --store shard: 1=127.0.0.1:7001,2=...
    #[arg(long, global = true, env = "SYNOD_MASTER")]
    pub master: Option<Addresses>,
    #[command(flatten)]
    pub client: ClientFlags,
}

/// The flags that every client of a store has.
#[derive(Args, Clone, Debug)]
pub struct ClientFlags {
    /// Use this cluster id, which all nodes and clients must share.
    #[arg(long, global = true, env = "SYNOD_CLUSTER", default_value_t = 1)]
    pub cluster: u64,
    /// Retry a request for this many milliseconds.
    #[arg(long, global = true, env = "SYNOD_TIMEOUT", default_value_t = 5000, value_name = "MS")]
    pub timeout: u64,
}

impl StoreFlags {
    /// Returns the time limit for a request, including retries.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        Duration::from_millis(self.client.timeout)
    }
}

/// A command's own flags, together with the flags for connecting to a store.
#[derive(Args, Clone, Debug)]
pub struct WithStore<T: Args> {
    #[command(flatten)]
    pub flags: T,
    #[command(flatten)]
    pub store_flags: StoreFlags,
}

pub(super) const STATUS_HELP: &str = "\
Examples:
  synod status --peers 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003
  SYNOD_PEERS=1=127.0.0.1:7001 synod status -o json
  synod --store pb status --view 127.0.0.1:7100
  synod --store shard status --master 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003

CHOSEN, APPLIED and FLOOR are places in the log: what a majority agreed on, what this node has
carried out, what it has forgotten. LAG is how far it is behind what it knows to be chosen.
docs/tools.md explains the columns of a primary/backup store.";

/// The commands that read and write keys.
#[derive(Subcommand)]
pub enum KvCommand {
    /// Set a key.
    #[command(after_help = PUT_HELP)]
    Put(KeyValue),
    /// Append to a key's value.
    #[command(after_help = APPEND_HELP)]
    Append(KeyValue),
    /// Print a key's value.
    #[command(after_help = GET_HELP)]
    Get {
        /// Read this key.
        key: String,
    },
    /// Delete a key.
    #[command(after_help = DELETE_HELP)]
    Delete {
        /// Delete this key.
        key: String,
    },
    /// Set a key if its current value or version matches (compare-and-set).
    #[command(after_help = CAS_HELP)]
    Cas {
        #[command(flatten)]
        pair: KeyValue,
        #[command(flatten)]
        condition: CasCondition,
    },
    /// Read several keys atomically.
    #[command(after_help = MGET_HELP)]
    Mget {
        /// Read these keys.
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
    },
    /// Set several keys atomically.
    #[command(after_help = MSET_HELP)]
    Mset {
        /// Set each KEY to the VALUE that follows it.
        #[arg(required = true, num_args = 2.., value_names = ["KEY", "VALUE"], allow_negative_numbers = true)]
        pairs: Vec<String>,
    },
    /// List all keys, or those with a prefix.
    #[command(after_help = SCAN_HELP)]
    Scan(ScanFlags),
}

const GET_HELP: &str = "\
Examples:
  synod get greeting
  synod get greeting -o json           with its version, for cas --if-version
  synod --store pb get greeting --view 127.0.0.1:7100

Piped, the value is written as it is, with a line's end behind it.";

const DELETE_HELP: &str = "\
Example:
  synod delete greeting                ends with 3 if it was not there";

/// A key and a value.
#[derive(Args, Clone, Debug)]
pub struct KeyValue {
    /// Write to this key.
    pub key: String,
    /// Write this value; `-` reads it from standard input.
    #[arg(allow_negative_numbers = true)]
    pub value: String,
}

const PUT_HELP: &str = "\
Examples:
  synod put greeting \"good morning\"
  synod put picture - < picture.png

What it prints is the key's new version; a primary/backup store has none. A value that begins with a dash and is no number stands
behind --, as in: synod put greeting -- --hello--";

const APPEND_HELP: &str = "\
Example:
  synod append greeting \", all\"

Repeating it after exit code 5 may add it twice: look first, with synod get.";

const MGET_HELP: &str = "\
Examples:
  synod mget user/1 user/2
  synod mget user/1 user/2 -o json

All values are of one moment. Piped, each is a line of key, tab, value. A key that is not there is
named on standard error, and the exit code is 3.";

const MSET_HELP: &str = "\
Example:
  synod mset user/1 ada user/2 grace

All of them are set at one moment, or none. What it prints is the new version of each, in order.
What begins with a dash and is no number stands behind --.";

/// The flags of `synod scan`.
#[derive(Args, Clone, Debug)]
pub struct ScanFlags {
    /// List only keys with this prefix.
    #[arg(long, env = "SYNOD_PREFIX", default_value = "", hide_default_value = true)]
    pub prefix: String,
    /// List at most this many keys.
    #[arg(long, env = "SYNOD_LIMIT")]
    pub limit: Option<usize>,
    /// Print keys without their values.
    #[arg(long, env = "SYNOD_KEYS_ONLY", value_parser = FalseyValueParser::new())]
    pub keys_only: bool,
}

const SCAN_HELP: &str = "\
Examples:
  synod scan-all --prefix user/ --limit 10
  synod scan-all -o json > dump.jsonl          then: synod load dump.jsonl --format json

Keys come in no order. It is no picture of one moment: a key that comes or goes meanwhile may be
shown or not, and while keys are deleted one may be shown twice. Piped, each is a line of key, tab,
value; JSON keeps apart what holds tabs or line ends.";

/// The condition of a compare-and-set. Exactly one flag is required.
#[derive(Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub struct CasCondition {
    /// Write only if the key has this value.
    #[arg(long, env = "SYNOD_IF_VALUE", value_name = "OLD", allow_hyphen_values = true)]
    pub if_value: Option<String>,
    /// Write only if the key has this version.
    #[arg(long = "if-version", id = "version", env = "SYNOD_IF_VERSION")]
    pub if_version: Option<u64>,
    /// Write only if the key does not exist.
    #[arg(long, env = "SYNOD_IF_ABSENT", value_parser = FalseyValueParser::new())]
    pub if_absent: bool,
}

const CAS_HELP: &str = "\
Examples:
  synod cas lock mine --absent         only if nobody holds it
  synod cas greeting hello --expect \"good morning\"
  synod cas greeting hello --if-version 7

It ends with 4 if something else was there: then nothing was done.";

/// The input format of `synod load`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum InputFormat {
    /// Read lines of key, tab, value. Nothing is escaped: the first tab ends the key.
    Tsv,
    /// Read lines of {"key": ..., "value": ...}, as written by `scan -o json`.
    Json,
}

/// The flags of `synod load`.
#[derive(Args, Clone, Debug)]
pub struct LoadFlags {
    /// Read this file; `-` is standard input.
    pub file: PathBuf,
    /// Set the input format.
    #[arg(long, env = "SYNOD_FORMAT", default_value = "tsv")]
    pub format: InputFormat,
    /// Use this many concurrent clients.
    #[arg(long, short, env = "SYNOD_CLIENTS", default_value_t = 8)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=64))]
    pub clients: u8,
}

pub(super) const LOAD_HELP: &str = "\
Examples:
  synod load dump.jsonl --format json --clients 16
  zcat pairs.tsv.gz | synod load -

The last line for a key wins. If the load stops, repeat it: that is harmless as long as no other
client writes these keys.";

/// The flags of `synod shell`.
#[derive(Args, Clone, Debug)]
pub struct ShellFlags {
    /// Save the command history in this file; /dev/null disables it. The default is synod/history
    /// in $XDG_STATE_HOME or ~/.local/state.
    #[arg(long, env = "SYNOD_HISTORY_FILE", value_name = "FILE")]
    pub history_file: Option<PathBuf>,
    /// Continue a script after a failed command. The first failure sets the exit code.
    #[arg(long, env = "SYNOD_KEEP_GOING", value_parser = FalseyValueParser::new())]
    pub keep_going: bool,
}

pub(super) const SHELL_HELP: &str = "\
Examples:
  synod shell                          help lists the commands, Tab completes, Ctrl-D leaves
  synod shell < script                 a command a line; the first failure ends it

Quotes, backslashes and # work as in a POSIX shell. A line that begins with a space is not saved in
the history.";
