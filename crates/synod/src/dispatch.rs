//! Sets up the process, runs the command, and turns its result into an exit code.

use std::process::ExitCode;

use clap::{ArgMatches, FromArgMatches};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing_subscriber::{filter::Targets, prelude::*};

use crate::{
    bench, chaos, check,
    cli::{self, CheckWhat, Cli, Servers, Verb},
    cluster, demo,
    failure::Failure,
    kv, load, lock, logtool, node, pb, print, settings, shell, snapshottool, status, txn, version,
};

/// The soft limit of open files is raised to this number, if the hard limit allows it.
const OPEN_FILES: u64 = 65_536;

/// Runs the command line of this process.
#[must_use]
pub fn main() -> ExitCode {
    let Err(failure) = run() else { return ExitCode::SUCCESS };
    failure.tell();
    ExitCode::from(failure.exit as u8)
}

fn run() -> Result<(), Failure> {
    let filter = std::env::var("SYNOD_LOG").unwrap_or_else(|_| "warn,tarpc=off".to_owned());
    let filter: Targets =
        filter.parse().map_err(|why| Failure::usage(format!("SYNOD_LOG: {why}")))?;
    let log = tracing_subscriber::fmt::layer()
        .with_ansi(print::colours(&std::io::stderr()))
        .with_writer(std::io::stderr)
        .log_internal_errors(false);
    tracing_subscriber::registry().with(log).with(filter).init();

    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(OPEN_FILES, |maximum| maximum.min(OPEN_FILES));
    if current.is_some_and(|current| current < wanted) {
        // With the old limit a node merely accepts fewer connections.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum });
    }

    let matches = settings::parse(cli::command(), std::env::args_os().collect())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(Box::pin(dispatch(&matches)));
    // A thread may still be blocked on standard input.
    runtime.shutdown_background();
    result
}

async fn dispatch(matches: &ArgMatches) -> Result<(), Failure> {
    let cli = Cli::from_arg_matches(matches).map_err(Failure::usage)?;
    let format = print::format(cli.output);
    let how = (cli.store, format);
    match cli.verb {
        Verb::Init(flags) => node::init(&flags, format),
        Verb::Kv(flags) => node::kv(&flags, format).await,
        Verb::View(flags) => node::view(&flags, format).await,
        Verb::Pb(flags) => pb::run(&flags, format).await,
        Verb::Master(flags) => node::master(&flags, format).await,
        Verb::Shard(flags) => node::shard(&flags, format).await,
        Verb::Cluster(flags) => cluster::run(flags, format).await,
        Verb::Lock(flags) => lock::run(&flags, format).await,
        Verb::Keys(command) => {
            let (_, flags) = matches.subcommand().expect("a command was parsed");
            kv::run(command, &Servers::from_arg_matches(flags).map_err(Failure::usage)?, how).await
        }
        Verb::Txn(flags) => txn::run(&flags, format).await,
        Verb::Shell(on) => shell::run(&on.what, &on.servers, how).await,
        Verb::Load(on) => load::run(&on.what, &on.servers, how).await,
        Verb::Status(flags) => status::run(&flags, how).await,
        Verb::Wal(flags) => logtool::run(&flags, format),
        Verb::Snapshot(flags) => snapshottool::run(&flags, how).await,
        Verb::Check(flags) => {
            let CheckWhat::History { file, html } = flags.what;
            check::history(&file, html.as_deref(), format)
        }
        Verb::Bench(flags) => bench::run(&flags, how).await,
        Verb::Demo(flags) => demo::run(&flags, format).await,
        Verb::Chaos(flags) => chaos::run(&flags, how).await,
        Verb::Completions { shell } => version::completions(shell),
        Verb::Version { verbose } => version::run(verbose, format),
    }
}
