//! Log compaction bounds the log of the replicated store without losing or repeating writes.

use std::time::Duration;

use history_checker::Invocation;
use layer_simulations::{
    kv::{Params, script::KvCluster},
    scenarios::NO_LOSS,
    sim_cluster::{append, count_tokens, put, scenario},
};
use protocol::{NodeId, Rng, codec};
use simulator::{Fault, lossy_plan};

const NODES: [u16; 3] = [1, 2, 3];

/// Starts three replicas that take a snapshot after every `snapshot_bytes` of log and truncate the
/// log up to the snapshot. `loss` is the message loss rate, per mille.
fn compacting_cluster(snapshot_bytes: u64, loss: u64, seed: u64) -> KvCluster {
    let mut params = Params::new(3);
    params.group.snapshot_bytes = snapshot_bytes;
    params.group.trailing_slots = 0;
    params.workload.loss = loss;
    KvCluster::new(params, lossy_plan(seed, loss))
}

/// Returns the payload size of the log of `node`. Like `synod wal verify`, it counts each record
/// and its version byte.
fn log_bytes(cluster: &KvCluster, node: u16) -> u64 {
    let view = cluster.world.view();
    let bytes = |record: &paxosrsm::paxos::core::NodeRecord| {
        1 + codec::encode(record, paxosrsm::paxos::core::MAX_RECORD)
            .expect("within its limit")
            .len()
    };
    view.durable(NodeId(node)).iter().map(|(_, record)| bytes(record) as u64).sum()
}

#[track_caller]
fn assert_total_log_bytes(cluster: &KvCluster, max_bytes: u64, when: &str) {
    let bytes: u64 = NODES.iter().map(|node| log_bytes(cluster, *node)).sum();
    assert!(bytes <= max_bytes, "{bytes} live bytes {when}, the limit is {max_bytes}");
}

/// Cuts the power of all replicas, restarts them and waits until a put succeeds.
fn restart_all_and_put(cluster: &mut KvCluster, client: usize) {
    cluster.inject(Fault::CrashAll);
    cluster.run_for(Duration::from_millis(50));
    for node in &NODES {
        cluster.restart(*node);
    }
    cluster.execute(client, put("up", "again"));
}

#[test]
fn overwrites_keep_log_size_bounded() {
    scenario(4, |seed| {
        let mut cluster = compacting_cluster(2000, NO_LOSS, seed);
        let client = cluster.add_client(&NODES);
        let rounds = 100 + seed % 20;

        // The exactly-once check needs every appended string to be unique. It skips keys that were
        // ever put, so this put allows the repeated appends below.
        cluster.execute(client, put("small", ""));
        let mut appended = String::new();
        for round in 0..rounds {
            cluster.execute(client, put("large", vec![round as u8; 1000]));
            cluster.execute(client, append("small", "x"));
            appended.push('x');
            assert_total_log_bytes(&cluster, 20_000, "before the crash");
        }

        cluster.inject(Fault::CrashAll);
        cluster.run_for(Duration::from_millis(50));
        assert_total_log_bytes(&cluster, 20_000, "after the crash");

        restart_all_and_put(&mut cluster, client);
        assert_total_log_bytes(&cluster, 20_000, "after the restart");

        let large = cluster.get(client, "large");
        let small = cluster.get(client, "small");
        let expected = Some(vec![rounds as u8 - 1; 1000]);
        assert!(large == expected && small == Some(appended.into_bytes()), "a write was lost");
        cluster.quiesce_and_verify();
    });
}

#[test]
fn log_grows_linearly_with_appended_bytes() {
    scenario(4, |seed| {
        let mut cluster = compacting_cluster(2000, NO_LOSS, seed);
        let client = cluster.add_client(&NODES);
        let rounds = 100 + seed % 20;
        let max_bytes = 3 * rounds * 1000 + 20_000;

        cluster.execute(client, put("a", ""));
        for round in 0..rounds {
            cluster.execute(client, append("a", vec![round as u8; 1000]));
        }
        assert_total_log_bytes(&cluster, max_bytes, "before the crash");

        restart_all_and_put(&mut cluster, client);
        assert_total_log_bytes(&cluster, max_bytes, "after the restart");

        let value = cluster.get(client, "a").unwrap_or_default();
        let is_intact = (0..rounds).all(|round| {
            let part = value.get(round as usize * 1000..).and_then(|tail| tail.get(..1000));
            part == Some(&vec![round as u8; 1000][..])
        });
        assert!(is_intact && value.len() as u64 == rounds * 1000, "the restart changed the value");
        cluster.quiesce_and_verify();
    });
}

/// The bound on one replica's log, given a snapshot about every ten entries.
const MAX_LOG_BYTES: u64 = 2000;

