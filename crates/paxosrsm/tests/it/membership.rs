//! A group grows, shrinks and recovers through the calls of the README.

use std::{assert_matches, collections::BTreeMap, time::Duration};

use futures_util::{FutureExt, future::join_all};
use paxosrsm::{
    Client, MembershipError, MultiPaxos, NodeId, Server, Service,
    consensus::ChangeError,
    sessions::Sessions,
    survivor::{Survivor, SurvivorError},
};
use tokio::time::{sleep, timeout};

use super::service::{Group, Tally, leader, members};

/// Returns the numbers of voters and of learners.
async fn size(client: &Client<Tally>) -> (usize, usize) {
    client.query(()).await.unwrap();
    let membership = leader(client).await.consensus.membership.unwrap();
    (membership.voters.len(), membership.learners.len())
}

#[virtual_time::test]
async fn group_grows_from_one_node_and_shrinks_by_its_leaders() {
    let mut group = Group::new();
    let mut servers = BTreeMap::new();
    for id in 1..=3 {
        let builder = Server::builder(NodeId(id), members([1, id])).join(id > 1);
        let builder = builder.network(group.network.clone()).storage(group.storage(id));
        let server = builder.start(Tally::default()).await.unwrap();
        server.client().add_voter(NodeId(id), format!("n{id}")).await.unwrap();
        assert_eq!(server.client().submit(0).await, Ok(id.into()));
        assert_eq!(size(&server.client()).await, (id.into(), 0));
        servers.insert(id, server);
    }

    let client = servers[&3].client();
    for voters in [2, 1] {
        let old = leader(&client).await.me;
        for _ in 0..2 {
            client.remove(old).await.unwrap();
        }
        servers.remove(&old.0).unwrap().wait().await.unwrap();
        assert_eq!(size(&client).await, (voters, 0));
        assert_eq!(client.add_voter(old, "n9").await, Err(ChangeError::IdUsed(old).into()));
    }

    assert_eq!(client.remove(leader(&client).await.me).await, Err(ChangeError::LastVoter.into()));
    assert_eq!(client.remove(NodeId(9)).await, Err(ChangeError::NoSuchMember(NodeId(9)).into()));
    assert_eq!(client.query(()).await, Ok(3));
}

#[virtual_time::test]
async fn learner_reads_the_latest_write_and_can_become_a_voter() {
    let mut group = Group::new();
    let _servers = group.start_all::<Tally>().await;
    let client = group.client::<Tally>();
    let learner = group.start::<Tally>(4).await;
    client.add_learner(NodeId(4), "n4").await.unwrap();
    assert_eq!(size(&client).await, (3, 1));
    client.submit(0).await.unwrap();
    assert_eq!(learner.local().query(()).await, Ok(1));
    client.add_voter(NodeId(4), "n4").await.unwrap();
    assert_eq!(size(&client).await, (4, 0));
}

#[virtual_time::test]
async fn removal_that_would_cost_the_majority_names_the_dead_node() {
    let mut group = Group::new();
    let mut servers = group.start_all::<Tally>().await;
    let client = group.client::<Tally>();
    client.submit(0).await.unwrap();
    servers.remove(&3).unwrap().crash().await.unwrap();
    sleep(client.timeout).await;
    let result = client.remove(NodeId(2)).await;
    assert_matches!(&result, Err(MembershipError::Stalled(why)) if why.contains("n3"));
    client.remove(NodeId(3)).await.unwrap();
    assert_eq!(size(&client).await, (2, 0));
}

#[virtual_time::test]
async fn survivor_recovers_once_the_others_are_down_and_grows_again() {
    let mut group = Group::new();
    let mut servers = group.start_all::<Tally>().await;
    let client = group.client::<Tally>();
    client.submit(0).await.unwrap();
    assert_eq!(servers[&1].local().query(()).await, Ok(1));
    for id in [1, 2] {
        servers.remove(&id).unwrap().crash().await.unwrap();
    }
    let refused = group.builder(1).recover(Tally::default()).await;
    assert!(matches!(refused, Err(SurvivorError::MemberIsUp(NodeId(3)))));
    servers.remove(&3).unwrap().crash().await.unwrap();
    group.builder(1).recover(Tally::default()).await.unwrap().save().unwrap();
    let _survivor = group.start::<Tally>(1).await;
    let new = group.start::<Tally>(4).await;
    assert_eq!(client.submit(0).await, Ok(2));
    client.add_voter(NodeId(4), "n4").await.unwrap();
    assert_eq!((size(&client).await, new.local().query(()).await), ((2, 0), Ok(2)));
}

#[virtual_time::test]
async fn tie_breaker_never_leads_after_crashes_and_shutdowns() {
    let mut group = Group::new();
    let config = |me, all: &[_]| MultiPaxos::new(me, all).can_lead(false);
    let tie_breaker = group.builder(3).consensus(config).start(Tally::default()).await.unwrap();
    let mut servers =
        BTreeMap::from([(1, group.start::<Tally>(1).await), (2, group.start(2).await)]);
    let client = group.client::<Tally>();
    client.submit(0).await.unwrap();
    for round in 0..16 {
        tie_breaker.local().query(()).await.unwrap();
        let NodeId(old) = tie_breaker.local().leader().borrow().unwrap();
        let server = servers.remove(&old).expect("node 3 does not lead");
        if round % 2 == 0 { server.crash().await } else { server.shutdown().await }.unwrap();
        client.submit(0).await.unwrap();
        servers.insert(old, group.start(old).await);
        servers[&old].local().query(()).await.unwrap();
    }
    client.remove(NodeId(1)).await.unwrap();
    let error = client.remove(NodeId(2)).await.unwrap_err().to_string();
    assert!(error.contains("`can_lead`"), "{error}");
}

