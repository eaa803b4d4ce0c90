//! A [`Service`] on three servers in virtual time, called through its typed [`Client`].

#![allow(clippy::disallowed_types, reason = "the state of a user may have a HashMap")]

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt, future::join_all};
use net::{MemoryNetwork, Network};
use paxosrsm::{
    Builder, Client, Error, MembershipError, NodeAddrs, NodeId, Server, Service,
    consensus::ChangeError, message::ReplicaStatus,
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use wal::{NodeStorage, SimDisk, storage::SnapshotExecutor};

/// Counts how often each number was submitted, and responds with the total.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Tally(HashMap<u32, u32>);

impl Service for Tally {
    type Command = u32;
    type Response = u32;
    type Query = ();
    type QueryResult = u32;

    fn apply(&mut self, number: u32) -> u32 {
        *self.0.entry(number).or_default() += 1;
        self.query(())
    }

    fn query(&self, (): ()) -> u32 {
        self.0.values().sum()
    }
}

/// The network and the disks of a group that the nodes 1 to 3 found.
pub(super) struct Group {
    pub(super) network: Arc<dyn Network>,
    pub(super) disks: BTreeMap<u16, SimDisk>,
}

pub(super) fn members(ids: impl IntoIterator<Item = u16>) -> NodeAddrs {
    NodeAddrs(ids.into_iter().map(|id| (NodeId(id), format!("n{id}").into())).collect())
}

impl Group {
    pub(super) fn new() -> Self {
        Self { network: Arc::new(MemoryNetwork::new()), disks: BTreeMap::new() }
    }

    pub(super) fn storage(&mut self, id: u16) -> NodeStorage {
        let config = wal::Config { inline: true, ..wal::Config::small() };
        let disk = self.disks.entry(id).or_insert_with(|| {
            let disk = SimDisk::new();
            wal::init(&disk, wal::random_disk_id(), NodeId(id), &config).unwrap();
            disk
        });
        let storage = NodeStorage::open_on(Arc::new(disk.clone()), NodeId(id), config).unwrap();
        let snapshot_executor = SnapshotExecutor::Task(Arc::new(|| Box::pin(async {})));
        NodeStorage { snapshot_executor, ..storage }
    }

    pub(super) fn builder(&mut self, id: u16) -> Builder {
        let builder = Server::builder(NodeId(id), members([1, 2, 3, id])).join(id > 3);
        builder.network(self.network.clone()).storage(self.storage(id)).snapshot_bytes(4096)
    }

    pub(super) async fn start<S: Service + Default>(&mut self, id: u16) -> Server<S> {
        self.builder(id).start(S::default()).await.unwrap()
    }

    pub(super) async fn start_all<S: Service + Default>(&mut self) -> BTreeMap<u16, Server<S>> {
        [(1, self.start(1).await), (2, self.start(2).await), (3, self.start(3).await)].into()
    }

    pub(super) fn client<S: Service>(&self) -> Client<S> {
        Client::with_network(self.network.clone(), members(1..=3))
    }
}

pub(super) async fn statuses<S: Service>(client: &Client<S>) -> Vec<ReplicaStatus> {
    client.status().await.into_values().flatten().collect()
}

/// Returns the status of the leader that has just answered a request.
pub(super) async fn leader<S: Service>(client: &Client<S>) -> ReplicaStatus {
    statuses(client)
        .await
        .into_iter()
        .find(|status| status.consensus.leader == Some(status.me))
        .unwrap()
}

#[virtual_time::test]
async fn concurrent_commands_count_once_and_survive_a_restart_from_snapshots() {
    let mut group = Group::new();
    let servers = group.start_all::<Tally>().await;
    let client = servers[&2].client();

    let submit = |number| {
        let client = client.clone();
        tokio::spawn(async move { client.submit(number).await.unwrap() })
    };
    let totals = join_all((0..1000).map(submit)).await.into_iter().flatten();
    assert_eq!(totals.collect::<BTreeSet<_>>(), (1..=1000).collect::<BTreeSet<_>>());

    sleep(Duration::from_secs(3)).await;
    for status in statuses(&client).await {
        simulator::assert_choice(
            status.commands == 1000 + 64,
            "a client registers 64 sessions, once each",
        );
        assert!(status.snapshot.0 > 0);
        assert_eq!(status.differences, [].into(), "the order of a HashMap is no difference");
    }

    join_all(servers.into_values().map(Server::shutdown)).await;
    let _servers = group.start_all::<Tally>().await;
    assert_eq!(client.submit(0).await, Ok(1001));
}

#[virtual_time::test]
async fn dropped_request_leaves_its_session_to_the_next() {
    let mut group = Group::new();
    let _servers = group.start_all::<Tally>().await;
    let client = group.client::<Tally>();
    client.submit(0).await.unwrap();
    assert_eq!(client.submit(1).now_or_never(), None);
    let total = client.submit(2).await.unwrap();
    assert_eq!(leader(&client).await.commands, u64::from(total) + 1, "one registration");
}

#[virtual_time::test]
async fn client_that_was_given_one_founder_outlives_it() {
    let mut group = Group::new();
    let mut servers = group.start_all::<Tally>().await;
    let client = Client::<Tally>::with_network(group.network.clone(), members([1]));
    client.submit(0).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    servers.remove(&1).unwrap().shutdown().await.unwrap();
    assert_eq!(client.submit(0).await, Ok(2));
}

#[virtual_time::test]
async fn shutdown_leaves_a_new_leader() {
    let mut group = Group::new();
    let mut servers = group.start_all::<Tally>().await;
    let client = group.client::<Tally>();
    client.submit(0).await.unwrap();
    sleep(Duration::from_secs(3)).await;
    let old = leader(&client).await.me;
    servers.remove(&old.0).unwrap().shutdown().await.unwrap();
    assert_ne!(leader(&client).await.me, old);
}

#[virtual_time::test]
async fn client_outlives_the_replacement_of_all_founders() {
    let mut group = Group::new();
    let mut servers = group.start_all::<Tally>().await;
    let client = group.client::<Tally>();
    for (old, new) in [(1, 4), (2, 5), (3, 6)] {
        client.submit(0).await.unwrap();
        servers.insert(new, group.start(new).await);
        for _ in 0..2 {
            client.replace(NodeId(old), NodeId(new), format!("n{new}")).await.unwrap();
        }
        servers.remove(&old).unwrap().wait().await.expect("a removal is no error");
    }
    assert_eq!(client.query(()).await, Ok(3));
    assert_eq!(servers[&4].client().query(()).await, Ok(3));
}

#[virtual_time::test]
async fn failed_replacement_names_its_cause() {
    let mut group = Group::new();
    let _servers = group.start_all::<Tally>().await;
    let client = group.client::<Tally>();
    let replace = async |old, new, addr| client.replace(NodeId(old), NodeId(new), addr).await;
    let error = replace(3, 4, "n4").await.unwrap_err().to_string();
    assert!(error.contains("start n4 with `join`"), "{error}");
    let _new = group.start::<Tally>(4).await;
    let unknown = MembershipError::Refused(ChangeError::NoSuchMember(NodeId(9)));
    assert_eq!(replace(9, 4, "n4").await, Err(unknown));
    let error = replace(3, 2, "n4").await.unwrap_err().to_string();
    assert!(error.contains("is n4, not n2"), "{error}");
    assert_eq!(leader(&client).await.consensus.membership.unwrap().number, 0);
}

#[virtual_time::test]
async fn waiting_requests_end_within_the_timeout() {
    let client = Group::new().client::<Tally>();
    let start = Instant::now();
    let results = join_all((0..200).map(|number| client.submit(number))).await;
    assert!(results.iter().all(|result| matches!(result, Err(Error::Unreachable(_)))));
    assert!(start.elapsed() < client.timeout + Duration::from_secs(1));
}
