//! The HTTP server: its routes, and what happens to every request. `docs/http.md` is the manual.
//!
//! - `connection.rs` has the limits of a connection, and `access.rs` decides who is admitted.
//! - `kv.rs`, `txn.rs` and `watch.rs` are the routes of keys, which `openapi.json` describes.
//! - `input.rs`, `json.rs` and `error.rs` convert requests and replies.

mod access;
mod connection;
mod error;
mod input;
mod json;
mod kv;
mod txn;
mod watch;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Instant,
};

use axum::{
    Router,
    extract::Request,
    http::{HeaderValue, Method, StatusCode, header},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use net::Connection;
use tokio::sync::Semaphore;

use crate::{
    Monitor,
    metrics::{Outcome, Protocol},
    monitor,
    shared::{Endpoints, Shared},
    users::MAX_FAILED_LOGINS,
};
use access::Caller;
use error::Error;

/// The paths that answer everybody.
const PROBES: [&str; 2] = ["/health", "/ready"];
const OPENAPI: &str = include_str!("http/openapi.json");
/// The headers of every reply. They keep a browser from running or caching a stored value.
const COMMON_HEADERS: [(&str, &str); 3] = [
    ("cache-control", "no-store"),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
];

pub(crate) struct Server {
    shared: Arc<Shared>,
    routes: TowerToHyperService<Router>,
}

impl Server {
    pub(crate) fn new(shared: Arc<Shared>, monitor: Arc<dyn Monitor>) -> Self {
        let openapi = async || ([(header::CONTENT_TYPE, "application/json")], OPENAPI);
        let mut routes =
            monitor::router(Arc::clone(&shared), monitor).route("/v1/openapi.json", get(openapi));
        if shared.store.is_some() {
            let watch_slots = Arc::new(Semaphore::new(watch::MAX_WATCHES));
            routes = routes
                .route("/v1/kv", get(kv::list))
                .route("/v1/kv/", get(kv::list))
                .route("/v1/kv/{*key}", get(kv::get).put(kv::put).delete(kv::delete))
                .route("/v1/txn", post(txn::run))
                .route("/v1/txn/{handle}", get(txn::outcome).post(txn::outcome))
                .route("/v1/watch", get(watch::start).with_state(watch_slots));
        }
        let wrong_method = "this path does not take this method: see the header Allow";
        let no_path = match shared.store {
            Some(_) => "there is no such path: keys are under /v1/kv/; see /v1/openapi.json",
            None => "there is no such path: this port only monitors, at /health, /ready, /metrics",
        };
        let refuse = |status, message| move || async move { Error::new(status, message) };
        let routes = routes
            .method_not_allowed_fallback(refuse(StatusCode::METHOD_NOT_ALLOWED, wrong_method))
            .fallback(refuse(StatusCode::NOT_FOUND, no_path))
            .with_state(());
        Self { shared, routes: TowerToHyperService::new(routes) }
    }

    /// Answers the requests of one connection until it ends.
    pub(crate) async fn serve(self: Arc<Self>, stream: Connection, endpoints: Endpoints) {
        let failed_logins = AtomicU32::new(0);
        let respond = |request| self.respond(request, endpoints, &failed_logins);
        connection::serve(stream, &self.shared.shutdown, respond).await;
    }

    async fn respond(
        &self,
        request: Request,
        endpoints: Endpoints,
        failed_logins: &AtomicU32,
    ) -> Response {
        let (start, command) = (Instant::now(), command(&request));
        let has_login = request.headers().contains_key(header::AUTHORIZATION);
        let mut response = self.route(request, endpoints).await.into_response();
        let (status, headers) = (response.status(), response.headers_mut());
        for (name, value) in COMMON_HEADERS {
            headers.entry(name).or_insert(HeaderValue::from_static(value));
        }
        if status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Basic realm=\"synod\"");
            headers.insert(header::WWW_AUTHENTICATE, challenge);
            if has_login && failed_logins.fetch_add(1, Relaxed) + 1 >= MAX_FAILED_LOGINS {
                tracing::debug!("{} has sent too many wrong passwords", endpoints.peer);
                headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
        }
        if let (Some(command), Some(_)) = (command, &self.shared.store) {
            self.shared.metrics.request(Protocol::Http, command, outcome(status), start.elapsed());
        }
        response
    }

    async fn route(&self, mut request: Request, endpoints: Endpoints) -> Result<Response, Error> {
        if !PROBES.contains(&request.uri().path()) {
            let caller = Caller::admit(&self.shared, request.headers(), endpoints)?;
            request.extensions_mut().insert(caller);
        }
        let Ok(response) = self.routes.call(request).await;
        Ok(response)
    }
}

/// Returns the name under which a request is counted, if it is for keys.
fn command(request: &Request) -> Option<&'static str> {
    let path = request.uri().path().strip_prefix("/v1/")?;
    Some(match (path.split_once('/').unwrap_or((path, "")), request.method()) {
        (("kv", ""), &Method::GET) => "list",
        (("kv", _), &Method::GET | &Method::HEAD) => "get",
        (("kv", _), &Method::PUT) => "put",
        (("kv", _), &Method::DELETE) => "delete",
        (("txn", ""), _) => "txn",
        (("txn", _), _) => "outcome",
        (("watch", ""), _) => "watch",
        _ => return None,
    })
}

fn outcome(status: StatusCode) -> Outcome {
    match status {
        StatusCode::SERVICE_UNAVAILABLE => Outcome::Unavailable,
        StatusCode::GATEWAY_TIMEOUT => Outcome::Unknown,
        // A missing key is an answer, like nil in Redis.
        StatusCode::NOT_FOUND => Outcome::Ok,
        _ if status.is_client_error() => Outcome::Refused,
        _ => Outcome::Ok,
    }
}
