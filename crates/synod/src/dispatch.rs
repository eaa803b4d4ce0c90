//! Sets up the process, runs the command, and turns its result into an exit code.

use std::{
    pin::{Pin, pin},
    process::ExitCode,
};

use clap::{ArgMatches, FromArgMatches};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{Builder, Runtime};
use tracing_subscriber::{filter::Targets, prelude::*};

use crate::{
    bench, chaos, check,
    cli::{self, CheckWhat, Cli, Servers, Verb},
    cluster, demo,
    failure::Failure,
    kv, load, lock, logtool, node, pb, print, processes, settings, shell, snapshottool, status,
    txn, version,
};

/// The soft limit of open files is raised to this number, if the hard limit allows it.
const OPEN_FILES: u64 = 65_536;

/// Runs the command line of this process.
#[must_use]
pub fn main() -> ExitCode {
    processes::exit_with_parent();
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
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let result = dispatch(&matches, &runtime);
    // A thread may still be blocked on standard input.
    runtime.shutdown_background();
    result
}

fn dispatch(matches: &ArgMatches, runtime: &Runtime) -> Result<(), Failure> {
    // One future for each command compiles faster than one that contains them all.
    let wait = |command: Pin<&mut dyn Future<Output = _>>| runtime.block_on(command);
    let cli = Cli::from_arg_matches(matches).map_err(Failure::usage)?;
    let format = print::format(cli.output);
    let how = (cli.store, format);
    match cli.verb {
        Verb::Init(flags) => node::init(&flags, format),
        Verb::Kv(flags) => wait(pin!(node::kv(&flags, format))),
        Verb::View(flags) => wait(pin!(node::view(&flags, format))),
        Verb::Pb(flags) => wait(pin!(pb::run(&flags, format))),
        Verb::Master(flags) => wait(pin!(node::master(&flags, format))),
        Verb::Shard(flags) => wait(pin!(node::shard(&flags, format))),
        Verb::Cluster(flags) => wait(pin!(cluster::run(flags, format))),
        Verb::Lock(flags) => wait(pin!(lock::run(&flags, format))),
        Verb::Keys(command) => {
            let (_, flags) = matches.subcommand().expect("a command was parsed");
            let servers = Servers::from_arg_matches(flags).map_err(Failure::usage)?;
            wait(pin!(kv::run(command, &servers, how)))
        }
        Verb::Txn(flags) => wait(pin!(txn::run(&flags, format))),
        Verb::Shell(on) => wait(pin!(shell::run(&on.what, &on.servers, how))),
        Verb::Load(on) => wait(pin!(load::run(&on.what, &on.servers, how))),
        Verb::Status(flags) => wait(pin!(status::run(&flags, how))),
        Verb::Wal(flags) => logtool::run(&flags, format),
        Verb::Snapshot(flags) => wait(pin!(snapshottool::run(&flags, how))),
        Verb::Check(flags) => {
            let CheckWhat::History { file, html } = flags.what;
            check::history(&file, html.as_deref(), format)
        }
        Verb::Bench(flags) => wait(pin!(bench::run(&flags, how))),
        Verb::Demo(flags) => wait(pin!(demo::run(&flags, format))),
        Verb::Chaos(flags) => wait(pin!(chaos::run(&flags, how))),
        Verb::Completions { shell } => version::completions(shell),
        Verb::Version { verbose } => version::run(verbose, format),
    }
}
