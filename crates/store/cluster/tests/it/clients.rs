//! Long-lived clients find their cluster again, with real nodes in virtual time.

use std::time::Duration;

use cluster::{Admin, Client, KeyRange, recovery::Assurances};
use lockmgr::{LockMode, LockSpec, Name};
use tokio::time::{sleep, timeout};

use crate::{
    simulation::{Simulation, TIMEOUT, addr},
    storage::open_stopped,
};

/// A lease that outlasts each test.
const LEASE: Duration = Duration::from_secs(600);

async fn client_of(simulation: &Simulation, machine: u16) -> Client {
    Client::connect_over(simulation.network("client"), addr(machine).as_str()).await.unwrap()
}

/// Restarts the nodes of machines 1 to 3 with their directories on machines 11 to 13.
async fn move_first_set(simulation: &mut Simulation) {
    simulation.join = [11, 12, 13].map(addr).into();
    for machine in 1..=3 {
        simulation.kill(machine).await;
        let storage = simulation.remove_volume(machine);
        simulation.insert_volume(machine + 10, storage);
    }
    for machine in 11..=13 {
        simulation.start(machine).await;
    }
}

/// Requires that the first request of each kind succeeds, within the default timeout.
async fn assert_works(client: &Client) {
    client.put("key", "new").await.unwrap();
    assert_eq!(client.get_many(["key", "other"]).await.unwrap(), [Some("new".into()), None]);
    client.lock_session(LEASE).await.unwrap().close().await.unwrap();
}

#[virtual_time::test]
async fn clients_sessions_and_watches_follow_a_first_set_to_new_addresses() {
    let mut simulation = Simulation::with(3, 1).await;
    // It starts late, so that it is a spare and no node of the first set keeps its address.
    simulation.start(4).await;
    simulation.wait_for_layout(4, 1).await;
    let client = client_of(&simulation, 4).await;
    let unused = client_of(&simulation, 4).await;
    let mut admin =
        Admin::connect(&simulation.network("admin"), &[addr(4)], TIMEOUT).await.unwrap();
    let session = client.lock_session(LEASE).await.unwrap();
    let mut watch = client.watch(KeyRange::prefix("key"), None).await.unwrap();

    simulation.kill(4).await;
    move_first_set(&mut simulation).await;
    simulation.start(4).await;
    simulation.wait_for_layout(4, 1).await;

    assert_works(&client).await;
    assert_works(&unused).await;
    let lock = LockSpec::new(Name("lock".into()), LockMode::X);
    session.try_acquire(vec![lock]).await.unwrap();
    assert_eq!(timeout(TIMEOUT, watch.next()).await.unwrap().unwrap().key, "key");
    assert!(admin.overview().await.shards.is_some());
}

#[virtual_time::test]
async fn client_that_was_cut_off_finds_a_first_set_of_other_nodes() {
    let mut simulation = Simulation::with(3, 1).await;
    let client = client_of(&simulation, 1).await;
    assert_works(&client).await;
    simulation.isolate("client");
    for machine in 1..=3 {
        simulation.wipe(machine).await;
        simulation.wait_for_layout(3, 1).await;
    }
    simulation.hardware.repair();
    assert_works(&client).await;
}

