//! The primary/backup store under crashes, partitions, slow servers and message loss.
//!
//! Node 0 is the view service. In a `(primary, backup)` pair, 0 means that the role is vacant.

use std::{collections::BTreeMap, time::Duration};

use layer_simulations::{
    pb::{
        Params,
        script::{PbCluster, pb_pair},
    },
    scenarios::{NO_LOSS, scenario_on},
    sim_cluster::{append, count_tokens, get, put, random_action, scenario},
};
use pbservice::ServerRole;
use protocol::{NodeId, Rng, Time};
use simulator::{DurationRange, Fault, SLOWDOWN, reliable_plan};
use viewservice::PING_INTERVAL;

#[test]
fn backup_takes_over_with_all_writes() {
    scenario_on(10, pb_pair(2), |cluster, seed| {
        let client = cluster.add_client();
        for n in 0..30 {
            cluster.execute(client, put(&format!("k{n}"), format!("{n}")));
        }

        cluster.run_for(Duration::from_micros(Rng::new(seed).fork(0x8204).below(100_000)));
        let old_view = cluster.view_state().map_or(0, |state| state.view.number.0);
        cluster.crash(1);
        cluster.submit(client, put("after", "1"));
        let timeout = PING_INTERVAL * 10;
        cluster
            .wait_until(timeout, "a successor", |cluster| cluster.primary_and_backup() == (2, 0));
        let new_view = cluster.view_state().map_or(0, |state| state.view.number.0);
        assert!(new_view == old_view + 1, "view {new_view} after view {old_view}");

        cluster.wait_until_idle(&[client], timeout);
        for n in 0..30 {
            let value = cluster.get(client, &format!("k{n}"));
            assert!(value == Some(format!("{n}").into()), "k{n}: {value:?}");
        }
    });
}

#[test]
fn put_during_failover_completes_and_persists() {
    scenario_on(10, pb_pair(3), |cluster, seed| {
        let client = cluster.add_client();
        cluster.execute(client, put("before", "0"));
        cluster.run_for(Duration::from_micros(Rng::new(seed).fork(0x8206).below(100_000)));

        for (victim, key, members) in [(2, "one", (1, 3)), (1, "two", (3, 0))] {
            cluster.crash(victim);
            cluster.execute(client, put(key, key));
            let timeout = Duration::from_secs(2);
            cluster.wait_until(timeout, "the next view", |cluster| {
                cluster.primary_and_backup() == members
                    && cluster.view_state().is_some_and(|state| state.is_acknowledged)
            });
            let value = cluster.get(client, key);
            assert!(value == Some(key.into()), "{key}: {value:?}");
        }

        for (key, value) in [("before", "0"), ("one", "one"), ("two", "two")] {
            let actual = cluster.get(client, key);
            assert!(actual == Some(value.into()), "{key}: {actual:?}");
        }
    });
}

/// The clients of [`replace_primary_during_get`], and the time at which the get began.
struct DelayedGet {
    reader: usize,
    writer: usize,
    start: Time,
}

/// Delays a get by `delay_secs`. Meanwhile the primary is cut off from the view service, and its
/// successor overwrites the value.
fn replace_primary_during_get(
    cluster: &mut PbCluster,
    seed: u64,
    delay_secs: u64,
    timeout_secs: u64,
) -> DelayedGet {
    let reader = cluster.add_client();
    let writer = cluster.add_client();
    cluster.execute(reader, put("a", "1"));
    cluster.execute(reader, get("a"));

    // Even seeds cut the link in both directions. Odd seeds drop only the pings.
    match seed % 2 {
        0 => cluster.cut_link(1, 0),
        _ => cluster.inject(Fault::Cut { from: NodeId(1), to: NodeId(0) }),
    }
    let start = cluster.world.now();
    let delay = Duration::from_secs(delay_secs);
    let client = &mut cluster.world.system.clients.all[reader];
    client.delays.insert(NodeId(1), DurationRange::new(delay, delay + Duration::from_millis(200)));
    client.timeout = Duration::from_secs(timeout_secs);
    cluster.submit(reader, get("a"));

    cluster.wait_until(PING_INTERVAL * 10, "a successor", |cluster| {
        let (primary, _) = cluster.primary_and_backup();
        primary == 2
    });
    cluster.execute(writer, put("a", "111"));
    DelayedGet { reader, writer, start }
}

