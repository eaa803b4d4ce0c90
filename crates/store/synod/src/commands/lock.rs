//! `synod lock`: holds a lock, or lists the locks.

use std::time::Duration;

use anyhow::Context;
use clap::{Args, Subcommand};
use futures_util::FutureExt;
use humantime::format_duration;
use lockmgr::{
    Connections, Error, IN_GRACE_PERIOD, InvalidCommand, LockMode, LockSpec, LockView,
    LockerOptions, Refusal, Session, TableView, Token, limits::MAX_DURATION,
};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    error::{CliError, Exit},
    flags::{ClientFlags, Format, parse_duration},
    output::{self, row},
    store::{Need, StoreAddr},
    supervisor::{Leftovers, Signals, SupervisedCommand, exit_code_for},
};

/// The part of the lease that is left when the command gets SIGTERM. Renewals begin at two thirds.
const TERMINATE_AT_LEASE_LEFT: f64 = 0.25;
/// The part of the lease that is left when the command gets SIGKILL.
const KILL_AT_LEASE_LEFT: f64 = 0.05;
/// The part of the lease that is left when the supervisor kills the command unasked, because this process
/// is paused.
const DEADLINE_AT_LEASE_LEFT: f64 = 0.025;
/// How often in a lease the supervisor is told of the latest renewal.
const DEADLINES_PER_LEASE: u32 = 12;
/// The time between two attempts to open a session at a service that was recovered.
const GRACE_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The arguments of `synod lock`.
#[derive(Args)]
pub(crate) struct LockFlags {
    #[command(subcommand)]
    command: LockCommand,
}

/// The subcommands of `synod lock`.
#[derive(Subcommand)]
pub(crate) enum LockCommand {
    /// Run a command while holding a lock.
    #[command(after_help = WITH_HELP)]
    With(WithFlags),
    /// List the first 256 locks with their holders and waiters.
    #[command(after_help = "Example:\n  synod lock list --addr 127.0.0.1:7200")]
    List(ClientFlags),
}

/// The flags of `synod lock with`.
#[derive(Args)]
pub(crate) struct WithFlags {
    /// Acquire the lock with this name.
    name: String,
    /// Set the lock mode: X (exclusive) or S (shared).
    #[arg(long, default_value = "X")]
    mode: LockMode,
    /// Set the lease: how long the service keeps the lock without a renewal.
    #[arg(long, default_value = "30s", value_parser = parse_duration)]
    #[arg(value_name = "DURATION")]
    lease: Duration,
    /// Keep the lock blocked for this long if its lease expires.
    #[arg(long, default_value = "0s", value_parser = parse_duration)]
    #[arg(value_name = "DURATION")]
    lock_delay: Duration,
    /// Wait this long for the lock, on top of --timeout; 0s fails immediately if it is held.
    #[arg(long, default_value = "10s", value_parser = parse_duration)]
    #[arg(value_name = "DURATION")]
    wait: Duration,
    /// Release the lock when the command ends, even if it leaves processes behind, such as a daemon.
    #[arg(long)]
    leave_running: bool,
    #[command(flatten)]
    client: ClientFlags,
    /// Run this command with these arguments.
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

/// Runs a subcommand of `synod lock`.
pub(crate) async fn run(flags: &LockFlags, format: Format) -> Result<(), CliError> {
    match &flags.command {
        LockCommand::With(with) => match run_with(with, format).await {
            Ok(()) => Ok(()),
            Err(Failure::Error(error)) => Err(error),
            Err(Failure::Code(code)) => {
                crate::logging::flush();
                std::process::exit(code)
            }
        },
        LockCommand::List(flags) => {
            let connections = connect(flags).await?;
            print_locks(&connections.view(flags.timeout).await?, format)
        }
    }
}

async fn connect(flags: &ClientFlags) -> Result<Connections, CliError> {
    let service = StoreAddr::find(flags, Need::Locks).await?;
    Ok(service.connect_locks(std::process::id().into()))
}

fn print_locks(
    TableView { policy, locks, names: lock_count, waiting }: &TableView,
    format: Format,
) -> Result<(), CliError> {
    let rows: Vec<_> = locks.iter().flat_map(lock_rows).collect();
    match format {
        Format::Json => {
            for lock in locks {
                output::print_json(&lock_to_json(lock))?;
            }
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
        row![name, holder.locker, state, holder.mode, holder.token.map_or(0, |token| token.0), "-"]
    });
    let queue = lock.queue.iter().map(|waiter| {
        row![
            name,
            waiter.locker,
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
            "session": holder.locker.to_string(),
            "mode": holder.mode,
            "expired": holder.is_expired,
            "token": holder.token.map(|token| token.0.to_string()),
        })
    });
    let queue = lock.queue.iter().map(|waiter| {
        let blockers: Value = waiter.blockers.iter().map(ToString::to_string).collect();
        json!({"session": waiter.locker.to_string(), "mode": waiter.mode, "blocked_by": blockers})
    });
    json!({
        "name": output::lossy_text(&lock.name.0),
        "holders": holders.collect::<Value>(),
        "waiting": queue.collect::<Value>(),
    })
}

