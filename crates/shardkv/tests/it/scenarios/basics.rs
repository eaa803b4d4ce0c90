//! The sharded store serves clients while groups join and leave and shards migrate.
//!
//! Group 0 is the shardmaster. Replica `r` of group `g` is node `10 * g + r`. The first argument of
//! a scenario is its number of seeds. Loss rates are per mille.

use std::{collections::BTreeSet, time::Duration};

use history_checker::Completion;
use layer_simulations::{
    Layer,
    scenarios::{NO_LOSS, scenario_on},
    shard::{
        Params,
        admin::IDENTITY,
        script::{KEYS, ShardedCluster, keys, serving_groups, unjoined_groups},
    },
    sim_cluster::{append, get, put, scenario},
};
use protocol::{Gid, NodeId, Rng, Time};
use shardmaster::{Change, Command, GroupReport, ShardId, ShardMap};
use simulator::{Fault, FaultPlan};

/// Reads all ten keys concurrently, and asserts that exactly those owned by `alive` groups are
/// served.
#[track_caller]
fn assert_served_only_by(cluster: &mut ShardedCluster, clients: &[usize], alive: &[u32]) {
    for (client, key) in clients.iter().zip(KEYS) {
        cluster.submit(*client, get(key));
    }
    cluster.run_for(Duration::from_secs(10));
    for (client, key) in clients.iter().zip(KEYS) {
        let answered = !cluster.is_busy(*client);
        let owner = cluster.owner(key);
        assert!(
            answered == alive.contains(&owner),
            "{key} belongs to group {owner}, answered: {answered}"
        );
    }
}

#[test]
fn stopped_group_blocks_only_its_own_keys() {
    scenario_on(10, unjoined_groups(2, NO_LOSS), |cluster, seed| {
        cluster.join(&[1, 2]);
        let clients = cluster.populate(10);
        let (stopped, running) = if seed % 2 == 0 { (1, 2) } else { (2, 1) };
        cluster.stop_group(stopped);
        assert_served_only_by(cluster, &clients, &[running]);
        cluster.start_group(stopped);
        cluster.wait_until_idle(&clients, Duration::from_secs(10));
    });
}

#[test]
fn migrated_shard_is_served_without_previous_owner() {
    scenario_on(10, unjoined_groups(2, NO_LOSS), |cluster, seed| {
        cluster.join(&[1]);
        let clients = cluster.populate(10);
        cluster.join(&[2]);
        if seed % 2 == 1 {
            let mut rng = Rng::new(seed);
            for shard in 0..10 {
                cluster.move_shard(shard, 1 + rng.below(2) as u32);
            }
        }
        cluster.wait_until_installed();
        cluster.stop_group(1);
        assert_served_only_by(cluster, &clients, &[2]);
        cluster.start_group(1);
        cluster.wait_until_idle(&clients, Duration::from_secs(10));
        cluster.assert_values(&clients, &keys(10), str::to_owned);
    });
}

#[test]
fn migration_succeeds_with_one_replica_down_per_group() {
    scenario_on(10, unjoined_groups(3, NO_LOSS), |cluster, seed| {
        for gid in 0..=3 {
            cluster.crash(10 * gid + 1 + (seed % 3) as u16);
        }
        cluster.join(&[1]);
        let clients = cluster.add_clients(10);
        let keys = keys(20);
        cluster.execute_per_key(&clients, &keys, |key| put(key, key));
        for (joining, leaving) in [(2, 1), (3, 2)] {
            cluster.join(&[joining]);
            cluster.assert_values(&clients, &keys, str::to_owned);
            cluster.drain(&[leaving]);
            cluster.stop_group(leaving);
            cluster.assert_values(&clients, &keys, str::to_owned);
        }
    });
}

/// Runs rounds of appends and gets, and calls `reconfigure` while the appends are in flight.
fn run_rounds(
    seed: u64,
    loss: u64,
    clients: usize,
    rounds: usize,
    mut reconfigure: impl FnMut(&mut ShardedCluster, &mut Rng),
) {
    let mut cluster = ShardedCluster::with_groups(3, 3, seed, loss);
    cluster.join(&[1, 2, 3]);
    let clients = cluster.add_clients(clients);
    let mut rng = Rng::new(seed);

    for round in 0..rounds {
        for client in &clients {
            cluster.submit(*client, append(KEYS[client % 10], format!("[{client}.{round}]")));
        }
        reconfigure(&mut cluster, &mut rng);
        cluster.wait_until_idle(&clients, Duration::from_secs(30));
        for client in &clients {
            cluster.submit(*client, get(KEYS[client % 10]));
        }
        cluster.wait_until_idle(&clients, Duration::from_secs(30));
    }

    cluster.wait_for_admins();
    let unknown = cluster.history().iter();
    let unknown = unknown.filter(|operation| operation.outcome == Completion::Unknown).count();
    assert!(unknown == 0, "{unknown} outcomes are unknown");
    cluster.quiesce_and_verify();
}

