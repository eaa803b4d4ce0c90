//! What a filled store costs: memory beside Redis's, disk, the pause of a snapshot, a restart and a rebuild.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    path::Path,
    process::Command,
    time::Instant,
};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use peers::{duration, servers};
use process_cluster::{Connections, ProcessCluster, cluster, measure};
use protocol::Gid;
use serde_json::{Value, json};

use crate::{FILL_BATCH_KEYS, VALUE, rebuild, restart, writers};

pub(crate) async fn run(
    cluster: &mut ProcessCluster,
    keys: Vec<Bytes>,
    dir: &Path,
) -> Result<Value> {
    let mut memory = 0.0_f64;
    let mut disk = 0.0_f64;
    for node in cluster.nodes.running() {
        memory = memory.max(resident_mib(cluster.nodes.pid(node).context("a node has ended")?)?);
        disk = disk.max(mib(Command::new("du").arg("-sk").arg(cluster.nodes.data_dir(node)))?);
    }

    let redis = redis_mib(&keys, dir).await?;
    let restart = restart(cluster).await?;
    let slowest_put = slowest_put_ms(cluster, keys).await?;

    let started = Instant::now();
    if let Err(error) = rebuild(cluster).await {
        // On a slow machine, the largest store needs longer than one wait of `process_cluster`.
        let settled = cluster::settle(&mut cluster.nodes, "a rebuild", |registry| {
            !registry.retired.is_empty()
        });
        settled.await.context(error)?;
    }

    Ok(json!({
        "memory_mib": memory,
        "redis_mib": redis,
        "memory_over_redis": memory / redis,
        "disk_mib": disk,
        "slowest_put_ms": slowest_put,
        "restart_s": restart.as_secs_f64(),
        "rebuild_s": started.elapsed().as_secs_f64(),
    }))
}

/// Overwrites random keys, and lets the leader start a snapshot after the warm-up.
async fn slowest_put_ms(cluster: &ProcessCluster, keys: Vec<Bytes>) -> Result<Value> {
    let Connections::Shard(store) = &cluster.connections else { bail!("not sharded") };
    let group = store.shardkv().group(Gid(1), &cluster::shard_map(store.shardkv()).await?);
    let warmup = duration("--warmup")?;
    let times = (warmup, duration("--duration")?);

    let snapshot = async {
        tokio::time::sleep(warmup).await;
        let leader = cluster.wait_for_leader(Gid(1), None).await?;
        let applied = group.status(leader).await?.replica.applied;
        let poll = async || group.snapshot(leader, applied).await.ok()?;
        anyhow::Ok(cluster::wait_for("a snapshot", poll).await?)
    };
    let (report, snapshot) = tokio::join!(measure(writers(cluster, keys)?, times, &[]), snapshot);
    let report = report?;
    snapshot?;

    ensure!(report["errors"] == 0, "a put has failed: {}", report["first_error"]);
    Ok(report["max_ms"].clone())
}

/// Returns the memory of a Redis server with the same keys and values.
async fn redis_mib(keys: &[Bytes], dir: &Path) -> Result<f64> {
    let (mut server, addr) = peers::start_redis(dir, &[]).await?;
    let mut stream = BufReader::new(TcpStream::connect(addr)?);
    for batch in keys.chunks(FILL_BATCH_KEYS) {
        let mut request = format!("*{}\r\n$4\r\nMSET\r\n", 1 + 2 * batch.len()).into_bytes();
        for word in batch.iter().flat_map(|key| [key, &*VALUE]) {
            write!(request, "${}\r\n{}\r\n", word.len(), str::from_utf8(word)?)?;
        }
        stream.get_mut().write_all(&request)?;
        let reply = (&mut stream).lines().next().context("Redis has ended")??;
        ensure!(reply == "+OK", "Redis has answered {reply}");
    }

    let memory = resident_mib(server.pid(0));
    server.kill(0)?;
    memory
}

fn resident_mib(pid: u32) -> Result<f64> {
    mib(Command::new("ps").args(["-o", "rss=", "-p", &pid.to_string()]))
}

/// Runs a program whose output begins with a number of KiB.
fn mib(program: &mut Command) -> Result<f64> {
    let output = servers::stdout(program)?;
    Ok(output.split_whitespace().next().unwrap_or_default().parse::<f64>()? / 1024.0)
}
