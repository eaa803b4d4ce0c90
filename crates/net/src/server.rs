//! The RPC server: accepts connections, runs the handshake and dispatches requests to services.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use protocol::NodeId;
use tokio::{task::JoinSet, time::timeout};

use crate::{
    Connection, Counters, Listener, RpcService, RunningNode,
    handshake::{self, ConnectionRefusal, HandshakeError, Hello},
    limits::{
        HANDSHAKE_TIMEOUT, MAX_ACCEPT_BACKOFF, MAX_CONNECTIONS, MAX_EXCESS_CONNECTIONS,
        MIN_ACCEPT_BACKOFF,
    },
    mount::serve_requests,
};

/// A set of named services that share a listener.
pub struct Server {
    cluster: u64,
    me: NodeId,
    max_connections: usize,
    services: BTreeMap<String, RpcService>,
    counters: Arc<Counters>,
}

impl Server {
    /// Creates a server without services for node `me` of `cluster`.
    #[must_use]
    pub fn new(cluster: u64, me: NodeId) -> Self {
        Self {
            cluster,
            me,
            max_connections: MAX_CONNECTIONS,
            services: BTreeMap::new(),
            counters: Arc::new(Counters::default()),
        }
    }

    /// Serves `service` under `name`.
    #[must_use]
    pub fn mount(mut self, name: &str, service: RpcService) -> Self {
        self.services.insert(name.to_owned(), service);
        self
    }

    /// Sets the connection limit. The default is [`MAX_CONNECTIONS`].
    #[must_use]
    pub fn max_connections(mut self, limit: usize) -> Self {
        self.max_connections = limit;
        self
    }

    /// Returns the connection statistics.
    #[must_use]
    pub fn counters(&self) -> Arc<Counters> {
        Arc::clone(&self.counters)
    }

    /// Serves connections from `listener` until the returned node is shut down or dropped.
    #[must_use]
    pub fn start(self, mut listener: Box<dyn Listener>) -> RunningNode {
        let mut running = RunningNode::new(listener.addr(), self.counters());
        let token = running.tasks.token.clone();
        running.tasks.spawn_uncancelled(Box::pin(async move {
            let (server, mut tasks) = (Arc::new(self), JoinSet::new());
            token.run_until_cancelled(accept_loop(&server, &mut *listener, &mut tasks)).await;
            // Refuse new connections first, then close the existing ones.
            drop(listener);
            tasks.shutdown().await;
            Ok(())
        }));
        running
    }
}

async fn accept_loop(server: &Arc<Server>, listener: &mut dyn Listener, tasks: &mut JoinSet<()>) {
    let counters = &server.counters;
    let mut backoff = MIN_ACCEPT_BACKOFF;
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(joined) = tasks.join_next() => {
                if joined.is_err_and(|error| error.is_panic()) {
                    Counters::increment(&counters.panics);
                }
                continue;
            }
        };
        match accepted {
            Ok(stream) => {
                backoff = MIN_ACCEPT_BACKOFF;
                Counters::increment(&counters.accepted);
                if tasks.len() < server.max_connections + MAX_EXCESS_CONNECTIONS {
                    tasks.spawn(serve_connection(Arc::clone(server), stream));
                } else {
                    Counters::increment(&counters.dropped);
                }
            }
            Err(error) => {
                Counters::increment(&counters.accept_errors);
                backoff = on_accept_error(&error, backoff).await;
            }
        }
    }
}

/// Sleeps if a resource is exhausted, and returns the next backoff. Other errors affect only one
/// connection.
async fn on_accept_error(error: &io::Error, backoff: Duration) -> Duration {
    /// `EMFILE`, `ENFILE` and `ENOMEM`.
    const EXHAUSTED: [i32; 3] = [24, 23, 12];
    let is_exhausted = error.raw_os_error().is_some_and(|code| EXHAUSTED.contains(&code));
    if !is_exhausted {
        // A listener that keeps failing must not starve the other tasks.
        tokio::task::yield_now().await;
        return MIN_ACCEPT_BACKOFF;
    }
    tracing::warn!(%error, ?backoff, "cannot accept connections");
    tokio::time::sleep(backoff).await;
    (backoff * 2).min(MAX_ACCEPT_BACKOFF)
}

/// Counts a connection as open until it is dropped.
struct OpenGuard<'a>(&'a Counters);

impl Drop for OpenGuard<'_> {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Relaxed);
    }
}

async fn serve_connection(server: Arc<Server>, mut stream: Connection) {
    let counters = &server.counters;
    let is_within_limit = counters.open.fetch_add(1, Relaxed) < server.max_connections as u64;
    let _open = OpenGuard(counters);
    let handshake = server_handshake(&server, is_within_limit, &mut stream);
    let (hello, service) = match timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(accepted)) => accepted,
        Ok(Err(error)) => return counters.record_handshake_error(&error),
        Err(_) => return Counters::increment(&counters.slow_hello),
    };
    let outcome = serve_requests(service, hello.node, stream).await;
    if let Err(error) = &outcome {
        tracing::debug!(node = ?hello.node, service = hello.service, %error, "connection closed");
    }
    counters.record_close(outcome.as_ref());
}

async fn server_handshake(
    server: &Server,
    is_within_limit: bool,
    stream: &mut Connection,
) -> Result<(Hello, RpcService), HandshakeError> {
    let received = handshake::read_hello(stream).await;
    let result = match received {
        // An excess connection is refused only after its `Hello` has been read.
        _ if !is_within_limit => Err(ConnectionRefusal::TooManyConnections),
        Ok(hello) => server.find_service(&hello).map(|service| (hello, service)),
        Err(HandshakeError::VersionMismatch { .. }) => {
            Err(ConnectionRefusal::WrongVersion { expected: handshake::VERSION })
        }
        Err(error) => return Err(error),
    };
    match result {
        Ok(accepted) => {
            handshake::write_reply(stream, Ok(server.me)).await?;
            Ok(accepted)
        }
        Err(refusal) => {
            handshake::write_reply(stream, Err(refusal.clone())).await?;
            Err(HandshakeError::Refused(refusal))
        }
    }
}

impl Server {
    fn find_service(&self, hello: &Hello) -> Result<RpcService, ConnectionRefusal> {
        if hello.cluster != self.cluster {
            return Err(ConnectionRefusal::WrongCluster { expected: self.cluster });
        }
        let service = self.services.get(&hello.service).ok_or(ConnectionRefusal::UnknownService)?;
        service.check_admission(hello)?;
        Ok(service.clone())
    }
}
