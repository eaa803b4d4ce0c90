//! Tests of founding: a model check of its rules, and nodes in virtual time.

use std::{
    collections::BTreeMap,
    hash::Hash,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use net::{
    Addr, ConnectionLimits, Founding, Identity, IdentityError, MemoryNetwork, Network, Parent,
    RunningNode, Server,
    handshake::{ConnectionRefusal, HandshakeError, Hello, fetch_info},
};
use protocol::{ClusterId, DiskId, NodeId, Roster, RosterStore};
use sim::{Model, explore};
use tokio::time::{sleep, timeout};

use crate::echo_service::{self, Request, SERVER};

/// Every roster that each disk has had, oldest first. Disks with the same node id run side by side,
/// and a node may read any old roster. This covers lost disks, restarts and delayed replies.
#[derive(Clone, Hash)]
struct Histories(Vec<Vec<Roster>>);

impl Histories {
    fn current(&self) -> impl Iterator<Item = &Roster> {
        self.0.iter().filter_map(|history| history.last())
    }
}

impl Model for Histories {
    type Action = Roster;

    fn actions(&self) -> Vec<Roster> {
        let mut steps = Vec::new();
        for roster in self.current().filter(|roster| !roster.is_founded) {
            let others = || self.0.iter().flatten().filter(|other| other.node != roster.node);
            for first in others() {
                steps.extend(roster.advance(std::slice::from_ref(first)));
                for second in others().filter(|second| second.node > first.node) {
                    steps.extend(roster.advance(&[first.clone(), second.clone()]));
                }
            }
        }
        steps.dedup();
        steps
    }

    fn successor(&self, roster: &Roster) -> Self {
        let mut next = self.clone();
        next.0[roster.disk.0 as usize].push(roster.clone());
        next
    }

    fn key(&self) -> impl Hash {
        self
    }
}

#[test]
fn no_order_of_events_lets_two_disks_share_an_id() {
    // Disks 3 and above are second disks for the node ids 0, 1 and 2.
    let new_disk = |disk: u16| {
        let (node, members) = (NodeId(disk % 3), (0..3).map(NodeId).collect());
        vec![Roster { node, disk: DiskId(disk.into()), members, ..Roster::default() }]
    };
    let disks = if sim::is_soak() { 6 } else { 5 };
    let mut most_founded = 0;
    let checked = explore(Histories((0..disks).map(new_disk).collect()), 12, |state| {
        let founded = || state.current().filter(|roster| roster.is_founded);
        most_founded = most_founded.max(founded().count());
        for (voter, other) in founded().flat_map(|a| state.current().map(move |b| (a, b))) {
            let is_member = voter.disks[&other.node] == other.disk;
            let next = other.advance(std::slice::from_ref(voter)).unwrap_or(other.clone());
            if is_member && (next.disks != voter.disks || next.cluster() != voter.cluster()) {
                return Err(format!("member {other:?} cannot finish founding from {voter:?}"));
            }
            if is_member == other.is_refused_by(voter) {
                return Err(format!("{voter:?} wrongly accepts or refuses {other:?}"));
            }
        }
        Ok(())
    });
    checked.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(most_founded, usize::from(disks / 3 * 3), "each group needs three disks of its own");
}

/// A virtual time within which every founding completes.
const FOUNDING_TIME: Duration = Duration::from_secs(10);

struct Disk(Mutex<Roster>);

impl RosterStore for Disk {
    fn load(&self) -> Roster {
        self.0.lock().unwrap().clone()
    }

    fn save(&self, roster: &Roster) -> io::Result<()> {
        self.0.lock().unwrap().clone_from(roster);
        Ok(())
    }

    fn is_log_used(&self, _: protocol::Gid) -> bool {
        unreachable!("founding uses no log")
    }

    fn note_log_used(&self, _: protocol::Gid) -> io::Result<()> {
        unreachable!("founding uses no log")
    }
}

fn disk(id: u64) -> Arc<Disk> {
    Arc::new(Disk(Mutex::new(Roster { disk: DiskId(id), ..Roster::default() })))
}

type Node = RunningNode<Identity>;

/// The addresses of three members.
struct Group {
    network: Arc<dyn Network>,
    addrs: BTreeMap<NodeId, Addr>,
    parent: Option<Parent>,
}

impl Group {
    fn new() -> Self {
        let addrs = (1..=3).map(|id| (NodeId(id), format!("n{id}:1").into())).collect();
        Self { network: Arc::new(MemoryNetwork::new()), addrs, parent: None }
    }

    async fn start(&self, id: u16, disk: Arc<Disk>) -> Node {
        let founding =
            Founding::open(&self.network, NodeId(id), &self.addrs, self.parent.clone(), disk);
        let founding = founding.await.unwrap();
        let (identity, echo) =
            (founding.identity(), echo_service::service(ConnectionLimits::CLIENT));
        let server = Server::new(identity.clone())
            .mount("peer", echo.clone().members(identity.clone()))
            .mount("echo", echo);
        let mut node = server.start(self.network.listen(&self.addrs[&NodeId(id)]).await.unwrap());
        node.tasks.spawn_fallible(founding.run());
        node.with_handle(identity)
    }

    async fn start_all(&self, disks: [Arc<Disk>; 3]) -> Vec<Node> {
        let mut nodes = Vec::new();
        for (id, disk) in (1..).zip(disks) {
            nodes.push(self.start(id, disk).await);
        }
        sleep(FOUNDING_TIME).await;
        nodes
    }

    async fn refusal(&self, node: &Node, hello: Hello) -> Option<ConnectionRefusal> {
        match fetch_info(&*self.network, &node.addr, &hello, FOUNDING_TIME).await.err()? {
            HandshakeError::Refused(refusal) => Some(refusal),
            error => panic!("{error}"),
        }
    }
}

fn clusters(nodes: &[Node]) -> Vec<Option<ClusterId>> {
    nodes.iter().map(|node| node.handle.cluster()).collect()
}

#[tokio::test(start_paused = true)]
async fn group_waits_for_all_members_and_may_replace_a_disk_until_then() {
    let group = Group::new();
    let (first, lost) = (group.start(1, disk(1)).await, group.start(2, disk(9)).await);
    sleep(FOUNDING_TIME).await;
    for hello in [Identity::client().hello("echo"), lost.handle.hello("peer")] {
        let refusal = group.refusal(&first, hello).await.unwrap().to_string();
        assert!(refusal.contains("waits for n3:1"), "{refusal}");
    }
    lost.shutdown().await.unwrap();
    let nodes = [first, group.start(2, disk(2)).await, group.start(3, disk(3)).await];
    sleep(FOUNDING_TIME).await;
    assert_eq!(clusters(&nodes), [Some(nodes[0].handle.cluster().unwrap()); 3]);
}

#[tokio::test(start_paused = true)]
async fn peer_service_admits_only_noted_disks() {
    let group = Group::new();
    let nodes = group.start_all([1, 2, 3].map(disk)).await;
    let member = nodes[1].handle.hello("peer");
    assert_eq!(group.refusal(&nodes[0], member.clone()).await, None);
    for disk in [None, Some(DiskId(3)), Some(DiskId(9))] {
        let refusal = group.refusal(&nodes[0], Hello { disk, ..member.clone() }).await;
        assert_eq!(refusal, Some(ConnectionRefusal::NotAMember));
    }
}

#[tokio::test(start_paused = true)]
async fn one_surviving_disk_stops_new_disks_and_unused_copies() {
    let group = Group::new();
    let mut nodes = group.start_all([1, 2, 3].map(disk)).await;
    for node in nodes.split_off(1) {
        node.shutdown().await.unwrap();
    }
    // Node 2 returns with a new disk, and node 3 with a copy of its disk from before founding.
    for mut node in [group.start(2, disk(9)).await, group.start(3, disk(3)).await] {
        let error = timeout(FOUNDING_TIME, node.wait()).await.unwrap().unwrap_err();
        assert_eq!(error.downcast().ok(), Some(IdentityError::Replaced(nodes[0].addr.clone())));
    }
}

#[tokio::test(start_paused = true)]
async fn new_node_with_the_address_of_another_group_is_not_told_that_its_disk_is_lost() {
    let mut group = Group::new();
    let nodes = group.start_all([1, 2, 3].map(disk)).await;
    group.addrs = [(NodeId(1), nodes[0].addr.clone()), (NodeId(4), "n4:1".into())].into();
    let mut misconfigured = group.start(4, disk(4)).await;
    let error = timeout(FOUNDING_TIME, misconfigured.wait()).await.unwrap().unwrap_err();
    assert_eq!(error.downcast().ok(), Some(IdentityError::Foreign(nodes[0].addr.clone())));
}

#[tokio::test(start_paused = true)]
async fn group_founded_again_is_another_cluster() {
    let group = Group::new();
    let client =
        echo_service::peers_with(group.network.clone(), &group.addrs[&SERVER], Identity::client());
    for (disks, is_served) in [([1, 2, 3], true), ([4, 5, 6], false)] {
        let nodes = group.start_all(disks.map(disk)).await;
        assert!(clusters(&nodes).iter().all(Option::is_some));
        assert_eq!(echo_service::call(&client, Request::WhoAmI).await.is_ok(), is_served);
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn different_origins_do_not_found_a_group() {
    let disks = [1, 2, 3].map(disk);
    disks[2].0.lock().unwrap().origin = "a snapshot".to_owned();
    assert_eq!(clusters(&Group::new().start_all(disks).await), [None; 3]);
}

#[tokio::test(start_paused = true)]
async fn group_waits_for_its_parent_and_joins_its_cluster() {
    let addr = Addr::from("parent:1");
    let parent = Parent { service: "echo", addrs: [(SERVER, addr.clone())].into() };
    let group = Group { parent: Some(parent), ..Group::new() };
    let nodes = group.start_all([1, 2, 3].map(disk)).await;
    assert_eq!(clusters(&nodes), [None; 3]);
    let server = Server::new(Identity::fixed(ClusterId(7), SERVER))
        .mount("echo", echo_service::service(ConnectionLimits::CLIENT));
    let _parent = echo_service::serve_with(&*group.network, &addr, server).await;
    sleep(FOUNDING_TIME).await;
    assert_eq!(clusters(&nodes), [Some(ClusterId(7)); 3]);
}

/// Connecting takes two round trips of 3 s each.
#[tokio::test(start_paused = true)]
async fn group_is_founded_although_connecting_takes_seconds() {
    let (mut group, faults) = (Group::new(), net::FaultInjector::new());
    group.network = Arc::new(faults.wrap(group.network, "all"));
    faults.delay("all", "all", Duration::from_millis(1500));
    let nodes = group.start_all([1, 2, 3].map(disk)).await;
    sleep(6 * FOUNDING_TIME).await;
    assert_eq!(clusters(&nodes), [Some(nodes[0].handle.cluster().expect("founded")); 3]);
}
