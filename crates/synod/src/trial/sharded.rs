//! A sharded store on trial: which nodes there are, and what its groups say.

use std::{collections::BTreeMap, fmt::Write, time::Duration};

use paxosrsm::{
    Coded,
    front::{Errands, NodeStatus},
};
use protocol::NodeId;
use shardkv::{Answer, Connections, Gid, Question, ShardId, ShardMap};
use shardmaster::{Change, Client, Members};

use super::watch::{Together, wait};
use crate::{
    failure::{Exit, Failure},
    settings::Addresses,
};

/// How long a node may take to say how it is.
const GLANCE: Duration = Duration::from_millis(300);
/// How long a shardmaster may take to answer, and everybody to get what a configuration gives him.
const PATIENCE: Duration = Duration::from_secs(20);

/// Replicas of everything.
const REPLICAS: u16 = 3;
/// Nodes that host groups: the first of each row, and the groups that they all host.
const ROWS: [(u16, &[u32]); 3] = [(11, &[1, 2]), (21, &[3]), (31, &[4])];

/// Every node: the shardmaster's first.
pub fn nodes() -> impl Iterator<Item = u16> {
    let rows = ROWS.iter().flat_map(|(first, _)| *first..first + REPLICAS);
    (1..=REPLICAS).chain(rows)
}

/// The groups that a node hosts, and all nodes that do; `None` for the shardmaster's.
#[must_use]
pub fn home(node: NodeId) -> Option<(&'static [u32], std::ops::Range<u16>)> {
    let row = ROWS.iter().find(|(first, _)| (*first..first + REPLICAS).contains(&node.0))?;
    Some((row.1, row.0..row.0 + REPLICAS))
}

/// Of all these addresses, those of the nodes that a node must know: its own kind.
#[must_use]
pub fn neighbours(node: NodeId, peers: &Addresses) -> Addresses {
    let own = home(node).map_or(1..REPLICAS + 1, |(_, nodes)| nodes);
    let near = peers.0.iter().filter(|(other, _)| own.contains(&other.0));
    Addresses(near.map(|(node, addr)| (*node, addr.clone())).collect())
}

/// The shardmaster among these addresses.
#[must_use]
pub fn master(peers: &Addresses) -> Addresses {
    neighbours(NodeId(1), peers)
}

/// The replicas of a group, as the shardmaster is told.
#[must_use]
pub fn members(gid: Gid, peers: &Addresses) -> Members {
    let hosts = |node: &NodeId| home(*node).is_some_and(|(groups, _)| groups.contains(&gid.0));
    let all = peers.0.iter().filter(|(node, _)| hosts(node));
    all.map(|(node, addr)| (*node, addr.to_string())).collect()
}

/// A client of the shardmaster.
#[must_use]
pub fn client(connections: &Connections) -> Client {
    let mut client = Client::new(connections.master().clone(), 0x5A4D);
    client.budget = PATIENCE;
    client
}

/// Makes a change, and waits until everything is in its place.
///
/// # Errors
///
/// If the shardmaster refuses it, or it takes too long.
pub async fn change(connections: &Connections, change: Change) -> Result<ShardMap, Failure> {
    let mut client = client(connections);
    let num = client.change(change).await?;
    if client.installed(num, PATIENCE).await? {
        return Ok(client.map(None).await?);
    }
    let why = format!("{num} was decided, and not everything is in its place after a long time");
    Err(Failure::new(Exit::Failed, why))
}

async fn status(
    connections: &Connections,
    node: NodeId,
    gid: Gid,
    map: &ShardMap,
) -> Option<NodeStatus> {
    let group = connections.group(gid, map);
    tokio::time::timeout(GLANCE, group.status(node)).await.ok()?.ok()
}

/// Who leads a group, in its own belief.
pub async fn leader(connections: &Connections, gid: Gid) -> Option<NodeId> {
    let map = client(connections).map(None).await.ok()?;
    for node in map.members(gid)?.keys() {
        let led = status(connections, *node, gid, &map).await;
        if led.is_some_and(|it| it.replica.agreement.role == "leader") {
            return Some(*node);
        }
    }
    None
}

