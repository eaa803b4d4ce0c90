//! A leader that is cut off from another group, with real nodes in virtual time.

use std::time::Duration;

use cluster::{Client, overview::Overview, registry::GroupId};
use protocol::Gid;
use tokio::time::sleep;

use crate::simulation::Simulation;

const SECOND_GROUP: GroupId = GroupId::Shards(Gid(2));
/// The time within which another node must have taken over.
const FEW_SECONDS: Duration = Duration::from_secs(6);

fn label(view: &Overview, node: protocol::NodeId) -> &str {
    view.registry.nodes[&node].address.split(':').next().unwrap()
}

/// Cuts the links between the leader of `group` and the nodes of `set`. Returns the leader's label.
fn cut_leader<'a>(
    simulation: &Simulation,
    view: &'a Overview,
    group: GroupId,
    set: Gid,
) -> &'a str {
    let leader = label(view, view.leader(group).unwrap().node);
    for other in view.registry.nodes_of(set).map(|node| label(view, node)) {
        simulation.cut(leader, other);
        simulation.cut(other, leader);
    }
    leader
}

#[virtual_time::test]
async fn keys_are_unlocked_although_their_leader_cannot_reach_the_other_group() {
    let simulation = Simulation::with(6, 2).await;
    let view = simulation.admin().await.overview().await;
    let leader = label(&view, view.leader(SECOND_GROUP).unwrap().node);
    let addr = format!("{leader}:7001");
    let local = Client::connect_over(simulation.network(leader), &addr).await.unwrap();

    let keys: Vec<_> = (0..8).map(|key| format!("k{key}")).collect();
    let write = async |value: &'static str| {
        let keys = &keys;
        let body = |txn: cluster::Txn| async move {
            for key in keys {
                txn.put(key.clone(), value);
            }
            Ok(())
        };
        local.transaction(body).await
    };
    write("old").await.unwrap();
    sleep(FEW_SECONDS).await;

    cut_leader(&simulation, &view, SECOND_GROUP, Gid(1));
    write("new").await.unwrap_err();

    let values = simulation.client().await.get_many(keys.clone()).await.unwrap();
    assert!(values.iter().all(|value| *value == Some("old".into())), "{values:?}");
}

#[virtual_time::test]
async fn shard_arrives_although_its_new_leader_cannot_reach_the_old_owner() {
    let simulation = Simulation::with(6, 2).await;
    let mut admin = simulation.admin().await;
    let network = simulation.network("operator");
    let master = shardmaster::Connections::new(network, admin.first_set(), 0);
    let mut master = shardmaster::Client::new(master, 0);
    let shard = master.map(None).await.unwrap().shards_of(Gid(1)).next().unwrap();
    cut_leader(&simulation, &admin.overview().await, SECOND_GROUP, Gid(1));
    let config = master.move_shard(shard, Gid(2)).await.unwrap();
    assert!(master.wait_until_installed(config, FEW_SECONDS).await.unwrap());
}

#[virtual_time::test]
async fn registry_gets_a_leader_that_reaches_all_groups() {
    let simulation = Simulation::with(6, 2).await;
    let mut admin = simulation.admin().await;
    cut_leader(&simulation, &admin.overview().await, GroupId::Registry, Gid(2));
    sleep(FEW_SECONDS).await;
    assert!(admin.overview().await.leader(SECOND_GROUP).is_some());
}

#[virtual_time::test]
async fn leaders_stay_while_another_group_is_down() {
    let simulation = Simulation::with(6, 2).await;
    let mut admin = simulation.admin().await;
    let view = admin.overview().await;
    for node in view.registry.nodes_of(Gid(2)) {
        simulation.isolate(label(&view, node));
    }
    let leaders = |view: &Overview| {
        GroupId::of_set(Gid(1))
            .map(|group| view.leader(group).map(|leader| leader.node))
            .collect::<Vec<_>>()
    };
    for _ in 0..20 {
        sleep(Duration::from_secs(1)).await;
        assert_eq!(leaders(&admin.overview().await), leaders(&view));
    }
}

#[virtual_time::test]
async fn status_names_groups_that_cannot_reach_each_other() {
    let simulation = Simulation::with(9, 3).await;
    let view = simulation.admin().await.overview().await;
    let labels = |gid| view.registry.nodes_of(Gid(gid)).map(|node| label(&view, node));
    for (first, second) in [(2, 3), (1, 2)] {
        sleep(FEW_SECONDS).await;
        for (one, other) in
            labels(first).flat_map(|one| labels(second).map(move |other| (one, other)))
        {
            simulation.cut(one, other);
            simulation.cut(other, one);
        }
        sleep(FEW_SECONDS).await;
        let status = simulation.status().await;
        let cause = format!("group {first} cannot reach group {second}");
        assert!(status.starts_with("degraded") && status.contains(&cause), "{status}");
        assert!(!status.contains("no majority"), "{status}");
        simulation.hardware.repair();
    }
}
