//! The monitors of this process. Unless it is a node of `synod start`, it wraps the gateway's.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use cluster::probe::DISK_HANGS;
use futures_util::future::BoxFuture;
use gateway::{
    Monitor,
    monitor::{LocalNode, SURVEY_TIMEOUT, Samples, StoreMonitor, add_keys, add_storage},
};
use net::Addr;
use pbservice::{NodeStatus, ServerRole};
use protocol::{ClusterId, DiskHealth, NodeId};
use viewservice::Incarnation;

use crate::{endpoints::Endpoints, inspection::Inspection, security};

/// Returns the monitor of the node in this process.
pub(crate) fn of_node(node: LocalNode) -> StoreMonitor {
    StoreMonitor::of_node(security::network(), node).with_certificates(security::certificates())
}

/// Returns the monitor of a node of `synod serve`. `pb_server` is its id if it runs `pbservice`.
pub(crate) fn of_layer(node: LocalNode, pb_server: Option<NodeId>) -> impl Monitor {
    let endpoints = Endpoints::Seeds(vec![node.addr.clone()]);
    let pb_server = pb_server.map(|id| PbServer::new(id, &node.addr));
    ServiceMonitor {
        inner: of_node(node),
        endpoints,
        has_node: true,
        is_one_service: false.into(),
        pb_server,
    }
}

/// Returns the monitor of a process that runs no node, and reaches its store at `addrs`.
pub(crate) fn of_gateway(addrs: Vec<Addr>) -> impl Monitor {
    let inner = StoreMonitor::of_gateway(security::network(), addrs.clone());
    let inner = inner.with_certificates(security::certificates());
    ServiceMonitor {
        inner,
        endpoints: Endpoints::Seeds(addrs),
        has_node: false,
        is_one_service: false.into(),
        pb_server: None,
    }
}

/// A monitor whose status is that of whatever runs at `endpoints`.
struct ServiceMonitor {
    inner: StoreMonitor,
    endpoints: Endpoints,
    has_node: bool,
    /// Whether the `endpoints` have been seen to lead to one service. The gateway's client then stays with
    /// that service, so the probes need not ask again.
    is_one_service: AtomicBool,
    /// The primary/backup server in this process, if there is one.
    pb_server: Option<PbServer>,
}

struct PbServer {
    id: NodeId,
    connections: pbservice::Connections,
}

impl PbServer {
    fn new(node: NodeId, addr: &Addr) -> Self {
        // The view service is not called, so its address does not matter.
        let connections =
            pbservice::Connections::new(security::network(), addr.clone(), net::random_nonce());
        let member = viewservice::Member { node, incarnation: Incarnation::default() };
        connections.add_server(&viewservice::MemberAddr { member, addr: addr.to_string() });
        Self { id: node, connections }
    }
}

impl ServiceMonitor {
    async fn pb_status(&self) -> Option<NodeStatus> {
        let server = self.pb_server.as_ref()?;
        server.connections.status(server.id).await.ok()
    }

    /// Returns why the addresses of a gateway without a node do not lead to one service.
    async fn address_obstacle(&self) -> Option<String> {
        if !self.is_one_service.load(Relaxed) {
            match self.endpoints.check_one_service().await {
                Ok(has_cluster) => self.is_one_service.store(has_cluster, Relaxed),
                Err(error) => return Some(error.message.replace("not applied: ", "")),
            }
        }
        None
    }

    /// Returns why the primary/backup server in this process is not ready, if there is a reason.
    async fn pb_obstacle(&self) -> Option<&'static str> {
        let Some(NodeStatus { server, .. }) = self.pb_status().await else {
            return Some("the server does not run");
        };
        match server.disk {
            DiskHealth::Hung => return Some(DISK_HANGS),
            // Unlike a Paxos leader, a primary refuses all requests during a stall.
            DiskHealth::Stalled => return Some("its disk is too slow"),
            DiskHealth::Fast | DiskHealth::Slow => {}
        }
        match server.role {
            ServerRole::Deposed => Some("it was the primary, and waits for a new view"),
            ServerRole::Backup if !server.is_complete => {
                Some("it receives the state from the primary")
            }
            _ => None,
        }
    }
}

impl Monitor for ServiceMonitor {
    fn health(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async {
            match self.pb_status().await {
                Some(status) if status.server.disk == DiskHealth::Hung => {
                    vec![DISK_HANGS.to_owned()]
                }
                _ => self.inner.health().await,
            }
        })
    }

    fn readiness(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async {
            if !self.has_node {
                return self.address_obstacle().await.into_iter().collect();
            }

            let mut obstacles = self.inner.readiness().await;
            if obstacles.is_empty()
                && self.pb_server.is_some()
                && let Some(obstacle) = self.pb_obstacle().await
            {
                obstacles.push(obstacle.to_owned());
            }
            obstacles
        })
    }

    fn metrics(&self) -> BoxFuture<'_, Samples> {
        Box::pin(async {
            let mut samples = self.inner.metrics().await;
            if let Some(NodeStatus { server, log, .. }) = self.pb_status().await {
                let labels = &[("group", "pb")];
                add_keys(&mut samples, labels, server.keys);
                add_storage(&mut samples, labels, server.bytes, server.is_full, log.as_ref());
            }
            samples
        })
    }

    fn status(&self, cluster: Option<ClusterId>) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async move {
            match Inspection::of(&self.endpoints, cluster, SURVEY_TIMEOUT).await {
                Ok(inspection) => Ok(inspection.to_json()),
                Err(error) => Err(error.message),
            }
        })
    }
}
