//! The metrics of a node. Where etcd has the same figure, the name is etcd's.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use cluster::{
    health::{GroupStatus, is_leader},
    probe::{Probe, Replica},
    registry::Registry,
    tolerance::{Links, Voter, tolerance},
};
use futures_util::future::{join, join_all, join3};
use net::limits::FIRST_CALL_TIMEOUT;
use parking_lot::Mutex;
use paxosrsm::{Codec, memory::MemoryUse, message::NodeStatus, wal};
use protocol::{Histogram, NodeId};
use shardkv::{GroupStats, Query, QueryResult};
use tokio::time::{Instant, timeout};

use crate::metrics::{Labels, Samples};

/// Adds the free space in `data`, and the quota.
pub(super) fn add_space(samples: &mut Samples, data: &Path, quota: u64) {
    if let Ok(disk) = rustix::fs::statvfs(data) {
        let bytes = disk.f_bavail as f64 * disk.f_frsize as f64;
        samples.gauge("synod_disk_free_bytes", "Free space of the data directory.", &[], bytes);
    }
    let bytes = quota as f64;
    samples.gauge("synod_quota_bytes", "The size at which a group refuses writes.", &[], bytes);
}

/// Adds the figures of the node's replicas, and one more round trip to each of its peers.
pub(super) async fn add_node(
    samples: &mut Samples,
    node: &Probe,
    round_trips: &Mutex<BTreeMap<NodeId, Histogram>>,
) {
    let ask = |replica| {
        join(
            ask_shards(replica, node.id, Query::LocalStats),
            ask_shards(replica, node.id, txn2pc::Query::OldestPrepared),
        )
    };
    let stats = join_all(node.replicas.iter().map(ask));
    let (stats, measured, links) = join3(stats, measure_peers(node), test_links(node)).await;

    for (replica, (stats, oldest)) in node.replicas.iter().zip(stats) {
        let labels = &[("group", replica.group.as_str())];
        // A replica that does not run must raise the same alert as one without a leader.
        let has_leader =
            replica.status.as_ref().is_some_and(|status| status.replica.consensus.leader.is_some());
        let help = "1 if the replica is in contact with a leader.";
        samples.gauge("synod_server_has_leader", help, labels, has_leader.into());
        if let Some(status) = &replica.status {
            add_replica(samples, labels, status);
            add_voters_up(
                samples,
                &replica.group,
                status,
                node.registry.as_ref().zip(links.as_ref()),
            );
        }
        if let Some(QueryResult::Stats(stats)) = stats {
            add_shards(samples, &replica.group, stats);
        }
        if let Some(txn2pc::QueryResult::OldestPrepared(oldest)) = oldest {
            let seconds = oldest.map_or(0.0, |txn| txn.age.as_secs_f64());
            let help = "How long the oldest transaction has been prepared under this leader, or 0.";
            samples.gauge("synod_oldest_prepared_transaction_seconds", help, labels, seconds);
        }
    }

    let memory = node.replicas.iter().filter_map(|replica| replica.status.as_ref()?.replica.memory);
    if let Some(memory) = memory.max_by_key(|memory| memory.data_bytes) {
        add_memory(samples, memory);
    }
    add_round_trips(samples, round_trips, measured);
}

/// Records the `measured` round trips, and adds the histogram of each peer. Former peers are
/// forgotten.
fn add_round_trips(
    samples: &mut Samples,
    round_trips: &Mutex<BTreeMap<NodeId, Histogram>>,
    measured: BTreeMap<NodeId, Option<Duration>>,
) {
    let mut round_trips = round_trips.lock();
    round_trips.retain(|peer, _| measured.contains_key(peer));
    for (peer, time) in measured {
        let histogram = round_trips.entry(peer).or_default();
        if let Some(time) = time {
            histogram.record(time);
        }
        let name = "synod_network_peer_round_trip_time_seconds";
        let help = "Round trips to a peer, one for each scrape.";
        samples.histogram(name, help, &[("peer", &peer.0.to_string())], histogram);
    }
}