/// The reason why `lock with` does not exit with 0.
enum Failure {
    Error(CliError),
    /// The exit code of the command, or that for a signal which came before the command started.
    Code(i32),
}

impl<E: Into<CliError>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Error(error.into())
    }
}

/// Awaits `call`, unless `signal` comes first.
async fn interruptible<T>(
    signal: impl Future<Output = Signal>,
    call: impl Future<Output = Result<T, Error>>,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        signal = signal => {
            eprintln!("synod: stopped while waiting for the lock service");
            Err(Failure::Code(exit_code_for(signal.as_raw())))
        }
        result = call => Ok(result?),
    }
}

/// Runs `synod lock with`: opens a session, runs the command under the lock, and cleans up.
async fn run_with(flags: &WithFlags, format: Format) -> Result<(), Failure> {
    if flags.wait > MAX_DURATION {
        return Err(Error::Refused(Refusal::Invalid(InvalidCommand::Duration)).into());
    }
    let connections = connect(&flags.client).await?;
    // Without handlers, a signal would leave the lock requested until its lease expires.
    let mut signals = Signals::new()?;
    let wait_end = Instant::now() + flags.wait;
    let session = open_session(&connections, flags, wait_end, &mut signals).await?;

    let outcome = run_locked(&session, flags, wait_end, &mut signals).await;

    // Only a new signal stops the cleanup, and not SIGHUP, which a closing terminal may send twice.
    while signals.next().now_or_never().is_some() {}
    let signal = signals.next_of(&[Signal::TERM, Signal::INT]);
    if interruptible(signal, session.close()).await.is_err() {
        eprintln!(
            "synod: cannot close the session: `{}` may be locked until its lease expires",
            flags.name
        );
    }
    report(outcome?, &flags.name, format)
}

