//! Founding, joining, restarts and new addresses, with real nodes in virtual time.

use std::{assert_matches, time::Duration};

use cluster::{Config, Node, NodeError, registry::GroupId};
use net::limits::MAX_HANDSHAKES;
use protocol::Gid;
use tokio::time::{Instant, sleep, timeout};
use virtual_hardware::{Condition, Fault};
use wal::Disk;

use crate::simulation::{DOWN_AFTER, Simulation, TIMEOUT, addr};

/// Returns the error with which a node refuses to start, or stops.
async fn failure(config: Config) -> NodeError {
    match Node::start(config).await {
        Ok(mut node) => timeout(TIMEOUT, node.wait()).await.expect("it stops").unwrap_err(),
        Err(error) => error,
    }
}

#[virtual_time::test]
async fn three_nodes_found_one_cluster_in_any_order() {
    for order in [[1, 2, 3, 4], [4, 3, 2, 1], [2, 4, 1, 3]] {
        let mut simulation = Simulation::new();
        for machine in order {
            sleep(Duration::from_secs(3)).await;
            simulation.start(machine).await;
        }
        simulation.init().await.unwrap();
        simulation.client().await.put("key", "value").await.unwrap();
        let view = simulation.wait_for_layout(4, 1).await;
        assert!(
            view.memberships(Gid(1)).unwrap().iter().all(|membership| membership.voters.len() == 3)
        );
    }
}

#[virtual_time::test]
async fn two_empty_nodes_wait_for_the_survivor_and_found_nothing() {
    let mut simulation = Simulation::with(3, 1).await;
    for machine in 1..=3 {
        simulation.kill(machine).await;
    }
    simulation.remove_volumes_except(&[3]);
    simulation.start(1).await;
    simulation.start(2).await;
    sleep(Duration::from_secs(10)).await;
    simulation.start(3).await;
    sleep(Duration::from_secs(10)).await;
    for machine in [1, 2] {
        assert_eq!(simulation.volume(machine).disk("").list().unwrap(), ["disk-id"]);
        let node = simulation.nodes.get_mut(&machine).unwrap();
        assert!(timeout(Duration::ZERO, node.wait()).await.is_err(), "it has given up");
    }
}

#[virtual_time::test]
async fn nodes_that_restart_empty_at_once_wait_until_a_survivor_calls() {
    // The survivor calls last if it was polled just before the restart. The offsets cover one round.
    for offset in (0..500).step_by(100).map(Duration::from_millis) {
        let mut simulation = Simulation::with(4, 1).await;
        sleep(offset).await;
        for machine in 1..=3 {
            simulation.kill(machine).await;
        }
        simulation.remove_volumes_except(&[4]);
        for machine in 1..=3 {
            simulation.start(machine).await;
        }
        // The survivor is far away: its call, which needs five round trips, takes most of a second.
        for listed in ["db1", "db2", "db3"] {
            simulation.delay("db4", listed, Duration::from_millis(150));
        }
        sleep(Duration::from_secs(10)).await;
        let files = simulation.volume(1).disk("").list().unwrap();
        assert!(files.is_empty(), "a second cluster was founded ({offset:?}): {files:?}");
    }
}

#[virtual_time::test]
async fn group_serves_after_a_power_failure_before_the_registry_is_back() {
    let mut simulation = Simulation::with(6, 2).await;
    let view = simulation.wait_for_layout(6, 2).await;
    let client = simulation.client().await.with_timeout(Duration::from_secs(2));
    let keys: Vec<_> = (0..8).map(|key| key.to_string()).collect();
    for key in &keys {
        client.put(key.clone(), "value").await.unwrap();
    }

    let first_set: Vec<_> = view.registry.nodes_of(Gid(1)).collect();
    let mut others = Vec::new();
    for machine in 1..=6 {
        let node = simulation.id(machine).await;
        if !first_set.contains(&node) {
            others.push(machine);
        }
    }

    // The first set holds the registry, and stays down.
    for machine in 1..=6 {
        simulation.kill(machine).await;
    }
    for machine in others {
        simulation.start(machine).await;
    }

    let mut found = 0;
    for key in &keys {
        if let Ok(Some(_)) = client.get(key.clone()).await {
            found += 1;
        }
    }
    assert!((1..keys.len()).contains(&found), "{found} keys are in group 2");
}

