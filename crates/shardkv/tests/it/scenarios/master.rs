//! The replicated shardmaster under concurrent requests, partitions and crashes.
//!
//! Group 0 is the shardmaster. Replica `r` of group `g` is node `10 * g + r`. The first argument of
//! a scenario is its number of seeds. Loss rates are per mille.

use std::{collections::BTreeSet, time::Duration};

use layer_simulations::{
    scenarios::{NO_LOSS, scenario_on},
    shard::{
        Params,
        admin::{AdminRequest, join_change},
        script::{ShardedCluster, compacting_groups, keys, unjoined_groups},
    },
    sim_cluster::{put, scenario},
};
use paxosrsm::Codec;
use protocol::{Gid, NodeId};
use shardmaster::{Change, Command, ConfigNum, Query, QueryResult};
use simulator::Fault;

fn change(change: Change) -> AdminRequest {
    AdminRequest::Command(Command::Change(change))
}

/// Returns the ids of the groups in the latest configuration.
fn joined_groups(cluster: &ShardedCluster) -> BTreeSet<u32> {
    cluster.map().groups.keys().map(|gid| gid.0).collect()
}

fn query_config(cluster: &mut ShardedCluster, num: u64) -> QueryResult {
    cluster.query_master(Query::Map(Some(ConfigNum(num))))
}

#[test]
fn past_configurations_are_stable_with_any_replica_down() {
    scenario_on(10, unjoined_groups(0, NO_LOSS), |cluster, _| {
        for gid in 1..=5 {
            cluster.join(&[gid]);
        }
        cluster.leave(&[2, 3]);

        let mut configs = Vec::new();
        for num in 0..=6 {
            let result = query_config(cluster, num);
            let is_expected = matches!(&result, QueryResult::Map(map) if map.num == ConfigNum(num));
            assert!(is_expected, "configuration {num} is {result:?}");
            configs.push(result);
        }

        for node in 1..=3 {
            cluster.crash(node);
            for (num, before) in (0..).zip(&configs) {
                let after = query_config(cluster, num);
                simulator::assert_same!(after, *before, "configuration {num} has changed");
            }
            cluster.restart(node);
        }
    });
}

#[test]
fn deposed_leader_serves_no_stale_configuration() {
    scenario_on(10, unjoined_groups(0, NO_LOSS), |cluster, _| {
        cluster.join(&[1]);
        let admins: Vec<usize> = (0..3).map(|_| cluster.world.system.add_admin()).collect();

        for gid in 2..=6 {
            // The leader receives nothing from its peers, but clients still reach it.
            if let Some(leader) = cluster.leader(0) {
                cluster.inject_link_fault(Fault::Deaf(leader));
            }
            let num = cluster.join(&[gid]);

            for admin in &admins {
                let future_num = (gid % 2 == 0).then_some(ConfigNum(u64::MAX));
                cluster.submit_admin(*admin, AdminRequest::Query(Query::Map(future_num)));
            }
            cluster.wait_for_admins();
            for admin in &admins {
                let Some(QueryResult::Map(map)) =
                    cluster.admin_reply(*admin).and_then(QueryResult::decode)
                else {
                    panic!("no map");
                };
                assert!(map.num == num, "got {}, but the latest is {num}", map.num);
            }

            cluster.inject_link_fault(Fault::Heal);
        }
    });
}

#[test]
fn concurrent_changes_succeed_with_one_replica_unreachable() {
    scenario(10, |seed| {
        let mut cluster = ShardedCluster::with_groups(0, 3, seed, 100 * (seed % 2));
        let count = 10 * (1 + seed as u32 / 2 % 2);
        cluster.inject_link_fault(Fault::Deaf(NodeId(1)));
        let params = cluster.world.system.params.clone();

        for gid in 1..=count {
            let admin = cluster.world.system.add_admin();
            cluster.submit_admin(admin, change(join_change(&params, &[Gid(gid + 100)])));
            cluster.submit_admin(admin, change(join_change(&params, &[Gid(gid)])));
            cluster.submit_admin(
                admin,
                change(Change::Leave { gids: [Gid(gid + 100)].into(), allow_empty: true }),
            );
        }
        cluster.wait_for_admins();

        let expected = (1..=count).collect();
        let joined = joined_groups(&cluster);
        assert!(joined == expected, "{joined:?}");
        let num = cluster.map().num;
        assert!(num == ConfigNum(3 * u64::from(count)), "{num}");
        cluster.quiesce_and_verify();
    });
}

