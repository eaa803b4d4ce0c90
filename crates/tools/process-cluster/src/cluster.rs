//! Starts and reconfigures a local cluster, waits for its leaders, and checks its replicas.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use ::cluster::{
    Admin, InitError,
    overview::Overview,
    planner::{Severity, findings, plan},
    registry::{FIRST_SET, Registry},
};
use net::{Network, NodeAddrs, TcpNetwork};
use paxosrsm::{Codec, client::RetryingClient, consensus::Role};
use pbservice::ServerRole;
use protocol::NodeId;
use shardkv::{ConfigNum, Gid, Query, QueryResult, ShardMap};
use shardmaster::Change;
use tokio::time::{Instant, timeout};
use viewservice::ViewNum;

use crate::{Connections, Error, Processes, Topology, check_failed};

/// The time limit for any expected event, such as a start, an election or a reconfiguration.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit for a status request to a node that may be unreachable.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The range of the delay between two polls. It grows with the time waited.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// An arbitrary seed for the client that reconfigures the store.
const MASTER_CLIENT_SEED: u64 = 0x5A4D;

/// Calls `poll` until it returns `Some`. Fails after [`TIMEOUT`].
pub async fn wait_for<T>(
    event: &str,
    mut poll: impl AsyncFnMut() -> Option<T>,
) -> Result<T, Error> {
    let started = Instant::now();
    let delay = || (started.elapsed() / 16).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
    let polling = async {
        loop {
            match poll().await {
                Some(result) => return result,
                None => tokio::time::sleep(delay()).await,
            }
        }
    };
    let result = timeout(TIMEOUT, Box::pin(polling)).await;
    result.map_err(|_| check_failed(format!("timed out after {TIMEOUT:?} waiting for {event}")))
}

/// Waits until all running nodes listen. Fails if one has exited by itself.
pub async fn wait_until_up(nodes: &mut Processes) -> Result<(), Error> {
    for node in nodes.running() {
        let poll = async || match nodes.check_alive(node) {
            Ok(()) => TcpNetwork.connect(nodes.addr(node)).await.is_ok().then_some(Ok(())),
            exited => Some(exited),
        };
        wait_for(&format!("node {} to listen", node.0), poll).await??;
    }
    Ok(())
}

/// Opens connections to the store that these nodes run.
#[must_use]
pub fn connect(nodes: &Processes, seed: u64) -> Connections {
    Connections::new(&nodes.topology, nodes.endpoints(), seed)
}

/// Starts all nodes, waits until the store is available, and returns a summary. A sharded store then
/// has `groups` groups, each with its shards. Only [`Topology::Sharded`] uses `shards`, which
/// overrides the default shard count.
pub async fn start(
    nodes: &mut Processes,
    groups: u32,
    shards: Option<u16>,
) -> Result<String, Error> {
    nodes.start_all()?;
    wait_until_up(nodes).await?;

    if nodes.topology == Topology::Locks {
        return Ok("a lock service".to_owned());
    }
    if let Topology::Start(_) = nodes.topology {
        init(nodes).await?;
        return wait_until_formed(nodes, groups).await;
    }

    let seed = 0;
    let connections = connect(nodes, seed);
    let members = (1..=groups).map(Gid).map(|gid| (gid, nodes.members(gid))).collect();
    // A group is founded only by all of its nodes, so after an exit there is nothing to wait for.
    unless_node_exits(nodes, Box::pin(set_up(&connections, members, shards))).await
}

/// Does what `synod init` does, unless the nodes have a cluster already, as a lone one may.
pub async fn init(nodes: &mut Processes) -> Result<(), Error> {
    let network: Arc<dyn Network> = Arc::new(TcpNetwork);
    let addrs: Vec<_> = nodes.running().into_iter().map(|node| nodes.addr(node).clone()).collect();
    let found = async move {
        match ::cluster::init::run(&network, &addrs, TIMEOUT).await {
            Ok(_) | Err(InitError::Exists { .. }) => Ok(()),
            Err(error) => Err(check_failed(error)),
        }
    };
    unless_node_exits(nodes, Box::pin(found)).await
}

/// Waits until the nodes of `synod start` have formed this many `groups`, each with its shards.
async fn wait_until_formed(nodes: &mut Processes, groups: u32) -> Result<String, Error> {
    // The groups form one after another, and each has its own time limit.
    for count in 2..=groups as usize {
        observe(nodes, "a new group", |view| view.registry.sets.len() >= count).await?;
    }
    let Overview { registry, shards, .. } = settle(nodes, "the store to serve", |_| true).await?;

    let seed = 0;
    if let Connections::Shard(store) = connect(nodes, seed)
        && let Some(shards) = shards
        && groups > 1
    {
        wait_until_installed(store.shardkv(), shards.latest).await?;
    }

    let first = node_names(registry.nodes_of(FIRST_SET));
    Ok(format!("group 1, the shardmaster and the locks run on {first}"))
}