#[test]
fn deposed_primary_serves_no_stale_read() {
    scenario_on(10, pb_pair(2), |cluster, seed| {
        let delay_secs = 4;
        let timeout_secs = 10;
        let DelayedGet { reader, start, .. } =
            replace_primary_during_get(cluster, seed, delay_secs, timeout_secs);
        // Without replies from the view service, the old primary keeps its view.
        let role = cluster.inspect_server(1, |server| server.role());
        if seed.is_multiple_of(2) {
            assert!(role == Some(ServerRole::PairedPrimary), "the old primary is {role:?}");
        }
        cluster.wait_until_idle(&[reader], Duration::from_secs(10));
        let elapsed = cluster.world.now().since(start);
        assert_eq!(cluster.last_read(reader), Some(b"111".to_vec()));
        assert!(elapsed < Duration::from_secs(10), "the get took {elapsed:?}");
        if seed.is_multiple_of(2) {
            let deposed = cluster.world.system.probes.count("primary deposed by its backup");
            assert!(deposed > 0, "the old primary was not deposed");
        }
    });
}

#[test]
fn deposed_primary_with_crashed_backup_serves_nothing() {
    scenario(10, |seed| {
        let mut cluster =
            PbCluster::with_servers_down(Params::new(3), reliable_plan(seed), &[2, 3]);
        cluster.wait_until(Duration::from_secs(1), "a primary", |cluster| {
            cluster.primary_and_backup() == (1, 0)
        });
        cluster.restart(2);
        cluster.wait_until_paired(Duration::from_secs(2));

        let delay_secs = 5;
        let timeout_secs = 6;
        let DelayedGet { reader, writer, start } =
            replace_primary_during_get(&mut cluster, seed, delay_secs, timeout_secs);

        cluster.restart(3);
        cluster.wait_until(Duration::from_secs(2), "another backup", |cluster| {
            cluster.is_paired() && cluster.primary_and_backup() == (2, 3)
        });
        cluster.execute(writer, put("a", "2"));

        cluster.crash(2);
        cluster.wait_until(PING_INTERVAL * 10, "the next successor", |cluster| {
            cluster.primary_and_backup().0 == 3
        });

        cluster.wait_until_idle(&[reader], Duration::from_secs(10));
        let elapsed = cluster.world.now().since(start);
        assert_eq!(cluster.last_read(reader), Some(b"2".to_vec()));
        assert!(elapsed < Duration::from_secs(10), "the get took {elapsed:?}");

        let new_client = cluster.add_client();
        assert_eq!(cluster.get(new_client, "a"), Some(b"2".to_vec()));
        cluster.quiesce_and_verify();
    });
}

/// The primary and its clock slow down tenfold, so it is replaced. Clients that still use it must
/// get errors or current values.
#[test]
fn slow_primary_is_replaced_without_stale_reads() {
    scenario(10, |seed| {
        let mut rng = Rng::new(seed).fork(0x8223);
        let mut cluster = PbCluster::paired(Params::new(2 + seed as u16 % 2), reliable_plan(seed));
        let old_clients = cluster.add_clients(3);
        let writer = cluster.add_client();
        for client in &old_clients {
            cluster.execute(*client, put(&format!("own{client}"), "0"));
        }

        cluster.run_for(rng.between(Duration::ZERO, Duration::from_millis(100)));
        cluster.inject(Fault::Slow { node: NodeId(1), factor: SLOWDOWN });
        let start = cluster.world.now();
        let mut number = 0;
        while cluster.world.now().since(start) < Duration::from_secs(4) {
            if cluster.primary_and_backup().0 == 2 && !cluster.is_busy(writer) {
                number += 1;
                cluster.submit(writer, put("shared", format!("{number}")));
            }
            cluster.submit_if_idle(&old_clients, &mut |client, number| match rng.below(3) {
                0 => append(&format!("own{client}"), format!("[{number}]")),
                _ => get("shared"),
            });
            cluster.run_for(rng.between(Duration::from_millis(1), Duration::from_millis(30)));
        }

        cluster.inject(Fault::RestoreSpeed(NodeId(1)));
        cluster.wait_until_idle(&old_clients, Duration::from_secs(5));
        assert!(number > 0, "the slow primary was not replaced");
        cluster.quiesce_and_verify();
    });
}