fn random_move(cluster: &mut ShardedCluster, rng: &mut Rng) {
    cluster.move_shard(rng.below(10) as u16, 1 + rng.below(3) as u32);
}

#[test]
fn concurrent_appends_survive_random_moves() {
    scenario(10, |seed| {
        let loss = 100 * (seed % 2);
        let clients = 11;
        let rounds = 3;
        run_rounds(seed, loss, clients, rounds, random_move);
    });
}

#[test]
fn many_clients_survive_leaves_and_joins() {
    scenario(10, |seed| {
        let mut round = 0;
        let clients = 100;
        let rounds = 5;
        run_rounds(seed, NO_LOSS, clients, rounds, |cluster, _| {
            round += 1;
            let leaving = 1 + round % 3;
            cluster.leave(&[leaving]);
            cluster.join(&[leaving]);
        });
    });
}

#[test]
fn hot_key_survives_hundreds_of_migrations() {
    scenario_on(1, serving_groups(Layer::Shardkv, 3, 150), |cluster, _| {
        let clients = cluster.add_clients(5);
        let moves: u32 = if simulator::is_soak() { 1000 } else { 250 };
        for number in 0..moves {
            for client in &clients {
                if !cluster.is_busy(*client) {
                    let token = format!("[{number}.{client}]");
                    let action = if (number + *client as u32).is_multiple_of(4) {
                        append("7", token)
                    } else {
                        get("7")
                    };
                    cluster.submit(*client, action);
                }
            }

            // Key "7" is in shard 5.
            cluster.move_shard(5, 1 + number % 3);
            if number % 10 == 9 {
                cluster.wait_until_installed();
            }
        }

        cluster.wait_until_idle(&clients, Duration::from_secs(30));
    });
}

/// Runs the random workload, and asserts that every operation takes less than `max_latency`.
#[track_caller]
fn assert_latency_below(params: Params, plan: FaultPlan, max_latency: Duration) {
    let duration = plan.fault_phase_end.since(Time::ZERO);
    let mut cluster = ShardedCluster::new(params, plan);
    cluster.run_for(duration);
    cluster.quiesce_and_verify();
    assert!(cluster.max_latency() < max_latency, "a client waited {:?}", cluster.max_latency());
}

/// Returns parameters for five random clients and three groups that never leave.
fn five_client_params(loss: u64) -> Params {
    let mut params = Params::new(3, 3, 10);
    params.workload.clients = 5;
    params.workload.mix.keys = 10;
    params.workload.max_think_time = Duration::from_millis(100);
    params.workload.loss = loss;
    params.has_fixed_groups = true;
    params
}

#[test]
fn latency_is_bounded_under_constant_migration() {
    scenario(2, |seed| {
        let mut params = five_client_params(200 * (seed % 2));
        params.change_interval = Some(Duration::from_secs(2));
        let mut plan = FaultPlan::fault_free(seed, Duration::from_secs(50));
        plan.profile.loss = params.workload.loss;
        if params.workload.loss > 0 {
            // Short timeouts keep the latency down despite the loss.
            plan.profile.call_timeout = Duration::from_millis(20);
            params.workload.timeout = Duration::from_millis(80);
        }
        assert_latency_below(params, plan, Duration::from_secs(4));
    });
}

#[test]
fn latency_is_bounded_under_rolling_crashes() {
    scenario(2, |seed| {
        let mut params = five_client_params(NO_LOSS);
        params.change_interval = Some(Duration::from_secs(4));
        let mut plan = FaultPlan::fault_free(seed, Duration::from_secs(50));
        let mut rng = Rng::new(seed);
        for round in 1..24 {
            let at = Time::ZERO.plus(Duration::from_secs(2 * round));
            for gid in 0..=3 {
                let node = NodeId(10 * gid + 1 + rng.below(3) as u16);
                plan.faults.push((at, Fault::Crash(node)));
                plan.faults.push((at.plus(Duration::from_millis(1900)), Fault::Restart(node)));
            }
        }
        plan.faults.sort_by_key(|(at, _)| *at);
        assert_latency_below(params, plan, Duration::from_secs(2));
    });
}

