//! A node that the leader polls does not search for the others, even if the leader's rounds are slow.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use tokio::time::sleep;

use crate::simulation::Simulation;

#[virtual_time::test]
async fn slow_links_cause_no_new_connections() {
    let simulation = Simulation::with(3, 1).await;
    for (one, other) in [("db1", "db2"), ("db1", "db3"), ("db2", "db3")] {
        simulation.delay(one, other, Duration::from_millis(75));
        simulation.delay(other, one, Duration::from_millis(75));
    }
    // The sudden delay may cause elections, whose winners open connections.
    sleep(Duration::from_secs(15)).await;
    simulation.connections.store(0, Relaxed);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(simulation.connections.load(Relaxed), 0);
}
