//! Sets up the process, runs the command, and turns its result into an exit code.

use std::{
    pin::{Pin, pin},
    process::ExitCode,
};

use clap::{ArgMatches, FromArgMatches, Id};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{Builder, Runtime};
use tracing_subscriber::{filter::Targets, prelude::*};

use crate::{
    cli::{self, Cli, CliCommand},
    commands::{
        bench, chaos,
        check::{self, CheckCommand},
        cluster, demo, kv, load, lock, node, shell, snapshot, status, txn, wal,
    },
    config,
    error::CliError,
    flags::{StoreFlags, StoreKind, typed_store},
    output,
    testbed::processes,
};

/// The soft limit of open files is raised to this number, if the hard limit allows it.
const OPEN_FILE_LIMIT: u64 = 65_536;

/// Runs the command line of this process.
#[must_use]
pub fn main() -> ExitCode {
    processes::exit_with_parent();
    let Err(error) = run() else { return ExitCode::SUCCESS };
    error.report();
    ExitCode::from(error.exit as u8)
}

fn run() -> Result<(), CliError> {
    let filter = std::env::var("SYNOD_LOG").unwrap_or_else(|_| "warn,tarpc=off".to_owned());
    let filter: Targets =
        filter.parse().map_err(|error| CliError::usage(format!("SYNOD_LOG: {error}")))?;
    let log = tracing_subscriber::fmt::layer()
        .with_ansi(output::supports_color(&std::io::stderr()))
        .with_writer(std::io::stderr)
        .log_internal_errors(false);
    tracing_subscriber::registry().with(log).with(filter).init();

    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let limit = maximum.map_or(OPEN_FILE_LIMIT, |maximum| maximum.min(OPEN_FILE_LIMIT));
    if current.is_some_and(|current| current < limit) {
        // A failure is harmless: the node just accepts fewer connections.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(limit), maximum });
    }

    let (matches, typed) = config::parse(cli::command(), std::env::args_os().collect())?;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let result = dispatch(&matches, &typed, &runtime);
    // A thread may still be blocked on standard input.
    runtime.shutdown_background();
    result
}

fn dispatch(matches: &ArgMatches, typed: &[Id], runtime: &Runtime) -> Result<(), CliError> {
    // Each command gets its own future: an async `dispatch` would be slower to compile.
    let block_on = |command: Pin<&mut dyn Future<Output = _>>| runtime.block_on(command);
    let cli = Cli::from_arg_matches(matches).map_err(CliError::usage)?;
    let format = output::resolve_format(cli.output);
    let store = || typed_store(typed, cli.store).map(|kind| kind.unwrap_or(cli.store));
    match cli.command {
        CliCommand::Init(flags) => node::init(&flags, format),
        CliCommand::Kv(flags) => block_on(pin!(node::run_kv(&flags, format))),
        CliCommand::View(flags) => block_on(pin!(node::run_view(&flags, format))),
        CliCommand::Pb(flags) => block_on(pin!(node::run_pb(&flags, format))),
        CliCommand::Master(flags) => block_on(pin!(node::run_master(&flags, format))),
        CliCommand::Shard(flags) => block_on(pin!(node::run_shard(&flags, format))),
        CliCommand::Cluster(flags) => block_on(pin!(cluster::run(flags, format))),
        CliCommand::Lock(flags) => block_on(pin!(lock::run(&flags, format))),
        CliCommand::KeyValue(command) => {
            let (_, flags) = matches.subcommand().expect("a command was parsed");
            let store_flags = StoreFlags::from_arg_matches(flags).map_err(CliError::usage)?;
            block_on(pin!(kv::run(command, &store_flags, store()?, format)))
        }
        CliCommand::Txn(flags) => match typed_store(typed, cli.store)? {
            None | Some(StoreKind::Shard) => block_on(pin!(txn::run(&flags, format))),
            _ => Err(CliError::usage("only a sharded store has transactions: use --master")),
        },
        CliCommand::Shell(flags) => block_on(pin!(shell::run(&flags, store()?, format))),
        CliCommand::Load(flags) => block_on(pin!(load::run(&flags, store()?, format))),
        CliCommand::Status(flags) => block_on(pin!(status::run(&flags, store()?, format))),
        CliCommand::Wal(flags) => wal::run(&flags, format),
        CliCommand::Snapshot(flags) => block_on(pin!(snapshot::run(&flags, store()?, format))),
        CliCommand::Check(flags) => {
            let CheckCommand::History { file, html } = flags.command;
            check::check_history(&file, html.as_deref(), format)
        }
        CliCommand::Bench(flags) => block_on(pin!(bench::run(&flags, cli.store, format))),
        CliCommand::Demo(flags) => block_on(pin!(demo::run(&flags, format))),
        CliCommand::Chaos(flags) => block_on(pin!(chaos::run(&flags, cli.store, format))),
        CliCommand::Completions { shell } => cli::print_completions(shell),
        CliCommand::Version { verbose } => cli::print_version(verbose, format),
    }
}