/// The operations per second on two shards of each group. Balancing this load moves one shard each
/// from group 1 to 2, from 2 to 3, and from 3 to 1.
const UNEVEN_LOAD: [[u32; 2]; 3] = [[80, 80], [50, 5], [20, 50]];

fn shards_lost_and_gained(gid: Gid, before: &ShardMap, after: &ShardMap) -> (usize, usize) {
    let lost = |from: &ShardMap, to: &ShardMap| {
        from.shards_of(gid).filter(|shard| to.owner(*shard) != gid).count()
    };
    (lost(before, after), lost(after, before))
}

/// Reports `UNEVEN_LOAD` until the shardmaster creates a configuration in which each group loses
/// one shard and gains one.
fn force_cyclic_rebalance(cluster: &mut ShardedCluster) {
    // The groups' real load reports can override the fake ones, so this may take several attempts.
    for attempt in 0..60 {
        cluster.wait_until_installed();
        let before = cluster.map();
        let mut reports = Vec::new();
        for (gid, rates) in (1..=3).map(Gid).zip(UNEVEN_LOAD) {
            // Vary the hot shards, because the shardmaster does not move a shard straight back.
            let mut shards: Vec<ShardId> = before.shards_of(gid).collect();
            let first = attempt % shards.len().max(1);
            shards.rotate_left(first);
            let rates = rates.into_iter().chain(std::iter::repeat(0));
            let load: Vec<(ShardId, u32)> = shards.into_iter().zip(rates).collect();
            reports.push(Command::Report(GroupReport {
                gid,
                members: shardmaster::Members { identity: IDENTITY, ..Default::default() },
                adopted: before.num,
                installed: before.num,
                expired: Default::default(),
                load,
            }));
        }

        for _ in 0..3 {
            for report in &reports {
                cluster.execute_admin(report.clone());
            }
            cluster.execute_admin(Command::Tick);
        }

        let plan = cluster
            .overview()
            .and_then(|overview| overview.rebalance_plan.ok())
            .unwrap_or_default();
        let sources: BTreeSet<Gid> = plan.iter().map(|(shard, _)| before.owner(*shard)).collect();
        if (plan.len(), sources.len()) != (3, 3) {
            continue;
        }

        cluster.execute_admin(Command::Change(Change::Rebalance));
        let after = cluster.map();
        if (1..=3).all(|gid| shards_lost_and_gained(Gid(gid), &before, &after) == (1, 1)) {
            return;
        }
    }
    simulator::report_other_choice("the shardmaster balances this load by a cyclic migration");
}

/// Each group loses one shard and gains one in the same configuration. This would deadlock if a
/// group waited for its incoming shard before releasing the outgoing one.
#[test]
fn cyclic_migration_does_not_deadlock() {
    scenario_on(10, serving_groups(Layer::Shardkv, 3, 200), |cluster, _| {
        let clients = cluster.populate(10);
        for _ in 0..4 {
            force_cyclic_rebalance(cluster);
        }
        cluster.wait_until_installed();
        cluster.assert_values(&clients, &keys(10), str::to_owned);
    });
}

/// Submits three moves without waiting for the migrations in between.
#[test]
fn queued_moves_reach_their_target_groups() {
    scenario_on(10, unjoined_groups(3, 200), |cluster, _| {
        cluster.join(&[1, 2, 3]);
        let clients = cluster.populate(10);
        for round in 0..6_u32 {
            let target_gid = |shard: u32| 1 + (shard + round) % 3;
            for shard in 0..3_u32 {
                cluster.submit_change(Change::Move(ShardId(shard as u16), Gid(target_gid(shard))));
            }
            cluster.wait_for_admins();
            cluster.wait_until_installed();

            let map = cluster.map();
            for shard in 0..3_u32 {
                let owner = map.owner(ShardId(shard as u16)).0;
                assert!(
                    owner == target_gid(shard),
                    "round {round}: shard {shard} belongs to {owner}"
                );
            }
        }

        cluster.assert_values(&clients, &keys(10), str::to_owned);
    });
}
