//! The facts behind a gateway's probes, metrics and console.
//!
//! A monitor is an ordinary client, also of its own node. It keeps no connection, so no answer
//! depends on what was down before.

mod metrics;
mod node;
mod process;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use futures_util::future::BoxFuture;
use gateway::{Monitor, monitor::Samples};
use net::Addr;
use protocol::{Gid, Histogram, NodeId};

use crate::{commands::status, endpoints::Endpoints, flags::ClientFlags};
use node::Node;

/// The time limit of each step of a survey: the default of `synod status --timeout`.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the monitor of the node in this process, which listens at `addr`.
pub(crate) fn of_node(
    addr: Addr,
    data: &Path,
    quota: u64,
    groups: BTreeSet<Gid>,
) -> Arc<dyn Monitor> {
    let (data, started_at, round_trips) = (data.to_owned(), SystemTime::now(), Mutex::default());
    Arc::new(NodeMonitor { addr, data, quota, groups, started_at, round_trips })
}

/// Returns the monitor of a process that runs no node, and reaches its cluster at `addrs`.
pub(crate) fn of_gateway(addrs: Vec<Addr>) -> Arc<dyn Monitor> {
    Arc::new(GatewayMonitor { addrs, started_at: SystemTime::now() })
}

struct NodeMonitor {
    addr: Addr,
    data: PathBuf,
    quota: u64,
    groups: BTreeSet<Gid>,
    started_at: SystemTime,
    /// One measurement for each scrape and present peer.
    round_trips: Mutex<BTreeMap<NodeId, Histogram>>,
}

impl NodeMonitor {
    async fn ask(&self) -> Result<Node, String> {
        Node::ask(&self.addr, &self.groups).await
    }
}

impl Monitor for NodeMonitor {
    fn health(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async { self.ask().await.map_or_else(|cause| vec![cause], |node| node.faults()) })
    }

    fn readiness(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async {
            match self.ask().await {
                Ok(node) => node.obstacles().await,
                Err(cause) => vec![cause],
            }
        })
    }

    fn metrics(&self) -> BoxFuture<'_, Samples> {
        Box::pin(async {
            let mut samples = process::samples(self.started_at);
            metrics::add_space(&mut samples, &self.data, self.quota);
            let node = self.ask().await.unwrap_or_default();
            metrics::add_node(&mut samples, &node, &self.round_trips).await;
            samples
        })
    }

    fn status(&self) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(survey(vec![self.addr.clone()]))
    }
}

struct GatewayMonitor {
    addrs: Vec<Addr>,
    started_at: SystemTime,
}

impl Monitor for GatewayMonitor {
    /// The process has no log, and its answer shows that it runs.
    fn health(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async { Vec::new() })
    }

    fn readiness(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async {
            let (endpoints, should_retry) = (Endpoints::Seeds(self.addrs.clone()), false);
            let error = endpoints.contact(node::CALL_TIMEOUT, should_retry).await.err();
            Vec::from_iter(error.map(|it| it.message.replace("not applied: ", "")))
        })
    }

    fn metrics(&self) -> BoxFuture<'_, Samples> {
        Box::pin(async { process::samples(self.started_at) })
    }

    fn status(&self) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(survey(self.addrs.clone()))
    }
}

/// Returns what `synod status -o json` prints.
async fn survey(addrs: Vec<Addr>) -> Result<String, String> {
    let flags = ClientFlags { addr: Some(Endpoints::Seeds(addrs)), timeout: SURVEY_TIMEOUT };
    let report = status::report(&flags).await.map_err(|error| error.message)?;
    Ok(report.to_json().iter().map(|object| format!("{object}\n")).collect())
}
