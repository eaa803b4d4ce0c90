//! `synod lock`: runs a lock service, holds one of its locks, or lists them.

mod with;

use std::{sync::Arc, time::Duration};

use lockmgr::{Connections, View, table::LockView};
use net::TcpNetwork;
use serde_json::{Value, json};

use crate::{
    cli::{self, Format, LockCommand},
    error::CliError,
    output::{self, row},
};

/// Runs a subcommand of `synod lock`.
pub(crate) async fn run(flags: &cli::LockFlags, format: Format) -> Result<(), CliError> {
    match &flags.command {
        LockCommand::Serve(cli::ServeFlags { replica, policy }) => {
            let (paxos_config, config, storage, peers) = replica.open("lock service")?;
            let server =
                lockmgr::server::open(paxos_config, config, storage, peers, *policy).await?;
            replica.node.run_until_signal(replica.id, server.with_handle(()), format).await
        }
        LockCommand::With(with) => with::run(with, format).await,
        LockCommand::List(endpoints) => print_locks(
            &connect(endpoints).view(Duration::from_millis(endpoints.timeout)).await?,
            format,
        ),
    }
}

fn connect(endpoints: &cli::LockEndpoints) -> Connections {
    Connections::new(
        Arc::new(TcpNetwork),
        endpoints.cluster,
        endpoints.locks.0.clone(),
        std::process::id().into(),
    )
}

fn print_locks(
    View { policy, locks, names, waiting }: &View,
    format: Format,
) -> Result<(), CliError> {
    let rows: Vec<_> = locks.iter().flat_map(lock_rows).collect();
    match format {
        Format::Json => {
            locks.iter().try_for_each(|lock| output::print_json(&lock_to_json(lock)))?;
            output::print_json(
                &json!({"names": names, "waiting": waiting, "policy": policy.to_string()}),
            )
        }
        Format::Plain => rows.iter().try_for_each(|row| output::print_line(row.join(" "))),
        Format::Table => {
            output::print_line(format!(
                "locks: {names}, waiting requests: {waiting}, policy: {policy}"
            ))?;
            let heading = ["NAME", "SESSION", "STATE", "MODE", "TOKEN", "BLOCKED-BY"];
            if rows.is_empty() { Ok(()) } else { output::print_table(&heading, &rows) }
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
        json!({"session": holder.owner.to_string(), "mode": holder.mode, "expired": holder.is_expired,
            "token": holder.token.map(|token| token.0.to_string())})
    });
    let queue = lock.queue.iter().map(|waiter| {
        let blockers: Value = waiter.blockers.iter().map(ToString::to_string).collect();
        json!({"session": waiter.owner.to_string(), "mode": waiter.mode, "blocked_by": blockers})
    });
    json!({"name": output::lossy_text(&lock.name.0), "holders": Value::from_iter(holders),
        "waiting": Value::from_iter(queue)})
}
