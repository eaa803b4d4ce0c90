//! Machines that are put back from an image of their days as spares.

use std::{assert_matches, collections::BTreeMap, sync::Arc, time::Duration};

use cluster::{
    NodeError,
    registry::{Phase, Registry},
    storage::NodeFile,
};
use protocol::Gid;
use tokio::time::{sleep, timeout};
use virtual_hardware::Volume;

use crate::simulation::{Simulation, TIMEOUT};

type Images = BTreeMap<u16, Arc<Volume>>;

/// Starts a first set, and then `spares` one by one. Returns an image of each spare.
async fn with_spares(spares: &[u16]) -> (Simulation, Images) {
    let mut simulation = Simulation::with(3, 1).await;
    let mut images = Images::new();
    for &machine in spares {
        simulation.start(machine).await;
        simulation.wait_for_layout(machine.into(), 1).await;
        images.insert(machine, simulation.copy(&simulation.volume(machine)));
    }
    (simulation, images)
}

async fn put_back(simulation: &mut Simulation, machine: u16, image: &Volume) {
    simulation.kill(machine).await;
    simulation.insert_volume(machine, simulation.copy(image));
    simulation.start(machine).await;
}

/// Asserts that the node stops, also after a restart by its service manager.
async fn assert_refused(simulation: &mut Simulation, machine: u16) {
    for is_last in [false, true] {
        let error = simulation.exit(machine).await.unwrap_err();
        assert_matches!(error, NodeError::Damaged(_), "machine {machine}: {error}");
        simulation.kill(machine).await;
        if !is_last {
            simulation.start(machine).await;
        }
    }
}

fn read_file(storage: &Volume) -> NodeFile {
    NodeFile::read(&*storage.disk("")).unwrap()
}

/// Returns a copy of `image` that has saved `registry`, and has lost its power before it created a replica.
fn with_registry(simulation: &Simulation, image: &Volume, registry: Registry) -> Arc<Volume> {
    let copy = simulation.copy(image);
    let file = NodeFile { registry, ..read_file(image) };
    let root = copy.disk("");
    wal::directory::write_atomically(&*root, cluster::storage::NODE_FILE, &file.encode()).unwrap();
    copy
}

/// Returns the registry that has just formed a second set, with machine 4 as its founder.
async fn registry_of_founding(simulation: &Simulation) -> Registry {
    let is_formed = async {
        while !read_file(&simulation.volume(5)).registry.sets.contains_key(&Gid(2)) {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, is_formed).await.unwrap();
    let registry = read_file(&simulation.volume(5)).registry;
    assert_eq!(
        (registry.sets[&Gid(2)].phase, registry.sets[&Gid(2)].founder.0),
        (Phase::Founding, 4)
    );
    registry
}

#[virtual_time::test]
async fn each_node_of_a_set_stops_and_is_rebuilt_from_an_empty_directory() {
    let (mut simulation, images) = with_spares(&[4, 5, 6]).await;
    simulation.wait_for_layout(6, 2).await;
    let client = simulation.client().await;
    for key in 0..8 {
        client.put(key.to_string(), "value").await.unwrap();
    }
    for (machine, image) in images {
        put_back(&mut simulation, machine, &image).await;
        assert_refused(&mut simulation, machine).await;
        for key in 0..8 {
            assert_eq!(client.get(key.to_string()).await.unwrap(), Some("value".into()));
        }
        simulation.wipe(machine).await;
        simulation.wait_for_layout(6, 2).await;
    }
}

#[virtual_time::test]
async fn founder_stops_although_the_others_of_its_set_are_down() {
    let (mut simulation, images) = with_spares(&[4, 5, 6]).await;
    simulation.wait_for_layout(6, 2).await;
    simulation.kill(5).await;
    simulation.kill(6).await;
    put_back(&mut simulation, 4, &images[&4]).await;
    assert_refused(&mut simulation, 4).await;
}

#[virtual_time::test]
async fn founder_stops_although_its_registry_says_that_the_set_is_new() {
    let (mut simulation, images) = with_spares(&[4, 5, 6]).await;
    let image = with_registry(&simulation, &images[&4], registry_of_founding(&simulation).await);
    simulation.wait_for_layout(6, 2).await;
    for machine in 1..=3 {
        simulation.kill(machine).await;
    }
    put_back(&mut simulation, 4, &image).await;
    assert_refused(&mut simulation, 4).await;
}

#[virtual_time::test]
async fn spare_that_has_replaced_a_node_stops() {
    let (mut simulation, images) = with_spares(&[4]).await;
    simulation.remove(1).await;
    simulation.wait_for_layout(3, 1).await;
    put_back(&mut simulation, 4, &images[&4]).await;
    assert_refused(&mut simulation, 4).await;
}

#[virtual_time::test]
async fn founder_that_has_crashed_before_founding_founds_while_the_others_are_down() {
    let (mut simulation, images) = with_spares(&[4, 5, 6]).await;
    // The others must not hear of the group that machine 4 founds before it is put back.
    for other in ["db5", "db6"] {
        simulation.cut("db4", other);
    }
    let image = with_registry(&simulation, &images[&4], registry_of_founding(&simulation).await);
    simulation.kill(5).await;
    simulation.kill(6).await;
    put_back(&mut simulation, 4, &image).await;
    simulation.hardware.repair();
    sleep(Duration::from_secs(3)).await;
    assert_eq!(simulation.volume(4).list(), ["group-2"]);
    simulation.start(5).await;
    simulation.start(6).await;
    assert!(simulation.wait_for_layout(6, 2).await.registry.retired.is_empty());
}
