//! What a failover, a shard move, the rebuild of a replica or much data costs the clients.
//!
//! A measurement starts a cluster, writes `--keys` keys, and repeats one event for `--duration`.

mod growth;

use std::{
    cell::Cell,
    rc::Rc,
    sync::LazyLock,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use peers::{duration, flag};
use process_cluster::{
    Connections, Latencies, ProcessCluster, REPLICAS, Topology, cluster, measure,
};
use protocol::{Gid, Rng};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use shardmaster::{Change, ShardId};
use synod::{Client, Put};
use tokio::task::JoinSet;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

static VALUE: LazyLock<Bytes> =
    LazyLock::new(|| vec![b'v'; peers::size().expect("`main` has checked it")].into());
/// The number of clients that fill the store, and of keys that each writes at once.
const FILLERS: usize = 16;
const FILL_BATCH_KEYS: usize = 1000;
/// The time for which the client writes before each kill.
const TIME_BETWEEN_KILLS: Duration = Duration::from_millis(300);
/// The number of shards in a store whose shard moves. With few shards, much data moves at once.
const SHARDS: u16 = 4;
const MOVING_SHARD: ShardId = ShardId(0);

/// How a leader fails.
#[derive(Clone, Copy)]
enum Fault {
    Kill,
    /// The process stops, and its connections stay open.
    Pause,
}

/// Why data is copied between nodes.
#[derive(Clone, Copy, PartialEq)]
enum Transfer {
    /// A shard moves to the other group.
    Move,
    /// A follower has lost its disk.
    Rebuild,
}

fn main() -> Result<()> {
    peers::run(async |dir| {
        let event: String = flag("--event")?;
        peers::size()?;
        let topology = match &event[..] {
            "kill" | "pause" if flag::<String>("--store")? == "kv" => Topology::Kv,
            "kill" | "pause" | "growth" | "rebuild" => Topology::Start(REPLICAS),
            "move" => Topology::Sharded(vec![vec![1], vec![2]]),
            _ => bail!("--event takes kill, pause, growth, move or rebuild"),
        };

        let mut cluster = peers::new_cluster(topology, dir)?;
        let groups = if event == "move" { 2 } else { 1 };
        cluster::start(&mut cluster.nodes, groups, Some(SHARDS)).await?;
        cluster.reconnect();

        let key = |number| Bytes::from(format!("key-{number:012}"));
        let keys: Vec<_> = (0..flag::<u64>("--keys")?).map(key).collect();
        fill(&cluster, &keys).await?;

        match &event[..] {
            "kill" | "pause" => {
                let mut client = client(&cluster, 0);
                let fault = if event == "pause" { Fault::Pause } else { Fault::Kill };
                measure_waits(async || fail_over(&mut cluster, &mut client, fault).await).await
            }
            "growth" => growth::run(&mut cluster, keys, dir).await,
            "move" => measure_other_clients(&mut cluster, keys, Transfer::Move).await,
            _ => measure_other_clients(&mut cluster, keys, Transfer::Rebuild).await,
        }
    })
}

fn client(cluster: &ProcessCluster, seed: u64) -> Client {
    Client::new(&cluster.connections.clone().into(), seed, cluster::TIMEOUT)
}

async fn fill(cluster: &ProcessCluster, keys: &[Bytes]) -> Result<()> {
    let mut fillers = JoinSet::new();
    for (share, seed) in keys.chunks(keys.len() / FILLERS + 1).zip(0..) {
        let puts: Vec<_> = share
            .iter()
            .map(|key| Put { key: key.clone(), value: VALUE.clone(), deadline: None })
            .collect();
        let mut client = client(cluster, seed);
        fillers.spawn_local(async move {
            for batch in puts.chunks(FILL_BATCH_KEYS) {
                client.put_batch(batch.to_vec()).await?;
            }
            Ok(())
        });
    }
    fillers.join_all().await.into_iter().collect()
}

/// Repeats an event that returns how long a client has waited, and reports the distribution.
async fn measure_waits(mut event: impl AsyncFnMut() -> Result<Duration>) -> Result<Value> {
    let end = Instant::now() + duration("--duration")?;
    let mut waits = Vec::new();
    while waits.is_empty() || Instant::now() < end {
        waits.push(event().await?);
    }
    let events = waits.len();
    let mut report = Latencies::new(waits).to_json();
    report["events"] = events.into();
    Ok(report)
}

/// Kills or pauses the leader under a client that writes, and returns the time until its next put is done.
async fn fail_over(
    cluster: &mut ProcessCluster,
    client: &mut Client,
    fault: Fault,
) -> Result<Duration> {
    let started = Instant::now();
    while started.elapsed() < TIME_BETWEEN_KILLS {
        client.put("probe".into(), VALUE.clone()).await?;
    }

    let leader = cluster.wait_for_leader(Gid(1), None).await?;
    let pid = cluster.nodes.pid(leader).and_then(|pid| Pid::from_raw(pid as i32));
    let pid = pid.context("the leader has ended")?;
    let failed_at = Instant::now();
    match fault {
        Fault::Kill => cluster.nodes.kill(leader)?,
        Fault::Pause => kill_process(pid, Signal::STOP)?,
    }
    client.put("probe".into(), VALUE.clone()).await?;
    let wait = failed_at.elapsed();

    match fault {
        Fault::Kill => cluster.nodes.start(leader)?,
        Fault::Pause => kill_process(pid, Signal::CONT)?,
    }
    cluster::check_replicas_equal(&cluster.connections).await?;
    Ok(wait)
}

/// Kills all nodes, and returns the time from their start until a new client's put is done.
async fn restart(cluster: &mut ProcessCluster) -> Result<Duration> {
    for node in cluster.nodes.running() {
        cluster.nodes.kill(node)?;
    }

    let started = Instant::now();
    cluster.nodes.start_all()?;
    cluster::wait_until_up(&mut cluster.nodes).await?;
    cluster.reconnect();
    client(cluster, 0).put("probe".into(), VALUE.clone()).await?;
    Ok(started.elapsed())
}

/// Empties the disk of a follower, and waits until its successor votes.
async fn rebuild(cluster: &mut ProcessCluster) -> Result<()> {
    let leader = cluster.wait_for_leader(Gid(1), None).await?;
    let follower = cluster.nodes.running().into_iter().find(|node| *node != leader);
    let follower = follower.context("the group has no follower")?;
    cluster.nodes.kill(follower)?;
    cluster.wipe_and_restart(follower).await?;
    Ok(())
}

/// Returns `--clients` clients that overwrite random `keys`.
fn writers(
    cluster: &ProcessCluster,
    keys: Vec<Bytes>,
) -> Result<Vec<impl AsyncFnMut() -> Result<&'static str, process_cluster::Error> + use<>>> {
    let keys = Rc::new(keys);
    let clients = (1..=flag("--clients")?).map(|seed| {
        let mut client = client(cluster, seed);
        let mut rng = Rng::new(seed);
        let keys = Rc::clone(&keys);
        async move || {
            let key = keys[rng.below(keys.len() as u64) as usize].clone();
            Ok(client.put(key, VALUE.clone()).await.map(|_| "put")?)
        }
    });
    Ok(clients.collect())
}

