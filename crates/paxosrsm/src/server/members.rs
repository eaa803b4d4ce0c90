//! What a node does with the memberships of its groups. It takes its peers' addresses and its
//! cluster id from them, and says whom it waits for until it has them.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use futures_util::future::try_join;
use net::{Addr, ConnectionPool, Identity, IdentityError, Inbox, Network, Parent};
use parking_lot::{Mutex, MutexGuard};
use paxos::{Membership, founding::Refusal};
use protocol::{ClusterId, Gid, NodeId};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use wal::directory::ClusterFile;

use crate::{
    message::{Reply, Request},
    production::version,
};

/// The interval at which a new node checks whom it is waiting for.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// A replica's newest membership. `None` until its group is founded, or has added it.
pub type MembershipWatch = watch::Receiver<Option<Arc<Membership>>>;

type Addresses = BTreeMap<NodeId, Addr>;

/// The addresses of a node's peers. All its groups share one address for each peer.
pub(super) struct AddressBook {
    pub(super) identity: Identity,
    pools: [Arc<ConnectionPool>; 3],
    /// The members of each group, at the addresses that the group has reported last.
    groups: Mutex<BTreeMap<Gid, Addresses>>,
}

impl AddressBook {
    pub(super) fn new(
        identity: Identity,
        pools: [Arc<ConnectionPool>; 3],
        groups: BTreeMap<Gid, Addresses>,
    ) -> Self {
        identity.set_members(groups.values().flatten().map(|(id, addr)| (*id, addr.clone())));
        Self { identity, pools, groups: Mutex::new(groups) }
    }

    /// Applies the addresses that have changed in `group`, so that a group which has not heard of a
    /// move does not undo it.
    ///
    /// The pools keep former members, because a removed node must learn of its removal.
    pub(super) fn update(&self, group: Gid, new: &Membership, addrs: &BTreeMap<NodeId, String>) {
        let mut groups = self.groups();
        let old = groups.remove(&group).unwrap_or_default();

        let mut members = Addresses::new();
        for (node, _) in new.members() {
            let addr = match addrs.get(&node) {
                Some(reported) if !reported.is_empty() => Some(reported.as_str().into()),
                _ => old.get(&node).cloned(),
            };
            let Some(addr) = addr else { continue };
            if old.get(&node) != Some(&addr) {
                for pool in &self.pools {
                    pool.set_addr(node, addr.clone());
                }
            }
            members.insert(node, addr);
        }

        groups.insert(group, members);
        self.publish(&groups);
    }

    /// Forgets a group that has removed this node.
    pub(super) fn remove(&self, group: Gid) {
        let mut groups = self.groups();
        groups.remove(&group);
        self.publish(&groups);
    }

    fn groups(&self) -> MutexGuard<'_, BTreeMap<Gid, Addresses>> {
        self.groups.lock()
    }

    /// Tells the node's identity the members of all groups, and their addresses.
    fn publish(&self, groups: &BTreeMap<Gid, Addresses>) {
        let members = groups.values().flat_map(BTreeMap::keys);
        let addrs: Addresses = members.map(|node| (*node, self.addr(*node))).collect();
        self.identity.set_members(addrs);
    }

    fn addr(&self, node: NodeId) -> Addr {
        match self.pools[0].peer(node) {
            Some((addr, _)) => addr,
            None => node.to_string().into(),
        }
    }

    /// Explains a refusal with the address of the node that it came from.
    pub(super) fn explain(&self, refusal: Refusal) -> io::Error {
        io::Error::other(match refusal {
            Refusal::Replaced(by) => IdentityError::Replaced(self.addr(by)),
            Refusal::ReplacedWhileFounding(by) => {
                IdentityError::ReplacedWhileFounding(self.addr(by))
            }
            Refusal::Foreign(by) => IdentityError::Foreign(self.addr(by)),
            Refusal::IdUsed => IdentityError::IdUsed,
            Refusal::OtherOrigin => {
                return io::Error::other(
                    "this node's origin is not its group's: start it with the initial state and the \
                     origin that the founders had",
                );
            }
        })
    }

    /// Says why the founding waits for `node`.
    fn describe_founder(&self, node: NodeId) -> String {
        let error = self.pools.iter().find_map(|pool| {
            let (_, error) = pool.peer(node)?;
            error
        });
        let cause = error.map_or("it is not ready".to_owned(), |error| error.cause.to_string());
        format!("{} ({cause})", self.addr(node))
    }
}

