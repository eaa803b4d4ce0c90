//! `synod lock`: runs a lock service, holds one of its locks, lists them, or shows its health.

use std::{os::unix::process::ExitStatusExt, process::Command, sync::Arc, time::Duration};

use anyhow::Context;
use clap::{Args, Subcommand};
use humantime::parse_duration;
use lockmgr::{
    Connections, Error, LockLoss, LockSpec, LockStateMachine, Mode, OwnerOptions, Policy, Session,
    Token, View, message::Query, table::LockView,
};
use net::TcpNetwork;
use paxosrsm::Codec;
use serde_json::{Value, json};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::{
    commands::{node::ReplicaFlags, status},
    endpoints::Endpoints,
    error::{CliError, Exit},
    flags::Format,
    membership,
    output::{self, row},
};

/// The arguments of `synod lock`.
#[derive(Args)]
pub(crate) struct LockFlags {
    #[command(subcommand)]
    command: LockCommand,
}

/// The subcommands of `synod lock`.
#[derive(Subcommand)]
pub(crate) enum LockCommand {
    /// Run a replica of a lock service.
    #[command(after_help = SERVE_HELP)]
    Serve(ServeFlags),
    /// Run a command while holding a lock.
    #[command(after_help = WITH_HELP)]
    With(WithFlags),
    /// List the first 256 locks with their holders and waiters.
    #[command(after_help = "Example:\n  synod lock list --locks 1=127.0.0.1:7200")]
    List(LockEndpoints),
    /// Show the health of a lock service and the state of each replica, like `synod status`.
    #[command(after_help = "Example:\n  synod lock status --wait 30s --locks 127.0.0.1:7201")]
    Status {
        /// Wait up to this long, such as 30s, for the service to serve.
        #[arg(long, default_value = "0s", value_parser = parse_duration)]
        wait: Duration,
        #[command(flatten)]
        endpoints: LockEndpoints,
    },
}

/// The flags of `synod lock serve`.
#[derive(Args)]
pub(crate) struct ServeFlags {
    #[command(flatten)]
    replica: ReplicaFlags,
    /// Set the deadlock policy of a new service: detect, wound-wait or wait-die.
    #[arg(long, env = "SYNOD_POLICY", default_value = "detect")]
    policy: Policy,
}

/// The flags for connecting to a lock service.
#[derive(Args)]
pub(crate) struct LockEndpoints {
    /// Connect to these replicas of the lock service: HOST:PORT,... or 1=HOST:PORT,2=...
    #[arg(long, env = "SYNOD_LOCKS")]
    locks: Endpoints,
    /// Retry for this many milliseconds. When acquiring a lock, --wait is added to this limit.
    #[arg(long, env = "SYNOD_TIMEOUT", default_value_t = 5000, value_name = "MS")]
    timeout: u64,
}

