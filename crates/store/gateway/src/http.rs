//! The HTTP server: its routes, and what happens to every request. `docs/reference/http.md` is the manual.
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
    body::{Body, HttpBody, to_bytes},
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
    budget::{Account, TURN_BYTES},
    metrics::{Outcome, Protocol, Refusal},
    monitor,
    shared::{Endpoints, Shared},
    users::{MAX_ANONYMOUS_REQUESTS, MAX_FAILED_LOGINS},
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

/// The requests of a connection that lead to its end.
#[derive(Default)]
struct Counts {
    anonymous_requests: AtomicU32,
    failed_logins: AtomicU32,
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
    pub(crate) async fn serve(
        &self,
        stream: Connection,
        endpoints: Endpoints,
        account: Arc<Account>,
    ) {
        let counts = Counts::default();
        let respond = |request| Box::pin(self.respond(request, endpoints, &account, &counts));
        let serve = connection::serve(stream, &account, &self.shared.shutdown, respond);
        account.until_evicted(Box::pin(serve)).await;
    }

    /// Answers one request. The reply closes the connection after too many requests without a
    /// login, or with a wrong one.
    async fn respond(
        &self,
        request: Request,
        endpoints: Endpoints,
        account: &Arc<Account>,
        counts: &Counts,
    ) -> Response {
        let start = Instant::now();
        let command = command(&request);
        let is_event_source = command == Some("watch") && watch::is_event_source(request.headers());
        let has_login = request.headers().contains_key(header::AUTHORIZATION);

        // A probe answers everybody, so it has no caller.
        let caller = if PROBES.contains(&request.uri().path()) {
            Ok(None)
        } else {
            Caller::admit(&self.shared, request.headers(), endpoints, account).map(Some)
        };
        let mut is_last = false;
        if !matches!(caller, Ok(Some(_))) {
            let anonymous_requests = counts.anonymous_requests.fetch_add(1, Relaxed) + 1;
            is_last = anonymous_requests >= MAX_ANONYMOUS_REQUESTS;
        }

        let mut response = match caller {
            Ok(None) => account.probe(self.routes.call(request)).await.into_response(),
            Ok(Some(caller)) => {
                // A request for keys waits for a permit of the store. Any other waits for a turn.
                // A watch waits for neither.
                account.begin_turn();
                account.pace(if command.is_some() { 0 } else { TURN_BYTES }).await;
                self.route(request, caller, account).await
            }
            Err(error) => error.into_response(),
        };

        let status = response.status();
        if status == StatusCode::UNAUTHORIZED && has_login {
            self.shared.metrics.refusal(Protocol::Http, Refusal::Login, endpoints.peer);
            let failed_logins = counts.failed_logins.fetch_add(1, Relaxed) + 1;
            if failed_logins >= MAX_FAILED_LOGINS {
                is_last = true;
            }
        }

        if is_event_source && status == StatusCode::SERVICE_UNAVAILABLE {
            response = watch::ask_to_reconnect(response).await;
        }
        add_headers(&mut response);
        // The client of a gateway that is cut off should connect again, and so reach another node.
        if is_last || self.shared.cut_off.is_cut_off() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        if let Some(command) = command
            && self.shared.store.is_some()
        {
            self.shared.metrics.request(Protocol::Http, command, outcome(status), start.elapsed());
        }
        response
    }

    /// Passes an admitted request to its route, which finds the `caller` in the request's
    /// extensions.
    async fn route(
        &self,
        mut request: Request,
        caller: Caller,
        account: &Arc<Account>,
    ) -> Response {
        request.extensions_mut().insert(caller);
        let Ok(response) = self.routes.call(request).await;
        charged(response, account).await
    }
}

/// Adds the headers of every reply, and the one that asks for a login if the client needs one.
fn add_headers(response: &mut Response) {
    let status = response.status();
    let headers = response.headers_mut();
    for (name, value) in COMMON_HEADERS {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
    if status == StatusCode::UNAUTHORIZED {
        let challenge = HeaderValue::from_static("Basic realm=\"synod\"");
        headers.insert(header::WWW_AUTHENTICATE, challenge);
    }
}

/// Counts the body of `response` until it is sent. A watch counts its own events.
async fn charged(response: Response, account: &Arc<Account>) -> Response {
    if response.body().size_hint().exact().is_none() {
        return response;
    }
    let (head, body) = response.into_parts();
    let bytes = to_bytes(body, usize::MAX).await.expect("the body is in memory");
    Response::from_parts(head, Body::from(account.charged(bytes)))
}

/// Returns the name under which a request is counted, if it is for keys.
fn command(request: &Request) -> Option<&'static str> {
    let path = request.uri().path().strip_prefix("/v1/")?;
    let (route, argument) = path.split_once('/').unwrap_or((path, ""));
    Some(match (route, argument, request.method()) {
        ("kv", "", &Method::GET) => "list",
        ("kv", _, &Method::GET | &Method::HEAD) => "get",
        ("kv", _, &Method::PUT) => "put",
        ("kv", _, &Method::DELETE) => "delete",
        ("txn", "", _) => "txn",
        ("txn", _, _) => "outcome",
        ("watch", "", _) => "watch",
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
