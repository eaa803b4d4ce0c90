//! The global flags and the list of commands.
//!
//! Only the flags of a node and of a connection have environment variables, which are named after them:
//! `--snapshot-size` is `SYNOD_SNAPSHOT_SIZE`. No variable changes what a client command does.

use clap::{Args, Command, CommandFactory, Parser, Subcommand};
use serde_json::json;

use crate::{
    commands::{
        backup::{self, BackupFlags},
        cert::{self, CertCommand},
        finalize_upgrade, init,
        kv::KvCommand,
        load::{self, LoadFlags},
        lock::{self, LockFlags},
        node::NodeArgs,
        restore::{self, RestoreFlags},
        serve::Layer,
        shard::ShardArgs,
        shell::{self, ShellFlags},
        start::{self, StartFlags},
        status::{self, StatusFlags},
        testing::{
            bench::{self, BenchFlags},
            chaos::{self, ChaosFlags},
            check::{self, CheckFlags},
            demo::{self, DemoFlags},
        },
        txn::TxnFlags,
        user::UserCommand,
        wal::WalFlags,
        watch::{self, WatchFlags},
    },
    error::CliError,
    flags::{ClientFlags, Format},
    help, output,
    parts::Parts,
    security,
};

/// Builds the definition of the whole command line.
#[must_use]
pub fn command() -> Command {
    command_on(&Parts::default())
}

/// Builds the command line of a program that runs on `parts`.
///
/// The key/value commands get their connection flags here, because the shell reuses their
/// definitions without those flags.
pub(crate) fn command_on(parts: &Parts) -> Command {
    let client_flags = ClientFlags::augment_args(Command::default());
    let mut root = Cli::command().mut_subcommands(|command| {
        if KvCommand::has_subcommand(command.get_name()) {
            command.args(client_flags.get_arguments())
        } else if matches!(command.get_name(), "start" | "serve") {
            command.arg(security::insecure_flag())
        } else {
            command
        }
    });

    if !parts.are_built_in() {
        let name = parts.program_name();
        root = root
            .bin_name(&name)
            .about(format!("Run, query and test Synod's layers on {}", parts.names))
            .after_help(format!("{FIRST_STEPS_ON_OTHER_PARTS}\n\n{CONVENTIONS}"))
            .mut_subcommand("start", |start| start.hide(true));
        root = help::rename_in_examples(root, &name);
    }
    help::lay_out(root)
}

/// Run, query and test a durable, linearizable key/value store on Multi-Paxos.
#[derive(Parser)]
#[command(name = "synod", version, arg_required_else_help = true)]
#[command(after_help = format!("{FIRST_STEPS}\n\n{CONVENTIONS}"))]
pub(crate) struct Cli {
    /// Set the output format [default: table on a terminal, otherwise plain].
    #[arg(short, long, global = true, value_name = "FORMAT")]
    #[arg(help_heading = "General")]
    pub(crate) output: Option<Format>,
    /// Read settings from this TOML file. Flags and environment variables override it.
    #[arg(long, global = true, env = "SYNOD_CONFIG", value_name = "FILE")]
    #[arg(help_heading = "General")]
    pub(crate) config: Option<std::path::PathBuf>,
    /// Use TLS, with the certificates in this directory; see `synod cert`.
    #[arg(long, global = true, env = "SYNOD_CERTS", value_name = "DIR")]
    #[arg(help_heading = "General")]
    pub(crate) certs: Option<std::path::PathBuf>,
    #[command(subcommand)]
    pub(crate) command: CliCommand,
}

