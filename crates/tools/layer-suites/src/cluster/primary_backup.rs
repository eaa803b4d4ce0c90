//! A primary/backup store in a [`TestCluster`]: a view service and its servers.

use std::sync::Arc;

use net::{Addr, Inbox, Network, conformance::free_addrs};
use pbservice::{Client, Connections, Reply, Request, Status};
use protocol::NodeId;
use viewservice::{MemberAddr, SERVICE_NODE, View};
use wal::NodeStorage;

use super::{CLIENT_TIMEOUT, Parts, Server, Service, TestCluster, wait_until};

/// The fault label of the view service.
pub const VIEW_LABEL: &str = "n0";
/// The highest id of a server.
const MAX_SERVER: u16 = 3;

impl TestCluster {
    /// Starts a view service. The servers `n1` to `n3` are down.
    pub async fn primary_backup(parts: Parts) -> Self {
        let mut cluster = Self::new(parts);
        let addrs = free_addrs(&*cluster.parts.network, &[SERVICE_NODE]).await;
        cluster.add_hosts(&Service::Views, addrs);
        for node in (1..=MAX_SERVER).map(NodeId) {
            cluster.add_hosts(&Service::PrimaryBackup, [(node, Addr::any())].into());
        }
        cluster.start(SERVICE_NODE).await;
        cluster
    }

    /// Starts a store in memory, with the primary `n1` and the initialized backup `n2`.
    pub async fn pair(network: Arc<dyn Network>) -> Self {
        let mut cluster = Self::primary_backup(Parts::default().in_memory().network(network)).await;
        cluster.start(NodeId(1)).await;
        cluster.wait_for_members(1, None).await;
        cluster.start(NodeId(2)).await;
        cluster.wait_for_members(1, Some(2)).await;
        cluster
    }

    /// Starts a second server with the id `node`, under the fault label `label`.
    pub async fn open_duplicate(&self, node: NodeId, label: &str) -> Server {
        let storages = vec![NodeStorage::in_memory(u64::MAX)];
        self.open(node, label, storages).await.expect("the server starts")
    }

    /// Returns the address of the view service.
    #[must_use]
    pub fn view_addr(&self) -> Addr {
        self.addrs()[&SERVICE_NODE].clone()
    }

    /// Returns the view service's status.
    pub async fn view_status(&self) -> viewservice::Status {
        let handle: Inbox<_, viewservice::Reply> = self.handle(SERVICE_NODE);
        match handle.request(None, viewservice::Request::Status).await {
            Ok(viewservice::Reply::Status(status)) => status,
            other => panic!("{other:?}"),
        }
    }

    /// Waits until the view has these members and is acknowledged: its backup, if any, has the full
    /// state.
    pub async fn wait_for_members(&self, primary: u16, backup: Option<u16>) -> View {
        let id = |server: &Option<MemberAddr>| server.as_ref().map(|server| server.member.node.0);
        let has_members =
            |view: &View| id(&view.primary) == Some(primary) && id(&view.backup) == backup;
        self.wait_for_view(&format!("n{primary} is the primary of {backup:?}"), has_members).await
    }

    /// Waits for an acknowledged view that satisfies `condition`.
    pub async fn wait_for_view(
        &self,
        description: &str,
        condition: impl Fn(&View) -> bool,
    ) -> View {
        let mut found = View::default();
        wait_until(description, async || {
            let status = self.view_status().await;
            found = status.view;
            status.is_acknowledged && condition(&found)
        })
        .await;
        found
    }

    /// Returns a server's status.
    pub async fn pb_status(&self, id: u16) -> Status {
        let handle: Inbox<Request, Reply> = self.handle(NodeId(id));
        match handle.request(None, Request::Status).await {
            Ok(Reply::Status(status)) => status.server,
            other => panic!("{other:?}"),
        }
    }

    /// Connects to the store under the fault label `label`.
    #[must_use]
    pub fn pb_connections(&self, label: &str) -> Connections {
        Connections::new(self.network(label), self.view_addr(), 1)
    }

    /// Returns a client with the fault label `c{number}` and a long timeout.
    #[must_use]
    pub fn pb_client(&self, number: u64) -> Client {
        let mut client = Client::new(self.pb_connections(&format!("c{number}")), number);
        client.timeout = CLIENT_TIMEOUT;
        client
    }
}
