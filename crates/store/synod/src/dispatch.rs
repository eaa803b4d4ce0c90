//! Sets up the process, runs the command, and turns its result into an exit code.

use std::{
    pin::{Pin, pin},
    process::ExitCode,
};

use clap::{ArgMatches, FromArgMatches};
use tokio::runtime::{Builder, Runtime};

use crate::{
    arguments,
    cli::{self, Cli, CliCommand},
    commands::{
        backup, cert, finalize_upgrade, init, kv, load, lock, node, restore, serve, shard, shell,
        start, status,
        testing::{
            bench, chaos,
            check::{self, CheckCommand},
            demo,
        },
        txn, user, wal, watch,
    },
    config,
    error::CliError,
    flags::ClientFlags,
    logging, output, parent,
    parts::Parts,
    security, signals, supervisor,
};

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    main_with(Parts::default())
}

/// Runs the command line of this process, with nodes that run on `parts`.
///
/// `serve` runs each layer on these parts, and `demo`, `chaos` and `bench` start this program as
/// their nodes. If a part is replaced, `start` refuses with [`Exit::Usage`](crate::Exit::Usage).
///
/// ```no_run
/// # use paxosrsm::MultiPaxos as MyEngine;
/// fn main() -> std::process::ExitCode {
///     synod::main_with(synod::Parts::default().consensus("mine", MyEngine::new))
/// }
/// ```
pub fn main_with(parts: Parts) -> ExitCode {
    parent::exit_with_parent();
    let result = match supervisor::run_if_supervisor() {
        Some(result) => result,
        None => run(&parts).map(|()| 0),
    };

    let code = match result {
        Ok(code) => code as u8,
        Err(error) => {
            error.report();
            error.exit as u8
        }
    };
    logging::flush();
    ExitCode::from(code)
}

fn run(parts: &Parts) -> Result<(), CliError> {
    net::set_open_file_limit(net::raise_open_file_limit());

    let root = cli::command_on(parts);
    let mut given = std::env::args_os();
    let program = given.next();
    let line = program.into_iter().chain(arguments::normalize(&root, given)).collect();
    let matches = config::parse(root, line)?;

    let is_brief = matches.subcommand_name() != Some("serve");
    logging::init(is_brief).map_err(CliError::usage)?;
    // These commands serve requests or renew a lease, so they must never block on standard error.
    if let Some("start" | "serve" | "lock") = matches.subcommand_name() {
        logging::write_in_background()?;
    }
    security::init(&matches)?;

    let runtime = Builder::new_current_thread().enable_all().build()?;
    // This comes before a server reads its log, which can take minutes.
    if let Some("start" | "serve") = matches.subcommand_name() {
        runtime.block_on(async { signals::ignore_reload_requests() })?;
    }

    let result = dispatch(&matches, parts, &runtime);
    // A thread may still be blocked on standard input.
    runtime.shutdown_background();
    result
}

fn dispatch(matches: &ArgMatches, parts: &Parts, runtime: &Runtime) -> Result<(), CliError> {
    // Each command gets its own future: an async `dispatch` would be slower to compile.
    let block_on = |command: Pin<&mut dyn Future<Output = _>>| runtime.block_on(command);
    let cli = Cli::from_arg_matches(matches).map_err(CliError::usage)?;
    let format = output::resolve_format(cli.output);
    match cli.command {
        CliCommand::Serve { layer } => block_on(pin!(serve::run(&layer, parts, format))),
        CliCommand::Start(flags) => {
            let instead = format!("use `{} serve`, or `synod start`", parts.program_name());
            parts.require_built_in("`start`", &instead)?;
            block_on(pin!(start::run(&flags, format)))
        }
        CliCommand::Init(flags) => block_on(pin!(init::run(&flags, format))),
        CliCommand::Node(flags) => block_on(pin!(node::run(&flags, cli.output))),
        CliCommand::Shard(flags) => block_on(pin!(shard::run(flags, format))),
        CliCommand::Lock(flags) => block_on(pin!(lock::run(&flags, format))),
        CliCommand::KeyValue(command) => {
            let (_, flags) = matches.subcommand().expect("a command was parsed");
            let client_flags = ClientFlags::from_arg_matches(flags).map_err(CliError::usage)?;
            block_on(pin!(kv::run(command, &client_flags, format)))
        }
        CliCommand::Watch(flags) => block_on(pin!(watch::run(&flags, format))),
        CliCommand::Txn(flags) => block_on(pin!(txn::run(&flags, format))),
        CliCommand::Shell(flags) => {
            block_on(pin!(shell::run(&flags, cli::command_on(parts), format)))
        }
        CliCommand::Load(flags) => block_on(pin!(load::run(&flags, format))),
        CliCommand::Status(flags) => block_on(pin!(status::run(&flags, format))),
        CliCommand::Wal(flags) => wal::run(&flags, format),
        CliCommand::Backup(flags) => block_on(pin!(backup::run(&flags, format))),
        CliCommand::Restore(flags) => block_on(pin!(restore::run(&flags, format))),
        CliCommand::FinalizeUpgrade(flags) => block_on(pin!(finalize_upgrade::run(&flags, format))),
        CliCommand::Cert(command) => cert::run(&command, cli.certs.as_deref(), format),
        CliCommand::User(command) => user::run(command, format),
        CliCommand::Check(flags) => match flags.command {
            CheckCommand::History { file, html } => check::check_history(&file, &html, format),
            CheckCommand::Backup { file } => restore::check(&file, format),
        },
        CliCommand::Bench(flags) => block_on(pin!(bench::run(&flags, parts, format))),
        CliCommand::Demo(flags) => {
            block_on(pin!(demo::run(&flags, parts, cli::command_on(parts), format)))
        }
        CliCommand::Chaos(flags) => block_on(pin!(chaos::run(&flags, parts, format))),
        CliCommand::Completions { shell } => cli::print_completions(shell, parts),
        CliCommand::Version { verbose } => cli::print_version(verbose, parts, format),
    }
}