/// The task that gives a new node its cluster id, or checks the addresses of a restarted one.
pub(super) struct Startup<Q, R> {
    pub(super) network: Arc<dyn Network>,
    pub(super) book: Arc<AddressBook>,
    /// The cluster file of each replica.
    pub(super) files: Vec<Arc<ClusterFile>>,
    /// The nodes that have the cluster id. `None` if it is the identity of the first group.
    pub(super) parent: Option<Parent>,
    pub(super) replicas: Vec<StartingReplica<Q, R>>,
}

/// What [`Startup`] needs to know of one replica.
pub(super) struct StartingReplica<Q, R> {
    pub(super) handle: Inbox<Request<Q>, Reply<R>>,
    pub(super) membership: MembershipWatch,
    /// Whether it has recovered a membership, and is about to output it.
    pub(super) is_member: bool,
    pub(super) is_joining: bool,
}

impl<Q, R> StartingReplica<Q, R> {
    /// Waits for the first membership. Returns `None` if the replica stops before that.
    async fn first_membership(&self) -> Option<Arc<Membership>> {
        self.membership.clone().wait_for(Option::is_some).await.ok()?.clone()
    }
}

impl<Q, R> Startup<Q, R> {
    pub(super) async fn run(self) -> io::Result<()> {
        let identity = &self.book.identity;
        let is_new = identity.cluster().is_none();
        if is_new && let Some(parent) = &self.parent {
            let (id, version) = net::learn_cluster(&*self.network, identity, parent).await;
            version::raise(identity, &self.files, version).map_err(io::Error::other)?;
            self.set_cluster(id)?;
        }

        let check = async {
            if identity.cluster().is_none() {
                self.take_founded_cluster().await
            } else if is_new {
                Ok(())
            } else {
                self.check_addresses().await
            }
        };
        try_join(check, self.report_waiting()).await?;
        Ok(())
    }

    /// Waits until the first group is founded, and takes the cluster id from its membership.
    async fn take_founded_cluster(&self) -> io::Result<()> {
        let Some(founded) = self.replicas[0].first_membership().await else { return Ok(()) };
        self.set_cluster(cluster_id(&founded))
    }

    /// Checks the addresses of a restarted node, once its replicas have reported their members.
    async fn check_addresses(&self) -> io::Result<()> {
        // A configured address may be that of a former member, and belong to anyone by now.
        for replica in &self.replicas {
            if replica.is_member {
                replica.first_membership().await;
            }
        }
        net::check_addresses(&*self.network, &self.book.identity, self.parent.clone()).await
    }

    fn set_cluster(&self, id: ClusterId) -> io::Result<()> {
        for file in &self.files {
            file.save_id(id)?;
        }
        self.book.identity.set_cluster(id);
        Ok(())
    }

    /// Reports whom the node is waiting for, until each replica has a membership.
    async fn report_waiting(&self) -> io::Result<()> {
        let start = Instant::now();
        loop {
            sleep(REPORT_INTERVAL).await;

            let mut missing = Vec::new();
            for replica in &self.replicas {
                if replica.membership.borrow().is_none()
                    && let Ok(Reply::Status(status)) =
                        replica.handle.request(None, Request::Status).await
                    && status.replica.consensus.membership.is_none()
                {
                    let founders = status.replica.consensus.waiting_for;
                    missing.extend(founders.iter().map(|node| self.book.describe_founder(*node)));
                    if founders.is_empty() {
                        let other =
                            if replica.is_joining { "the group to add it" } else { "its disk" };
                        missing.push(other.to_owned());
                    }
                }
            }

            if missing.is_empty() {
                return Ok(());
            }
            missing.sort();
            missing.dedup();
            self.book.identity.report_waiting(start, missing.join(", "));
        }
    }
}

/// Returns the cluster id on which the founders of a group agree. A single founder draws it, because
/// its core needs no disk id.
fn cluster_id(first: &Membership) -> ClusterId {
    let is_alone = first.number == 0 && first.voters.len() == 1;
    ClusterId(if is_alone { wal::random_disk_id().0 } else { first.group.0 })
}
