//! The scripted checks of the consensus suite. Each ends with the checks of every simulation.

use std::{collections::BTreeSet, time::Duration};

use paxosrsm::{ConsensusEngine, consensus::Consensus};
use protocol::NodeId;
use simulator::DurationRange;

use super::{Check, MAX_TRAILING_ENTRIES, SCENARIO_SEEDS, Subject};
use crate::simulation::{
    kv::script::KvCluster,
    sim_cluster::{StoreParams, append, get, put, reliable_plan},
};

/// A snapshot threshold, in bytes, that a few commands reach.
const FREQUENT_SNAPSHOTS: u64 = 200;
/// Enough entries that a member that misses them needs a snapshot.
const MANY_ENTRIES: u64 = 20 * MAX_TRAILING_ENTRIES;

/// Returns the checks, from the simplest to the hardest.
pub(super) fn all<E: ConsensusEngine>() -> [Check<E>; 9] {
    let check = |name, min_size, run: fn(Subject<E>, u64)| Check {
        name,
        min_size,
        seeds: SCENARIO_SEEDS,
        run,
    };
    [
        check("elects a leader", 1, elects_leader),
        check("commits and reads through every member", 1, commits_through_every_member),
        check("commits concurrent and large commands", 1, commits_concurrent_commands),
        check("acknowledges only what is durable", 1, survives_power_cuts),
        check("replaces a leader that is cut off", 3, replaces_isolated_leader),
        check("truncates its log", 1, truncates_log),
        check("sends a snapshot to a lagging member", 3, sends_snapshot),
        check("offers a snapshot from just before a crash", 3, offers_unreported_snapshot),
        check("does not skip the entries of a lost snapshot", 1, refuses_or_refetches),
    ]
}

/// A group that has elected its first leader.
struct Started<E: ConsensusEngine> {
    cluster: KvCluster<E>,
    /// A client of all members.
    client: usize,
    leader: u16,
}

/// Starts a group on reliable links.
fn start<E: ConsensusEngine>(subject: Subject<E>, seed: u64) -> Started<E> {
    let mut cluster = subject.start(reliable_plan(seed));
    let members = cluster.members();
    let client = cluster.add_client(&members);
    let leader = cluster.wait_for_leader(&members);
    Started { cluster, client, leader }
}

fn start_compacting<E: ConsensusEngine>(mut subject: Subject<E>, seed: u64) -> Started<E> {
    subject.params.group.snapshot_bytes = FREQUENT_SNAPSHOTS;
    start(subject, seed)
}

/// Overwrites one key, so that the state stays small.
fn put_many<E: ConsensusEngine>(cluster: &mut KvCluster<E>, client: usize) {
    for _ in 0..MANY_ENTRIES {
        cluster.execute(client, put("k", cluster.history().len().to_string()));
    }
    cluster.get(client, "k");
}

fn elects_leader<E: ConsensusEngine>(subject: Subject<E>, seed: u64) {
    start(subject, seed).cluster.quiesce_and_verify();
}

fn commits_through_every_member<E: ConsensusEngine>(mut subject: Subject<E>, seed: u64) {
    // Without timeouts, no client proposes a command twice.
    subject.params.workload.timeout = Duration::from_secs(60);
    let Started { mut cluster, .. } = start(subject, seed);
    let clients: Vec<_> = cluster.members().iter().map(|id| cluster.add_client(&[*id])).collect();

    for (round, writer) in clients.iter().cycle().take(10).enumerate() {
        cluster.execute(*writer, append("a", format!("[{round}]")));
        for reader in &clients {
            cluster.execute(*reader, get("a"));
        }
    }

    let mut seen = BTreeSet::new();
    for command in cluster.world.system.group.checker.log.iter().flat_map(|entry| &entry.commands) {
        assert!(seen.insert(command), "validity: one proposal of {command:?} is committed twice");
    }
    cluster.quiesce_and_verify();
}

fn commits_concurrent_commands<E: ConsensusEngine>(subject: Subject<E>, seed: u64) {
    let Started { mut cluster, client, .. } = start(subject, seed);
    let clients = cluster.add_clients(40, &cluster.members());
    for round in 0..3 {
        for id in &clients {
            cluster.submit(*id, append("a", format!("[{id}.{round}]")));
        }
        cluster.wait_until_idle(&clients, Duration::from_secs(20));
    }

    cluster.execute(client, get("a"));
    cluster.execute(client, put("large", vec![b'x'; table::MAX_VALUE]));
    let length = cluster.get(client, "large").map(|value| value.len());
    assert!(length == Some(table::MAX_VALUE), "progress: a command of 1 MiB is refused");
    cluster.quiesce_and_verify();
}

