//! What `status` says of nodes that are down, not reached, or far away.

use std::time::Duration;

use cluster::{inspect, registry::FIRST_SET};
use protocol::{Gid, NodeId};
use tokio::time::{Instant, sleep};

use crate::simulation::{Simulation, TIMEOUT, addr};

const SECOND_SET: Gid = Gid(2);
/// The time in which the nodes notice a fault.
const SETTLE_TIME: Duration = Duration::from_secs(3);

#[track_caller]
fn assert_claims_no_loss(status: &str) {
    for claim in ["no majority", "recover", "is down"] {
        assert!(!status.contains(claim), "{status}");
    }
}

#[virtual_time::test]
async fn nodes_that_only_the_client_does_not_reach_are_not_called_down() {
    let simulation = Simulation::with(7, 2).await;
    let first = simulation.machines_of(FIRST_SET).await;
    let second = simulation.machines_of(SECOND_SET).await;
    let both = [first.clone(), second.clone()].concat();

    // In the last case, the client reaches only the spare.
    for hidden in [&first[..1], &first[..2], &first[1..], &first, &second[1..], &second, &both] {
        for machine in hidden {
            simulation.separate("admin", &format!("db{machine}"));
        }
        let report = simulation.inspect().await;
        let status = report.summary();
        assert_claims_no_loss(&status);
        assert!(status.contains("this client does not reach"), "{hidden:?}: {status}");
        assert_eq!(report.down, Some(Vec::new()), "{hidden:?}: {status}");
        assert_eq!(report.not_reached.len(), hidden.len(), "{hidden:?}: {status}");
        simulation.hardware.repair();
    }
}

#[virtual_time::test]
async fn refusals_behind_a_forwarded_port_show_no_stopped_node() {
    let mut simulation = Simulation::with(3, 1).await;
    // The client's own machine refuses the connections to the advertised addresses.
    let network = simulation.network("laptop");
    let forwarded = ["forwarded:7001".into()];
    simulation.set_addrs(&forwarded[0], &[addr(3)]);
    for machine in 1..=3 {
        simulation.set_addrs_for("laptop", &addr(machine), &["laptop:7001".into()]);
    }
    let status = async || {
        inspect::cluster(&network, &forwarded, None, Duration::from_secs(3)).await.summary()
    };

    let text = status().await;
    assert!(text.starts_with("not serving: 3 of 3 nodes up, 3 not reached from here"), "{text}");
    assert!(text.contains("group 1 has a leader, but this client does not reach"), "{text}");
    assert_claims_no_loss(&text);

    // Now the one node that answers knows of no leader, but the client still cannot tell why.
    simulation.kill(1).await;
    simulation.kill(2).await;
    sleep(SETTLE_TIME).await;
    let text = status().await;
    assert!(text.contains("the state of the store is unknown"), "{text}");
    assert_claims_no_loss(&text);
}

#[virtual_time::test]
async fn silent_nodes_are_not_reached_and_stopped_ones_are_down() {
    let mut simulation = Simulation::with(3, 1).await;
    let condition = "or, if these machines are lost for good, see `synod node recover --help`";

    simulation.isolate("db3");
    sleep(SETTLE_TIME).await;
    let status = simulation.status().await;
    assert!(status.starts_with("degraded") && status.contains("is not reached"), "{status}");
    assert_claims_no_loss(&status);

    simulation.isolate("db2");
    sleep(SETTLE_TIME).await;
    let status = simulation.status().await;
    assert!(status.starts_with("not serving: 1 of 3 nodes up, 2 not reached"), "{status}");
    assert!(
        status.contains("has no leader that answers") && status.ends_with(condition),
        "{status}"
    );
    assert!(!status.contains("no majority"), "{status}");

    simulation.hardware.repair();
    simulation.kill(2).await;
    simulation.kill(3).await;
    sleep(SETTLE_TIME).await;
    let status = simulation.status().await;
    assert!(status.contains("group 1 has no majority: start nodes"), "{status}");
    assert!(status.ends_with(condition), "{status}");
}

#[virtual_time::test]
async fn stopped_node_is_down_although_the_client_does_not_reach_its_leader() {
    let mut simulation = Simulation::with(3, 1).await;
    let [leader, stopped, _] = simulation.by_role().await[..] else { panic!("three nodes") };
    simulation.kill(stopped).await;
    simulation.separate("admin", &format!("db{leader}"));
    sleep(SETTLE_TIME).await;

    let report = simulation.inspect().await;
    let status = report.summary();
    assert!(status.contains("is down: start it again"), "{status}");
    assert_eq!(report.not_reached.len(), 1, "{status}");
}

