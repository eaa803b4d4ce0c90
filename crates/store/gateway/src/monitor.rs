//! The routes for operators: probes, metrics, status and the console.
//!
//! Their facts come from a [`Monitor`], usually a [`StoreMonitor`]. Each kind is cached briefly, so that
//! no number of callers can load the nodes.

mod cache;
pub mod json;
mod metrics;
mod process;
mod store;

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::State,
    http::{StatusCode, header},
    response::{Html, IntoResponse, Response},
    routing::get,
};
use bytes::Bytes;
use cluster::probe::{CALL_TIMEOUT, client_obstacle};
use futures_util::future::BoxFuture;
use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;
use protocol::ClusterId;
use serde_json::json;
use tokio::time::timeout;

pub use crate::metrics::{Labels, Samples};
use crate::shared::{Shared, Store};
use cache::Cache;
pub use metrics::{add_keys, add_storage};
pub use store::{LocalNode, SURVEY_TIMEOUT, StoreMonitor};

/// How long the answer of a probe, and a node's metrics, are reused.
const LOCAL_MAX_AGE: Duration = Duration::from_millis(250);
/// How long a survey of the cluster is reused.
const STATUS_MAX_AGE: Duration = Duration::from_secs(1);

const CONSOLE: &str = concat!(
    include_str!("monitor/console.html"),
    "<style>\n",
    include_str!("../../../tools/history-checker/src/timeline/theme.css"),
    include_str!("monitor/console.css"),
    "</style>\n<script>\n",
    include_str!("monitor/console.js"),
    "</script>\n",
);
/// The console may load nothing but answers of its own server, and no other page may frame it.
const CONSOLE_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; \
    script-src 'unsafe-inline'; connect-src 'self'; img-src data:; frame-ancestors 'none'";

/// The source of the facts about a node and its cluster.
///
/// The futures run on the gateway's thread, and each must end by itself within a few seconds.
pub trait Monitor: Send + Sync + 'static {
    /// Returns the faults that call for a restart of this process. Those of other nodes do not.
    fn health(&self) -> BoxFuture<'_, Vec<String>>;

    /// Returns the reasons why clients should use another node for now. The gateway also tests its own client.
    fn readiness(&self) -> BoxFuture<'_, Vec<String>>;

    /// Returns the metrics of this process, except those of the gateway itself.
    fn metrics(&self) -> BoxFuture<'_, Samples>;

    /// Returns the lines of `synod status -o json`, or why this node cannot survey its cluster.
    /// `cluster` is the cluster whose keys the gateway serves, once that is known.
    fn status(&self, cluster: Option<ClusterId>) -> BoxFuture<'_, Result<String, String>>;
}

struct Routes {
    shared: Arc<Shared>,
    monitor: Arc<dyn Monitor>,
    health: Cache<Vec<String>>,
    readiness: Cache<Vec<String>>,
    metrics: Cache<Samples>,
    status: Cache<Result<Bytes, String>>,
}

pub(crate) fn router(shared: Arc<Shared>, monitor: Arc<dyn Monitor>) -> Router {
    let routes = Routes {
        shared,
        monitor,
        health: Cache::new(LOCAL_MAX_AGE),
        readiness: Cache::new(LOCAL_MAX_AGE),
        metrics: Cache::new(LOCAL_MAX_AGE),
        status: Cache::new(STATUS_MAX_AGE),
    };
    let console = async || ([(header::CONTENT_SECURITY_POLICY, CONSOLE_POLICY)], Html(CONSOLE));
    Router::new()
        .route("/", get(console))
        .route("/health", get(health))
        .route("/ready", get(ready))
        .route("/metrics", get(metrics))
        .route("/v1/status", get(status))
        .with_state(Arc::new(routes))
}

async fn health(State(routes): State<Arc<Routes>>) -> Response {
    let monitor = Arc::clone(&routes.monitor);
    verdict(&routes.health.get(async move { monitor.health().await }).await)
}

async fn ready(State(routes): State<Arc<Routes>>) -> Response {
    if routes.shared.stopping.is_cancelled() {
        return verdict(&["it is stopping".to_owned()]);
    }

    let monitor = Arc::clone(&routes.monitor);
    let shared = Arc::clone(&routes.shared);
    let obstacles = async move {
        let of_node = monitor.readiness().await;
        // A client cannot work if its node does not, so the node's reasons say more.
        if !of_node.is_empty() {
            return of_node;
        }
        match own_client_obstacle(&shared).await {
            Some(obstacle) => vec![obstacle],
            None => Vec::new(),
        }
    };
    verdict(&routes.readiness.get(obstacles).await)
}

/// Returns why the client that serves this gateway's requests reaches no group.
async fn own_client_obstacle(shared: &Shared) -> Option<String> {
    let store = shared.store.as_ref()?;
    match timeout(CALL_TIMEOUT, store.client()).await {
        Ok(Ok(client)) => client_obstacle(client).await,
        _ => Some("its client cannot reach a node of the cluster".to_owned()),
    }
}

/// Returns the answer of a probe: `ok`, or the status 503 with the `reasons` for it.
fn verdict(reasons: &[String]) -> Response {
    match reasons {
        [] => "ok\n".into_response(),
        _ => (StatusCode::SERVICE_UNAVAILABLE, reasons.join("\n") + "\n").into_response(),
    }
}

async fn metrics(State(routes): State<Arc<Routes>>) -> Response {
    let monitor = Arc::clone(&routes.monitor);
    let mut samples = routes.metrics.get(async move { monitor.metrics().await }).await;

    // The gateway's own figures are cheap to read, so they are not cached.
    routes.shared.metrics.add_to(&mut samples);
    let help = "Use of the connections' memory budget.";
    let bytes = routes.shared.budget.memory_bytes();
    samples.gauge("synod_connection_memory_bytes", help, &[], bytes as f64);

    ([(header::CONTENT_TYPE, CONTENT_TYPE)], samples.into_text()).into_response()
}

async fn status(State(routes): State<Arc<Routes>>) -> Response {
    let monitor = Arc::clone(&routes.monitor);
    let cluster = routes.shared.store.as_ref().and_then(Store::cluster);
    match routes.status.get(async move { monitor.status(cluster).await.map(Bytes::from) }).await {
        Ok(lines) => ([(header::CONTENT_TYPE, "application/x-ndjson")], lines).into_response(),
        Err(reason) => (StatusCode::NOT_FOUND, Json(json!({ "error": reason }))).into_response(),
    }
}
