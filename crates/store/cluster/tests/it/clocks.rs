//! A set of three with one wrong clock. The test's own clock, which its client has, is decades ahead.

use std::time::Duration;

use cluster::Expiry;
use tokio::time::sleep;
use virtual_hardware::Fault;

use crate::simulation::Simulation;

const MINUTE: Duration = Duration::from_secs(60);

async fn start() -> Simulation {
    let mut simulation = Simulation::new();
    simulation.hardware.begin(&[Fault::WrongClock { machine: "db1".into(), seconds: 3600 }]);
    for machine in 1..=3 {
        simulation.start(machine).await;
    }
    simulation.init().await.unwrap();
    simulation.wait_for_layout(3, 1).await;
    simulation
}

#[virtual_time::test]
async fn transaction_compares_a_deadline_with_the_time_of_the_group() {
    let simulation = start().await;
    let txn = simulation.client().await.transactions().begin();
    let now = txn.time(b"k").await.unwrap();
    for (deadline, expected) in [(now.plus(MINUTE), Some("v".into())), (now, None)] {
        txn.put("k", "v");
        txn.expire("k", Expiry::At(deadline));
        assert_eq!(txn.get("k").await.unwrap(), expected);
    }
}

#[virtual_time::test]
async fn two_clocks_that_differ_expire_nothing_and_are_named() {
    let mut simulation = start().await;
    let client = simulation.client().await;
    client.put_expiring("k", "v", Expiry::In(MINUTE)).await.unwrap();
    let id = simulation.id(1).await.0;
    let report = simulation.status().await;
    assert!(report.contains(&format!("the clock of node {id} is 3600.0 s ahead")), "{report}");

    for machine in 1..=3 {
        simulation.kill(machine).await;
    }
    for machine in 1..=2 {
        simulation.start(machine).await;
    }
    sleep(MINUTE).await;
    let error = client.get("k").await.unwrap_err().to_string();
    assert!(error.starts_with("not applied: the group has no time"), "{error}");
    client.put("lasting", "v").await.unwrap();
    let error = client.put_expiring("l", "v", Expiry::In(MINUTE)).await.unwrap_err().to_string();
    assert!(error.starts_with("not applied: the group has no time"), "{error}");
    let report = simulation.status().await;
    assert!(report.contains("has no time") && report.contains("3600.0 s"), "{report}");

    simulation.start(3).await;
    sleep(MINUTE / 6).await;
    assert_eq!(client.get("k").await.unwrap(), None);
}
