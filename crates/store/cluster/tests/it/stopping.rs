//! Whether a node is safe to stop, with real nodes in virtual time.

use std::{assert_matches, sync::atomic::Ordering::Relaxed, time::Duration};

use cluster::{
    Config, Node, SERVICE,
    health::StopObstacle,
    message::{Reply, Request},
};
use futures_util::future::join_all;
use net::{Addr, ConnectionLimits, Identity, PeerTransport, Peers, PeersConfig};
use protocol::Gid;
use tokio::time::{Instant, sleep};

use crate::simulation::{Simulation, TIMEOUT, addr};

/// Restarts each of `machines` as soon as it is safe to stop. The store must serve without it.
pub async fn restart_each(simulation: &mut Simulation, machines: &[u16]) {
    for &machine in machines {
        let deadline = Instant::now() + TIMEOUT;
        while let Err(obstacle) = simulation.check_stop(machine).await {
            assert!(Instant::now() < deadline, "db{machine}: {obstacle}");
            sleep(Duration::from_millis(20)).await;
        }
        simulation.kill(machine).await;
        simulation.client().await.get("key").await.unwrap();
        simulation.start(machine).await;
    }
}

async fn assert_waits(simulation: &Simulation, machine: u16) {
    let result = simulation.check_stop(machine).await;
    assert_matches!(result, Err(StopObstacle::NotYet(_)), "db{machine}: {result:?}");
}

#[virtual_time::test]
async fn node_is_not_safe_to_stop_the_moment_that_another_has_stopped() {
    let mut simulation = Simulation::with(3, 1).await;
    for (stopped, next) in [(1, 2), (2, 3), (3, 1)] {
        simulation.kill(stopped).await;
        assert_waits(&simulation, next).await;
        simulation.start(stopped).await;
        restart_each(&mut simulation, &[next]).await;
        simulation.wait_for_layout(3, 1).await;
    }
}

#[virtual_time::test]
async fn only_the_own_set_keeps_a_node_from_stopping() {
    let mut simulation = Simulation::with(7, 2).await;
    let registry = simulation.admin().await.overview().await.registry;
    let mut sets = [const { Vec::new() }; 3];
    for machine in 1..=7 {
        let Gid(set) = registry.set_of(simulation.id(machine).await).unwrap_or(Gid::NONE);
        sets[set as usize].push(machine);
    }
    let [spares, first, second] = sets;
    simulation.kill(spares[0]).await;
    simulation.kill(second[0]).await;
    assert_waits(&simulation, second[1]).await;
    assert_eq!(simulation.check_stop(second[0]).await, Ok(()), "it is down already");
    assert_eq!(simulation.check_stop(spares[0]).await, Ok(()));
    restart_each(&mut simulation, &first).await;
}

#[virtual_time::test]
async fn two_of_five_replicas_may_be_stopped() {
    let mut simulation = Simulation::new();
    for machine in 1..=5 {
        let config = Config { replicas: Some(5), ..simulation.config(machine) };
        simulation.nodes.insert(machine, Node::start(config).await.unwrap());
    }
    simulation.init().await.unwrap();
    simulation.wait_for_layout(5, 1).await;
    simulation.kill(5).await;
    restart_each(&mut simulation, &[1, 2, 3, 4]).await;
    simulation.kill(4).await;
    assert_waits(&simulation, 1).await;
}

#[virtual_time::test]
async fn only_voter_is_never_safe_to_stop() {
    let mut simulation = Simulation::new();
    simulation.join.truncate(2);
    simulation.start(1).await;
    simulation.start(2).await;
    simulation.init().await.unwrap();
    simulation.wait_for_layout(2, 1).await;
    assert_matches!(simulation.check_stop(1).await, Err(StopObstacle::Never(_)));
    assert_eq!(simulation.check_stop(2).await, Ok(()), "it is a learner");
}

#[virtual_time::test]
async fn leader_is_not_safe_to_stop_while_its_followers_do_not_reach_each_other() {
    let simulation = Simulation::with(3, 1).await;
    let [leader, one, other] = simulation.by_role().await[..] else { panic!("three nodes") };
    let one = format!("db{one}");
    let other = format!("db{other}");

    // The first cut lets the connections go on that an earlier check has opened.
    assert_eq!(simulation.check_stop(leader).await, Ok(()));
    let name = Addr::from(format!("{other}:7001"));
    let refuse_new = || simulation.set_addrs_for(&one, &name, &["firewall:7001".into()]);
    let cuts: [(&dyn Fn(), &str); 3] = [
        (&refuse_new, "does not reach node"),
        (&|| simulation.separate(&one, &other), "do not reach each other"),
        (&|| simulation.limit_packets(&one, &other, 1400), "does not reach node"),
    ];
    for (cut, problem) in cuts {
        cut();
        let obstacle = simulation.check_stop(leader).await.unwrap_err().to_string();
        assert!(obstacle.contains(problem), "{obstacle}");
        let status = simulation.status().await;
        assert!(status.starts_with("degraded: 3 of 3 nodes up, one failure stops it"), "{status}");
        assert!(status.contains(problem), "{status}");

        simulation.hardware.repair();
        sleep(Duration::from_secs(5)).await;
        assert_eq!(simulation.check_stop(leader).await, Ok(()));
    }
}

#[virtual_time::test]
async fn follower_that_lacks_one_large_write_does_not_count() {
    let simulation = Simulation::with(3, 1).await;
    let [leader, starved, other] = simulation.by_role().await[..] else { panic!("three nodes") };

    // The heartbeats pass, and so does the test of the links.
    for from in [leader, other] {
        simulation.limit_packets(&format!("db{from}"), &format!("db{starved}"), 12 << 10);
    }
    simulation.client().await.put("key", vec![0; 100 << 10]).await.unwrap();

    assert_waits(&simulation, other).await;
    let status = simulation.status().await;
    assert!(status.starts_with("degraded") && status.contains("is catching up"), "{status}");
}

#[virtual_time::test]
async fn requests_to_test_a_link_wait_for_their_turn() {
    const MAX_LINK_TESTS: usize = 16;
    let simulation = Simulation::with(3, 1).await;
    let asked = simulation.id(1).await;
    let other = simulation.id(2).await;
    let config = PeersConfig {
        identity: Identity::client(),
        service: SERVICE.to_owned(),
        addrs: [(asked, addr(1))].into(),
        limits: ConnectionLimits::CLIENT,
        call_timeout: |_| TIMEOUT,
        seed: 0,
    };
    let client = Peers::<Request, Reply>::new(simulation.network("client"), config);

    // The nodes open some of their own connections only a few seconds after their start.
    sleep(Duration::from_secs(15)).await;
    let delay = Duration::from_millis(100);
    simulation.delay("db1", "db2", delay);
    simulation.delay("db2", "db1", delay);
    simulation.connections.store(0, Relaxed);

    let calls = (0..3 * MAX_LINK_TESTS).map(|_| client.call(asked, Request::Reach([other].into())));
    // A test needs two round trips after it has connected, so none has ended by then.
    let count_connections = async {
        sleep(3 * delay).await;
        simulation.connections.load(Relaxed)
    };
    let (replies, connections) = tokio::join!(join_all(calls), count_connections);
    assert_eq!(connections, MAX_LINK_TESTS);
    for reply in replies {
        assert_matches!(reply, Ok(Reply::Reached(nodes)) if nodes.contains(&other));
    }
}
