//! The command line: every verb, every flag, and the environment variable behind it.
//!
//! One rule ties flags and variables: `--snapshot-bytes` is `SYNOD_SNAPSHOT_BYTES`, in every verb
//! that has it, and nothing else is. A test walks the tree and holds every flag to it.

mod lock;
mod node;
mod sharded;
mod store;
mod trial;
mod txn;

use clap::{
    Args, Command, CommandFactory, Parser, Subcommand, ValueEnum, builder::FalseyValueParser,
};

pub use lock::{Lock, LockCommand, LockServe, LockWith, Locks};
pub use node::{Init, Node, Pb, Replica, Shard, View};
pub use sharded::{Cluster, ClusterWhat, Scheme};
pub use store::{
    ClientFlags, Expected, KvCommand, Load, On, Scan, Servers, Shape, Shell, StoreKind, Write,
};
pub use trial::{Bench, Chaos, Check, CheckWhat, Commit, Demo, Mix, RunFlags, value_name};
pub use txn::{Txn, TxnWhat};

use crate::{logtool::LogTool, snapshottool::SnapshotTool};

/// Builds the definition of the whole command line.
#[must_use]
pub fn command() -> Command {
    let servers = Servers::augment_args(Command::default());
    Cli::command().mut_subcommands(|command| match KvCommand::has_subcommand(command.get_name()) {
        true => command.args(servers.get_arguments()),
        false => command,
    })
}

/// A durable, linearizable key/value store on Multi-Paxos.
#[derive(Parser)]
#[command(name = "synod", version, about, arg_required_else_help = true)]
#[command(after_help = "\
Begin with:
  synod demo                           shards that move, a killed leader, a verdict
  synod demo --layer pb                a primary and a backup, and every line between them cut
  synod help VERB                      what a verb does, with examples

Results go to standard output, narration to standard error. NO_COLOR is honoured, and SYNOD_LOG
says what is logged.

Exit codes: 0 ok, 1 a check failed, 2 usage, 3 not found, 4 refused (certainly not done),
5 outcome unknown (may have happened), 6 environment (certainly nothing done), 7 storage failure.")]
pub struct Cli {
    /// How results are printed: a table on a terminal, plain when they are piped.
    #[arg(short, long, global = true, env = "SYNOD_OUTPUT", value_name = "FORMAT")]
    pub output: Option<Format>,
    /// What kind of store is meant, by the verbs that talk to one.
    #[arg(long, global = true, env = "SYNOD_STORE", value_name = "KIND", default_value = "kv")]
    pub store: StoreKind,
    /// A TOML file whose keys are names of flags. Flags and variables override it.
    #[arg(long, global = true, env = "SYNOD_CONFIG", value_name = "FILE")]
    pub config: Option<std::path::PathBuf>,
    /// What to do.
    #[command(subcommand)]
    pub verb: Verb,
}

/// How results are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// For people.
    Table,
    /// For programs: one object a line.
    Json,
    /// For scripts: values and nothing else.
    Plain,
}

/// What to do.
#[derive(Subcommand)]
pub enum Verb {
    /// See it work: shards that move, a kill, a verdict.
    #[command(after_help = trial::DEMO)]
    Demo(Demo),
    /// Create the directory of a new node, once.
    #[command(after_help = node::INIT)]
    Init(Init),
    /// Run one node of a key/value store.
    #[command(after_help = node::KV)]
    Kv(Replica),
    /// Run the service that says which server is primary and which is backup.
    #[command(after_help = node::VIEW)]
    View(View),
    /// Run one server of a primary/backup store.
    #[command(after_help = node::PB)]
    Pb(Pb),
    /// Run a replica of a sharded store's shardmaster.
    #[command(after_help = node::MASTER)]
    Master(Replica),
    /// Run a replica of one group of a sharded store, or of several.
    #[command(after_help = node::SHARD)]
    Shard(Shard),
    /// Groups of a sharded store: who is there, who serves what, and changes of both.
    Cluster(Cluster),
    /// Run a lock service, take locks from one, or look at it.
    #[command(after_help = lock::LOCK)]
    Lock(Lock),
    /// Read or write keys. [`command`] adds the flags of [`Servers`] to these.
    #[command(flatten)]
    Keys(KvCommand),
    /// Several things at one moment, or nothing of it, wherever the keys are in a sharded store.
    Txn(Txn),
    /// The same verbs at a prompt, with history and completion, or from a script.
    #[command(after_help = store::SHELL)]
    Shell(On<Shell>),
    /// Load keys and values from a file.
    #[command(after_help = store::LOAD)]
    Load(On<Load>),
    /// How the nodes are doing.
    #[command(after_help = store::STATUS)]
    Status(Servers),
    /// Look at a node's log.
    Wal(LogTool),
    /// Save the state of a store to a file, and make new clusters from it.
    Snapshot(SnapshotTool),
    /// Check what was recorded.
    #[command(after_help = trial::CHECK)]
    Check(Check),
    /// Measure a store.
    #[command(after_help = trial::BENCH)]
    Bench(Bench),
    /// Kill replicas at random under load, as processes, and judge what remains.
    #[command(after_help = trial::CHAOS)]
    Chaos(Chaos),
    /// What your shell needs to complete these commands.
    #[command(after_help = COMPLETIONS)]
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Which program this is.
    #[command(after_help = VERSION)]
    Version {
        /// Formats, limits and how it was built, too.
        #[arg(long, env = "SYNOD_VERBOSE", value_parser = FalseyValueParser::new())]
        verbose: bool,
    },
}

const COMPLETIONS: &str = "\
Examples:
  synod completions bash > ~/.local/share/bash-completion/completions/synod
  synod completions zsh > \"${fpath[1]}/_synod\"
  synod completions fish > ~/.config/fish/completions/synod.fish";

const VERSION: &str = "\
Examples:
  synod version
  synod version --verbose -o json";