/// Starts a cluster with server 1 as the primary and server 2 as the backup. If `is_lossy`, all
/// links lose 20% of their messages.
fn paired_cluster(count: u16, seed: u64, is_lossy: bool) -> PbCluster {
    let loss = if is_lossy { 200 } else { 0 };
    let mut plan = reliable_plan(seed);
    plan.profile.loss = loss;
    // Short timeouts keep the throughput up despite the loss.
    plan.profile.call_timeout = Duration::from_millis(100);
    let mut params = Params::new(count);
    params.workload.loss = loss;
    params.workload.timeout = Duration::from_millis(100);
    PbCluster::paired(params, plan)
}

/// Reads `keys`, crashes the primary, and asserts that the backup stores and serves the same
/// values.
#[track_caller]
fn assert_values_survive_failover(cluster: &mut PbCluster, client: usize, keys: &[&str]) {
    let (primary, backup) = cluster.wait_until_paired(Duration::from_secs(10));
    let mut values = BTreeMap::new();
    for key in keys {
        values.insert(*key, cluster.get(client, key));
    }
    cluster.crash(primary);
    for (key, value) in values {
        let local = cluster.local_value(backup, key);
        assert!(local == value, "{key}: {value:?} was read, but the backup has {local:?}");
        let reread = cluster.get(client, key);
        assert!(reread == value, "{key}: first {value:?}, then {reread:?}");
    }
}

#[test]
fn backup_matches_primary_after_concurrent_puts() {
    scenario(10, |seed| {
        let mut cluster = paired_cluster(2, seed, seed % 2 == 1);
        let clients = cluster.add_clients(3);
        let mut rng = Rng::new(seed).fork(0x8209);
        let mut puts = |_, number| put(rng.pick(&["a", "b"]), format!("{number}"));
        if seed % 2 == 1 {
            for _ in 0..100 {
                cluster.submit_if_idle(&clients, &mut puts);
                cluster.wait_until_idle(&clients, Duration::from_secs(30));
            }
        } else {
            cluster.run_workload(&clients, Duration::from_secs(5), &mut puts);
        }
        cluster.wait_until_idle(&clients, Duration::from_secs(30));
        assert_values_survive_failover(&mut cluster, clients[0], &["a", "b"]);
        cluster.quiesce_and_verify();
    });
}

#[test]
fn concurrent_appends_apply_once_in_order() {
    scenario(10, |seed| {
        let mut cluster = paired_cluster(2, seed, seed % 2 == 1);
        let clients = cluster.add_clients(3);
        for n in 0..100 {
            for client in &clients {
                cluster.submit(*client, append("log", format!("[{client}.{n}]")));
            }
            cluster.wait_until_idle(&clients, Duration::from_secs(30));
        }
        let value = cluster.get(clients[0], "log");
        assert_eq!(count_tokens(value.as_ref()), 300);
        assert_values_survive_failover(&mut cluster, clients[1], &["log"]);
        cluster.quiesce_and_verify();
    });
}

#[test]
fn appends_apply_exactly_once_on_lossy_links() {
    scenario(10, |seed| {
        // The seed selects the lossy links: all, the backup's or the primary's.
        let mut cluster = paired_cluster(2, seed, seed % 3 == 0);
        if seed % 3 > 0 {
            let node = NodeId(if seed % 3 == 1 { 2 } else { 1 });
            cluster.inject(Fault::Lossy { node, rate: 200 });
            cluster.world.system.clients.loss_by_node.insert(node, 200);
        }
        let client = cluster.add_client();
        let mut expected = String::new();
        for n in 0..100 {
            cluster.execute(client, append("log", format!("[{n}]")));
            expected.push_str(&format!("[{n}]"));
        }
        assert_eq!(cluster.get(client, "log"), Some(expected.into_bytes()));
        let lost = cluster.world.stats.lost;
        assert!(lost > 0, "no message between the servers was lost");
        cluster.quiesce_and_verify();
    });
}

