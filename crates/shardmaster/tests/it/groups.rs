//! Groups without identities join, follow the configurations and leave, through [`Client`] alone.

use std::{assert_matches, collections::BTreeMap, sync::Arc, time::Duration};

use net::{Addr, MemoryNetwork, Network, RunningNode};
use paxosrsm::{NodeAddrs, Server, Service};
use protocol::{Gid, NodeId};
use shardmaster::{
    Change, Client, ConfigNum, Connections, Error, JoiningGroup, NextMap, Query, QueryResult,
    Refusal, Scheme, ShardId, ShardMaster, limits::MIN_RETAINED_CONFIGS,
};

use crate::fixture::{self, IDENTITY, assert_applied, members};

/// A shardmaster of one replica, with the client of an operator and that of a group's server.
struct Setup {
    operator: Client,
    server: Client,
    _master: RunningNode,
}

impl Setup {
    async fn start() -> Self {
        let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
        let addrs = BTreeMap::from([(NodeId(1), Addr::from("master"))]);
        let builder = Server::builder(NodeId(1), NodeAddrs(addrs.clone()))
            .network(network.clone())
            .in_memory();
        let initial = ShardMaster::new(Scheme::HashTag, 4);
        let master = shardmaster::server::open(builder, initial).await.unwrap();

        let operator = Client::new(Connections::new(network.clone(), addrs.clone(), 1), 1);
        let server = Client::for_node(NodeId(4), network, addrs, 2);
        Self { operator, server, _master: master }
    }

    async fn join(&mut self, gid: u32) -> ConfigNum {
        self.operator.join(Gid(gid), JoiningGroup::new(members(gid))).await.unwrap()
    }

    /// Adopts and reports each configuration after `current`, and returns their numbers.
    async fn follow(&mut self, gid: u32, current: u64) -> Vec<u64> {
        let gid = Gid(gid);
        let mut current = ConfigNum(current);
        let mut adopted = Vec::new();
        while let NextMap::Found(map) = self.server.next_map(gid, current).await.unwrap() {
            current = map.num;
            adopted.push(current.0);
            self.server.report_installed(gid, current).await.unwrap();
        }
        adopted
    }

    async fn is_installed(&mut self, num: ConfigNum) -> bool {
        self.operator.wait_until_installed(num, Duration::ZERO).await.unwrap()
    }
}

#[virtual_time::test]
async fn groups_join_follow_each_configuration_and_leave() {
    let mut setup = Setup::start().await;
    assert_eq!(setup.server.next_map(Gid(1), ConfigNum(0)).await, Ok(NextMap::NotYet));

    setup.join(1).await;
    setup.join(2).await;
    let left_at = setup.operator.leave(Gid(1)).await.unwrap();

    // Group 1 is needed until group 2 has reported that it has the shards.
    assert_eq!(setup.follow(1, 0).await, [1, 2, 3]);
    assert_eq!(setup.server.has_installed(Gid(2), left_at).await, Ok(false));
    assert!(!setup.is_installed(left_at).await);

    assert_eq!(setup.follow(2, 0).await, [2, 3]);
    assert_eq!(setup.server.has_installed(Gid(2), left_at).await, Ok(true));
    assert!(setup.is_installed(left_at).await);

    // Group 1 has finished draining, so it skips what happens until it joins again.
    setup.join(3).await;
    setup.join(1).await;
    assert_eq!(setup.follow(1, 3).await, [5]);
}

#[virtual_time::test]
async fn group_behind_its_own_report_is_outdated() {
    let mut setup = Setup::start().await;
    let num = setup.join(1).await;
    setup.follow(1, 0).await;

    assert_eq!(setup.server.next_map(Gid(1), ConfigNum(0)).await, Ok(NextMap::Outdated(num)));
}

#[virtual_time::test]
async fn only_a_node_can_report() {
    let mut setup = Setup::start().await;
    let num = setup.join(1).await;

    assert_eq!(setup.operator.report_installed(Gid(1), num).await, Err(Error::Malformed));
    assert!(!setup.is_installed(num).await);
}

#[virtual_time::test]
async fn without_reports_changes_go_on_and_configurations_and_addresses_are_kept() {
    let mut setup = Setup::start().await;
    let first = setup.join(1).await;
    setup.join(2).await;
    setup.join(3).await;
    let left_at = setup.operator.leave(Gid(1)).await.unwrap();
    for _ in 0..=MIN_RETAINED_CONFIGS {
        let owner = setup.operator.map(None).await.unwrap().owner(ShardId(0));
        let other = if owner == Gid(2) { Gid(3) } else { Gid(2) };
        setup.operator.move_shard(ShardId(0), other).await.unwrap();
    }

    assert_eq!(setup.server.map(Some(first)).await.unwrap().num, first);
    assert_eq!(setup.server.map(None).await.unwrap().members(Gid(1)), Some(&members(1)));
    assert!(!setup.is_installed(left_at).await);

    let with_other_nodes = setup.operator.join(Gid(1), JoiningGroup::new(members(9))).await;
    assert_eq!(with_other_nodes, Err(Refusal::MembersChanged(Gid(1)).into()));
    setup.join(1).await;
}

#[virtual_time::test]
async fn calls_without_identity_do_not_count_for_a_group_that_has_one() {
    let mut setup = Setup::start().await;
    let num = setup.operator.change(fixture::join(&[1])).await.unwrap();

    assert_eq!(setup.server.next_map(Gid(1), ConfigNum(0)).await, Ok(NextMap::NotYet));
    setup.server.report_installed(Gid(1), num).await.unwrap();
    assert!(!setup.is_installed(num).await);
}

/// So a join without an identity cannot take the protection away from a group that relies on its own.
#[test]
fn calls_with_an_identity_do_not_count_for_a_group_that_has_none() {
    let mut master = ShardMaster::new(Scheme::HashTag, 4);
    let join = Change::Join([(Gid(1), JoiningGroup::new(members(1)))].into());
    let num = assert_applied(&mut master, join).num;

    let query =
        Query::NextConfig { gid: Gid(1), current: ConfigNum(0), identity: IDENTITY, membership: 0 };
    assert_matches!(master.query(query), QueryResult::NextConfig(None, _));

    fixture::report(&mut master, 1, num.0, &[]);
    let installed = master.query(Query::Installed(vec![(Gid(1), num)]));
    assert_eq!(installed, QueryResult::Installed(vec![false]));
}
