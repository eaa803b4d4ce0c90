//! `synod lock with`: runs a command while holding a lock.

use std::{os::unix::process::ExitStatusExt, process::Command, time::Duration};

use anyhow::Context;
use lockmgr::{Error, LockLoss, LockSpec, OwnerOptions, Session, Token};
use serde_json::json;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::{
    cli::{Format, WithFlags},
    error::{CliError, Exit},
    output,
};

/// Handlers for SIGTERM and SIGINT. Without them, a signal would leave the lock held until its
/// lease expires.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    async fn next(&mut self) -> Exit {
        tokio::select! {
            _ = self.terminate.recv() => Exit::Terminated,
            _ = self.interrupt.recv() => Exit::Interrupted,
        }
    }

    /// Awaits `call`, unless a signal comes first.
    async fn interruptible<T>(
        &mut self,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, CliError> {
        tokio::select! {
            result = call => Ok(result?),
            exit = self.next() => Err(CliError::new(exit, "stopped while waiting for the lock service")),
        }
    }
}

pub(super) async fn run(flags: &WithFlags, format: Format) -> Result<(), CliError> {
    let (terminate, interrupt) = (SignalKind::terminate(), SignalKind::interrupt());
    let mut signals = Signals { terminate: signal(terminate)?, interrupt: signal(interrupt)? };
    let options =
        OwnerOptions { lock_delay: flags.lock_delay, ..OwnerOptions::session(flags.lease) };
    let (timeout, seed) =
        (Duration::from_millis(flags.endpoints.timeout), std::process::id().into());
    let session = signals
        .interruptible(Session::open(super::connect(&flags.endpoints), options, timeout, seed))
        .await?;
    let (name, outcome) = (&flags.name, run_locked(&session, flags, &mut signals).await);
    if signals.interruptible(session.close()).await.is_err() {
        eprintln!(
            "synod: cannot close the session: `{name}` may be locked until its lease expires"
        );
    }
    let (code, loss) = outcome?;
    if format == Format::Json {
        output::print_json(
            &json!({"name": name, "exit": code, "held_throughout": loss.is_none()}),
        )?;
    }
    if let Some(reason) = loss {
        let message = format!("the command may have run without the lock on `{name}`: {reason}");
        if code == 0 {
            return Err(CliError::new(Exit::Unknown, message));
        }
        eprintln!("synod: {message}");
    }
    if code == 0 { Ok(()) } else { std::process::exit(code) }
}

/// Returns the command's exit code, and the reason if the lock may not have been held throughout.
async fn run_locked(
    session: &Session,
    flags: &WithFlags,
    signals: &mut Signals,
) -> Result<(i32, Option<String>), CliError> {
    let (name, program) = (flags.name.as_str(), &flags.command[0]);
    let locks = vec![LockSpec::new(name, flags.mode)];
    let grants = match flags.wait {
        Duration::ZERO => signals.interruptible(session.try_acquire(locks)).await?,
        wait => signals.interruptible(session.acquire(locks, wait)).await?,
    };
    let token = grants.first().and_then(|grant| grant.token).unwrap_or(Token(0));
    // From here on, SIGHUP must not stop the renewals either.
    let _hangup = signal(SignalKind::hangup())?;
    let mut child = Command::new(program)
        .args(&flags.command[1..])
        .env("SYNOD_LOCK_NAME", name)
        .env("SYNOD_LOCK_SESSION", session.owner().to_string())
        .env("SYNOD_LOCK_TOKEN", token.0.to_string())
        .spawn()
        .with_context(|| format!("cannot run {program:?}"))?;
    let mut exited = tokio::task::spawn_blocking(move || child.wait());
    let mut reported = None;
    let status = loop {
        let loss = tokio::select! {
            status = &mut exited => break status.map_err(std::io::Error::from)??,
            loss = session.wait_for_loss(), if reported.is_none() => loss,
            loss = session.wait_for_confirmed_loss(), if reported == Some(LockLoss::Unconfirmed) => loss,
            _ = signals.next() => {
                eprintln!("synod: `{name}` stays locked until the command ends");
                continue;
            }
        };
        let state = if loss == LockLoss::Unconfirmed { "may be lost" } else { "is LOST" };
        eprintln!("synod: the lock on `{name}` {state}, and the command keeps running: {loss}");
        reported = Some(loss);
    };
    // A successful release by token proves that the lock was held throughout.
    let suspected_loss = session.loss().map(|loss| loss.to_string());
    let loss = match session.release(name.into(), Some(token)).await {
        Ok(()) => None,
        Err(Error::Refused(refusal)) => Some(refusal.to_string()),
        Err(_) => suspected_loss,
    };
    if reported.is_some() && loss.is_none() {
        eprintln!("synod: the lock on `{name}` was held throughout after all");
    }
    Ok((status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default()), loss))
}