#[test]
fn replicas_compute_identical_configurations() {
    scenario(10, |seed| {
        let mut params = Params::new(0, 3, 100);
        params.group.snapshot_bytes = 2000;
        let mut cluster = ShardedCluster::with_params(params, seed);
        for gid in 1..=40 {
            cluster.join(&[gid]);
            if gid % 10 == 0 {
                let Some(leader) = cluster.leader(0) else { continue };
                cluster.crash(leader.0);
                cluster.leave(&[gid - 5]);
                cluster.restart(leader.0);
            }
        }
        // This also compares the snapshots of all replicas byte for byte.
        cluster.quiesce_and_verify();
    });
}

/// Lets one group join and leave 100 times, with leader crashes. Each join or leave must create
/// one configuration.
fn join_and_leave_repeatedly(seed: u64, loss: u64) {
    let mut cluster = ShardedCluster::with_groups(0, 3, seed, loss);
    cluster.join(&[1]);
    for round in 0..100 {
        if round % 25 == 24
            && let Some(leader) = cluster.leader(0)
        {
            cluster.crash(leader.0);
            cluster.join(&[2]);
            cluster.restart(leader.0);
        } else {
            cluster.join(&[2]);
        }
        cluster.leave(&[2]);
    }
    let num = cluster.map().num;
    assert!(num == ConfigNum(201), "201 changes led to {num}");
    cluster.quiesce_and_verify();
}

#[test]
fn each_change_creates_exactly_one_configuration() {
    scenario(10, |seed| join_and_leave_repeatedly(seed, 200 * (seed % 2)));
}

#[test]
fn log_stays_short_after_many_commands() {
    scenario_on(1, compacting_groups(0, 4000, 50), |cluster, _| {
        let admins: Vec<usize> = (0..20).map(|_| cluster.world.system.add_admin()).collect();
        let mut peak = 0;
        for round in 0..500 {
            for admin in &admins {
                cluster.submit_admin(
                    *admin,
                    AdminRequest::Command(Command::SetAutoRebalance(round % 2 == 0)),
                );
            }
            cluster.wait_for_admins();
            peak = (1..=3)
                .map(|node| cluster.world.durable_count(NodeId(node)))
                .max()
                .unwrap_or(0)
                .max(peak);
        }
        assert!(peak < 1000, "{peak} records are kept");
    });
}

#[test]
fn drained_group_can_be_stopped_immediately() {
    scenario(10, |seed| {
        let mut cluster = ShardedCluster::with_groups(3, 3, seed, 20 * (seed % 3));
        cluster.join(&[1, 2]);
        let clients = cluster.add_clients(5);
        let keys = keys(20);
        cluster.execute_per_key(&clients, &keys, |key| put(key, key));
        for (added, removed) in [(3, 1), (1, 2), (2, 3), (3, 2)] {
            cluster.join(&[added]);
            cluster.drain(&[removed]);
            cluster.stop_group(removed);
            cluster.assert_values(&clients, &keys, str::to_owned);
            cluster.start_group(removed);
        }
        cluster.quiesce_and_verify();
    });
}

#[test]
fn migration_survives_shardmaster_replica_crash() {
    scenario_on(10, unjoined_groups(2, NO_LOSS), |cluster, seed| {
        cluster.join(&[1]);
        cluster.wait_until_installed();
        let clients = cluster.populate(5);
        cluster.join(&[2]);
        // The seed selects the replica and the point of the migration at which it crashes.
        cluster.run_for(Duration::from_millis(2 * (seed * 7 % 34)));
        let node = 1 + (seed % 3) as u16;
        cluster.crash(node);
        cluster.wait_until_installed();
        cluster.assert_values(&clients, &keys(10), str::to_owned);
    });
}

#[test]
fn migration_resumes_when_stopped_group_restarts() {
    scenario(10, |seed| {
        let mut cluster = ShardedCluster::with_groups(2, 3, seed, NO_LOSS);
        cluster.join(&[1]);
        cluster.wait_until_installed();
        let clients = cluster.populate(5);
        let stopped = 1 + (seed % 2) as u32;
        cluster.stop_group(stopped);
        cluster.join(&[2]);
        cluster.run_for(Duration::from_secs(5));
        assert!(!cluster.is_installed(), "the migration finished while a group was down");
        cluster.start_group(stopped);
        let elapsed = cluster.wait_until_installed();
        assert!(elapsed < Duration::from_secs(2), "took {elapsed:?} after the restart");
        cluster.assert_values(&clients, &keys(10), str::to_owned);
        cluster.quiesce_and_verify();
    });
}
