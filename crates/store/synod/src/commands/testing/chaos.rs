//! `synod chaos`: kills or replaces nodes and moves shards under load, then checks the store.

use std::time::Duration;

use ::cluster::{overview::Overview, planner::FORM_AFTER, registry::FIRST_SET};
use clap::Args;
use history_checker::MarkKind;
use process_cluster::{Connections, ProcessCluster, REPLICAS, Recorder, Topology, cluster};
use protocol::Rng;
use shardkv::{Gid, ShardId};
use shardmaster::Change;
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    flags::{ProcessClusterFlags, StoreKind},
    local_cluster::{Reporter, new_cluster, sharded_topology, supervise},
};
use crate::{
    error::CliError,
    flags::{Format, parse_duration, value_name},
    parts::Parts,
};

/// The number of groups of the sharded store.
const GROUPS: u16 = 3;
/// The range of the time between two kills, in milliseconds. A slow restart extends it.
const KILL_INTERVAL_MS: (u64, u64) = (1000, 3000);
/// The range of a killed node's downtime, in milliseconds.
const DOWNTIME_MS: (u64, u64) = (200, 1500);
/// The range of the time from a join until the new group is killed, in milliseconds.
const JOIN_KILL_DELAY_MS: (u64, u64) = (0, 200);
/// The time between two shard moves. A slow migration extends it.
const MOVE_INTERVAL: Duration = Duration::from_secs(2);
/// The number of accounts in the bank workload. It is small so that transfers conflict.
const ACCOUNTS: u64 = 10;
/// The share of kills that are aimed at a leader.
const LEADER_KILLS_PER_MILLE: u64 = 500;
/// The time between two lost disks. A slow replacement extends it.
const REPLACE_INTERVAL: Duration = Duration::from_secs(5);
/// The time until the first disk is lost.
const FIRST_LOSS: Duration = Duration::from_secs(1);
// Arbitrary values that give kills and moves independent random sequences.
const KILL_SALT: u64 = 0xC4A05;
const MOVE_SALT: u64 = 0x407E;

/// The flags of `synod chaos`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ChaosFlags {
    /// Run the test on this kind of store.
    #[arg(long, value_name = "KIND", default_value = "shard")]
    store: StoreKind,
    /// Inject faults for this long.
    #[arg(long, default_value = "60s", value_parser = parse_duration)]
    duration: Duration,
    /// Start the replicas with --leader-lease.
    #[arg(long)]
    leader_lease: bool,
    /// Delete a replica's disk every 5 s and replace the replica, instead of restarting nodes.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    cluster: ProcessClusterFlags,
}

/// Runs the chaos test. Fails if it is interrupted or a check fails.
pub(crate) async fn run(flags: &ChaosFlags, parts: &Parts, format: Format) -> Result<(), CliError> {
    let store = flags.store;
    if store == StoreKind::Pb {
        return Err(CliError::usage(
            "a primary/backup store does not support chaos: use `synod demo`",
        ));
    }
    if flags.replace && store == StoreKind::Kv {
        return Err(CliError::usage("the members of --store kv are fixed: omit it or --replace"));
    }
    if flags.replace {
        parts.require_built_in("--replace", "omit it")?;
    }
    parts.check_leader_lease(flags.leader_lease)?;

    supervise(flags.cluster.dir.as_deref(), async |dir| {
        let can_partition = false;
        let reporter = Reporter::new(&flags.cluster, format)?;
        let sharded = sharded_topology(GROUPS * REPLICAS, parts);
        let mut cluster = new_cluster(store, sharded, &flags.cluster, dir, can_partition)?;
        cluster.nodes.leader_lease = flags.leader_lease;
        let workload = cluster.start(ACCOUNTS).await?;
        let connections = cluster.connections.clone();
        let recorder = cluster.recorder.clone();

        // The groups of `serve` have all joined by now.
        if let Topology::Start(_) = cluster.nodes.topology
            && let Connections::Shard(store) = &connections
        {
            recorder.log(&format!("the spares form groups once they are up for {FORM_AFTER:?}"));
            if !flags.replace {
                kill_new_groups(&mut cluster, store.shardkv()).await?;
            }
            cluster.wait_for_groups(GROUPS.into()).await?;
        }

        let end = Instant::now() + flags.duration;
        let moves = move_shards(&connections, &recorder, cluster.seed, end);
        let faults = async {
            if flags.replace {
                replace_nodes(&mut cluster, end).await
            } else {
                kill_nodes(&mut cluster, end).await
            }
        };
        let (move_count, ()) = tokio::try_join!(moves, faults)?;
        cluster.moves = move_count;

        let seconds = flags.duration.as_secs_f64();
        let lease = if flags.leader_lease { " --leader-lease" } else { "" };
        let replace = if flags.replace { " --replace" } else { "" };
        let program = parts.program_name();
        let store = value_name(&store);
        let command =
            format!("{program} chaos --store {store} --duration {seconds}s{lease}{replace}");
        reporter.finish(&mut cluster, workload, &command).await
    })
    .await
}

