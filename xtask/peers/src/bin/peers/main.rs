//! Three nodes of Synod or of etcd, under the same load generator.
//!
//! A measurement starts the servers in a new directory, writes every key once, warms up, and
//! measures.

mod etcd;
mod grpc;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use peers::{duration, flag};
use protocol::Rng;
use serde_json::Value;
use testbed::{Processes, check_failed, cluster, measure};
use tokio::task::JoinSet;

/// The clients of both stores use the same allocator as the `synod` binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The clients that write the keys before the measurement.
const FILLERS: u64 = 64;

/// A client of either store.
trait Client: 'static {
    /// Returns once the value is durable on a majority.
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<()>;

    /// Reads linearizably and returns the size of the value.
    async fn get(&mut self, key: Bytes) -> Result<usize>;
}

impl Client for kvpaxos::Client {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<()> {
        Self::put(self, key, value).await?;
        Ok(())
    }

    async fn get(&mut self, key: Bytes) -> Result<usize> {
        Ok(Self::get(self, key).await?.context("a written key is missing")?.0.len())
    }
}

fn main() -> Result<()> {
    let connections = if flag::<u64>("--clients")? < 64 { 1 } else { 4 };
    peers::run(async |dir| match &flag::<String>("--side")?[..] {
        "etcd" => etcd::measure(dir, connections).await,
        _ => measure_synod(dir, connections).await,
    })
}

async fn measure_synod(dir: &Path, connection_count: u64) -> Result<Value> {
    let mut nodes = Processes::new(dir, 3)?.with_program(&flag::<PathBuf>("--synod")?);
    nodes.leader_lease = flag::<String>("--op")? == "lease-get";
    cluster::start(&mut nodes, 1, None).await?;
    let connect =
        |seed| kvpaxos::Connections::new(Arc::new(net::TcpNetwork), nodes.peers.0.clone(), seed);
    let connections: Vec<_> = (1..=connection_count).map(connect).collect();
    let client = |number: u64| {
        kvpaxos::Client::new(connections[(number % connection_count) as usize].clone(), number + 1)
    };
    load(&nodes.pids(), client).await
}

/// Fills the store and measures it. `servers` are process ids; `client` creates clients by number.
async fn load<C: Client>(servers: &[u32], client: impl Fn(u64) -> C) -> Result<Value> {
    let (op, size, keys): (String, usize, u64) = (flag("--op")?, peers::size()?, flag("--keys")?);
    ensure!(matches!(&op[..], "put" | "get" | "lease-get"), "--op takes put, get or lease-get");
    let key = |number: u64| Bytes::from(format!("key-{number:08}"));
    let (value, is_put) = (Bytes::from(vec![b'v'; size]), op == "put");
    let mut fillers = JoinSet::new();
    for filler in 0..FILLERS {
        let (mut client, value) = (client(filler), value.clone());
        fillers.spawn_local(async move {
            for number in (filler..keys).step_by(FILLERS as usize) {
                client.put(key(number), value.clone()).await?;
            }
            Ok(())
        });
    }
    fillers.join_all().await.into_iter().collect::<Result<()>>()?;
    let clients = (0..flag::<u64>("--clients")?).map(|number| {
        let (mut client, mut rng, value) =
            (client(FILLERS + number), Rng::new(number), value.clone());
        async move || {
            let key = key(rng.below(keys));
            if is_put {
                return client.put(key, value.clone()).await.map(|()| "put").map_err(check_failed);
            }
            let found = client.get(key).await.map_err(check_failed)?;
            if found == size { Ok("get") } else { Err(check_failed("a value has the wrong size")) }
        }
    });
    Ok(measure(clients.collect(), (duration("--warmup")?, duration("--duration")?), servers)
        .await?)
}