/// The top-level commands. `help.rs` sorts them into groups, with one short line for each.
#[derive(Subcommand)]
pub(crate) enum CliCommand {
    /// Run a local cluster through a fixed series of faults.
    #[command(after_help = demo::HELP)]
    Demo(DemoFlags),
    /// Run a node of the whole store: keys, transactions and locks.
    #[command(after_help = start::HELP)]
    Start(StartFlags),
    /// Found a new cluster, once, on the nodes that wait for it.
    #[command(after_help = init::HELP)]
    Init(ClientFlags),
    /// Run one layer alone, to study it.
    Serve {
        #[command(subcommand)]
        layer: Layer,
    },
    /// List, remove or recover the nodes of a cluster.
    Node(NodeArgs),
    /// Show or change the groups and shards of a sharded store.
    Shard(ShardArgs),
    /// Run a command while holding a lock, or list the locks.
    #[command(after_help = lock::HELP)]
    Lock(LockFlags),
    /// Read or write keys. [`command`] adds [`ClientFlags`] to these commands.
    #[command(flatten)]
    KeyValue(KvCommand),
    /// Print the changes of the keys with a prefix.
    #[command(after_help = watch::HELP)]
    Watch(WatchFlags),
    /// Run, inspect or resolve transactions in a sharded store.
    Txn(TxnFlags),
    /// Run commands from an interactive prompt or a script.
    #[command(after_help = shell::HELP)]
    Shell(ShellFlags),
    /// Load keys and values from a file.
    #[command(after_help = load::HELP)]
    Load(LoadFlags),
    /// Show the health of a store and the state of each node.
    #[command(after_help = status::HELP)]
    Status(StatusFlags),
    /// Inspect a node's write-ahead log.
    Wal(WalFlags),
    /// Save the whole store, as it is at one moment, to a file.
    #[command(after_help = backup::HELP)]
    Backup(BackupFlags),
    /// Write a backup into a new store.
    #[command(after_help = restore::HELP)]
    Restore(RestoreFlags),
    /// Turn this release's formats on, once all nodes run it.
    #[command(after_help = finalize_upgrade::HELP)]
    FinalizeUpgrade(ClientFlags),
    /// Create the certificates for TLS.
    #[command(subcommand, after_help = cert::HELP)]
    Cert(CertCommand),
    /// Create the users of Redis and HTTP.
    #[command(subcommand)]
    User(UserCommand),
    /// Check a recorded history or a backup.
    #[command(after_help = check::HELP)]
    Check(CheckFlags),
    /// Measure throughput and latency.
    #[command(after_help = bench::HELP)]
    Bench(BenchFlags),
    /// Kill random nodes under load, then check the history.
    #[command(after_help = chaos::HELP)]
    Chaos(ChaosFlags),
    /// Print a shell completion script.
    #[command(after_help = COMPLETIONS_HELP)]
    Completions {
        /// Generate the script for this shell.
        shell: clap_complete::Shell,
    },
    /// Print the version.
    #[command(after_help = VERSION_HELP)]
    Version {
        /// Include format versions, limits and build details.
        #[arg(long)]
        verbose: bool,
    },
}

const FIRST_STEPS: &str = "\
Getting started:
  synod demo                  watch a store survive crashes and partitions
  synod start                 run a store on this machine
  synod put greeting hello    write to it; --addr selects another one
  synod help COMMAND          show a command's flags and examples";

const FIRST_STEPS_ON_OTHER_PARTS: &str = "\
Getting started:
  synod demo --store kv       watch one group survive faults, then write to it
  synod chaos                 kill the nodes of a sharded store under load
  synod help serve kvpaxos    see how to start each node by hand";

const CONVENTIONS: &str = "\
Results go to standard output; progress and errors go to standard error. NO_COLOR disables colors,
and SYNOD_LOG sets the log filter.

Exit codes: 0 success, 1 check failed or store not serving, 2 usage error, 3 not found,
4 refused (not applied), 5 outcome unknown, 6 environment error (not applied), 7 storage failure.";

const COMPLETIONS_HELP: &str = "\
Examples:
  synod completions bash > ~/.local/share/bash-completion/completions/synod
  synod completions zsh > \"${fpath[1]}/_synod\"
  synod completions fish > ~/.config/fish/completions/synod.fish";

const VERSION_HELP: &str = "\
Examples:
  synod version
  synod version --verbose -o json";

pub(crate) fn print_version(
    is_verbose: bool,
    parts: &Parts,
    format: Format,
) -> Result<(), CliError> {
    let version = env!("CARGO_PKG_VERSION");
    let info = json!({
        "version": version,
        "build": if cfg!(debug_assertions) { "debug" } else { "release" },
        "system": format!("{} {}", std::env::consts::OS, std::env::consts::ARCH),
        "consensus": parts.names.consensus.as_deref().unwrap_or("paxos"),
        "log": parts.names.log.as_deref().unwrap_or("wal"),
        "wire_versions": net::handshake::VERSIONS, "log_format": wal::format::VERSION,
        "directory_format": cluster::storage::FORMAT_VERSION,
        "backup_format": cluster::backup::FORMAT_VERSION,
        "max_key_bytes": datastore::MAX_KEY, "max_value_bytes": datastore::MAX_VALUE,
    });
    match format {
        Format::Json => output::print_json(&info),
        _ if is_verbose => output::print_line(format!("{info:#}")),
        _ => output::print_line(version),
    }
}

pub(crate) fn print_completions(
    shell: clap_complete::Shell,
    parts: &Parts,
) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command_on(parts), parts.program_name(), &mut script);
    output::print_line(script.trim_ascii_end())
}