/// Waits until a store of `synod serve` is available, and joins `groups` if it is sharded.
async fn set_up(
    connections: &Connections,
    groups: BTreeMap<Gid, NodeAddrs>,
    shards: Option<u16>,
) -> Result<String, Error> {
    Ok(match connections {
        Connections::Kv(group) => format!("node {} leads", wait_for_leader(group, None).await?.0),
        Connections::Pb(store) => wait_for_healthy_view(store, None).await?.to_string(),
        Connections::Shard(store) => {
            let store = store.shardkv();
            if let Some(shards) = shards {
                let change = Change::SetSharding { scheme: shardmaster::Scheme::HashTag, shards };
                master_client(store).change(change).await?;
            }

            let mut joining = BTreeMap::new();
            for (gid, members) in groups {
                joining.insert(gid, store.identify(gid, members.0, TIMEOUT).await?);
            }
            describe_shard_counts(&reconfigure(store, Change::Join(joining)).await?)
        }
    })
}

fn check_alive(nodes: &mut Processes) -> Result<(), Error> {
    for node in nodes.running() {
        nodes.check_alive(node)?;
    }
    Ok(())
}

/// Waits for `work`, but fails as soon as a node has exited by itself.
async fn unless_node_exits<T>(
    nodes: &mut Processes,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let exit = wait_for("an exit", async || check_alive(nodes).err());
    tokio::select! {
        result = work => result,
        Ok(error) = exit => Err(error),
    }
}

/// Waits until the registry's leader sees `event`, and [renames](Processes::follow) the nodes.
/// Fails if a node has exited by itself.
pub async fn observe(
    nodes: &mut Processes,
    event: &str,
    has_happened: impl Fn(&Overview) -> bool,
) -> Result<Overview, Error> {
    let network: Arc<dyn Network> = Arc::new(TcpNetwork);
    let addrs: Vec<_> = nodes.running().into_iter().map(|node| nodes.addr(node).clone()).collect();
    let connect = async { Admin::connect(&network, &addrs, TIMEOUT).await.map_err(check_failed) };
    let mut admin = unless_node_exits(nodes, connect).await?;

    let mut last_findings = Vec::new();
    let poll = async || {
        if let Err(error) = check_alive(nodes) {
            return Some(Err(error));
        }
        let view = admin.overview().await;
        last_findings = findings(&view);
        has_happened(&view).then_some(Ok(view))
    };
    let view = wait_for(event, poll).await.map_err(|error| {
        let causes: String =
            last_findings.iter().map(|finding| format!("; {}", finding.text)).collect();
        check_failed(format!("{error}{causes}"))
    })??;

    nodes.follow(view.registry.clone());
    Ok(view)
}

/// Waits until the registry shows `event`, lists just the running nodes, and needs no further step.
pub async fn settle(
    nodes: &mut Processes,
    event: &str,
    has_happened: impl Fn(&Registry) -> bool,
) -> Result<Overview, Error> {
    let count = nodes.running().len();
    let is_settled = |view: &Overview| {
        has_happened(&view.registry)
            && view.registry.nodes.len() == count
            && view.registry.nodes.keys().all(|node| view.is_up(*node))
            && view.shards.is_some()
            && plan(view).is_empty()
            && findings(view).iter().all(|finding| finding.severity == Severity::Remark)
    };
    observe(nodes, event, is_settled).await
}

/// Waits until a replica other than `except` leads the group.
pub async fn wait_for_leader<P>(
    group: &paxosrsm::client::Connections<P>,
    except: Option<NodeId>,
) -> Result<NodeId, Error> {
    let poll = async || {
        for node in group.servers().iter().filter(|node| Some(**node) != except) {
            if let Ok(Ok(status)) = timeout(STATUS_TIMEOUT, group.status(*node)).await
                && status.replica.consensus.role == Role::Leader
            {
                return Some(*node);
            }
        }
        None
    };
    wait_for("a leader", poll).await
}

/// A primary/backup view whose backup has the complete state.
pub struct HealthyView {
    view: ViewNum,
    /// The primary.
    pub primary: NodeId,
    /// The backup.
    pub backup: NodeId,
}

impl std::fmt::Display for HealthyView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { view, primary, backup } = self;
        write!(f, "view {view}: node {} is primary, node {} is backup", primary.0, backup.0)
    }
}

/// Waits for a primary and an up-to-date backup, neither of which is `except`.
pub async fn wait_for_healthy_view(
    store: &pbservice::Connections,
    except: Option<NodeId>,
) -> Result<HealthyView, Error> {
    let poll = async || {
        let view = store.view_status().await.ok().filter(|status| status.is_acknowledged)?.view;
        let primary = view.primary?.member.node;
        let backup = view.backup?.member.node;
        if except == Some(primary) || except == Some(backup) {
            return None;
        }

        // Both may have died without the view service knowing yet.
        let status = timeout(STATUS_TIMEOUT, store.status(primary)).await.ok()?.ok()?.server;
        let is_current =
            status.view.number == view.number && status.role == ServerRole::PairedPrimary;
        is_current.then_some(HealthyView { view: view.number, primary, backup })
    };
    wait_for("a primary with a backup", poll).await
}

