//! `synod lock`: runs a lock service, holds one of its locks, or lists them.

mod with;

use std::{sync::Arc, time::Duration};

use lockmgr::{Connections, View, table::LockView};
use net::Tcp;
use serde_json::{Value, json};

use crate::{
    cli::{self, Format, LockCommand},
    failure::Failure,
    print::{self, row},
};

/// Runs a subcommand of `synod lock`.
pub(crate) async fn run(flags: &cli::Lock, format: Format) -> Result<(), Failure> {
    match &flags.command {
        LockCommand::Serve(cli::LockServe { replica, policy }) => {
            let (engine, config, storage, peers) = replica.open("lock service")?;
            let server = lockmgr::server::open(engine, config, storage, peers, *policy).await?;
            replica.node.run_until_signal(replica.id, server.with(()), format).await
        }
        LockCommand::With(with) => with::run(with, format).await,
        LockCommand::View(at) => {
            show(&connect(at).view(Duration::from_millis(at.timeout)).await?, format)
        }
    }
}

fn connect(at: &cli::Locks) -> Connections {
    Connections::to_any(Arc::new(Tcp), at.cluster, at.locks.0.clone(), std::process::id().into())
}

fn show(View { rule, locks, names, waiting }: &View, format: Format) -> Result<(), Failure> {
    let rows: Vec<_> = locks.iter().flat_map(rows).collect();
    match format {
        Format::Json => {
            locks.iter().try_for_each(|lock| print::json(&object(lock)))?;
            print::json(&json!({"names": names, "waiting": waiting, "policy": rule.to_string()}))
        }
        Format::Plain => rows.iter().try_for_each(|row| print::line(row.join(" "))),
        Format::Table => {
            print::line(format!("locks: {names}, waiting requests: {waiting}, policy: {rule}"))?;
            let heading = ["NAME", "SESSION", "STATE", "MODE", "TOKEN", "BEHIND"];
            if rows.is_empty() { Ok(()) } else { print::table(&heading, &rows) }
        }
    }
}

fn rows(lock: &LockView) -> Vec<Vec<String>> {
    let name = print::cell(&lock.name.0);
    let holders = lock.holders.iter().map(|held| {
        let state = if held.is_expired { "expired" } else { "holds" };
        row![name, held.owner, state, held.mode, held.token.map_or(0, |token| token.0), "-"]
    });
    let queue = lock.queue.iter().map(|wanted| {
        row![name, wanted.owner, "waits", wanted.mode, "-", print::list(wanted.behind.iter())]
    });
    holders.chain(queue).collect()
}

fn object(lock: &LockView) -> Value {
    let holders = lock.holders.iter().map(|held| {
        json!({"session": held.owner.to_string(), "mode": held.mode, "expired": held.is_expired,
            "token": held.token.map(|token| token.0.to_string())})
    });
    let queue = lock.queue.iter().map(|wanted| {
        let behind: Value = wanted.behind.iter().map(ToString::to_string).collect();
        json!({"session": wanted.owner.to_string(), "mode": wanted.mode, "behind": behind})
    });
    json!({"name": print::text(&lock.name.0), "holders": Value::from_iter(holders),
        "waiting": Value::from_iter(queue)})
}