#[test]
fn replicas_are_equal_after_lossy_appends() {
    scenario(10, |seed| {
        let is_lossy = true;
        let mut cluster = paired_cluster(2, seed, is_lossy);
        let clients = cluster.add_clients(10);
        cluster.run_workload(&clients, Duration::from_secs(5), &mut |_, number| {
            append("log", format!("[{number}]"))
        });
        cluster.wait_until_idle(&clients, Duration::from_secs(30));
        assert_values_survive_failover(&mut cluster, clients[0], &["log"]);
        cluster.quiesce_and_verify();
    });
}

/// Crashes a random server periodically. It waits for an initialized backup first, because
/// in-memory servers could otherwise lose data.
struct CrashInjector {
    rng: Rng,
    interval: Duration,
    next_crash: Time,
    /// The scheduled restarts, as time and node.
    restarts: Vec<(Time, u16)>,
    crashes: u64,
}

impl CrashInjector {
    fn new(cluster: &PbCluster, seed: u64, interval: Duration) -> Self {
        let rng = Rng::new(seed).fork(0x8213);
        let next_crash = cluster.world.now().plus(interval);
        Self { rng, interval, next_crash, restarts: Vec::new(), crashes: 0 }
    }

    /// Performs the restarts that are due. Then, if a crash is due and safe, crashes one of `alive`
    /// and returns it.
    fn crash_if_due(&mut self, cluster: &mut PbCluster, alive: &[u16]) -> Option<u16> {
        let now = cluster.world.now();
        for (at, node) in std::mem::take(&mut self.restarts) {
            if at <= now {
                cluster.restart(node);
            } else {
                self.restarts.push((at, node));
            }
        }
        if now < self.next_crash || !cluster.is_paired() || !self.restarts.is_empty() {
            return None;
        }
        self.next_crash = now.plus(self.interval);
        let victim = self.rng.pick(alive);
        cluster.crash(victim);
        self.crashes += 1;
        Some(victim)
    }
}

/// Every two seconds one of three servers loses its state, and restarts a second later. Odd seeds
/// also lose messages.
#[test]
fn repeated_crashes_lose_nothing() {
    scenario(10, |seed| {
        let mut cluster = paired_cluster(3, seed, seed % 2 == 1);
        let clients = cluster.add_clients(2);
        let mut rng = Rng::new(seed);
        let mut injector = CrashInjector::new(&cluster, seed, Duration::from_secs(2));

        for _ in 0..1000 {
            if let Some(victim) = injector.crash_if_due(&mut cluster, &[1, 2, 3]) {
                injector.restarts.push((cluster.world.now().plus(Duration::from_secs(1)), victim));
            }
            cluster.submit_if_idle(&clients, &mut |_, number| match rng.below(3) {
                0 => get("log"),
                1 => append("log", format!("[{number}]")),
                _ => random_action(&mut rng, 10, number),
            });
            cluster.run_for(Duration::from_millis(20));
        }

        let is_busy = injector.crashes >= 7 && cluster.history().len() > 60;
        simulator::assert_choice(is_busy, "each run has time for 7 crashes and 60 operations");
        cluster.wait_until_idle(&clients, Duration::from_secs(10));
        cluster.get(clients[0], "log");
        cluster.quiesce_and_verify();
    });
}

/// Three initial servers and one replacement per second.
const TOTAL_SERVERS: u16 = 3 + 30;

/// The latency bound while one server crashes per second.
const MAX_LATENCY: Duration = Duration::from_secs(5);

/// Replaces one of three servers with a new one every second, for 30 seconds.
fn run_replacements(seed: u64, loss: u64) {
    let mut plan = reliable_plan(seed);
    plan.profile.loss = loss;
    // A round trip takes about 0.25 ms, so short timeouts suffice.
    plan.profile.call_timeout = Duration::from_millis(10);
    let mut params = Params::new(TOTAL_SERVERS);
    params.workload.loss = loss;
    params.workload.timeout = Duration::from_millis(50);

    let absent: Vec<u16> = (4..=TOTAL_SERVERS).collect();
    let mut cluster = PbCluster::with_servers_down(params, plan, &absent);
    cluster.wait_until_paired(Duration::from_secs(5));
    let clients = cluster.add_clients(3);
    let mut rng = Rng::new(seed).fork(0x8215);
    let mut injector = CrashInjector::new(&cluster, seed, Duration::from_secs(1));
    let mut alive = vec![1, 2, 3];
    let mut spares = 4..=TOTAL_SERVERS;

    let end = cluster.world.now().plus(Duration::from_secs(30));
    while cluster.world.now() < end {
        if let Some(victim) = injector.crash_if_due(&mut cluster, &alive) {
            let replacement = spares.next().unwrap_or(victim);
            alive.retain(|node| *node != victim);
            alive.push(replacement);
            cluster.restart(replacement);
        }
        cluster.submit_if_idle(&clients, &mut |_, number| random_action(&mut rng, 5, number));
        cluster.run_for(Duration::from_millis(20));
    }

    cluster.wait_until_idle(&clients, MAX_LATENCY);
    let waited = cluster.max_latency();
    let crashes = injector.crashes;
    simulator::assert_choice(crashes >= 15, "each run has time for 15 crashes");
    assert!(waited < MAX_LATENCY, "a client waited {waited:?}");
    cluster.quiesce_and_verify();
}

