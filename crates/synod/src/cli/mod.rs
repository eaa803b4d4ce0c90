//! The command line: every verb, every flag, and the environment variable behind it.
//!
//! One rule ties flags and variables: `--snapshot-bytes` is `SYNOD_SNAPSHOT_BYTES`, in every verb
//! that has it, and nothing else is. A test walks the tree and holds every flag to it.

mod lock;
mod node;
mod sharded;
mod store;
mod testbed;
mod txn;

use clap::{
    Args, Command, CommandFactory, Parser, Subcommand, ValueEnum, builder::FalseyValueParser,
};

pub use lock::{LockCommand, LockEndpoints, LockFlags, ServeFlags, WithFlags};
pub use node::{InitFlags, NodeFlags, PbFlags, ReplicaFlags, ShardFlags, ViewFlags};
pub use sharded::{ClusterCommand, ClusterFlags, Scheme};
pub use store::{
    CasCondition, ClientFlags, InputFormat, KeyValue, KvCommand, LoadFlags, ScanFlags, ShellFlags,
    StoreFlags, StoreKind, WithStore,
};
pub use testbed::{
    BenchFlags, ChaosFlags, CheckCommand, CheckFlags, CommitProtocol, DemoFlags, TestbedFlags,
    WorkloadKind, value_name,
};
pub use txn::{TxnCommand, TxnFlags};

use crate::{logtool::WalFlags, snapshottool::SnapshotFlags};

/// Builds the definition of the whole command line.
#[must_use]
pub fn command() -> Command {
    let store_flags = StoreFlags::augment_args(Command::default());
    Cli::command().mut_subcommands(|command| match KvCommand::has_subcommand(command.get_name()) {
        true => command.args(store_flags.get_arguments()),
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
    pub command: CliCommand,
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
pub enum CliCommand {
    /// See it work: shards that move, a kill, a verdict.
    #[command(after_help = testbed::DEMO_HELP)]
    Demo(DemoFlags),
    /// Create the directory of a new node, once.
    #[command(after_help = node::INIT_HELP)]
    Init(InitFlags),
    /// Run one node of a key/value store.
    #[command(after_help = node::KV_HELP)]
    Kv(ReplicaFlags),
    /// Run the service that says which server is primary and which is backup.
    #[command(after_help = node::VIEW_HELP)]
    View(ViewFlags),
    /// Run one server of a primary/backup store.
    #[command(after_help = node::PB_HELP)]
    Pb(PbFlags),
    /// Run a replica of a sharded store's shardmaster.
    #[command(after_help = node::MASTER_HELP)]
    Master(ReplicaFlags),
    /// Run a replica of one group of a sharded store, or of several.
    #[command(after_help = node::SHARD_HELP)]
    Shard(ShardFlags),
    /// Groups of a sharded store: who is there, who serves what, and changes of both.
    Cluster(ClusterFlags),
    /// Run a lock service, take locks from one, or look at it.
    #[command(after_help = lock::LOCK_HELP)]
    Lock(LockFlags),
    /// Read or write keys. [`command`] adds the flags of [`StoreFlags`] to these.
    #[command(flatten)]
    KeyValue(KvCommand),
    /// Several things at one moment, or nothing of it, wherever the keys are in a sharded store.
    Txn(TxnFlags),
    /// The same verbs at a prompt, with history and completion, or from a script.
    #[command(after_help = store::SHELL_HELP)]
    Shell(WithStore<ShellFlags>),
    /// Load keys and values from a file.
    #[command(after_help = store::LOAD_HELP)]
    Load(WithStore<LoadFlags>),
    /// How the nodes are doing.
    #[command(after_help = store::STATUS_HELP)]
    Status(StoreFlags),
    /// Look at a node's log.
    Wal(WalFlags),
    /// Save the state of a store to a file, and make new clusters from it.
    Snapshot(SnapshotFlags),
    /// Check what was recorded.
    #[command(after_help = testbed::CHECK_HELP)]
    Check(CheckFlags),
    /// Measure a store.
    #[command(after_help = testbed::BENCH_HELP)]
    Bench(BenchFlags),
    /// Kill replicas at random under load, as processes, and judge what remains.
    #[command(after_help = testbed::CHAOS_HELP)]
    Chaos(ChaosFlags),
    /// What your shell needs to complete these commands.
    #[command(after_help = COMPLETIONS_HELP)]
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Which program this is.
    #[command(after_help = VERSION_HELP)]
    Version {
        /// Formats, limits and how it was built, too.
        #[arg(long, env = "SYNOD_VERBOSE", value_parser = FalseyValueParser::new())]
        verbose: bool,
    },
}

const COMPLETIONS_HELP: &str = "\
Examples:
  synod completions bash > ~/.local/share/bash-completion/completions/synod
  synod completions zsh > \"${fpath[1]}/_synod\"
  synod completions fish > ~/.config/fish/completions/synod.fish";

const VERSION_HELP: &str = "\
Examples:
  synod version
  synod version --verbose -o json";
