//! The monitor of a node, or of a gateway that has none.
//!
//! It is an ordinary client, also of its own node. The probes and the metrics keep their connections. A
//! status opens new ones, so that it does not depend on what was down before.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use cluster::{
    inspect,
    probe::{Hosted, Prober},
};
use futures_util::future::BoxFuture;
use net::{Addr, Network, tls::Certificates};
use parking_lot::Mutex;
use protocol::{ClusterId, Histogram, NodeId};

use super::{Monitor, Samples, json, metrics, process};

/// The time limit of each step of a survey: the default of `synod status --timeout`.
pub const SURVEY_TIMEOUT: Duration = Duration::from_secs(5);

/// The node that runs in the same process as its monitor.
pub struct LocalNode {
    /// The address at which this process reaches it.
    pub addr: Addr,
    /// Its replicas: [`Hosted::ByRegistry`] for a [`cluster::Node`].
    pub hosted: Hosted,
    /// Its data directory, whose free space is a metric.
    pub data: PathBuf,
    /// The size at which its groups refuse writes.
    pub quota_bytes: u64,
}

/// The probes and metrics of this process, and the status of its cluster.
pub struct StoreMonitor {
    network: Arc<dyn Network>,
    addrs: Vec<Addr>,
    node: Option<(LocalNode, Prober)>,
    certificates: Option<Arc<Certificates>>,
    started_at: SystemTime,
    /// One measurement for each scrape and present peer.
    round_trips: Mutex<BTreeMap<NodeId, Histogram>>,
}

impl StoreMonitor {
    /// Returns the monitor of a process that runs `node`.
    pub fn of_node(network: Arc<dyn Network>, node: LocalNode) -> Self {
        let addrs = vec![node.addr.clone()];
        let prober = Prober::new(Arc::clone(&network), node.addr.clone(), node.hosted.clone());
        Self { node: Some((node, prober)), ..Self::of_gateway(network, addrs) }
    }

    /// Returns the monitor of a process that runs no node, and reaches its cluster at `addrs`.
    pub fn of_gateway(network: Arc<dyn Network>, addrs: Vec<Addr>) -> Self {
        Self {
            network,
            addrs,
            node: None,
            certificates: None,
            started_at: SystemTime::now(),
            round_trips: Mutex::default(),
        }
    }

    /// Adds the expiry of `certificates` to the metrics. The node is not ready once they have expired.
    #[must_use]
    pub fn with_certificates(self, certificates: Option<Arc<Certificates>>) -> Self {
        Self { certificates, ..self }
    }
}

impl Monitor for StoreMonitor {
    fn health(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async {
            // Without a node the process has no log, and its answer shows that it runs.
            let Some((_, prober)) = &self.node else { return Vec::new() };
            match prober.ask().await {
                Ok(probe) => probe.faults(),
                Err(cause) => vec![cause],
            }
        })
    }

    fn readiness(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async {
            // Without a node, only the gateway's own client decides.
            let Some((_, prober)) = &self.node else { return Vec::new() };

            // The prober's open connections outlive the certificate, but no new client could connect.
            if let Some(certificates) = &self.certificates
                && certificates.expires_at() <= SystemTime::now()
                && let Some(warning) = certificates.expiry_warning()
            {
                return vec![format!("it {warning}")];
            }

            match prober.ask().await {
                Ok(probe) => probe.obstacles().await,
                Err(cause) => vec![cause],
            }
        })
    }

    fn metrics(&self) -> BoxFuture<'_, Samples> {
        Box::pin(async {
            let mut samples = process::samples(self.started_at, self.certificates.as_deref());
            if let Some((node, prober)) = &self.node {
                metrics::add_space(&mut samples, &node.data, node.quota_bytes);
                let probe = prober.ask().await.unwrap_or_default();
                metrics::add_node(&mut samples, &probe, &self.round_trips).await;
            }
            samples
        })
    }

    fn status(&self, cluster: Option<ClusterId>) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async move {
            let report =
                inspect::cluster(&self.network, &self.addrs, cluster, SURVEY_TIMEOUT).await;
            Ok(json::report(&report))
        })
    }
}