/// Opens a session. After a recovery, the service opens none for a time, which counts as waiting for the lock.
async fn open_session(
    connections: &Connections,
    flags: &WithFlags,
    wait_end: Instant,
    signals: &mut Signals,
) -> Result<Session, Failure> {
    let options =
        LockerOptions { lock_delay: flags.lock_delay, ..LockerOptions::session(flags.lease) };
    let seed = std::process::id().into();
    let open = async {
        loop {
            match Session::open(connections.clone(), options, flags.client.timeout, seed).await {
                Err(Error::Refused(refusal))
                    if refusal == IN_GRACE_PERIOD && Instant::now() < wait_end =>
                {
                    sleep(GRACE_RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    };
    let opened = interruptible(signals.next(), open.map(Ok)).await?;

    if opened.as_ref().is_err_and(|error| *error == Error::Refused(IN_GRACE_PERIOD))
        && let Ok(left) = connections.grace_period(flags.client.timeout).await
    {
        let left = Duration::from_secs(left.as_secs_f64().ceil() as u64);
        let message =
            format!("not applied: {IN_GRACE_PERIOD}: try again in {}", format_duration(left));
        return Err(CliError::new(Exit::Refused, message).into());
    }
    Ok(opened?)
}

/// Prints how the command under the lock `name` has ended, and fails unless it has surely succeeded.
fn report(outcome: Outcome, name: &str, format: Format) -> Result<(), Failure> {
    let Outcome { code, was_stopped, loss } = outcome;
    let object = json!({"name": name, "exit": code, "held_throughout": loss.is_none()});
    let printed = output::print_if_json(format, &object);

    let doubt = match loss {
        Some(reason) => format!("may have run without the lock on `{name}`: {reason}"),
        None if was_stopped => "was told to stop, and may not have finished".to_owned(),
        None if code == 0 => return Ok(printed?),
        None => return Err(Failure::Code(code)),
    };
    let error = CliError::new(Exit::Unknown, format!("the command {doubt}"));
    if code == 0 {
        return Err(error.into());
    }
    // The command's own failure decides the exit code.
    error.report();
    Err(Failure::Code(code))
}

/// How the command has ended.
struct Outcome {
    code: i32,
    /// Whether it was signalled because the lock was lost, or about to be lost.
    was_stopped: bool,
    /// The reason if the lock may not have been held throughout.
    loss: Option<String>,
}

/// Acquires the lock, runs the command, and releases the lock.
async fn run_locked(
    session: &Session,
    flags: &WithFlags,
    wait_end: Instant,
    signals: &mut Signals,
) -> Result<Outcome, Failure> {
    let name = flags.name.as_str();
    let locks = vec![LockSpec::new(name, flags.mode)];
    let acquire = async {
        let grants = match wait_end.saturating_duration_since(Instant::now()) {
            Duration::ZERO => session.try_acquire(locks).await?,
            wait => session.acquire(locks, wait).await?,
        };
        // After an outage, the grant can arrive before the next renewal.
        if session.valid_until() < Instant::now() + flags.lease / 2 {
            session.renew().await?;
        }
        Ok(grants)
    };
    let grants = interruptible(signals.next(), acquire).await?;
    let token = grants.first().and_then(|grant| grant.token).unwrap_or(Token(0));

    let variables = [
        ("SYNOD_LOCK_NAME", name.to_owned()),
        ("SYNOD_LOCK_SESSION", session.locker().to_string()),
        ("SYNOD_LOCK_TOKEN", token.0.to_string()),
    ];
    let deadline = || session.valid_until() - flags.lease.mul_f64(DEADLINE_AT_LEASE_LEFT);
    let leftovers = if flags.leave_running { Leftovers::Ignore } else { Leftovers::Await };
    let mut command = SupervisedCommand::start(&flags.command, &variables, deadline(), leftovers)
        .with_context(|| format!("cannot run {:?}", flags.command[0]))?;

    let mut is_terminated = false;
    let mut is_killed = false;
    let lease_ends = |part_left| wait_until_lease_ends(session, flags.lease.mul_f64(part_left));
    let code = loop {
        command.set_deadline(deadline());
        tokio::select! {
            biased;
            code = command.wait() => break code?,
            loss = lease_ends(KILL_AT_LEASE_LEFT), if !is_killed => {
                command.kill();
                eprintln!("synod: killing the command, because of the lock on `{name}`: {loss}");
                is_terminated = true;
                is_killed = true;
            }
            loss = lease_ends(TERMINATE_AT_LEASE_LEFT), if !is_terminated => {
                command.terminate();
                eprintln!("synod: stopping the command, because of the lock on `{name}`: {loss}");
                is_terminated = true;
            }
            signal = signals.next() => command.forward(signal),
            () = sleep(flags.lease / DEADLINES_PER_LEASE) => {}
        }
    };

    // A successful release by token proves that the lock was held throughout.
    let suspected_loss = session.loss().map(|loss| loss.to_string());
    let loss = match session.release(name.into(), Some(token)).await {
        Ok(()) => None,
        Err(Error::Refused(refusal)) => Some(refusal.to_string()),
        Err(_) => suspected_loss,
    };
    Ok(Outcome { code, was_stopped: is_terminated, loss })
}

/// Waits until the lock is lost or only `margin` of the lease is left, and returns the reason.
async fn wait_until_lease_ends(session: &Session, margin: Duration) -> String {
    while Instant::now() + margin < session.valid_until() {
        tokio::select! {
            loss = session.wait_for_confirmed_loss() => return loss.to_string(),
            () = sleep_until(session.valid_until() - margin) => {}
        }
    }
    "its lease was not renewed in time".to_owned()
}

pub(crate) const HELP: &str = "\
Example:
  synod lock with nightly-backup -- ./backup.sh";

const WITH_HELP: &str = "\
Example:
  synod lock with printer --mode S --wait 5m -- lp letter.ps

The command gets SYNOD_LOCK_NAME, SYNOD_LOCK_SESSION and the fencing token SYNOD_LOCK_TOKEN. Its
exit code is passed on, as 128 plus the number if a signal ends it. Signals are passed on too, and
the lock is held until the command and all that it has started have ended. Before it starts, they
cancel the request.

If the lease cannot be renewed, the command and its children get SIGTERM, and SIGKILL before the
lease ends; exit code 0 then becomes 5. If `lock with` is killed, or paused for that long, they are
killed too.";
