//! The cost of a durable record: `wal`, or the raw disk.
//!
//! A writer appends a record to its own stream of a shared log and waits until it is durable. The
//! raw disk gets the best case: one thread writes the records of all writers at once and syncs.
//! That thread either appends to a file or overwrites a zero-filled file, whose size a sync need
//! not update.

use std::{fs::File, future::poll_fn, os::unix::fs::FileExt, path::Path, time::Instant};

use anyhow::Result;
use peers::{duration, flag};
use protocol::{Log, Lsn, NodeId};
use serde_json::{Value, json};
use testbed::{check_failed, measure};
use wal::{Config, StreamId, Wal};

/// The size of the zeroed file. At its end, writing continues from the start.
const ZEROED_BYTES: usize = 64 << 20;
/// A writer truncates its stream after this many records, as a node does after a snapshot.
const TRUNCATE_RECORDS: u64 = 1024;

fn main() -> Result<()> {
    let (writers, size) = (flag("--writers")?, peers::size()?);
    peers::run(async |dir| match &flag::<String>("--side")?[..] {
        "wal" => measure_log(dir, writers, size).await,
        side => measure_disk(dir, writers, size, side == "zeroed"),
    })
}

async fn measure_log(dir: &Path, writers: u32, size: usize) -> Result<Value> {
    let (node, config) = (NodeId(1), Config::default());
    wal::init_dir(dir, wal::random_disk_id(), node, &config)?;
    let (log, _) = Wal::open_dir(dir, node, config)?;
    let writers = (0..writers).map(|writer| {
        let (mut stream, record, mut last) = (log.stream(StreamId(writer)), vec![7; size], Lsn(0));
        async move || {
            stream.append(&record);
            stream.submit();
            last.0 += 1;
            while poll_fn(|cx| stream.poll_durable(cx)).await.map_err(check_failed)? < last {}
            if last.0.is_multiple_of(TRUNCATE_RECORDS) {
                stream.truncate_prefix(last);
            }
            Ok("append")
        }
    });
    let times = (duration("--warmup")?, duration("--duration")?);
    let mut report = measure(writers.collect(), times, &[]).await?;
    report["records_per_sync"] = (log.stats().records as f64 / log.stats().syncs as f64).into();
    Ok(report)
}

fn measure_disk(dir: &Path, writers: u32, size: usize, is_zeroed: bool) -> Result<Value> {
    let (file, time) = (File::create(dir.join("raw"))?, duration("--duration")?);
    if is_zeroed {
        let zeros = vec![0; 1 << 20];
        for offset in (0..ZEROED_BYTES as u64).step_by(zeros.len()) {
            file.write_all_at(&zeros, offset)?;
        }
        file.sync_all()?;
    }
    let batch = vec![7; writers as usize * size];
    let (started, mut offset, mut records) = (Instant::now(), 0, 0.0);
    while started.elapsed() < time {
        if is_zeroed && offset + batch.len() > ZEROED_BYTES {
            offset = 0;
        }
        file.write_all_at(&batch, offset as u64)?;
        file.sync_data()?;
        offset += batch.len();
        records += f64::from(writers);
    }
    Ok(
        json!({ "per_second": records / started.elapsed().as_secs_f64(), "records_per_sync": writers }),
    )
}
