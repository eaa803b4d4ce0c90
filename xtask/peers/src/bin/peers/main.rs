//! One workload on a cluster of `synod start`, on etcd, PostgreSQL or Redis.
//!
//! A measurement starts the servers in a new directory, warms up, and measures.

mod etcd;
mod grpc;
mod postgres;
mod redis;

use std::{path::Path, process::Command};

use anyhow::{Result, bail};
use peers::{flag, servers};
use process_cluster::{ProcessCluster, REPLICAS, Topology, cluster};
use serde_json::Value;

/// The client of etcd uses the same allocator as that of Synod.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> Result<()> {
    peers::run(async |dir| match &flag::<String>("--side")?[..] {
        "synod" => measure_synod(dir).await,
        "etcd" => etcd::measure(dir).await,
        "postgres" => postgres::measure(dir).await,
        "redis-port" => redis::measure_port(&start_synod(dir, 1).await?),
        "redis" => redis::measure_server(dir).await,
        _ => bail!("--side takes synod, etcd, postgres, redis-port or redis"),
    })
}

/// Starts three nodes for each group.
async fn start_synod(dir: &Path, groups: u16) -> Result<ProcessCluster> {
    let mut cluster = peers::new_cluster(Topology::Start(REPLICAS * groups), dir)?;
    cluster::start(&mut cluster.nodes, groups.into(), None).await?;
    cluster.wait_for_groups(groups.into()).await?;
    Ok(cluster)
}

/// Runs `synod bench` against a cluster of `--groups`.
async fn measure_synod(dir: &Path) -> Result<Value> {
    let workload: String = flag("--workload")?;
    let groups: u16 = flag("--groups")?;
    let cluster = start_synod(dir, groups).await?;
    let mut bench = Command::new(flag::<String>("--synod")?);
    bench.args(["bench", &workload, "--output", "json", "--addr", &cluster.nodes.client_addr()]);
    for name in ["--clients", "--size", "--keys", "--warmup", "--duration"] {
        bench.args([name, &flag::<String>(name)?]);
    }
    if workload == "txn" && groups > 1 {
        bench.args(["--cross", "100"]);
    }
    Ok(serde_json::from_str(&servers::stdout(&mut bench)?)?)
}