/// Adds the voters that work and the failures that the group survives, if the replica leads. Only a
/// leader is in contact with all members.
fn add_voters_up(
    samples: &mut Samples,
    group: &str,
    status: &NodeStatus,
    cluster: Option<(&Registry, &Links)>,
) {
    if !is_leader(status) {
        return;
    }
    let Some(membership) = &status.replica.consensus.membership else { return };

    let up = working_voters(status);
    let help = "Voters that work, as far as this leader knows, including itself.";
    samples.gauge("synod_server_voters_up", help, &[("group", group)], up.len() as f64);

    let Some((registry, links)) = cluster else { return };
    let seen = as_seen_by(status);
    let connected =
        links.connected(up.into_iter().filter(|node| seen.has_caught_up(*node)).collect());
    let voters = membership.voters.keys();
    let voters = voters.map(|&node| Voter { node, is_up: connected.contains(&node) }).collect();
    let tolerated = tolerance(registry, [voters]);
    for (domain, count, wanted) in [
        ("node", tolerated.nodes, tolerated.wanted_nodes),
        ("zone", tolerated.zones, tolerated.wanted_zones),
    ] {
        let labels = &[("group", group), ("domain", domain)];
        let help = "Further nodes, or whole zones, whose failure the group survives.";
        samples.gauge("synod_server_tolerated_failures", help, labels, count as f64);
        let help = "The failures that --replicas and --zone ask the group to survive.";
        samples.gauge("synod_server_tolerated_failures_wanted", help, labels, wanted as f64);
    }
}

/// Returns the voters that work, as far as the leader with this `status` knows.
fn working_voters(status: &NodeStatus) -> Vec<NodeId> {
    let Some(membership) = &status.replica.consensus.membership else { return Vec::new() };
    let seen = as_seen_by(status);
    membership.voters.keys().copied().filter(|node| seen.is_working(*node)).collect()
}

/// Returns what one replica's `status` shows of its group.
fn as_seen_by(status: &NodeStatus) -> GroupStatus {
    GroupStatus::of_replies(vec![(status.replica.me, Ok(status.clone()))])
}

/// Returns which of the working voters reach each other, in the groups that the node leads.
async fn test_links(node: &Probe) -> Option<Links> {
    let statuses = node.replicas.iter().filter_map(|replica| replica.status.as_ref());
    let voters: BTreeSet<_> =
        statuses.filter(|status| is_leader(status)).flat_map(working_voters).collect();
    node.links(&voters).await
}

fn add_memory(samples: &mut Samples, memory: MemoryUse) {
    let MemoryUse { limit_bytes, data_bytes, data_limit_bytes, .. } = memory;
    for (name, help, bytes) in [
        ("synod_memory_limit_bytes", "The memory that the process may use.", limit_bytes),
        ("synod_memory_data_bytes", "The estimated memory of the node's data.", data_bytes),
        ("synod_memory_data_limit_bytes", "The data at which writes stop.", data_limit_bytes),
    ] {
        samples.gauge(name, help, &[], bytes as f64);
    }
}

/// Sends a local query to a replica, if it has shards.
async fn ask_shards<R: Codec>(replica: &Replica, me: NodeId, query: impl Codec) -> Option<R> {
    if !replica.has_shards {
        return None;
    }
    let reply = replica.connections.query_once(me, query.to_bytes()).await.ok()?;
    R::decode(&reply)
}

/// Returns the time of a call to each peer, or `None` if it does not answer.
async fn measure_peers(node: &Probe) -> BTreeMap<NodeId, Option<Duration>> {
    // Each peer is called once, over the connections of the first replica that knows the peer.
    let mut peers = BTreeMap::new();
    for replica in &node.replicas {
        let Some(status) = &replica.status else { continue };
        for peer in &status.replica.consensus.peers {
            peers.entry(peer.node).or_insert(replica);
        }
    }

    let calls: Vec<_> = peers.into_iter().map(|(peer, replica)| measure(replica, peer)).collect();
    join_all(calls).await.into_iter().collect()
}