#[virtual_time::test]
async fn node_that_has_just_fallen_silent_does_not_cost_the_whole_timeout() {
    for role in 0..3 {
        let simulation = Simulation::with(3, 1).await;
        let machine = simulation.by_role().await[role];
        simulation.isolate(&format!("db{machine}"));

        let start = Instant::now();
        let addrs = [1, 2, 3].map(addr);
        let report = inspect::cluster(&simulation.network("admin"), &addrs, None, TIMEOUT).await;
        let status = report.summary();
        assert!(status.starts_with("degraded") && status.contains("is not reached"), "{status}");
        assert!(start.elapsed() < Duration::from_secs(8), "{role}: {:?}", start.elapsed());
    }
}

#[virtual_time::test]
async fn recover_is_not_named_if_a_majority_answers_without_a_leader() {
    let simulation = Simulation::with(3, 1).await;
    simulation.isolate("db1");
    simulation.separate("db2", "db3");
    sleep(SETTLE_TIME).await;

    let status = simulation.status().await;
    assert!(status.starts_with("not serving") && status.contains("check the network"), "{status}");
    assert_claims_no_loss(&status);
}

#[virtual_time::test]
async fn missing_node_is_named_while_its_group_elects_a_leader() {
    let mut simulation = Simulation::with(3, 1).await;
    let NodeId(missing) = simulation.id(1).await;
    // The other two answer, but their election lasts.
    simulation.separate("db2", "db3");

    simulation.isolate("db1");
    sleep(SETTLE_TIME).await;
    let status = simulation.status().await;
    assert!(status.contains("is electing a leader"), "{status}");
    assert!(status.contains(&format!("node {missing} is not reached")), "{status}");

    simulation.kill(1).await;
    simulation.hardware.repair();
    simulation.separate("db2", "db3");
    sleep(SETTLE_TIME).await;
    let status = simulation.status().await;
    assert!(status.contains("is electing a leader"), "{status}");
    assert!(status.contains(&format!("node {missing} is down")), "{status}");
}

#[virtual_time::test]
async fn group_whose_read_takes_longer_than_the_timeout_is_called_slow() {
    let simulation = Simulation::with(3, 1).await;
    let delay = Duration::from_millis(100);
    for (one, other) in [("db1", "db2"), ("db1", "db3"), ("db2", "db3")] {
        simulation.delay(one, other, delay);
        simulation.delay(other, one, delay);
    }
    sleep(SETTLE_TIME).await;

    // Each node answers at once, but a read needs a round trip between them.
    let network = simulation.network("admin");
    let status = inspect::cluster(&network, &[addr(1)], None, delay).await.summary();
    assert!(status.contains("group 1 has a leader and a majority, but is slow"), "{status}");
    assert_claims_no_loss(&status);
}

#[virtual_time::test]
async fn status_says_which_keys_still_work() {
    for (gid, sentence) in [
        (SECOND_SET, "the keys of group 1 still work, but not those of group 2"),
        (FIRST_SET, "the keys of group 2 still work for clients that are already running, but not"),
    ] {
        let mut simulation = Simulation::with(6, 2).await;
        while simulation.inspect().await.is_changing {
            sleep(SETTLE_TIME).await;
        }
        for machine in simulation.machines_of(gid).await {
            simulation.kill(machine).await;
        }

        let report = simulation.inspect().await;
        assert!(report.summary().contains(sentence), "{}", report.summary());
        let served: Vec<_> = report.shards.unwrap().keys.into_keys().collect();
        assert!(served.len() == 1 && served[0] != gid, "{served:?}");
    }
}

#[virtual_time::test]
async fn distant_client_finds_the_store_healthy_within_its_timeout() {
    let simulation = Simulation::with(3, 1).await;
    let network = simulation.network("far");

    // Without TLS, 450 ms make a first call as slow as 300 ms do with it and a distant name server.
    for (round_trip_millis, timeout_seconds) in [(300, 5), (450, 5), (900, 20)] {
        for machines in [&[1, 2, 3][..], &[3]] {
            simulation.hardware.repair();
            for machine in machines {
                let delay = Duration::from_millis(round_trip_millis / 2);
                simulation.delay("far", &format!("db{machine}"), delay);
                simulation.delay(&format!("db{machine}"), "far", delay);
            }
            let timeout = Duration::from_secs(timeout_seconds);
            let status = inspect::cluster(&network, &[addr(1)], None, timeout).await.summary();
            let healthy = "healthy: 3 of 3 nodes up, 1 more can fail";
            assert_eq!(status, healthy, "{round_trip_millis} ms to {machines:?}");
        }
    }
}