#[test]
fn store_survives_continuous_server_replacement() {
    scenario(10, |seed| run_replacements(seed, NO_LOSS));
}

#[test]
fn store_survives_server_replacement_on_lossy_links() {
    scenario(10, |seed| run_replacements(seed, 200));
}

/// All nodes, including the view service, repeatedly lose power together and restart in random
/// order. The store must recover unaided, with all acknowledged writes.
#[test]
fn durable_pair_recovers_from_total_power_loss() {
    scenario(10, |seed| {
        let mut rng = Rng::new(seed).fork(0x8225);
        let mut plan = reliable_plan(seed);
        plan.profile.sync_latency.max = Duration::from_millis(1 << rng.below(5));
        let params = Params {
            is_durable: true,
            checkpoint_bytes: 500 << rng.below(6),
            ..Params::new(2 + (seed % 2) as u16)
        };
        let nodes: Vec<u16> = (0..=params.servers).collect();
        let mut cluster = PbCluster::paired(params, plan);
        let clients = cluster.add_clients(4);

        for round in 0..8 {
            let duration = rng.between(Duration::from_millis(5), Duration::from_millis(600));
            cluster.run_workload(&clients, duration, &mut |_, number| match rng.below(4) {
                0 => get("log"),
                1 => put("last", format!("{number}")),
                _ => append("log", format!("[{number}]")),
            });

            cluster.inject(Fault::CrashAll);
            let mut down = nodes.clone();
            while !down.is_empty() {
                cluster.run_for(rng.between(Duration::ZERO, Duration::from_millis(700)));
                let node = down.swap_remove(rng.below(down.len() as u64) as usize);
                cluster.restart(node);
            }

            cluster.wait_until_idle(&clients, Duration::from_secs(5));
            cluster.execute(clients[0], append("log", format!("[{round}.again]")));
        }

        cluster.quiesce_and_verify();
    });
}

/// Under a random workload, the primary or the backup restarts from an earlier copy of its disk.
#[test]
fn restored_directory_loses_no_writes() {
    scenario(20, |seed| {
        let mut rng = Rng::new(seed).fork(0x8226);
        let params = Params {
            is_durable: true,
            checkpoint_bytes: 500 << rng.below(8),
            ..Params::new(2 + (seed % 2) as u16)
        };
        let mut cluster = PbCluster::paired(params, reliable_plan(seed));
        let clients = cluster.add_clients(3);
        let mut images = BTreeMap::<NodeId, Vec<_>>::new();

        for _ in 0..4 {
            let (primary, backup) = cluster.wait_until_paired(Duration::from_secs(5));
            let victim = NodeId(if rng.chance(700) { primary } else { backup });
            let images = images.entry(victim).or_default();
            images.push(cluster.world.view().durable(victim).to_vec());
            let duration = rng.between(Duration::from_millis(5), Duration::from_millis(200));
            cluster.run_workload(&clients, duration, &mut |_, n| random_action(&mut rng, 5, n));

            let member = cluster.inspect_server(victim.0, |server| server.member()).flatten();
            let image = rng.pick(images);
            cluster.world.replace_log(victim, image);
            cluster.world.system.disks.on_rolled_back(member.expect("the server has joined"));
            cluster.run_for(rng.between(Duration::ZERO, Duration::from_millis(700)));
            cluster.restart(victim.0);
        }

        cluster.quiesce_and_verify();
    });
}