/// All members lose power as soon as a command is acknowledged.
fn survives_power_cuts<E: ConsensusEngine>(subject: Subject<E>, seed: u64) {
    let mut plan = reliable_plan(seed);
    plan.profile.sync_latency =
        DurationRange::new(Duration::from_millis(5), Duration::from_millis(20));
    let mut cluster = subject.start(plan);
    let client = cluster.add_client(&cluster.members());
    for round in 0..10 {
        cluster.execute(client, append("a", format!("[{round}]")));
        cluster.restart_all();
        cluster.execute(client, get("a"));
    }
    cluster.quiesce_and_verify();
}

fn replaces_isolated_leader<E: ConsensusEngine>(subject: Subject<E>, seed: u64) {
    let Started { mut cluster, client, leader } = start(subject, seed);
    let stale_reader = cluster.add_client(&[leader]);
    let stale_writer = cluster.add_client(&[leader]);
    cluster.execute(stale_writer, append("a", "[1]"));

    cluster.partition(&[&[leader]]);
    cluster.submit(stale_writer, append("a", "[2]"));
    cluster.execute(client, append("a", "[3]"));
    cluster.submit(stale_reader, get("a"));
    cluster.run_for(Duration::from_secs(1));
    cluster.quiesce_and_verify();
}

fn truncates_log<E: ConsensusEngine>(subject: Subject<E>, seed: u64) {
    let Started { mut cluster, client, .. } = start_compacting(subject, seed);
    for _ in 0..3 {
        put_many(&mut cluster, client);
        for node in cluster.members().into_iter().map(NodeId) {
            let records = cluster.world.durable_count(node) as u64;
            assert!(records < MANY_ENTRIES, "bounded log: {node} keeps {records} records");
        }
        cluster.restart_all();
    }
    cluster.quiesce_and_verify();
}

fn sends_snapshot<E: ConsensusEngine>(subject: Subject<E>, seed: u64) {
    let Started { mut cluster, client, leader } = start_compacting(subject, seed);
    cluster.crash(leader);
    put_many(&mut cluster, client);
    cluster.restart(leader);
    cluster.wait_until_caught_up(Duration::from_secs(20));
    cluster.restart_all();
    cluster.execute(client, append("a", "[1]"));
    cluster.quiesce_and_verify();
}

/// A crash between writing a snapshot and truncating the log leaves a log that refers to the older
/// snapshot. The recovered core must offer the newer one, because the replica serves no other.
fn offers_unreported_snapshot<E: ConsensusEngine>(subject: Subject<E>, seed: u64) {
    let Started { mut cluster, client, leader } = start_compacting(subject, seed);
    cluster.crash(leader);
    put_many(&mut cluster, client);

    cluster.world.system.group.snapshots.loses_reports = true;
    put_many(&mut cluster, client);

    let group = &mut cluster.world.system.group;
    // A further snapshot would hide the bug.
    group.snapshots.loses_reports = false;
    group.params.snapshot_bytes = u64::MAX;
    cluster.restart_all();
    cluster.quiesce_and_verify();
}

/// A member that has truncated its log and lost its snapshots must either refuse to start, or get
/// the missing state from its peers.
fn refuses_or_refetches<E: ConsensusEngine>(subject: Subject<E>, seed: u64) {
    let new_engine = subject.new_engine;
    let nodes = subject.params.nodes();
    let Started { mut cluster, client, leader } = start_compacting(subject, seed);
    put_many(&mut cluster, client);
    cluster.crash(leader);

    let records = cluster.world.view().durable(NodeId(leader)).to_vec();
    if let Ok(core) = new_engine(NodeId(leader), &nodes).recover(seed, paxos::Slot(0), records) {
        let floor = core.status().floor;
        assert!(nodes.len() > 1, "order: the only member starts without the entries below {floor}");
        cluster.world.system.group.snapshots.lose(NodeId(leader));
    }
    cluster.quiesce_and_verify();
}