/// Measures puts on the keys that do not move. With `--side during`, one event follows the other.
async fn measure_other_clients(
    cluster: &mut ProcessCluster,
    mut keys: Vec<Bytes>,
    transfer: Transfer,
) -> Result<Value> {
    let Connections::Shard(store) = cluster.connections.clone() else { bail!("not sharded") };
    let map = cluster::shard_map(store.shardkv()).await?;
    if transfer == Transfer::Move {
        keys.retain(|key| map.shard_of(key) != MOVING_SHARD);
    }
    let times = (duration("--warmup")?, duration("--duration")?);
    let measuring = measure(writers(cluster, keys)?, times, &[]);

    let has_events = flag::<String>("--side")? == "during";
    let events = Cell::new(0);
    let repeat = async {
        loop {
            if transfer == Transfer::Move {
                let owner = cluster::shard_map(store.shardkv()).await?.owner(MOVING_SHARD);
                let other = if owner == Gid(1) { Gid(2) } else { Gid(1) };
                cluster::reconfigure(store.shardkv(), Change::Move(MOVING_SHARD, other)).await?;
            } else {
                rebuild(cluster).await?;
            }
            events.set(events.get() + 1);
        }
    };

    let mut report = tokio::select! {
        report = measuring => report?,
        error = repeat, if has_events => return error,
    };
    report["events"] = events.get().into();
    Ok(report)
}
