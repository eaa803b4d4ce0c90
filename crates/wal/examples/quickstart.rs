//! Writes two streams to a log in a temporary directory, then reopens it and recovers them.
//!
//! Run with `cargo run -p wal --example quickstart`.

use std::error::Error;

use protocol::{Log, Lsn, NodeId};
use wal::await_durable;
use wal::{Config, StreamId, Wal, init_dir, verify_dir};

pub(crate) fn main() -> Result<(), Box<dyn Error>> {
    let dir = std::env::temp_dir().join(format!("wal-quickstart-{}", std::process::id()));
    let node = NodeId(1);

    // A directory must be initialized explicitly, so a lost disk is not mistaken for a new node.
    std::fs::create_dir_all(&dir)?;
    if let Err(error) = Wal::open_dir(&dir, node, Config::small()) {
        println!("before init:   {error}");
    }
    init_dir(&dir, wal::random_disk_id(), node, &Config::small())?;

    {
        let (wal, _) = Wal::open_dir(&dir, node, Config::small())?;
        let mut votes = wal.stream(StreamId(0));
        let mut orders = wal.stream(StreamId(1));
        for number in 1..=1000u32 {
            votes.append(format!("vote {number}").as_bytes());
            orders.append(format!("order {number}").as_bytes());
        }
        votes.submit();
        orders.submit();
        let durable = await_durable(&mut votes, Lsn(1000))?;
        await_durable(&mut orders, Lsn(1000))?;
        let stats = wal.stats();
        println!("durable:       {} votes, with {} syncs for both streams", durable.0, stats.syncs);

        // Suppose a snapshot covers the first 990 votes: their space can be reused.
        votes.truncate_prefix(Lsn(991));
        // This record is never submitted, so it is neither reported durable nor recovered.
        votes.append(b"unsubmitted vote");
    }

    println!("on disk:       {:?}", verify_dir(&dir)?.verdict);
    let (wal, recovered) = Wal::open_dir(&dir, node, Config::small())?;
    for stream in &recovered {
        let first = stream.first_lsn.0;
        let last = stream.last_lsn().0;
        let text = stream.records.last().map(|record| String::from_utf8_lossy(record));
        println!("recovered:     {} has {first} to {last}, the last is {text:?}", stream.stream);
    }
    if let Err(error) = Wal::open_dir(&dir, node, Config::small()) {
        println!("second open:   {error}");
    }
    drop(wal);
    std::fs::remove_dir_all(&dir)?;
    Ok(())
}
