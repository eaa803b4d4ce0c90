//! Puts and gets on three etcd nodes with their default settings, which sync every write.

use std::{path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use peers::{
    duration, flag,
    servers::{self, NODES, Servers},
};
use process_cluster::{check_failed, cluster::wait_for};
use protocol::Rng;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::grpc::{self, Connection};

/// The number of clients that share a connection, as in `synod bench`.
const CLIENTS_PER_CONNECTION: usize = 64;
/// The number of clients that write the keys before gets are measured.
const FILLERS: u64 = 256;

/// Starts three nodes, measures the leader, and stops the nodes.
pub(crate) async fn measure(dir: &Path) -> Result<Value> {
    let version = servers::version(Command::new("etcd"))
        .context("etcd is not on the PATH: install it (Debian: etcd-server)")?;
    let ports = servers::free_ports(2 * NODES)?;
    let urls: Vec<_> = ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect();
    let (peer, client) = urls.split_at(NODES);
    let _servers = start(dir, peer, client)?;

    let mut candidates = client.iter().cycle();
    let poll = async || {
        let url = candidates.next()?;
        grpc::is_leader(url).await.ok()?.then_some(url)
    };
    let mut report = load(wait_for("a leader", poll).await?).await?;
    report["version"] = format!("etcd {version}").into();
    Ok(report)
}

fn start(dir: &Path, peer: &[String], client: &[String]) -> Result<Servers> {
    let all: Vec<String> = (0..NODES).map(|n| format!("n{n}={}", peer[n])).collect();
    let mut servers = Servers::default();
    for (number, (peer, client)) in peer.iter().zip(client).enumerate() {
        let data = dir.join(format!("n{number}"));
        let mut command = Command::new("etcd");
        command.args(["--name", &format!("n{number}"), "--data-dir"]).arg(&data);
        command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
        command.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
        command.args(["--initial-cluster", &all.join(","), "--initial-cluster-state", "new"]);
        servers.start(&mut command, &data.with_extension("log"))?;
    }
    Ok(servers)
}

/// Sends the requests of `synod bench put` or `synod bench get`, with the same load generator.
async fn load(leader: &str) -> Result<Value> {
    let workload: String = flag("--workload")?;
    let clients: usize = flag("--clients")?;
    let size = peers::size()?;
    let keys = flag::<u64>("--keys")?;
    let is_put = workload == "put";
    ensure!(is_put || workload == "get", "the workloads of etcd are put and get");

    let mut connections = Vec::new();
    for _ in 0..clients.div_ceil(CLIENTS_PER_CONNECTION).max(1) {
        connections.push(Connection::open(leader).await?);
    }

    let key = |number: u64| Bytes::from(format!("synod-bench/0/{number}"));
    let value = Bytes::from(vec![b'v'; size]);
    if !is_put {
        let mut fillers = JoinSet::new();
        for filler in 0..FILLERS {
            let mut client = connections[0].clone();
            let value = value.clone();
            fillers.spawn_local(async move {
                for number in (filler..keys).step_by(FILLERS as usize) {
                    client.put(key(number), value.clone()).await?;
                }
                Ok(())
            });
        }
        fillers.join_all().await.into_iter().collect::<Result<()>>()?;
    }

    let clients =
        connections.into_iter().cycle().take(clients).zip(0..).map(|(mut client, seed)| {
            let mut rng = Rng::new(seed);
            let value = value.clone();
            async move || {
                let key = key(rng.below(keys));
                if is_put {
                    return client
                        .put(key, value.clone())
                        .await
                        .map(|()| "put")
                        .map_err(check_failed);
                }
                let found = client.get(key).await.map_err(check_failed)?;
                if found == size {
                    Ok("get")
                } else {
                    Err(check_failed("a value has the wrong size"))
                }
            }
        });
    let times = (duration("--warmup")?, duration("--duration")?);
    Ok(process_cluster::measure(clients.collect(), times, &[]).await?)
}
