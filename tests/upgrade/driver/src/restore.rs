//! An old client meets something that only the new release has: a store whose restore is unfinished.

use std::{fs::File, path::Path, time::Duration, time::SystemTime};

use anyhow::{Context, Result, bail, ensure};
use cluster::backup::{Header, Put, Writer};
use process_cluster::{Topology, cluster::TIMEOUT};
use upgrade_client::{Failure, Request};

use crate::{
    client::Client,
    nodes::Nodes,
    programs::{
        Programs,
        Release::{New, Old},
    },
    status::Status,
    wait::{Poll, log, wait_for},
};

/// The number of keys in the backup. Restoring them takes far longer than noticing the restore.
const KEYS: u64 = 300_000;
/// The time for which the old client retries a call that the store keeps refusing.
const RETRY_TIME: Duration = Duration::from_millis(500);

pub(crate) fn run(programs: &Programs, dir: &Path) -> Result<Vec<String>> {
    log("interrupting a restore into a new store");
    let mut nodes = Nodes::found(programs, New, Topology::Start(1), 1, dir)?;
    let addr = nodes.processes.client_addr();
    let message = meet_restore(programs, &addr, dir).map_err(|error| nodes.explain(error))?;
    nodes.check_alive()?;
    Ok(vec![format!("restore       while it is unfinished, an old client gets: {message}")])
}

/// Returns the error that the old client gets for a write.
fn meet_restore(programs: &Programs, addr: &str, dir: &Path) -> Result<String> {
    let backup = dir.join("large.backup");
    write_backup(&backup)?;
    interrupt_restore(programs, addr, &backup)?;

    let mut client = Client::start(programs, Old, addr, RETRY_TIME)?;
    let put = Request::Put { key: key(0), value: "of the old client".into() };
    refusal(&mut client, &Request::Get { key: key(0) })?;
    let message = refusal(&mut client, &put)?;

    programs.succeed(New, &["restore", "--abort", "--addr", addr])?;
    let mut client = Client::start(programs, Old, addr, TIMEOUT)?;
    let value = client.get(&key(0))?;
    ensure!(value.is_none(), "after `restore --abort`, the store still has {value:?}");
    client.call(&put)?;
    Ok(message)
}

fn key(number: u64) -> String {
    format!("{number:06}")
}

fn write_backup(path: &Path) -> Result<()> {
    let mut header = Header {
        cluster: Default::default(),
        time: SystemTime::now().into(),
        summary: Default::default(),
        last_token: lockmgr::Token(0),
    };
    header.summary.keys = KEYS;

    let mut writer = Writer::new(File::create(path)?, header)?;
    for number in 0..KEYS {
        writer.add(&Put { key: key(number).into(), value: "restored".into(), deadline: None })?;
    }
    writer.finish()?;
    Ok(())
}

/// Starts `synod restore`, and kills it once the store has raised its alarm.
fn interrupt_restore(programs: &Programs, addr: &str, backup: &Path) -> Result<()> {
    let backup = backup.to_str().context("the path is not UTF-8")?;
    let mut restore =
        programs.spawn(New, &["restore", backup, "--clients", "1", "--addr", addr])?;
    wait_for(|| {
        let verdict = Status::ask(programs, New, addr)?.verdict;
        if let Some(output) = restore.try_finish()? {
            bail!("before it could be killed, {output}");
        }
        if verdict.state != "alarm" {
            return Ok(Poll::Pending(format!("`status` says of a restore: {}", verdict.summary)));
        }
        Ok(Poll::Ready(()))
    })
}

/// Makes a call that the store must refuse in a way that the client understands. Returns the error.
fn refusal(client: &mut Client, request: &Request) -> Result<String> {
    wait_for(|| match client.try_call(request)? {
        Ok(reply) => bail!("an unfinished restore has answered {request:?} with {reply:?}"),
        // On a busy machine, the client's time may run out while an attempt is on its way.
        Err(Failure { message, is_outcome_unknown: true }) => Ok(Poll::Pending(message)),
        Err(Failure { message, .. }) => {
            // A client that cannot decode a reply says so, or drops the connection.
            let is_understood = message.starts_with("not applied")
                && !message.contains("malformed")
                && !message.contains("connection");
            ensure!(is_understood, "the old client does not understand the refusal: {message}");
            Ok(Poll::Ready(message))
        }
    })
}