/// Whether a node answers. Who hosts no group that is there is not missed.
pub(super) async fn answers(connections: &Connections, node: NodeId) -> bool {
    let Some((groups, _)) = home(node) else {
        let asked = tokio::time::timeout(GLANCE, connections.master().status(node)).await;
        return asked.is_ok_and(|answer| answer.is_ok());
    };
    let Ok(map) = client(connections).map(None).await else { return false };
    for gid in groups.iter().map(|gid| Gid(*gid)) {
        let there = map.groups.get(&gid).is_some_and(|joined| joined.members.contains_key(&node));
        if there && status(connections, node, gid, &map).await.is_none() {
            return false;
        }
    }
    true
}

/// Every group, once all its replicas have applied the same.
pub(super) async fn together(connections: &Connections) -> Option<Together> {
    let map = client(connections).map(None).await.ok()?;
    let mut same = true;
    let mut slots = 0;
    for gid in map.groups.keys() {
        let group = connections.group(*gid, &map);
        let mut digests = Vec::new();
        for node in group.servers() {
            let asked = tokio::time::timeout(Duration::from_secs(2), group.digest(*node)).await;
            digests.push(asked.ok()?.ok()?);
        }
        let first = digests.first()?;
        if digests.iter().any(|digest| digest.applied != first.applied) {
            return None;
        }
        same &= digests.iter().all(|digest| digest.state == first.state);
        slots += first.applied.0;
    }
    let point = format!("the replicas of {} groups have applied {slots} slots", map.groups.len());
    Some(Together { same, point })
}

/// Whether every shard is served by one group, and no other believes that it serves it.
///
/// # Errors
///
/// The first shard of which that is not so, or why it cannot be said.
pub async fn one_owner(connections: &Connections) -> Result<(), String> {
    let map = client(connections).map(None).await.map_err(|error| error.to_string())?;
    let mut owners: BTreeMap<ShardId, Gid> = BTreeMap::new();
    for gid in map.groups.keys() {
        let mut errands = Errands::new(connections.group(*gid, &map), 1);
        let asked = errands.query(Question::Overview.to_bytes(), PATIENCE).await;
        let Some(Answer::Overview(seen)) = asked.ok().and_then(|bytes| Answer::decode(&bytes))
        else {
            return Err(format!("{gid} does not say what it serves"));
        };
        for (shard, _) in seen.serving {
            if let Some(other) = owners.insert(shard, *gid) {
                return Err(format!("{shard} is served by {other} and by {gid}"));
            }
        }
    }
    match map.shards().find(|(shard, _)| !owners.contains_key(shard)) {
        Some((shard, _)) => Err(format!("{shard} is served by nobody")),
        None => Ok(()),
    }
}

/// Waits until the shardmaster has somebody who leads.
///
/// # Errors
///
/// If it has not for a long time.
pub async fn wait_for_master(connections: &Connections) -> Result<(), Failure> {
    wait("the shardmaster does not answer", async || {
        client(connections).map(None).await.ok().map(drop)
    })
    .await
}

/// What everybody says of the present situation, a line each.
pub async fn describe(connections: &Connections) -> String {
    let mut text = String::new();
    let mut client = client(connections);
    client.budget = Duration::from_secs(1);
    let overview = match client.overview().await {
        Ok(overview) => overview,
        Err(error) => return format!("\n  the shardmaster: {error}"),
    };
    let _ = write!(text, "\n  the shardmaster: {}", overview.map.num);
    for gid in overview.map.groups.keys() {
        let has = overview.reached.get(gid).copied().unwrap_or_default();
        let _ = match leader(connections, *gid).await {
            Some(node) => write!(text, "\n  {gid}: node {} leads, has {has}", node.0),
            None => write!(text, "\n  {gid}: nobody leads, has {has}"),
        };
    }
    text
}