/// The flags of `synod lock with`.
#[derive(Args)]
pub(crate) struct WithFlags {
    /// Acquire the lock with this name.
    name: String,
    /// Set the lock mode: X (exclusive) or S (shared).
    #[arg(long, env = "SYNOD_MODE", default_value = "X")]
    mode: Mode,
    /// Set the lease: how long the service keeps the lock without a renewal.
    #[arg(long, env = "SYNOD_LEASE", default_value = "30s", value_parser = parse_duration)]
    lease: Duration,
    /// Keep the lock blocked for this long if its lease expires.
    #[arg(long, env = "SYNOD_LOCK_DELAY", default_value = "0s", value_parser = parse_duration)]
    lock_delay: Duration,
    /// Wait this long for the lock; 0s fails immediately if it is held.
    #[arg(long, env = "SYNOD_WAIT", default_value = "10s", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    endpoints: LockEndpoints,
    /// Run this command with these arguments.
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

/// Runs a subcommand of `synod lock`.
pub(crate) async fn run(flags: &LockFlags, format: Format) -> Result<(), CliError> {
    match &flags.command {
        LockCommand::Serve(ServeFlags { replica, policy }) => {
            let (paxos_config, config, storage, network) = replica
                .open(membership::LOCKS_SERVICE, vec![("policy", Some(policy.to_string()))])?;
            let server =
                lockmgr::server::open(paxos_config, config, storage, network, *policy).await?;
            replica.node.run_until_signal(replica.id, server.with_handle(()), format).await
        }
        LockCommand::With(with) => run_with(with, format).await,
        LockCommand::Status { wait, endpoints } => {
            status::print_when_serving(async || inspect(endpoints).await, *wait, format).await
        }
        LockCommand::List(endpoints) => print_locks(
            &connect(endpoints).await?.view(Duration::from_millis(endpoints.timeout)).await?,
            format,
        ),
    }
}

async fn connect(endpoints: &LockEndpoints) -> Result<Connections, CliError> {
    let nodes = endpoints.locks.resolve(Duration::from_millis(endpoints.timeout)).await?;
    Ok(Connections::new(Arc::new(TcpNetwork), nodes.0, std::process::id().into()))
}

async fn inspect(endpoints: &LockEndpoints) -> Result<status::Report, CliError> {
    let timeout = Duration::from_millis(endpoints.timeout);
    let nodes = endpoints.locks.resolve(timeout).await?;
    let (network, seed) = (Arc::new(TcpNetwork), std::process::id().into());
    let group = paxosrsm::Connections::<LockStateMachine>::new(network, nodes.0.clone(), seed);
    let query = Query::Inspect("status".into()).to_bytes();
    Ok(status::inspect_single_group(&nodes, group, query, timeout).await)
}

fn print_locks(
    View { policy, locks, names: lock_count, waiting }: &View,
    format: Format,
) -> Result<(), CliError> {
    let rows: Vec<_> = locks.iter().flat_map(lock_rows).collect();
    match format {
        Format::Json => {
            locks.iter().try_for_each(|lock| output::print_json(&lock_to_json(lock)))?;
            output::print_json(
                &json!({"names": lock_count, "waiting": waiting, "policy": policy.to_string()}),
            )
        }
        Format::Plain => output::print_table(format, &[], &rows),
        Format::Table => {
            output::print_line(format!(
                "locks: {lock_count}, waiting requests: {waiting}, policy: {policy}"
            ))?;
            let heading = ["NAME", "SESSION", "STATE", "MODE", "TOKEN", "BLOCKED-BY"];
            if rows.is_empty() { Ok(()) } else { output::print_table(format, &heading, &rows) }
        }
    }
}

fn lock_rows(lock: &LockView) -> Vec<Vec<String>> {
    let name = output::escape_cell(&lock.name.0);
    let holders = lock.holders.iter().map(|holder| {
        let state = if holder.is_expired { "expired" } else { "holds" };
        row![name, holder.owner, state, holder.mode, holder.token.map_or(0, |token| token.0), "-"]
    });
    let queue = lock.queue.iter().map(|waiter| {
        row![
            name,
            waiter.owner,
            "waits",
            waiter.mode,
            "-",
            output::comma_separated(waiter.blockers.iter())
        ]
    });
    holders.chain(queue).collect()
}

fn lock_to_json(lock: &LockView) -> Value {
    let holders = lock.holders.iter().map(|holder| {
        json!({
            "session": holder.owner.to_string(),
            "mode": holder.mode,
            "expired": holder.is_expired,
            "token": holder.token.map(|token| token.0.to_string()),
        })
    });
    let queue = lock.queue.iter().map(|waiter| {
        let blockers: Value = waiter.blockers.iter().map(ToString::to_string).collect();
        json!({"session": waiter.owner.to_string(), "mode": waiter.mode, "blocked_by": blockers})
    });
    json!({"name": output::lossy_text(&lock.name.0), "holders": Value::from_iter(holders),
        "waiting": Value::from_iter(queue)})
}

/// Handlers for SIGTERM, SIGINT and SIGHUP. Without them, a signal would leave the lock held or
/// requested until its lease expires.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// `None` while SIGHUP is ignored.
    hangup: Option<Signal>,
}

/// Returns whether this process was started with SIGHUP ignored, as by `nohup`. Needs Linux.
fn is_hangup_ignored() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap_or_default();
    // SIGHUP is the lowest bit.
    u128::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask & 1 != 0)
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: if is_hangup_ignored() { None } else { Some(signal(SignalKind::hangup())?) },
        })
    }

    async fn next(&mut self) -> Exit {
        tokio::select! {
            _ = self.terminate.recv() => Exit::Terminated,
            _ = self.interrupt.recv() => Exit::Interrupted,
            Some(()) = async { self.hangup.as_mut()?.recv().await } => Exit::HungUp,
        }
    }

    /// Awaits `call`, unless a signal comes first.
    async fn interruptible<T>(
        &mut self,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, CliError> {
        tokio::select! {
            result = call => Ok(result?),
            exit = self.next() => {
                Err(CliError::new(exit, "stopped while waiting for the lock service"))
            }
        }
    }
}