#[virtual_time::test]
async fn first_node_restarts_with_join_and_is_then_refused_with_an_empty_directory() {
    let mut group = Group::new();
    let network = group.network.clone();
    let start = async |id, other, storage| {
        let builder = Server::builder(NodeId(id), members([id, other])).join(id != other);
        builder.network(network.clone()).storage(storage).start(Tally::default()).await.unwrap()
    };
    let mut servers = Vec::new();
    for id in 1..=3 {
        servers.push(start(id, 1, group.storage(id)).await);
        servers[0].client().add_voter(NodeId(id), format!("n{id}")).await.unwrap();
    }
    servers.remove(0).crash().await.unwrap();
    let restarted = start(1, 2, group.storage(1)).await;
    assert_eq!(restarted.local().query(()).await, Ok(0));
    restarted.crash().await.unwrap();
    let mut emptied = start(1, 2, Group::new().storage(1)).await;
    let error = timeout(Duration::from_secs(60), emptied.wait()).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("must not vote"), "{error}");
}

#[virtual_time::test]
async fn member_that_returns_after_a_recovery_stops_and_keeps_the_lost_commands() {
    let mut group = Group::new();
    let mut servers = group.start_all::<Tally>().await;
    let client = group.client::<Tally>();
    servers[&1].local().query(()).await.unwrap();
    servers.remove(&1).unwrap().crash().await.unwrap();
    client.submit(0).await.unwrap();
    for server in servers.into_values() {
        server.crash().await.unwrap();
    }
    group.builder(1).recover(Tally::default()).await.unwrap().save().unwrap();
    let survivor = group.start::<Tally>(1).await;
    let mut returned = group.start::<Tally>(2).await;
    let error = timeout(Duration::from_secs(60), returned.wait()).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("recovered without this node"), "{error}");
    drop(returned);
    assert_eq!(survivor.local().query(()).await, Ok(0));

    let kept = Survivor::read_state(NodeId(2), group.storage(2), Sessions::new(Tally::default()));
    assert_eq!(kept.unwrap().service().query(()), 1);
    let error = group.builder(2).start(Tally::default()).await.err().unwrap().to_string();
    assert!(error.contains("unless the group was recovered"), "{error}");
}

#[virtual_time::test]
async fn client_of_the_only_node_follows_its_own_replacement() {
    let mut group = Group::new();
    let mut servers = Vec::new();
    for id in 1..=2 {
        let builder = Server::builder(NodeId(id), members([1, id])).join(id > 1);
        let builder = builder.network(group.network.clone()).storage(group.storage(id));
        servers.push(builder.start(Tally::default()).await.unwrap());
    }
    let client = servers[0].client();
    client.submit(0).await.unwrap();
    client.replace(NodeId(1), NodeId(2), "n2").await.unwrap();
    servers.remove(0).wait().await.unwrap();
    assert_eq!(client.submit(0).await, Ok(2));
}

#[virtual_time::test]
async fn recovery_asks_the_given_members_that_its_directory_does_not_know() {
    let mut group = Group::new();
    let mut servers = group.start_all::<Tally>().await;
    let client = group.client::<Tally>();
    servers[&1].local().query(()).await.unwrap();
    servers.remove(&1).unwrap().crash().await.unwrap();
    for (old, new) in [(2, 4), (3, 5)] {
        servers.insert(new, group.start(new).await);
        client.replace(NodeId(old), NodeId(new), format!("n{new}")).await.unwrap();
        servers.remove(&old).unwrap().wait().await.unwrap();
    }

    let builder = Server::builder(NodeId(1), members([1, 4, 5])).network(group.network.clone());
    let refused = builder.storage(group.storage(1)).recover(Tally::default()).await;
    assert!(matches!(refused, Err(SurvivorError::MemberIsUp(NodeId(4 | 5)))));
}

#[virtual_time::test]
async fn survivor_with_the_acknowledged_command_outranks_a_longer_log_of_an_old_leader() {
    let mut group = Group::new();
    let mut servers = group.start_all::<Tally>().await;
    let client = group.client::<Tally>();
    join_all((0..2).map(|_| client.submit(0).map(Result::unwrap))).await;
    sleep(Duration::from_secs(2)).await;

    // The leader votes for two commands that nobody else gets.
    let NodeId(old) = leader(&client).await.me;
    let old_leader = servers.remove(&old).unwrap();
    let others: Vec<_> = servers.keys().copied().collect();
    join_all(servers.into_values().map(Server::crash)).await;
    for _ in 0..2 {
        assert!(timeout(Duration::from_millis(50), client.submit(0)).await.is_err());
    }
    old_leader.crash().await.unwrap();

    // A node records its chosen slots with its next vote. So the follower must learn of them first.
    let servers = [group.start::<Tally>(others[0]).await, group.start(others[1]).await];
    servers[0].local().query(()).await.unwrap();
    client.submit(0).await.unwrap();
    join_all(servers.map(Server::crash)).await;

    let stale = group.builder(old).recover(Tally::default()).await.unwrap().progress();
    let current = group.builder(others[0]).recover(Tally::default()).await.unwrap().progress();
    assert_eq!(stale.chosen, current.chosen);
    assert!(stale.applied > current.applied && current > stale, "{stale}; {current}");
}

#[virtual_time::test]
async fn node_with_another_origin_does_not_join() {
    let mut group = Group::new();
    let _servers = group.start_all::<Tally>().await;
    let engine = |me, founders: &[_]| MultiPaxos::new(me, founders).origin("another database");
    let mut new = group.builder(4).consensus(engine).start(Tally::default()).await.unwrap();
    assert!(group.client::<Tally>().add_learner(NodeId(4), "n4").await.is_err());
    let error = timeout(Duration::from_secs(60), new.wait()).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("origin"), "{error}");
}