async fn measure(replica: &Replica, peer: NodeId) -> (NodeId, Option<Duration>) {
    let calls = async {
        // The first call also connects.
        replica.connections.members(peer).await.ok()?;
        let start = Instant::now();
        replica.connections.members(peer).await.ok()?;
        Some(start.elapsed())
    };
    (peer, timeout(FIRST_CALL_TIMEOUT, calls).await.ok().flatten())
}

fn add_replica(samples: &mut Samples, labels: Labels, status: &NodeStatus) {
    let NodeStatus { replica, log, requests, .. } = status;
    let consensus = &replica.consensus;
    let voters = consensus.membership.as_ref().map_or(0, |membership| membership.voters.len());
    for (name, help, value) in [
        ("synod_server_is_leader", "1 if the replica leads.", is_leader(status).into()),
        ("synod_server_voters", "Voters of the group.", voters as u64),
        ("synod_server_proposals_pending", "Commands that wait.", requests.pending_commands),
    ] {
        samples.gauge(name, help, labels, value as f64);
    }

    for (name, help, value) in [
        ("synod_server_leader_changes_seen_total", "Leaders seen.", replica.leader_changes),
        ("synod_server_proposals_committed_total", "Committed slots.", consensus.committed.0),
        ("synod_server_proposals_applied_total", "Applied slots.", replica.applied.0),
        ("synod_server_proposals_failed_total", "Commands that failed.", requests.failed_commands),
        ("synod_server_reads_total", "Reads that clients sent here.", requests.queries),
    ] {
        samples.counter(name, help, labels, value as f64);
    }

    let help = "Durations of the commands that clients sent here.";
    samples.histogram("synod_server_write_duration_seconds", help, labels, &requests.command_times);

    if let Some(clocks) = &replica.clocks {
        let help = "1 if enough clocks agree for keys to expire.";
        samples.gauge("synod_server_has_time", help, labels, clocks.has_time.into());
        let offset_millis = clocks.offset_millis.get(&replica.me);
        let seconds = offset_millis.map_or(0.0, |millis| *millis as f64 / 1e3);
        let help = "How far this node's clock is ahead of the group's time.";
        samples.gauge("synod_clock_offset_seconds", help, labels, seconds);
    }

    add_storage(samples, labels, replica.state_bytes, replica.is_full, log.as_ref());
}

/// Adds the number of keys that a replica serves.
pub fn add_keys(samples: &mut Samples, labels: Labels, keys: u64) {
    samples.gauge("synod_keys", "Keys that the replica serves.", labels, keys as f64);
}

/// Adds the size of a replica's state, whether it refuses writes, and the sync times of its log.
pub fn add_storage(
    samples: &mut Samples,
    labels: Labels,
    bytes: u64,
    is_full: bool,
    log: Option<&wal::Stats>,
) {
    let help = "The size that counts toward the quota.";
    samples.gauge("synod_state_bytes", help, labels, bytes as f64);
    let help = "1 at the memory limit, the quota or the disk's reserve.";
    samples.gauge("synod_server_is_full", help, labels, is_full.into());
    if let Some(log) = log {
        let help = "Times to write and sync one batch of the log.";
        samples.histogram("synod_disk_wal_fsync_duration_seconds", help, labels, &log.sync_times);
    }
}

fn add_shards(samples: &mut Samples, group: &str, stats: GroupStats) {
    let GroupStats { keys, serving, outgoing, incoming, frozen, received } = stats;
    let labels = [("group", group)];
    add_keys(samples, &labels, keys);

    let phases =
        [("serving", serving), ("outgoing", outgoing), ("incoming", incoming), ("frozen", frozen)];
    for (phase, count) in phases {
        let labels = [labels[0], ("phase", phase)];
        samples.gauge("synod_shards", "Shards in each phase of migration.", &labels, count as f64);
    }

    let help = "Shards received from other groups.";
    samples.counter("synod_shard_moves_total", help, &labels, received as f64);
}