/// Runs `synod lock with`: opens a session, runs the command under the lock, and cleans up.
async fn run_with(flags: &WithFlags, format: Format) -> Result<(), CliError> {
    let connections = connect(&flags.endpoints).await?;
    let mut signals = Signals::new()?;
    let options =
        OwnerOptions { lock_delay: flags.lock_delay, ..OwnerOptions::session(flags.lease) };
    let timeout = Duration::from_millis(flags.endpoints.timeout);
    let seed = std::process::id().into();
    let session = signals.interruptible(Session::open(connections, options, timeout, seed)).await?;
    let name = &flags.name;
    let outcome = run_locked(&session, flags, &mut signals).await;
    // A closing terminal may send SIGHUP twice, and the second must not stop the cleanup.
    signals.hangup = None;
    if signals.interruptible(session.close()).await.is_err() {
        eprintln!(
            "synod: cannot close the session: `{name}` may be locked until its lease expires"
        );
    }
    let (code, loss) = outcome?;
    let report = json!({"name": name, "exit": code, "held_throughout": loss.is_none()});
    let printed = output::print_if_json(format, &report);
    if let Some(reason) = loss {
        let message = format!("the command may have run without the lock on `{name}`: {reason}");
        if code == 0 {
            return Err(CliError::new(Exit::Unknown, message));
        }
        eprintln!("synod: {message}");
    }
    crate::logging::flush();
    if code == 0 { printed } else { std::process::exit(code) }
}

/// Returns the command's exit code, and the reason if the lock may not have been held throughout.
async fn run_locked(
    session: &Session,
    flags: &WithFlags,
    signals: &mut Signals,
) -> Result<(i32, Option<String>), CliError> {
    let name = flags.name.as_str();
    let program = &flags.command[0];
    let locks = vec![LockSpec::new(name, flags.mode)];
    let grants = match flags.wait {
        Duration::ZERO => signals.interruptible(session.try_acquire(locks)).await?,
        wait => signals.interruptible(session.acquire(locks, wait)).await?,
    };
    let token = grants.first().and_then(|grant| grant.token).unwrap_or(Token(0));
    let mut child = Command::new(program)
        .args(&flags.command[1..])
        .env("SYNOD_LOCK_NAME", name)
        .env("SYNOD_LOCK_SESSION", session.owner().to_string())
        .env("SYNOD_LOCK_TOKEN", token.0.to_string())
        .spawn()
        .with_context(|| format!("cannot run {program:?}"))?;
    let mut exited = tokio::task::spawn_blocking(move || child.wait());
    let mut reported_loss = None;
    // Warn when the lock may be lost, and again when the service confirms the loss.
    let status = loop {
        let is_unconfirmed = reported_loss == Some(LockLoss::Unconfirmed);
        let loss = tokio::select! {
            status = &mut exited => break status.map_err(std::io::Error::from)??,
            loss = session.wait_for_loss(), if reported_loss.is_none() => loss,
            loss = session.wait_for_confirmed_loss(), if is_unconfirmed => loss,
            _ = signals.next() => {
                eprintln!("synod: `{name}` stays locked until the command ends");
                continue;
            }
        };
        let state = if loss == LockLoss::Unconfirmed { "may be lost" } else { "is LOST" };
        eprintln!("synod: the lock on `{name}` {state}, and the command keeps running: {loss}");
        reported_loss = Some(loss);
    };
    // A successful release by token proves that the lock was held throughout.
    let suspected_loss = session.loss().map(|loss| loss.to_string());
    let loss = match session.release(name.into(), Some(token)).await {
        Ok(()) => None,
        Err(Error::Refused(refusal)) => Some(refusal.to_string()),
        Err(_) => suspected_loss,
    };
    if reported_loss.is_some() && loss.is_none() {
        eprintln!("synod: the lock on `{name}` was held throughout after all");
    }
    // As in a shell, death by a signal becomes 128 plus the signal number.
    Ok((status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default()), loss))
}

pub(crate) const HELP: &str = "\
Examples:
  synod lock serve --id 1 --peers 1=127.0.0.1:7200 --data data/locks --bootstrap
  synod lock with nightly-backup --locks 1=127.0.0.1:7200 -- ./backup.sh";

const SERVE_HELP: &str = "\
Example:
  synod lock serve --id 1 --data data/locks-1 \\
      --peers 1=127.0.0.1:7201,2=127.0.0.1:7202,3=127.0.0.1:7203

Locks, sessions and tokens survive restarts. A service of three replicas stays available while
one is down. A replica runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7).";

const WITH_HELP: &str = "\
Example:
  synod lock with printer --mode S --wait 5m --locks 1=127.0.0.1:7200 -- lp letter.ps

The command gets SYNOD_LOCK_NAME, SYNOD_LOCK_SESSION and the fencing token SYNOD_LOCK_TOKEN. Its
exit code is passed on. If the lock is lost, a warning is printed and the command keeps running;
exit code 0 then becomes 5. While the command runs, SIGTERM, SIGHUP and Ctrl-C do not release
the lock. Before that, they cancel the request (exit codes 143, 129 and 130).";
