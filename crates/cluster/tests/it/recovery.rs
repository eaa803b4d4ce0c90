//! Health and recovery from a lost majority, with real nodes in virtual time.

use cluster::{
    RecoveryError,
    health::HealthLevel,
    inspect,
    recovery::{Recovery, StoppedNode},
    storage::Storage,
};

use crate::simulation::{Simulation, TIMEOUT, addr};

async fn prepare(simulation: &Simulation, machine: u16) -> Result<Recovery, RecoveryError> {
    let node = StoppedNode::open(simulation.storages[&machine].clone())?;
    node.prepare(&simulation.network("operator"), &[], TIMEOUT).await
}

async fn health(simulation: &Simulation) -> HealthLevel {
    inspect::cluster(&simulation.network("operator"), &[1, 2, 3].map(addr), TIMEOUT).await.health.0
}

/// Recovers `survivor`, and starts all three machines, the others with empty disks.
async fn go_on_from(simulation: &mut Simulation, survivor: u16) {
    prepare(simulation, survivor).await.unwrap().save().unwrap();
    // What `save` has written must survive a power failure.
    simulation.kill(survivor).await;
    simulation.storages.retain(|machine, _| *machine == survivor);
    for machine in 1..=3 {
        simulation.start(machine).await;
    }
    simulation.wait_for_layout(3, 1).await;
}

#[tokio::test(start_paused = true)]
async fn survivor_keeps_a_write_for_which_it_has_only_voted() {
    for (survivor, other) in [(1, 2), (2, 1)] {
        let mut simulation = Simulation::with(3, 1).await;
        simulation.kill(3).await;
        // Both others vote for this write, and the follower does not learn that it is chosen.
        simulation.client().await.put("key", "value").await.unwrap();
        simulation.kill(survivor).await;
        simulation.kill(other).await;
        go_on_from(&mut simulation, survivor).await;
        assert_eq!(simulation.client().await.get("key").await.unwrap(), Some("value".into()));
    }
}

#[tokio::test(start_paused = true)]
async fn recovered_store_is_healthy_and_issues_no_version_again() {
    let mut simulation = Simulation::with(3, 1).await;
    simulation.kill(3).await;
    let lost = simulation.client().await.put("key", "lost").await.unwrap();
    assert_eq!(health(&simulation).await, HealthLevel::Degraded);
    simulation.kill(1).await;
    assert_eq!(health(&simulation).await, HealthLevel::NotServing);
    assert!(matches!(prepare(&simulation, 3).await, Err(RecoveryError::MemberIsUp(_))));

    simulation.kill(2).await;
    go_on_from(&mut simulation, 3).await;
    assert_eq!(health(&simulation).await, HealthLevel::Healthy);
    let client = simulation.client().await;
    assert_eq!(client.get("key").await.unwrap(), None);
    assert!(client.put("key", "new").await.unwrap() > lost);
}

#[tokio::test(start_paused = true)]
async fn survivor_without_the_snapshot_of_its_log_is_refused() {
    let mut simulation = Simulation::with(3, 1).await;
    for machine in 1..=3 {
        simulation.kill(machine).await;
    }
    // After a recovery, the log begins at a snapshot.
    prepare(&simulation, 1).await.unwrap().save().unwrap();
    let disk = simulation.storages[&1].disk("group-1").unwrap();
    for name in disk.list().unwrap().iter().filter(|name| name.starts_with("snap-")) {
        disk.remove(name).unwrap();
    }
    let error = prepare(&simulation, 1).await.err().expect("an empty state is refused");
    assert!(error.to_string().contains("snapshot"), "{error}");
}
