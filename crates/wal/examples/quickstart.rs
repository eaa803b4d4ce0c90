//! Writes records to a log in a temporary directory, then reopens the log and recovers them.
//!
//! Run with `cargo run -p wal --example quickstart`.

use std::error::Error;
use std::path::Path;

use protocol::{Log, Lsn, NodeId};
use wal::{Config, FileLog, await_durable, init_dir, random_disk_id, verify_dir};

const NODE: NodeId = NodeId(1);

pub(crate) fn main() -> Result<(), Box<dyn Error>> {
    let dir = std::env::temp_dir().join(format!("wal-quickstart-{}", std::process::id()));
    std::fs::create_dir_all(&dir)?;

    // A directory must be initialized explicitly, so a lost disk is not mistaken for a new node.
    if let Err(error) = FileLog::open_dir(&dir, NODE, Config::small()) {
        println!("before init:   {error}");
    }
    init_dir(&dir, random_disk_id(), NODE, &Config::small())?;

    write(&dir)?;
    println!("on disk:       {:?}", verify_dir(&dir)?.integrity);
    recover(&dir)?;

    std::fs::remove_dir_all(&dir)?;
    Ok(())
}

/// Opens the log and writes to it. Returning drops the log, which closes it.
fn write(dir: &Path) -> Result<(), Box<dyn Error>> {
    let (mut log, _recovered) = FileLog::open_dir(dir, NODE, Config::small())?;

    // `append` only buffers a record, and `submit` hands the buffer to the writer. Neither blocks.
    for number in 1..=1000u32 {
        log.append(format!("vote {number}").as_bytes());
    }
    log.submit();

    // A record survives a power loss only once the log has reported it durable.
    let durable = await_durable(&mut log, Lsn(1000))?;
    let stats = log.wal().stats();
    println!("durable:       {} votes, with {} syncs", durable.0, stats.syncs);

    // Suppose a snapshot covers the first 990 votes: their space can be reused.
    log.truncate_prefix(Lsn(991));
    // This record is never submitted, so it is neither reported durable nor recovered.
    log.append(b"unsubmitted vote");
    Ok(())
}

/// Opens the log as a restarted node does, and prints what the log has recovered.
fn recover(dir: &Path) -> Result<(), Box<dyn Error>> {
    let (_log, recovered) = FileLog::open_dir(dir, NODE, Config::small())?;
    let first = recovered.first_lsn.0;
    let last = recovered.last_lsn().0;
    let text = recovered.records.last().map(|record| String::from_utf8_lossy(record));
    println!("recovered:     records {first} to {last}, the last is {text:?}");

    // The directory is locked as long as the log is open.
    if let Err(error) = FileLog::open_dir(dir, NODE, Config::small()) {
        println!("second open:   {error}");
    }
    Ok(())
}
