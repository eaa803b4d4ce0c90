//! Starts a local cluster, changes its configuration, and waits for the states of its nodes.

use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

use net::{Network, Tcp};
use paxosrsm::{
    Coded,
    front::{self, Errands},
};
use pbservice::Duty;
use protocol::NodeId;
use shardkv::{Answer, Gid, Question, ShardMap};
use shardmaster::Change;
use tokio::time::timeout;
use viewservice::{SERVICE_NODE, ViewNum};

use super::failed;
use crate::{
    failure::Failure,
    processes::{Processes, Topology},
    settings::Addresses,
    store::{Connections, Site},
};

/// The longest wait for any event: a start, an election, a reconfiguration.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// The longest wait for the status of one node, which may be unreachable.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls until there is a result, at most for [`TIMEOUT`].
pub async fn wait<T>(event: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> Result<T, Failure> {
    let polling = async {
        loop {
            match poll().await {
                Some(result) => return result,
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    let result = timeout(TIMEOUT, Box::pin(polling)).await;
    result.map_err(|_| failed(format!("timed out after {TIMEOUT:?} waiting for {event}")))
}

/// Waits until all running nodes listen. Fails if one has exited by itself.
pub async fn wait_until_up(nodes: &mut Processes) -> Result<(), Failure> {
    for node in nodes.running() {
        let poll = async || match nodes.ended(node) {
            Some(status) => Some(Err(failed(format!("node {} ended with {status}", node.0)))),
            None => Tcp.connect(nodes.addr(node)).await.is_ok().then_some(Ok(())),
        };
        wait(&format!("node {} to listen", node.0), poll).await??;
    }
    Ok(())
}

/// Opens connections to the store that these nodes run.
#[must_use]
pub fn connect(nodes: &Processes, seed: u64) -> Connections {
    site(nodes, nodes.endpoints()).connections(seed)
}

/// A store of the same kind as these nodes run, at `peers`.
pub(crate) fn site(nodes: &Processes, peers: Addresses) -> Site {
    let cluster = nodes.cluster;
    match nodes.topology {
        Topology::Sharded(_) => Site::Shard { master: peers, cluster },
        Topology::Pair { .. } => Site::Pb { view: peers.0[&SERVICE_NODE].clone(), cluster },
        _ => Site::Kv { peers, cluster },
    }
}

/// Starts a store, waits until it serves, and describes it. In a sharded one, `groups` groups join.
pub async fn start(nodes: &mut Processes, groups: u32) -> Result<String, Failure> {
    nodes.start_all()?;
    wait_until_up(nodes).await?;
    if nodes.topology == Topology::Locks {
        return Ok("a lock service".to_owned());
    }
    Ok(match &connect(nodes, 0) {
        Connections::Kv(group) => format!("node {} leads", leader(group, None).await?.0),
        Connections::Pb(store) => pair(store, None).await?.to_string(),
        Connections::Shard(store) => shard_counts(&change(store, join(nodes, 1..=groups)).await?),
    })
}

/// Waits until a replica other than `except` leads the group.
pub async fn leader<P>(
    group: &front::Connections<P>,
    except: Option<NodeId>,
) -> Result<NodeId, Failure> {
    let poll = async || {
        for node in group.servers().iter().filter(|node| Some(**node) != except) {
            if let Ok(Ok(status)) = timeout(STATUS_TIMEOUT, group.status(*node)).await
                && status.replica.agreement.role == "leader"
            {
                return Some(*node);
            }
        }
        None
    };
    wait("a leader", poll).await
}

/// A view whose backup has the complete state.
pub(crate) struct Pair {
    view: ViewNum,
    pub(crate) primary: NodeId,
    pub(crate) backup: NodeId,
}

impl std::fmt::Display for Pair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { view, primary, backup } = self;
        write!(f, "view {view}: node {} is primary, node {} is backup", primary.0, backup.0)
    }
}

/// Waits for a primary and an up-to-date backup, neither of which is `except`.
pub(crate) async fn pair(
    store: &pbservice::Connections,
    except: Option<NodeId>,
) -> Result<Pair, Failure> {
    let poll = async || {
        let view = store.views().await.ok().filter(|views| views.acknowledged)?.view;
        let (primary, backup) = (view.primary?.member.node, view.backup?.member.node);
        if except == Some(primary) || except == Some(backup) {
            return None;
        }
        // Both may have died without the view service knowing yet.
        let status = timeout(STATUS_TIMEOUT, store.status(primary)).await.ok()?.ok()?.server;
        let is_current = status.view.number == view.number && status.duty == Duty::Paired;
        is_current.then_some(Pair { view: view.number, primary, backup })
    };
    wait("a primary with a backup", poll).await
}

fn master(store: &shardkv::Connections) -> shardmaster::Client {
    let mut client = shardmaster::Client::new(store.master().clone(), 0x5A4D);
    client.budget = TIMEOUT;
    client
}

/// The newest configuration.
pub(crate) async fn shard_map(store: &shardkv::Connections) -> Result<ShardMap, Failure> {
    Ok(master(store).map(None).await?)
}

/// Describes how the shards are distributed.
pub(crate) fn shard_counts(map: &ShardMap) -> String {
    let count = |gid: &Gid| format!("{gid} has {}", map.shards_of(*gid).count());
    let counts: Vec<_> = map.groups.keys().map(count).collect();
    format!("{} shards: {}", map.places.len(), counts.join(", "))
}

/// The change that adds these groups.
pub(crate) fn join(nodes: &Processes, groups: RangeInclusive<u32>) -> Change {
    let members = |gid| nodes.members(gid).0.into_iter().map(|(id, addr)| (id, addr.to_string()));
    Change::Join(groups.map(|gid| (Gid(gid), members(Gid(gid)).collect())).collect())
}

/// Changes the configuration and waits until all groups have installed it.
pub(crate) async fn change(
    store: &shardkv::Connections,
    change: Change,
) -> Result<ShardMap, Failure> {
    let mut master = master(store);
    let num = master.change(change).await?;
    if !master.installed(num, TIMEOUT).await? {
        return Err(failed(format!("{num} was not installed within {TIMEOUT:?}")));
    }
    shard_map(store).await
}

/// Waits until the replicas have applied the same commands, and checks that their states are equal.
pub(super) async fn check_replicas_equal(connections: &Connections) -> Result<(), Failure> {
    let poll = async || match connections {
        Connections::Kv(group) => has_equal_states(group).await,
        Connections::Pb(store) => {
            let Pair { view, primary, backup } = pair(store, None).await.ok()?;
            let (one, other) =
                (store.digest(primary).await.ok()?, store.digest(backup).await.ok()?);
            let is_current = [&one, &other].iter().all(|it| it.view == view && it.whole);
            (is_current && one.last == other.last).then_some(one.state == other.state)
        }
        Connections::Shard(store) => {
            let (map, mut is_equal) = (shard_map(store).await.ok()?, true);
            for gid in map.groups.keys() {
                is_equal &= has_equal_states(&store.group(*gid, &map)).await?;
            }
            Some(is_equal)
        }
    };
    let is_equal = wait("all replicas to catch up", poll).await?;
    if is_equal { Ok(()) } else { Err(failed("the same commands led to different states")) }
}

/// Compares the replicas' states. `None` while one lags behind or does not answer.
async fn has_equal_states<P>(group: &front::Connections<P>) -> Option<bool> {
    let mut digests = Vec::new();
    for node in group.servers() {
        digests.push(group.digest(*node).await.ok()?);
    }
    let is_caught_up = digests.iter().all(|digest| digest.applied == digests[0].applied);
    is_caught_up.then(|| digests.iter().all(|digest| digest.state == digests[0].state))
}

/// Checks that exactly one group serves each shard.
pub(super) async fn check_one_owner(store: &shardkv::Connections) -> Result<(), Failure> {
    let (map, mut owners) = (shard_map(store).await?, BTreeMap::new());
    for gid in map.groups.keys() {
        let mut errands = Errands::new(store.group(*gid, &map), 1);
        let reply = errands.query(Question::Overview.to_bytes(), TIMEOUT).await;
        let Some(Answer::Overview(overview)) = reply.ok().and_then(|it| Answer::decode(&it)) else {
            return Err(failed(format!("{gid} did not report its shards")));
        };
        for (shard, _) in overview.serving {
            if let Some(other) = owners.insert(shard, *gid) {
                return Err(failed(format!("{shard} is served by {other} and by {gid}")));
            }
        }
    }
    match map.shards().find(|(shard, _)| !owners.contains_key(shard)) {
        Some((shard, _)) => Err(failed(format!("no group serves {shard}"))),
        None => Ok(()),
    }
}