/// Creates a client of the shardmaster that retries for [`TIMEOUT`].
pub fn master_client(store: &shardkv::Connections) -> shardmaster::Client {
    let mut client = shardmaster::Client::new(store.master().clone(), MASTER_CLIENT_SEED);
    client.timeout = TIMEOUT;
    client
}

/// Returns the latest configuration.
pub async fn shard_map(store: &shardkv::Connections) -> Result<ShardMap, Error> {
    Ok(master_client(store).map(None).await?)
}

/// Describes how the shards are distributed.
pub fn describe_shard_counts(map: &ShardMap) -> String {
    let count = |gid: &Gid| format!("{gid} has {}", map.shards_of(*gid).count());
    let counts: Vec<_> = map.groups.keys().map(count).collect();
    format!("{} shards: {}", map.assignments.len(), counts.join(", "))
}

/// Returns `node 2` or `nodes 2, 3`.
pub(crate) fn node_names(nodes: impl IntoIterator<Item = NodeId>) -> String {
    let ids: Vec<_> = nodes.into_iter().map(|node| node.0.to_string()).collect();
    format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, ids.join(", "))
}

/// Changes the configuration and waits until all groups have installed it.
pub async fn reconfigure(store: &shardkv::Connections, change: Change) -> Result<ShardMap, Error> {
    wait_until_installed(store, master_client(store).change(change).await?).await
}

/// Waits until all groups have installed a configuration, and returns the latest one.
pub async fn wait_until_installed(
    store: &shardkv::Connections,
    num: ConfigNum,
) -> Result<ShardMap, Error> {
    if !master_client(store).wait_until_installed(num, TIMEOUT).await? {
        return Err(check_failed(format!("{num} was not installed within {TIMEOUT:?}")));
    }
    shard_map(store).await
}

/// Waits until the replicas have applied the same commands, and checks that their states are equal.
pub async fn check_replicas_equal(connections: &Connections) -> Result<(), Error> {
    let poll = async || match connections {
        Connections::Kv(group) => has_equal_states(group).await,
        Connections::Pb(store) => has_equal_backup(store).await,
        Connections::Shard(store) => has_equal_groups(store.shardkv()).await,
    };
    let is_equal = wait_for("all replicas to catch up", poll).await?;
    if !is_equal {
        return Err(check_failed("the same commands led to different states"));
    }
    Ok(())
}

/// Returns whether the backup has the primary's state, or `None` while it lags or the view changes.
async fn has_equal_backup(store: &pbservice::Connections) -> Option<bool> {
    let HealthyView { view, primary, backup } = wait_for_healthy_view(store, None).await.ok()?;
    let primary_digest = store.digest(primary).await.ok()?;
    let backup_digest = store.digest(backup).await.ok()?;

    let is_current = [&primary_digest, &backup_digest]
        .iter()
        .all(|digest| digest.view == view && digest.is_complete);
    if !is_current || primary_digest.last != backup_digest.last {
        return None;
    }
    Some(primary_digest.state == backup_digest.state)
}

/// Like [`has_equal_states`], for the shardmaster and each group of a sharded store.
async fn has_equal_groups(store: &shardkv::Connections) -> Option<bool> {
    let map = shard_map(store).await.ok()?;
    let mut is_equal = has_equal_states(store.master()).await?;
    for gid in map.groups.keys() {
        if !has_equal_states(&store.group(*gid, &map)).await? {
            is_equal = false;
        }
    }
    Some(is_equal)
}

/// Returns whether the replicas' states are equal, or `None` while one lags or is unreachable.
async fn has_equal_states<P>(group: &paxosrsm::client::Connections<P>) -> Option<bool> {
    let mut digests = Vec::new();
    for node in group.servers() {
        digests.push(group.digest(*node).await.ok()?);
    }
    let is_caught_up = digests.iter().all(|digest| digest.applied == digests[0].applied);
    is_caught_up.then(|| digests.iter().all(|digest| digest.state_hash == digests[0].state_hash))
}

/// Checks that exactly one group serves each shard.
pub(crate) async fn check_one_owner(store: &shardkv::Connections) -> Result<(), Error> {
    let map = shard_map(store).await?;
    let mut owners = BTreeMap::new();
    for gid in map.groups.keys() {
        let seed = 1;
        let mut client = RetryingClient::new(store.group(*gid, &map), seed);
        let reply = client.query(Query::Overview.to_bytes(), TIMEOUT).await;
        let Some(QueryResult::Overview(overview)) =
            reply.ok().and_then(|bytes| QueryResult::decode(&bytes))
        else {
            return Err(check_failed(format!("{gid} did not report its shards")));
        };

        for (shard, _) in overview.serving {
            if let Some(other) = owners.insert(shard, *gid) {
                return Err(check_failed(format!("{shard} is served by {other} and by {gid}")));
            }
        }
    }

    match map.shards().find(|(shard, _)| !owners.contains_key(shard)) {
        Some((shard, _)) => Err(check_failed(format!("no group serves {shard}"))),
        None => Ok(()),
    }
}
