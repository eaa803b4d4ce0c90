//! Empty nodes found no second cluster beside the one that their addresses belonged to.

use std::{assert_matches, sync::atomic::Ordering::Relaxed, time::Duration};

use cluster::{Client, ClusterId, Config, InitError, Node, NodeError, discover, init::Order};
use tokio::time::sleep;

use crate::simulation::{Simulation, TIMEOUT, addr};

/// Runs `synod init` by mistake, and requires that `machine` is still in no cluster.
async fn assert_stays_empty(simulation: &Simulation, machine: u16) {
    let result = simulation.init().await;
    assert_matches!(result, Err(InitError::NotReady(_) | InitError::Exists { .. }));
    assert_is_empty(simulation, machine).await;
}

/// Waits for longer than any founding takes, and requires that `machine` is in no cluster.
async fn assert_is_empty(simulation: &Simulation, machine: u16) {
    sleep(TIMEOUT).await;
    let time_limit = Duration::from_secs(1);
    let found = discover(&simulation.network("client"), &[addr(machine)], None, time_limit).await;
    assert_matches!(found, Err(error) if error.to_string().contains("it is new"));
}

async fn start_in(simulation: &mut Simulation, machine: u16, cluster: ClusterId) {
    let config = Config { cluster: Some(cluster), ..simulation.config(machine) };
    simulation.nodes.insert(machine, Node::start(config).await.unwrap());
}

#[virtual_time::test]
async fn nodes_that_all_lack_their_volumes_wait_and_a_late_init_founds_nothing() {
    let mut simulation = Simulation::new();
    for machine in 1..=3 {
        simulation.start(machine).await;
    }
    assert_is_empty(&simulation, 1).await;
    let network = simulation.network("admin");
    let late = Order::prepare(&network, &[addr(2)]).await.unwrap();
    let cluster = simulation.init().await.unwrap();
    assert_eq!(simulation.wait_for_layout(3, 1).await.registry.cluster, cluster);
    assert_matches!(simulation.init().await, Err(InitError::Exists { .. }));

    for machine in 1..=3 {
        simulation.kill(machine).await;
        simulation.remove_volume(machine);
    }
    for machine in 1..=3 {
        simulation.start(machine).await;
    }
    assert_is_empty(&simulation, 1).await;
    assert_matches!(late.send(&network).await, Err(InitError::NotReady(_)));
    assert_is_empty(&simulation, 1).await;
}

#[virtual_time::test]
async fn refused_init_founds_nothing_once_the_missing_node_is_up() {
    let mut simulation = Simulation::new();
    assert_matches!(simulation.init().await, Err(InitError::Unreachable(_)));
    simulation.start(1).await;
    simulation.start(2).await;
    let result = simulation.init().await;
    assert_matches!(result, Err(InitError::NotReady(missing)) if missing.contains("db3:7001"));

    // Now the operator reaches the third node, and the founder does not.
    simulation.start(3).await;
    simulation.separate("db1", "db3");
    assert_matches!(simulation.init().await, Err(InitError::NotReady(_)));
    simulation.hardware.repair();
    assert_is_empty(&simulation, 1).await;
    simulation.init().await.unwrap();
}

#[virtual_time::test]
async fn replaced_machines_of_join_found_nothing_when_they_return_empty() {
    let mut simulation = Simulation::new();
    simulation.join.truncate(2);
    for machine in 1..=3 {
        simulation.start(machine).await;
    }
    simulation.init().await.unwrap();
    simulation.wait_for_layout(3, 1).await;
    simulation.start(4).await;
    simulation.start(5).await;
    simulation.wait_for_layout(5, 1).await;

    for (machine, remaining) in [(1, 4), (2, 3)] {
        simulation.kill(machine).await;
        simulation.remove_volume(machine);
        simulation.wait_for_layout(remaining, 1).await;
    }
    simulation.start(1).await;
    simulation.start(2).await;
    assert_stays_empty(&simulation, 1).await;
}

#[virtual_time::test]
async fn other_name_of_a_listed_node_needs_no_connections_until_it_leads_elsewhere() {
    let mut simulation = Simulation::with(3, 1).await;
    simulation.set_addrs(&"alias:7001".into(), &[addr(1)]);
    simulation.join = vec!["alias:7001".into()];
    simulation.start(4).await;
    simulation.wait_for_layout(4, 1).await;

    // The nodes open some of their own connections only a few seconds after their start.
    sleep(Duration::from_secs(15)).await;
    simulation.connections.store(0, Relaxed);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(simulation.connections.load(Relaxed), 0);

    // The machine is rebuilt at another address, with an empty disk.
    simulation.kill(1).await;
    simulation.set_addrs(&"alias:7001".into(), &[addr(5)]);
    simulation.join.push(addr(6));
    simulation.start(5).await;
    simulation.start(6).await;
    assert_stays_empty(&simulation, 5).await;
}

#[virtual_time::test]
async fn time_to_hear_of_the_cluster_counts_from_when_the_network_is_up() {
    let mut simulation = Simulation::with(4, 1).await;
    for machine in 1..=3 {
        simulation.isolate(&format!("db{machine}"));
        simulation.wipe(machine).await;
    }
    sleep(Duration::from_secs(20)).await;

    // The empty nodes reach each other a moment before the fourth reaches them.
    simulation.hardware.repair();
    simulation.isolate("db4");
    let reconnect = async {
        sleep(Duration::from_secs(1)).await;
        simulation.hardware.repair();
    };
    tokio::join!(assert_stays_empty(&simulation, 1), reconnect);
}

#[virtual_time::test]
async fn node_that_has_its_clusters_id_lets_nobody_found_another() {
    let mut simulation = Simulation::with(3, 1).await;
    let cluster = simulation.admin().await.registry().cluster;
    let mut disks = Vec::new();
    for machine in 1..=3 {
        simulation.kill(machine).await;
        disks.push(simulation.remove_volume(machine));
    }

    // Only one node has the id, and it is not the one that would found the cluster.
    simulation.start(1).await;
    simulation.start(2).await;
    start_in(&mut simulation, 3, cluster).await;
    assert_stays_empty(&simulation, 1).await;

    // It joins once the others have their disks back.
    for (machine, disk) in [1, 2].into_iter().zip(disks) {
        simulation.kill(machine).await;
        simulation.insert_volume(machine, disk);
        start_in(&mut simulation, machine, cluster).await;
    }
    assert_eq!(simulation.wait_for_layout(3, 1).await.registry.cluster, cluster);
}

#[virtual_time::test]
async fn node_or_client_with_another_id_uses_neither_the_cluster_nor_its_directory() {
    let mut simulation = Simulation::with(3, 1).await;
    let other = ClusterId(simulation.admin().await.registry().cluster.0 ^ 1);

    let client = Client::connect_to(simulation.network("client"), "db1:7001", Some(other)).await;
    assert!(client.is_err_and(|error| error.to_string().contains("another cluster")));

    start_in(&mut simulation, 4, other).await;
    assert_stays_empty(&simulation, 4).await;

    simulation.kill(3).await;
    start_in(&mut simulation, 3, other).await;
    let result = simulation.exit(3).await;
    assert_matches!(result, Err(NodeError::Config(text)) if text.contains("--cluster"));
}