#[virtual_time::test]
async fn nodes_move_to_new_addresses_one_by_one_and_all_at_once() {
    let mut simulation = Simulation::with(6, 2).await;
    let client = simulation.client().await;
    client.put("key", "value").await.unwrap();
    let move_machines = async |simulation: &mut Simulation, machines: &[u16]| {
        for machine in machines {
            simulation.kill(*machine).await;
        }
        for machine in machines {
            let storage = simulation.remove_volume(*machine);
            simulation.insert_volume(machine + 10, storage);
            simulation.start(machine + 10).await;
            sleep(Duration::from_secs(2)).await;
        }
        simulation.wait_for_layout(6, 2).await
    };
    move_machines(&mut simulation, &[1]).await;
    move_machines(&mut simulation, &[5]).await;
    assert_eq!(client.get("key").await.unwrap(), Some("value".into()));

    simulation.join = [21, 12, 13].map(addr).into();
    let view = move_machines(&mut simulation, &[11, 2, 3, 4, 15, 6]).await;
    assert!(view.registry.retired.is_empty());
    let client = simulation.client().await;
    for key in 0..8 {
        client.put(key.to_string(), "value").await.unwrap();
    }
    // This needs the groups to reach the shardmaster and each other.
    simulation.remove(16).await;
    assert_eq!(client.get("key").await.unwrap(), Some("value".into()));
}

#[virtual_time::test]
async fn copy_of_a_running_node_does_not_start() {
    let simulation = Simulation::with(3, 1).await;
    simulation.insert_volume(4, simulation.copy(&simulation.volume(2)));
    assert_matches!(failure(simulation.config(4)).await, NodeError::Copy(at) if at == "db2:7001");
}

#[virtual_time::test]
async fn node_that_is_restarted_without_its_options_does_not_move() {
    let mut simulation = Simulation::with(3, 1).await;
    simulation.kill(2).await;
    let listen = cluster::DEFAULT_ADDR.into();
    let error = failure(Config { listen, join: Vec::new(), ..simulation.config(2) }).await;
    assert!(error.to_string().contains("ran at db2:7001"), "{error}");
}

#[virtual_time::test]
async fn retired_node_that_returns_is_told_and_keeps_its_files() {
    let mut simulation = Simulation::with(3, 1).await;
    simulation.start(4).await;
    simulation.kill(2).await;
    let view = simulation.wait_for_layout(3, 1).await;
    for _ in 0..2 {
        let error = failure(simulation.config(2)).await;
        assert_matches!(error, NodeError::Retired(node) if view.registry.retired.contains(&node));
    }
    assert_eq!(simulation.volume(2).list().len(), 4);
}

#[virtual_time::test]
async fn dropped_replica_stays_gone_after_a_crash_in_its_deletion() {
    let mut simulation = Simulation::with(3, 1).await;
    for machine in 4..=6 {
        simulation.start(machine).await;
    }
    simulation.wait_for_layout(6, 2).await;
    let condition = Condition::CutsDeletionsShort;
    simulation.hardware.begin(&[Fault::Disk { machine: "db5".into(), condition }]);
    simulation.remove(4).await;
    assert_matches!(simulation.exit(5).await, Err(NodeError::Disk { .. }));
    simulation.kill(5).await;
    simulation.hardware.repair();
    assert_eq!(simulation.volume(5).list(), ["group-2"]);
    simulation.start(5).await;
    simulation.wait_for_layout(5, 1).await;
    for machine in [5, 6] {
        assert_eq!(simulation.volume(machine).list(), [""; 0]);
    }
}

#[virtual_time::test]
async fn node_without_a_part_of_its_directory_does_not_start() {
    let mut simulation = Simulation::with(3, 1).await;
    simulation.kill(2).await;
    let intact = simulation.copy(&simulation.volume(2));
    for lost in ["", "locks"] {
        simulation.insert_volume(2, simulation.copy(&intact));
        simulation.volume(2).remove(lost).unwrap();
        assert_matches!(failure(simulation.config(2)).await, NodeError::Damaged(_), "{lost}");
    }
}

#[virtual_time::test]
async fn node_that_could_found_a_second_cluster_does_not_start() {
    let simulation = Simulation::new();
    for join in [vec![], vec![addr(1)]] {
        let error = failure(Config { join, ..simulation.config(1) }).await;
        assert!(error.to_string().contains("--single-node"), "{error}");
    }
    let single = Config { join: Vec::new(), is_single_node: true, ..simulation.config(1) };
    let _node = Node::start(single).await.unwrap();
    assert_matches!(failure(simulation.config(2)).await, NodeError::NotAdmitted { .. });
}

