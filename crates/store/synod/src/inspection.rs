//! Inspects whatever runs at an address: a cluster, or a layer alone.

use std::time::Duration;

use bytes::Bytes;
use cluster::{health::Report, inspect};
use gateway::monitor::json;
use paxosrsm::Codec;
use protocol::ClusterId;

use crate::{
    endpoints::{Endpoints, NodeKind, Retry},
    error::{CliError, Exit},
    pair::{self, Pair, pair_report},
    security,
    store::{Connections, Need, StoreAddr},
};

/// An arbitrary seed for the retries of the clients.
const SEED: u64 = 1;

/// The result of inspecting a service once.
pub(crate) struct Inspection {
    pub(crate) report: Report,
    /// The replies of a primary/backup store, which has no groups.
    pub(crate) pair: Option<Pair>,
}

impl Inspection {
    /// Inspects the service at `endpoints`. Fails only if they cannot lead to a verdict. If
    /// `cluster` is given, a service of another cluster counts as unreachable.
    pub(crate) async fn of(
        endpoints: &Endpoints,
        cluster: Option<ClusterId>,
        time_limit: Duration,
    ) -> Result<Self, CliError> {
        let mut inspection = match Self::ask(endpoints, cluster, time_limit).await {
            Err(error) if error.exit != Exit::Usage => Report::unreachable(error).into(),
            result => result?,
        };
        if let Some(warning) = security::expiry_warning() {
            inspection.report.findings.push(format!("this process {warning}"));
        }
        Ok(inspection)
    }

    async fn ask(
        endpoints: &Endpoints,
        cluster: Option<ClusterId>,
        time_limit: Duration,
    ) -> Result<Self, CliError> {
        let network = security::network();
        // A store that is down is a result, which only `--wait` delays.
        let contact = endpoints.contact(cluster, time_limit, Retry::Never).await?;
        if contact.kind == NodeKind::Node {
            let report = inspect::cluster(&network, &contact.given, contact.cluster, time_limit);
            return Ok(report.await.into());
        }

        let store_addr = StoreAddr::resolve(contact, Need::Any, time_limit).await?;
        if let StoreAddr::Locks { peers, identity } = store_addr {
            let group = paxosrsm::client::Connections::<lockmgr::LockStateMachine>::with_identity(
                network, identity, peers.0, SEED,
            );
            let report = inspect::single_group(group, inspect::lock_query(), time_limit).await;
            return Ok(report.into());
        }
        Ok(match store_addr.connect(SEED)? {
            Connections::Kv(group) => {
                let query = kvpaxos::Query::Get(Bytes::new()).to_bytes();
                inspect::single_group(group, query, time_limit).await.into()
            }
            Connections::Shard(store) => inspect::sharded(store.shardkv(), time_limit).await.into(),
            Connections::Pb(store) => {
                let pair = pair::inspect(&store, time_limit).await.map_err(|reason| {
                    let message = format!("cannot reach {store_addr} ({reason}): is it running?");
                    CliError::new(Exit::Environment, message)
                })?;
                let report = pair_report(&pair.view_status, &pair.servers);
                Self { report, pair: Some(pair) }
            }
        })
    }

    /// Returns a line for each node, and then one for the verdict.
    pub(crate) fn to_json(&self) -> String {
        let Some(Pair { view_status, servers }) = &self.pair else {
            return json::report(&self.report);
        };
        let mut rows = Vec::new();
        for (entry, (node, status)) in view_status.servers.iter().zip(servers) {
            rows.push(json::reply(*node, &entry.server.addr, status));
        }
        json::lines(rows, serde_json::json!(view_status), &self.report)
    }
}

impl From<Report> for Inspection {
    fn from(report: Report) -> Self {
        Self { report, pair: None }
    }
}