/// Runs rounds of puts, each with one replica crashed or isolated, and checks the log sizes after
/// each.
fn write_with_one_replica_missing(cluster: &mut KvCluster, client: usize, rng: &mut Rng) {
    for round in 0..30 {
        let victim = 1 + rng.below(3) as u16;
        let crash = rng.chance(500);
        if crash {
            cluster.crash(victim);
        } else {
            let others: Vec<u16> = NODES.into_iter().filter(|node| *node != victim).collect();
            cluster.partition(&[&[victim], &others]);
        }

        for n in 0..10 + rng.below(10) {
            cluster.execute(client, put(&format!("k{}", n % 5), format!("{round}.{n}")));
        }

        if crash {
            cluster.restart(victim);
        } else {
            cluster.heal();
        }

        cluster.wait_until_caught_up(Duration::from_secs(10));
        // Let pending snapshot writes finish.
        cluster.run_for(Duration::from_millis(20));
        for node in NODES {
            let bytes = log_bytes(cluster, node);
            assert!(bytes < MAX_LOG_BYTES, "round {round}: {node} keeps {bytes} bytes");
        }
    }
}

fn assert_snapshots_bound_log(loss: u64) {
    simulator::seeds(4, |seed| {
        // 400 bytes are about ten puts.
        let mut cluster = compacting_cluster(400, loss, seed);
        let mut rng = Rng::new(seed).fork(0x8911);
        let client = cluster.add_client(&NODES);
        write_with_one_replica_missing(&mut cluster, client, &mut rng);

        let mut previous = 0;
        for restart in 0..5 {
            restart_all_and_put(&mut cluster, client);
            cluster.wait_until_caught_up(Duration::from_secs(10));
            let applied = NODES.iter().filter_map(|node| cluster.applied(*node)).min().unwrap_or(0);
            assert!(applied > previous, "restart {restart}: applied {applied}, was {previous}");
            previous = applied;
        }

        // Crash twice right after a snapshot has become durable.
        let newest = |cluster: &KvCluster| {
            NODES.map(|node| {
                cluster.world.system.group.snapshots.newest(NodeId(node)).map(|(upto, _)| upto)
            })
        };
        let before = newest(&cluster);
        let mut last = 0;
        while newest(&cluster) == before {
            last += 1;
            assert!(last < 100, "no snapshot was taken");
            cluster.execute(client, put("last", format!("{last}")));
        }

        restart_all_and_put(&mut cluster, client);
        restart_all_and_put(&mut cluster, client);
        assert_eq!(cluster.get(client, "last"), Some(format!("{last}").into_bytes()));
        cluster.quiesce_and_verify();
    });
}

#[test]
fn frequent_snapshots_keep_log_short() {
    assert_snapshots_bound_log(NO_LOSS);
}

#[test]
fn log_stays_short_on_lossy_links() {
    assert_snapshots_bound_log(100);
}

fn max_log_bytes(cluster: &KvCluster, nodes: &[u16]) -> u64 {
    nodes.iter().map(|node| log_bytes(cluster, *node)).max().unwrap_or_default()
}

/// Returns the index and size of the newest snapshot of `node`.
fn newest_snapshot(cluster: &KvCluster, node: u16) -> (u64, u64) {
    let newest = cluster.world.system.group.snapshots.newest(NodeId(node));
    newest.map_or((0, 0), |(upto, bytes)| (upto.0, bytes.len() as u64))
}

/// Executes `action` and returns the peak log size among `nodes`, sampled every millisecond.
fn peak_log_bytes_during(
    cluster: &mut KvCluster,
    client: usize,
    action: Invocation,
    nodes: &[u16],
) -> u64 {
    let mut peak = 0;
    cluster.submit(client, action);
    let deadline = cluster.world.now().plus(Duration::from_secs(20));
    while cluster.is_busy(client) {
        assert!(cluster.world.now() < deadline, "progress: client {client} gets no reply");
        cluster.run_for(Duration::from_millis(1));
        peak = peak.max(max_log_bytes(cluster, nodes));
    }
    peak
}

#[test]
fn replicas_restart_from_snapshot_with_bounded_log() {
    scenario(10, |seed| {
        let mut cluster = compacting_cluster(1000, NO_LOSS, seed);
        let client = cluster.add_client(&[1, 2, 3]);
        let mut peak = 0;
        for n in 1..=100 {
            let action = append("counter", format!("[{n}]"));
            peak = peak.max(peak_log_bytes_during(&mut cluster, client, action, &[1, 2, 3]));
        }
        assert!(peak <= 2000, "a log of {peak} bytes");

        cluster.wait_until_caught_up(Duration::from_secs(1));
        cluster.restart_all();
        for node in 1..=3 {
            let upto = newest_snapshot(&cluster, node).0;
            let applied = cluster.applied(node);
            let is_restored = applied.is_some_and(|applied| applied >= upto && upto >= 50);
            assert!(is_restored, "{node} is at {applied:?} with a snapshot of {upto}");
        }

        cluster.execute(client, append("counter", "[101]"));
        let read = cluster.get(client, "counter");
        assert!(count_tokens(read.as_ref()) == 101, "{read:?}");
        cluster.quiesce_and_verify();
    });
}

