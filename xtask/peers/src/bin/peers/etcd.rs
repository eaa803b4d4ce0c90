//! Runs three etcd nodes with their default settings, which sync every write.

use std::{
    net::TcpListener,
    path::Path,
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result};
use serde_json::Value;
use testbed::cluster::wait_for;

use crate::grpc::{self, Connection};

const NODES: usize = 3;

/// Child processes that are killed on drop.
struct Nodes(Vec<Child>);

impl Drop for Nodes {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // An error means that the child has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Starts three nodes, finds the leader, measures, and stops the nodes.
pub(crate) async fn measure(dir: &Path, count: u64) -> Result<Value> {
    let urls = urls()?;
    let (peer, client) = urls.split_at(NODES);
    let nodes = start(dir, peer, client)?;
    let mut candidates = client.iter().cycle();
    let poll = async || {
        let url = candidates.next()?;
        grpc::is_leader(url).await.ok()?.then_some(url)
    };
    let leader = wait_for("a leader", poll).await?;
    let mut connections = Vec::new();
    for _ in 0..count {
        connections.push(Connection::open(leader).await?);
    }
    let ids: Vec<u32> = nodes.0.iter().map(Child::id).collect();
    let client = |number: u64| connections[number as usize % connections.len()].clone();
    crate::load(&ids, client).await
}

/// Returns loopback URLs with ports that were just free.
fn urls() -> Result<Vec<String>> {
    let listeners: Vec<TcpListener> =
        (0..2 * NODES).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    listeners.iter().map(|at| Ok(format!("http://{}", at.local_addr()?))).collect()
}

fn start(folder: &Path, peer: &[String], client: &[String]) -> Result<Nodes> {
    let all: Vec<String> = (0..NODES).map(|n| format!("n{n}={}", peer[n])).collect();
    let mut nodes = Nodes(Vec::new());
    for (number, (peer, client)) in peer.iter().zip(client).enumerate() {
        let log = std::fs::File::create(folder.join(format!("n{number}.log")))?;
        let mut command = Command::new("etcd");
        command.args(["--name", &format!("n{number}"), "--data-dir"]);
        command.arg(folder.join(format!("n{number}")));
        command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
        command.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
        command.args(["--initial-cluster", &all.join(","), "--initial-cluster-state", "new"]);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        nodes.0.push(command.spawn().context(
            "cannot start etcd: install it (Debian: etcd-server), or pass --only synod",
        )?);
    }
    Ok(nodes)
}