#[virtual_time::test]
async fn node_of_another_cluster_does_not_start() {
    let simulation = Simulation::with(3, 1).await;
    let single = Config { join: Vec::new(), is_single_node: true, ..simulation.config(4) };
    let node = Node::start(single).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let both = Config { join: vec![addr(1), addr(4)], ..simulation.config(5) };
    assert_matches!(failure(both).await, NodeError::TwoClusters { .. });
    node.shutdown().await.unwrap();
    assert_matches!(failure(simulation.config(4)).await, NodeError::OtherCluster(_));
}

#[virtual_time::test]
async fn silent_callers_do_not_keep_clients_out() {
    let simulation = Simulation::with(3, 1).await;
    let network = simulation.network("stranger");
    let mut silent = Vec::new();
    for machine in [1, 2, 3].repeat(2 * MAX_HANDSHAKES) {
        silent.push(network.connect(&addr(machine)).await.unwrap());
    }
    let start = Instant::now();
    simulation.client().await.put("key", "value").await.unwrap();
    assert!(start.elapsed() < Duration::from_secs(1));
}

/// The latest snapshot has at least half of the data, and the rebuilt node downloads it.
#[virtual_time::test]
async fn learner_downloads_at_a_limited_rate() {
    let mut simulation = Simulation::with(3, 1).await;
    let client = simulation.client().await;
    let value = cluster::Bytes::from(vec![0; 1 << 20]);
    for key in 0..70 {
        client.put(key.to_string(), value.clone()).await.unwrap();
    }
    let old = simulation.id(2).await;
    let mut admin = simulation.admin().await;
    simulation.wipe(2).await;
    let is_noticed = async {
        while admin.overview().await.registry.is_staying(old) {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, is_noticed).await.unwrap();
    let start = Instant::now();
    simulation.wait_for_layout(3, 1).await;
    assert!(start.elapsed() > Duration::from_millis(1500), "{:?}", start.elapsed());
}

#[virtual_time::test]
async fn node_starts_although_its_own_file_cannot_be_written() {
    let mut simulation = Simulation::with(3, 1).await;
    simulation.kill(2).await;
    simulation.volume(2).disk("").set_quota(Some(0));
    simulation.start(2).await;
    simulation.wait_for_layout(3, 1).await;
}

/// Restarts the machines 2 and 3 with each other's disks, twice.
async fn swap_disks_and_back(mut simulation: Simulation) {
    let ids = [simulation.id(2).await, simulation.id(3).await];
    for expected in [[ids[1], ids[0]], ids] {
        simulation.move_disks(&[(3, 2), (2, 3)]).await;
        // The groups are complete again before the nodes have registered their new addresses.
        sleep(Duration::from_secs(10)).await;
        let view = simulation.wait_for_layout(3, 1).await;
        assert_eq!([simulation.id(2).await, simulation.id(3).await], expected);
        for (node, member) in
            view.memberships(Gid(1)).unwrap().iter().flat_map(|membership| membership.members())
        {
            assert_eq!(member.address, view.registry.nodes[&node].address);
        }
        simulation.client().await.put("key", "value").await.unwrap();
    }
}

#[virtual_time::test]
async fn two_nodes_swap_their_addresses() {
    swap_disks_and_back(Simulation::with(3, 1).await).await;
}

/// Machine 1 starts its replicas twice with `db3` as the address of the same node. In between, the
/// groups have moved that node to `db2`.
#[virtual_time::test]
async fn node_is_reached_after_it_returns_to_an_earlier_address() {
    let mut simulation = Simulation::with(3, 1).await;
    for step in [(2, 4), (1, 1), (3, 2), (4, 3)] {
        simulation.move_disks(&[step]).await;
        sleep(Duration::from_secs(2)).await;
        simulation.wait_for_layout(3, 1).await;
    }
    simulation.cut("db1", "db2");
    simulation.cut("db1", "db3");
    simulation.move_disks(&[(3, 2), (2, 3)]).await;
    sleep(Duration::from_secs(5)).await;
    // Machine 1 learns of the swap, and restarts its replicas of the groups that machine 2 leads.
    simulation.hardware.end(&Fault::cuts(&["db1"], &["db3"]));
    sleep(Duration::from_secs(10)).await;
    simulation.kill(2).await;
    sleep(Duration::from_secs(10)).await;
    let view = simulation.admin().await.overview().await;
    for group in GroupId::of_set(Gid(1)) {
        assert!(view.leader(group).is_some(), "{group} has no leader");
    }
}

#[virtual_time::test]
async fn node_is_reached_after_it_leaves_an_address_that_it_could_not_register() {
    let mut simulation = Simulation::with(3, 1).await;
    simulation.start(4).await;
    simulation.wait_for_layout(4, 1).await;
    // The registry has no leader, so only their searches tell the others of `db5`.
    for (from, to) in [("db1", "db2"), ("db2", "db3"), ("db3", "db1")] {
        simulation.cut(from, to);
    }
    sleep(Duration::from_secs(3)).await;
    simulation.move_disks(&[(4, 5)]).await;
    sleep(Duration::from_secs(10)).await;
    simulation.kill(5).await;
    simulation.hardware.repair();
    sleep(Duration::from_secs(3)).await;
    simulation.move_disks(&[(5, 4)]).await;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(simulation.wait_for_layout(4, 1).await.spares().count(), 1);
}

#[virtual_time::test]
async fn node_on_a_wildcard_address_finds_out_where_it_runs() {
    let mut simulation = Simulation::new();
    simulation.is_on_wildcard = true;
    for machine in 1..=3 {
        simulation.start(machine).await;
    }
    simulation.init().await.unwrap();
    simulation.wait_for_layout(3, 1).await;
    simulation.insert_volume(4, simulation.copy(&simulation.volume(2)));
    assert_matches!(failure(simulation.config(4)).await, NodeError::Copy(at) if at == "db2:7001");
    swap_disks_and_back(simulation).await;
}

#[virtual_time::test]
async fn failed_starts_of_a_new_node_use_one_id() {
    let mut simulation = Simulation::with(3, 1).await;
    let config = simulation.config(4);
    config.storage.disk("").unwrap();
    // There is room for the id of the directory, but not for the node's file.
    simulation.volume(4).disk("").set_quota(Some(16));
    for _ in 0..3 {
        assert_matches!(failure(config.clone()).await, NodeError::Disk { .. });
        sleep(Duration::from_secs(1)).await;
    }
    simulation.volume(4).disk("").set_quota(None);
    simulation.start(4).await;
    simulation.wait_for_layout(4, 1).await;
    assert_eq!(simulation.id(4).await.0, 4);
}

#[virtual_time::test]
async fn last_node_to_return_after_a_long_outage_of_its_set_is_not_replaced() {
    let mut simulation = Simulation::with(3, 1).await;
    for machines in [4..=6, 7..=7] {
        for machine in machines.clone() {
            simulation.start(machine).await;
        }
        simulation.wait_for_layout((*machines.end()).into(), 2).await;
    }
    for machine in 4..=6 {
        simulation.kill(machine).await;
    }
    sleep(2 * DOWN_AFTER).await;
    simulation.start(4).await;
    simulation.start(5).await;
    sleep(DOWN_AFTER / 2).await;
    simulation.start(6).await;
    assert!(simulation.wait_for_layout(7, 2).await.registry.retired.is_empty());
}

#[virtual_time::test]
async fn wiped_first_node_without_join_founds_no_second_cluster() {
    let mut simulation = Simulation::new();
    let listen = net::Addr::from(cluster::DEFAULT_ADDR);
    let network = simulation.network("db1");
    simulation.join = vec![listen.clone()];
    let first = Config { listen, network, join: Vec::new(), ..simulation.config(1) };
    simulation.nodes.insert(1, Node::start(first.clone()).await.unwrap());
    simulation.start(2).await;
    simulation.start(3).await;
    simulation.wait_for_layout(3, 1).await;
    simulation.kill(1).await;
    let empty = simulation.config(4).storage;
    let _node = Node::start(Config { storage: empty.clone(), ..first }).await.unwrap();
    sleep(TIMEOUT).await;
    assert_eq!(empty.list().unwrap(), [""; 0]);
}

#[virtual_time::test]
async fn removal_of_a_leader_that_has_just_failed_waits_for_the_election() {
    let simulation = Simulation::with(7, 2).await;
    let mut admin = simulation.admin().await;
    let group = GroupId::Shards(Gid(2));
    let view = admin.overview().await;
    let leader = view.leader(group).unwrap().node;
    // The others can reach the registry's leader, but elect nobody until the links are back.
    let label = |node| view.registry.nodes[&node].address.split(':').next().unwrap();
    let others: Vec<_> = view.registry.nodes_of(Gid(2)).filter(|node| *node != leader).collect();
    simulation.cut(label(others[0]), label(others[1]));
    simulation.isolate(label(leader));
    sleep(Duration::from_secs(4)).await;
    assert!(admin.overview().await.leader(group).is_none());
    let reconnect = async {
        sleep(Duration::from_secs(1)).await;
        simulation.hardware.repair();
        simulation.isolate(label(leader));
    };
    tokio::join!(admin.remove(leader), reconnect).0.unwrap();
}