/// Returns a 1 MB compare-and-set that always fails, so it grows the log but not the state.
fn large_failing_cas() -> Invocation {
    let expect = Some(b"an unwritten text".to_vec());
    Invocation::Cas { key: b"k".to_vec(), expect, value: vec![b'x'; 1_000_000] }
}

#[test]
fn large_commands_are_truncated_from_log() {
    // Few seeds, because each writes 40 MB to three logs.
    scenario(2, |seed| {
        let mut cluster = compacting_cluster(500_000, NO_LOSS, seed);
        let client = cluster.add_client(&[1, 2, 3]);
        cluster.execute(client, put("k", "small"));

        // The log may hold two commands: one being accepted, and one awaiting its snapshot.
        let mut peak = 0;
        let mut retained = 0;
        for _ in 0..20 {
            peak = peak.max(peak_log_bytes_during(
                &mut cluster,
                client,
                large_failing_cas(),
                &[1, 2, 3],
            ));
            cluster.run_for(Duration::from_millis(10));
            retained = retained.max(max_log_bytes(&cluster, &[1, 2, 3]));
        }
        let is_bounded = peak < 3_000_000 && retained < 2_000_000;
        assert!(is_bounded, "the log held {peak} bytes at its peak, {retained} between commands");

        // An isolated replica must not keep the others from truncating.
        let isolated = 1 + (seed % 3) as u16;
        let majority = [1 + isolated % 3, 1 + (isolated + 1) % 3];
        cluster.partition(&[&[isolated], &majority]);
        let majority_client = cluster.add_client(&majority);
        cluster.wait_for_leader(&majority);
        for _ in 0..20 {
            cluster.execute(majority_client, large_failing_cas());
        }

        cluster.heal();
        cluster.run_for(Duration::from_secs(4));
        let bytes = max_log_bytes(&cluster, &[1, 2, 3]);
        assert!(bytes < 2_000_000, "{bytes} bytes, 4 s after healing");
        cluster.wait_until_caught_up(Duration::ZERO);
        cluster.quiesce_and_verify();
    });
}

#[test]
fn lagging_replica_catches_up_from_snapshot() {
    const SNAPSHOT_BYTES: u64 = 1000;
    scenario(10, |seed| {
        let mut cluster = compacting_cluster(SNAPSHOT_BYTES, NO_LOSS, seed);
        let first_client = cluster.add_client(&[1, 2, 3]);
        cluster.execute(first_client, put("k", "first"));
        cluster.wait_until_caught_up(Duration::from_secs(1));

        let isolated = 1 + (seed % 3) as u16;
        let majority = [1 + isolated % 3, 1 + (isolated + 1) % 3];
        cluster.partition(&[&[isolated], &majority]);
        cluster.wait_for_leader(&majority);
        let client = cluster.add_client(&majority);

        for n in 0..800 {
            cluster.execute(client, put("k", format!("{n}")));
            let log = max_log_bytes(&cluster, &majority);
            assert!(log <= 8 * SNAPSHOT_BYTES, "after {n}: a log of {log} bytes");
            if n % 100 == 50 {
                let value = cluster.get(client, "k");
                let expected = Some(format!("{n}").into_bytes());
                assert!(value == expected, "after {n}: {value:?}");
            }
        }

        let before = cluster.world.system.probes.count("snapshot installed from a peer");
        cluster.heal();
        cluster.wait_until_caught_up(Duration::from_secs(5));
        let after = cluster.world.system.probes.count("snapshot installed from a peer");
        assert!(after > before, "the replica installed no snapshot");
        let local = cluster.local_value(isolated, "k");
        assert!(local == Some(b"799".to_vec()), "{local:?} at {isolated}");

        for node in 1..=3 {
            let (_, size) = newest_snapshot(&cluster, node);
            assert!((1..=500).contains(&size), "a snapshot of {size} bytes");
        }
        cluster.quiesce_and_verify();
    });
}

/// With odd seeds the replicas take a snapshot every few dozen puts.
#[test]
fn sequential_puts_have_bounded_latency() {
    scenario(4, |seed| {
        let bytes = if seed % 2 == 0 { 64 << 20 } else { 2000 };
        let mut cluster = compacting_cluster(bytes, NO_LOSS, seed);
        let client = cluster.add_client(&[1, 2, 3]);
        cluster.execute(client, put("k", "first"));
        let start = cluster.world.now();
        for n in 0..1000 {
            cluster.execute(client, put("k", format!("{n}")));
            let put = &cluster.history()[n + 1];
            let latency = put.return_time.unwrap_or(u64::MAX) - put.call_time;
            assert!(latency <= 33_000_000, "the put of {n} took {latency} ns");
        }
        let elapsed = cluster.world.now().since(start);
        assert_eq!(cluster.get(client, "k"), Some(b"999".to_vec()));
        assert!(elapsed <= Duration::from_secs(33), "the 1000 puts took {elapsed:?}");
        let taken = cluster.world.system.probes.count("snapshot taken");
        assert!((seed % 2 == 1) == (taken > 20), "{taken} snapshots");
        cluster.quiesce_and_verify();
    });
}
