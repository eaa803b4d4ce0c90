//! Nodes and clients whose names have silent addresses, whose name server fails, or that use a balancer.

use std::{assert_matches, sync::atomic::Ordering::Relaxed, time::Duration};

use cluster::{
    Client, RecoveryError,
    probe::{Hosted, Prober},
    recovery::Assurances,
};
use net::NameServer;
use tokio::time::sleep;

use crate::{
    simulation::{Simulation, TIMEOUT, addr},
    storage::open_stopped,
};

const FAILING: NameServer = NameServer { delay: Duration::ZERO, is_failing: true };
/// A name server that is down costs a resolver two timeouts of 5 s.
const SILENT: NameServer = NameServer { delay: Duration::from_secs(10), is_failing: true };

#[virtual_time::test]
async fn one_name_for_all_nodes_works_while_its_first_machine_is_silent() {
    let simulation = Simulation::with(3, 1).await;
    simulation.set_addrs(&"synod:7001".into(), &[1, 2, 3].map(addr));
    simulation.isolate("db1");

    let client = Client::connect_over(simulation.network("client"), "synod:7001").await.unwrap();
    client.put("key", "value").await.unwrap();
}

#[virtual_time::test]
async fn cluster_is_founded_and_serves_although_each_name_begins_with_a_silent_address() {
    let mut simulation = Simulation::new();
    simulation.isolate("silent:7001");
    for machine in 1..=3 {
        simulation.set_addrs(&addr(machine), &["silent:7001".into(), addr(machine)]);
        simulation.start(machine).await;
    }
    simulation.init().await.unwrap();
    simulation.wait_for_layout(3, 1).await;
    simulation.client().await.put("key", "value").await.unwrap();
}

#[virtual_time::test]
async fn followers_elect_a_leader_while_the_name_server_is_down() {
    for server in [FAILING, SILENT] {
        let mut simulation = Simulation::with(3, 1).await;
        let [leader, one, other] = simulation.by_role().await[..] else { panic!("three nodes") };

        // The followers have called each other during the founding. They lose all that remains of it.
        sleep(TIMEOUT).await;
        let followers = [one, other].map(|machine| format!("db{machine}"));
        simulation.hardware.reset_connections(&followers[0], &followers[1]);
        for follower in &followers {
            simulation.machine(follower).forget_names();
        }
        sleep(TIMEOUT).await;

        for follower in &followers {
            simulation.set_name_server(follower, server);
        }
        simulation.kill(leader).await;
        simulation.client().await.put("key", "value").await.expect("a follower takes over");

        // This is the client of a gateway, which shares its node's process.
        let survivor = simulation.nodes.keys().next().unwrap();
        let network = simulation.network(&format!("db{survivor}"));
        let client = Client::connect_over(network, addr(*survivor).as_str()).await.unwrap();
        client.put("key", "value").await.unwrap();
    }
}

#[virtual_time::test]
async fn empty_node_founds_nothing_on_earlier_answers_of_the_name_server() {
    let mut simulation = Simulation::new();
    simulation.start(1).await;
    simulation.start(2).await;
    sleep(Duration::from_secs(1)).await;

    simulation.set_name_server("db1", FAILING);
    simulation.start(3).await;
    assert_matches!(simulation.init().await, Err(_));
    let network = simulation.network("client");
    let found = cluster::discover(&network, &[addr(1)], None, Duration::from_secs(1)).await;
    assert_matches!(found, Err(_));

    let slow = NameServer { is_failing: false, ..SILENT };
    simulation.set_name_server("db1", NameServer { delay: Duration::from_secs(2), ..slow });
    simulation.init().await.unwrap();
    cluster::discover(&network, &[addr(1)], None, TIMEOUT).await.unwrap();
}

#[virtual_time::test]
async fn recover_refuses_while_the_name_server_hides_whether_the_others_run() {
    let mut simulation = Simulation::with(3, 1).await;
    simulation.kill(3).await;
    let prepare_without = async |simulation: &Simulation, gone: &[u16]| {
        let gone = gone.iter().copied().map(addr).collect();
        let node = open_stopped(simulation.copy(&simulation.volume(3))).unwrap();
        let node = node.with_assurances(Assurances { gone, ..Assurances::default() });
        node.prepare(&simulation.network("db3"), &[], Duration::from_secs(5)).await.map(drop)
    };
    let prepare = async |simulation: &Simulation| prepare_without(simulation, &[]).await;

    assert_matches!(prepare(&simulation).await, Err(RecoveryError::MemberIsUp(_)));

    // The earlier answers would lead to the running nodes, but the names may have changed since.
    simulation.set_name_server("db3", FAILING);
    let result = prepare(&simulation).await;
    assert_matches!(result, Err(RecoveryError::Unreachable(text)) if text.contains("name server"));

    simulation.machine("db3").forget_names();
    let slow = NameServer { is_failing: false, ..SILENT };
    simulation.set_name_server("db3", slow);
    assert_matches!(prepare(&simulation).await, Err(RecoveryError::MemberIsUp(_)));

    // A node that still answers is not gone, whatever the operator says.
    assert_matches!(prepare_without(&simulation, &[1, 2]).await, Err(RecoveryError::MemberIsUp(_)));

    // An unknown name is no evidence, because some systems report a failed name server in that way.
    simulation.hardware.repair();
    for machine in [1, 2] {
        simulation.kill(machine).await;
        simulation.set_addrs(&addr(machine), &[]);
    }
    for (gone, hint) in [(&[][..], "--gone db1:7001,db2:7001"), (&[1], "--gone db2:7001")] {
        let result = prepare_without(&simulation, gone).await;
        assert_matches!(result, Err(RecoveryError::Unreachable(text)) if text.ends_with(hint));
    }
    assert_matches!(prepare_without(&simulation, &[1, 2]).await, Ok(()));
}

#[virtual_time::test]
async fn client_finds_its_cluster_through_a_balancer() {
    let simulation = Simulation::with(3, 1).await;
    let network = simulation.network("balancer");
    let mut listener = network.listen(&"balancer:7001".into()).await.unwrap();
    let _balancer = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(async move {
        for target in [1, 2, 3].map(addr).iter().cycle() {
            let mut client = listener.accept().await.unwrap();
            let mut node = network.connect(target).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut node).await },
            );
        }
    }));

    let client = Client::connect_over(simulation.network("client"), "balancer:7001").await.unwrap();
    client.put("key", "value").await.unwrap();
}

#[virtual_time::test]
async fn probes_open_no_connections_after_the_first() {
    let mut simulation = Simulation::with(3, 1).await;
    let follower = simulation.by_role().await[1];
    let prober =
        Prober::new(simulation.config(follower).network, addr(follower), Hosted::ByRegistry);
    let obstacles = async || prober.ask().await.unwrap().obstacles().await;
    assert_eq!(obstacles().await, [""; 0]);

    // The nodes open some of their own connections only a few seconds after their start.
    sleep(Duration::from_secs(15)).await;
    simulation.connections.store(0, Relaxed);
    for _ in 0..10 {
        sleep(Duration::from_secs(1)).await;
        assert_eq!(obstacles().await, [""; 0]);
    }
    assert_eq!(simulation.connections.load(Relaxed), 0);

    simulation.kill(follower).await;
    assert!(prober.ask().await.is_err());
}