fn random_duration(rng: &mut Rng, (low, high): (u64, u64)) -> Duration {
    Duration::from_millis(rng.range(low, high))
}

/// Kills all replicas of each further group just after it has joined. It may have taken some shards
/// over, which are unavailable until it is back.
async fn kill_new_groups(
    cluster: &mut ProcessCluster,
    store: &shardkv::Connections,
) -> Result<(), CliError> {
    let mut rng = Rng::new(cluster.seed);
    for index in 1..usize::from(GROUPS) {
        let joined = async || cluster::shard_map(store).await.ok()?.groups.into_keys().nth(index);
        let gid = cluster::wait_for("a new group", joined).await?;
        let has_set = |view: &Overview| view.registry.sets.contains_key(&gid);
        let view = cluster::observe(&mut cluster.nodes, "its nodes", has_set).await?;
        let replicas: Vec<_> = view.registry.nodes_of(gid).collect();

        sleep(random_duration(&mut rng, JOIN_KILL_DELAY_MS)).await;
        let role = format!("all of {gid}, just after it joined");
        cluster.cause_outage(&replicas, &role, random_duration(&mut rng, DOWNTIME_MS)).await?;
    }
    Ok(())
}

/// Returns the groups of a sharded store, and [`Gid::NONE`] for any other.
fn groups(cluster: &ProcessCluster) -> Vec<Gid> {
    let gids = cluster.nodes.groups();
    if gids.is_empty() { vec![Gid::NONE] } else { gids }
}

/// Kills and restarts nodes until `end`, at least once. Only one node is down at a time, so every
/// group keeps its majority.
async fn kill_nodes(cluster: &mut ProcessCluster, end: Instant) -> Result<(), CliError> {
    let mut rng = Rng::new(cluster.seed).fork(KILL_SALT);
    let nodes = cluster.nodes.running();
    let gids = groups(cluster);

    sleep_until(end.min(Instant::now() + random_duration(&mut rng, KILL_INTERVAL_MS))).await;
    loop {
        let next_kill = Instant::now() + random_duration(&mut rng, KILL_INTERVAL_MS);
        let killed = if rng.chance(LEADER_KILLS_PER_MILLE) {
            cluster.kill_leader(rng.pick(&gids)).await?
        } else {
            let node = rng.pick(&nodes);
            cluster.kill(&[node], "chosen at random")?;
            node
        };

        sleep(random_duration(&mut rng, DOWNTIME_MS)).await;
        cluster.restart(&[killed]).await?;
        sleep_until(next_kill.min(end)).await;
        if Instant::now() >= end {
            return Ok(());
        }
    }
}

/// Destroys and replaces replicas until `end`, at least once. The groups take turns, and each
/// group loses its leader one time in three.
async fn replace_nodes(cluster: &mut ProcessCluster, end: Instant) -> Result<(), CliError> {
    let mut rng = Rng::new(cluster.seed).fork(KILL_SALT);
    sleep_until(end.min(Instant::now() + FIRST_LOSS)).await;
    for gid in groups(cluster).into_iter().cycle() {
        let next_loss = Instant::now() + REPLACE_INTERVAL;
        let replicas: Vec<_> = cluster.nodes.members(gid).0.into_keys().collect();
        let mut old = rng.pick(&replicas);

        cluster.begin_change();
        if old == cluster.wait_for_leader(gid, None).await? {
            old = cluster.kill_leader(gid).await?;
        } else {
            cluster.kill(&[old], "a follower")?;
        }

        cluster.wipe_and_restart(old).await?;
        sleep_until(next_loss.min(end)).await;
        if Instant::now() >= end {
            break;
        }
    }
    Ok(())
}

/// Moves random shards until `end` and returns the number of moves. Does nothing unless the store
/// is sharded.
async fn move_shards(
    connections: &Connections,
    recorder: &Recorder,
    seed: u64,
    end: Instant,
) -> Result<usize, CliError> {
    let Connections::Shard(store) = connections else { return Ok(0) };
    let store = store.shardkv();
    let mut rng = Rng::new(seed).fork(MOVE_SALT);
    let mut moves = 0;
    let mut map = cluster::shard_map(store).await?;
    while Instant::now() < end {
        let shard = ShardId(rng.below(map.assignments.len() as u64) as u16);
        let started = Instant::now();
        // The next group, wrapping around.
        let to =
            map.groups.keys().copied().find(|gid| *gid > map.owner(shard)).unwrap_or(FIRST_SET);
        map = cluster::reconfigure(store, Change::Move(shard, to)).await?;
        let elapsed_ms = started.elapsed().as_millis();
        recorder.mark(MarkKind::Note, format!("{shard} moved to {to} in {elapsed_ms} ms"));
        moves += 1;
        sleep_until(end.min(started + MOVE_INTERVAL)).await;
    }
    Ok(moves)
}

pub(crate) const HELP: &str = "\
Examples:
  synod chaos                                    kill nodes and move shards for a minute
  synod chaos --replace                          wipe a node's disk every 5 s
  synod chaos --store kv                         kill the replicas of a single group
  synod chaos --duration 10s --seed 7 --history run.jsonl";