#[virtual_time::test]
async fn client_takes_the_older_map_of_a_recovered_shardmaster() {
    let mut simulation = Simulation::with(3, 1).await;
    simulation.kill(3).await;
    // Each new address makes a configuration that node 3 lacks.
    for (from, to) in [(2, 12), (12, 22), (22, 2)] {
        simulation.kill(from).await;
        let storage = simulation.remove_volume(from);
        simulation.insert_volume(to, storage);
        simulation.start(to).await;
        let store = client_of(&simulation, 1).await.store().shardkv().clone();
        let is_listed = |map: shardkv::ShardMap| {
            map.groups
                .values()
                .any(|group| group.members.values().any(|member| member == addr(to).as_str()))
        };
        let listed = async {
            while !store.latest_map().await.is_ok_and(is_listed) {
                sleep(Duration::from_millis(100)).await;
            }
        };
        timeout(TIMEOUT, listed).await.unwrap();
    }
    let client = client_of(&simulation, 1).await;
    assert_works(&client).await;
    simulation.kill(1).await;
    simulation.kill(2).await;

    let assurances = Assurances { longest_lease: Some(Duration::ZERO), ..Assurances::default() };
    let node = open_stopped(simulation.volume(3)).unwrap().with_assurances(assurances);
    node.prepare(&simulation.network("db3"), &[], TIMEOUT).await.unwrap().save().unwrap();
    let storage = simulation.remove_volume(3);
    simulation.insert_volume(1, storage);
    simulation.start(1).await;
    let view = simulation.wait_for_layout(1, 1).await;
    assert!(view.shards.unwrap().latest < client.store().shardkv().map().unwrap().num);
    assert_works(&client).await;
}

#[virtual_time::test]
async fn client_does_not_switch_to_another_cluster_at_its_addresses() {
    let mut simulation = Simulation::with(3, 1).await;
    let used = client_of(&simulation, 1).await;
    let unused = client_of(&simulation, 1).await;
    let mut admin = simulation.admin().await;
    assert_works(&used).await;

    // A new cluster is founded at the same addresses while the clients are cut off.
    simulation.isolate("client");
    for machine in 1..=3 {
        simulation.kill(machine).await;
    }
    simulation.remove_volumes_except(&[]);
    for machine in 1..=3 {
        simulation.start(machine).await;
    }
    simulation.init().await.unwrap();
    simulation.wait_for_layout(3, 1).await;
    simulation.hardware.repair();

    for client in [&used, &unused, &used, &unused] {
        client.get("key").await.unwrap_err();
        assert!(client.lock_session(LEASE).await.is_err());
    }

    let connect = |id| Client::connect_to(simulation.network("client"), "db1:7001", Some(id));
    assert!(connect(admin.registry().cluster).await.is_err());
    assert_works(&connect(simulation.admin().await.registry().cluster).await.unwrap()).await;

    // A higher id at the address of node 1 shows a lost disk only if it is of the same cluster.
    simulation.move_disks(&[(1, 2), (2, 1)]).await;
    simulation.wait_for_layout(3, 1).await;
    assert_eq!(admin.overview().await.emptied, [].into());
}

#[virtual_time::test]
async fn client_reaches_a_group_while_any_has_a_leader() {
    let mut simulation = Simulation::with(6, 2).await;
    let client = client_of(&simulation, 1).await;
    let limit = Duration::from_secs(3);
    client.reaches_a_group(limit).await.unwrap();
    let registry = simulation.admin().await.overview().await.registry;
    for (set, is_reached) in registry.sets.values().zip([true, false]) {
        for node in set.nodes.iter().take(2) {
            let is_at = |machine: &u16| addr(*machine).as_str() == registry.nodes[node].address;
            simulation.kill((1..=6).find(is_at).unwrap()).await;
        }
        assert_eq!(client.reaches_a_group(limit).await.is_ok(), is_reached);
    }
}

#[virtual_time::test]
async fn operator_never_sees_the_empty_registry_of_a_cluster_that_is_being_founded() {
    let mut simulation = Simulation::new();
    // The founder is slower to log the first change than the operator is to read.
    simulation.delay("db1", "db1", Duration::from_millis(20));
    for machine in 1..=3 {
        simulation.start(machine).await;
    }
    let look = async |millis| {
        sleep(Duration::from_millis(millis)).await;
        let network = simulation.network("admin");
        let time_limit = Duration::from_millis(40);
        let mut admin = Admin::connect(&network, &[addr(1)], time_limit).await.ok()?;
        Some(admin.overview().await.registry.version)
    };
    // The nodes found their cluster after 3.5 s.
    let looks = futures_util::future::join_all((1500..4500).step_by(5).map(look));
    let (versions, founded) = tokio::join!(looks, simulation.init());
    founded.unwrap();
    assert_ne!(versions.into_iter().flatten().min().unwrap(), 0);
}
