//! The gateway's thread: accepts connections, and ends them in order.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    sync::Arc,
    thread,
    time::Duration,
};

use net::{
    Connection,
    limits::{HANDSHAKE_TIMEOUT, MIN_ACCEPT_BACKOFF},
    tls::Certificates,
};
use socket2::SockRef;
use tokio::{
    io::AsyncWriteExt,
    net::TcpStream,
    runtime::Builder,
    sync::oneshot,
    time::{sleep, timeout},
};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};

use crate::{
    Monitor, Store,
    budget::{Account, ConnectionBudget, CurrentLimits, Limits},
    cut_off::CutOff,
    http,
    metrics::{Metrics, Protocol},
    redis,
    shared::{Endpoints, Shared},
    users::Users,
};

/// The connections that may wait to be accepted. Beyond them, a client tries again only after 1 s.
const BACKLOG: i32 = 4096;
/// The stack of a thread for scripts, in bytes. Lua nests up to 200 calls of 9 KiB each.
const SCRIPT_STACK_BYTES: usize = 8 << 20;
/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 22;
/// The bytes that are read from a client that should use TLS and does not.
const MAX_PLAIN_BYTES: usize = 4096;
/// How long an HTTP client may leave sent bytes unacknowledged, or take none. TCP's keepalive does not find
/// a watcher whose machine has vanished, because a watch keeps sending, and Linux then retries for 15 minutes.
#[cfg(target_os = "linux")]
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(30);
/// How long running requests may take after the shutdown has begun.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);
/// How long the store's client may then take to deliver its decisions. The store may be gone.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The unread bytes that a connection of [`InProcess`] takes in each direction.
const PIPE_BYTES: usize = 64 << 10;

/// The options of a [`Gateway`].
pub struct Config {
    /// The socket of the Redis server, if there is one. It needs a `store`.
    pub redis: Option<TcpListener>,
    /// The socket of the HTTP server, if there is one.
    pub http: Option<TcpListener>,
    /// The cluster to serve. Without one, the HTTP server only monitors.
    pub store: Option<Store>,
    /// The certificate with which both servers speak TLS.
    pub certificates: Option<Arc<Certificates>>,
    /// The clients that are admitted.
    pub users: Users,
    /// Returns the limits of their connections. The gateway asks ten times a second.
    pub limits: CurrentLimits,
    /// The source of the probes, the metrics and the console.
    pub monitor: Arc<dyn Monitor>,
}

/// A running gateway. Dropping it begins the shutdown.
pub struct Gateway {
    shutdown: DropGuard,
    stopping: CancellationToken,
    /// Closed once the thread has ended its connections.
    stopped: oneshot::Receiver<()>,
}

impl Gateway {
    /// Starts a gateway on a new thread.
    ///
    /// # Errors
    ///
    /// If the system has no thread or file descriptor left.
    pub fn start(config: Config) -> io::Result<Self> {
        let Config { redis, http, store, certificates, users, limits, monitor } = config;
        let runtime = Builder::new_current_thread()
            .enable_all()
            .thread_stack_size(SCRIPT_STACK_BYTES)
            .build()?;

        // The listeners and the servers' tasks must belong to the new runtime, not to the caller's.
        let handle = runtime.handle().clone();
        let _context = handle.enter();
        let redis = redis.map(register).transpose()?;
        let http = http.map(register).transpose()?;
        let (servers, shutdown) = Servers::start(store, users, limits, monitor);
        let stopping = servers.shared.stopping.clone();

        let acceptor = Acceptor { servers, certificates, tasks: TaskTracker::new() };
        let (sender, stopped) = oneshot::channel();
        thread::Builder::new().name("gateway".into()).spawn(move || {
            runtime.block_on(acceptor.run(redis, http));
            // A script may still be running.
            runtime.shutdown_background();
            drop(sender);
        })?;
        Ok(Self { shutdown, stopping, stopped })
    }

    /// Makes `/ready` fail from now on, so that load balancers choose other nodes. All else still serves.
    pub fn announce_shutdown(&self) {
        self.stopping.cancel();
    }

    /// Stops accepting, answers the running requests for up to 5 s, and closes all connections.
    /// It then takes up to 1 s to finish its transactions in the store.
    pub async fn shutdown(self) {
        drop(self.shutdown);
        let _ = self.stopped.await;
    }
}

/// Hands a listener to the current runtime, with a longer queue of waiting connections.
fn register(listener: TcpListener) -> io::Result<tokio::net::TcpListener> {
    SockRef::from(&listener).listen(BACKLOG)?;
    listener.set_nonblocking(true)?;
    tokio::net::TcpListener::from_std(listener)
}

/// A gateway without sockets and without a thread, as a simulation in virtual time needs it. It runs on the
/// current runtime, which must have only one thread. Dropping it begins the shutdown.
pub struct InProcess {
    servers: Arc<Servers>,
    _shutdown: DropGuard,
}

impl InProcess {
    /// Starts a gateway. The arguments are those of a [`Config`].
    #[must_use]
    pub fn start(store: Store, users: Users, limits: Limits, monitor: Arc<dyn Monitor>) -> Self {
        let (servers, _shutdown) =
            Servers::start(Some(store), users, Arc::new(move || limits), monitor);
        Self { servers, _shutdown }
    }

    /// Returns the client's end of a new connection to the Redis server.
    pub async fn connect_redis(&self) -> Connection {
        self.connect(Protocol::Redis).await
    }

    /// Returns the client's end of a new connection to the HTTP server.
    pub async fn connect_http(&self) -> Connection {
        self.connect(Protocol::Http).await
    }

    async fn connect(&self, protocol: Protocol) -> Connection {
        let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let (client_end, server_end) = tokio::io::duplex(PIPE_BYTES);
        let servers = Arc::clone(&self.servers);
        let account = servers.shared.budget.open(protocol, addr).await;
        tokio::spawn(async move {
            let endpoints = Endpoints { peer: addr, local: addr };
            servers.serve(protocol, Box::new(server_end), endpoints, Arc::clone(&account)).await;
            account.close();
        });
        Box::new(client_end)
    }
}

/// The Redis and the HTTP server of a gateway.
struct Servers {
    shared: Arc<Shared>,
    redis: redis::Server,
    http: http::Server,
}

impl Servers {
    /// Starts the servers on the current runtime. Dropping the guard begins their shutdown.
    fn start(
        store: Option<Store>,
        users: Users,
        limits: CurrentLimits,
        monitor: Arc<dyn Monitor>,
    ) -> (Arc<Self>, DropGuard) {
        let shutdown = CancellationToken::new();
        let metrics = Arc::<Metrics>::default();
        let budget = Arc::new(ConnectionBudget::new(limits(), Arc::clone(&metrics)));
        let stopping = shutdown.child_token();
        let shared = Arc::new(Shared {
            store,
            users,
            metrics,
            budget,
            cut_off: CutOff::default(),
            shutdown: shutdown.clone(),
            stopping,
        });

        let redis = redis::Server::new(Arc::clone(&shared));
        let http = http::Server::new(Arc::clone(&shared), monitor);
        let servers = Arc::new(Self { shared: Arc::clone(&shared), redis, http });

        // One task keeps the users, the limits, the store's client and the outages up to date.
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(async move {
            let follow_store = async {
                let Some(store) = &shared.store else { return };
                tokio::join!(
                    store.keep_client_ready(),
                    shared.budget.outages.follow(store),
                    shared.cut_off.follow(|| store.connected_client())
                );
            };
            tokio::join!(shared.users.follow_file(), shared.budget.follow(limits), follow_store);
        }));
        (servers, shutdown.drop_guard())
    }

    /// Serves one connection until it ends or is evicted.
    async fn serve(
        &self,
        protocol: Protocol,
        stream: Connection,
        endpoints: Endpoints,
        account: Arc<Account>,
    ) {
        match protocol {
            Protocol::Redis => self.redis.serve(stream, endpoints, account).await,
            Protocol::Http => self.http.serve(stream, endpoints, account).await,
        }
    }
}

/// Accepts the connections of both ports, and keeps track of their tasks.
struct Acceptor {
    servers: Arc<Servers>,
    certificates: Option<Arc<Certificates>>,
    tasks: TaskTracker,
}

impl Acceptor {
    /// Accepts connections until the shutdown, and then waits a limited time for them to end.
    async fn run(
        self,
        redis: Option<tokio::net::TcpListener>,
        http: Option<tokio::net::TcpListener>,
    ) {
        let serve = async {
            tokio::join!(self.accept(redis, Protocol::Redis), self.accept(http, Protocol::Http))
        };
        self.servers.shared.shutdown.run_until_cancelled(serve).await;
        self.tasks.close();
        let _ = timeout(SHUTDOWN_GRACE, self.tasks.wait()).await;

        // A commit is answered before its keys are unlocked. Without this wait, the last ones would
        // stay locked until the groups resolve them.
        let store = self.servers.shared.store.as_ref();
        if let Some(client) = store.and_then(Store::connected_client) {
            let _ = timeout(DRAIN_TIMEOUT, client.transactions().drain()).await;
        }
    }

    /// Serves each connection of `listener` in a task.
    async fn accept(&self, listener: Option<tokio::net::TcpListener>, protocol: Protocol) {
        let Some(listener) = listener else { return };
        loop {
            let Ok((stream, peer)) = listener.accept().await else {
                sleep(MIN_ACCEPT_BACKOFF).await;
                continue;
            };

            let servers = Arc::clone(&self.servers);
            let account = servers.shared.budget.open(protocol, peer).await;
            let handshake = open(stream, protocol, self.certificates.clone());
            let handshake = Box::pin(timeout(HANDSHAKE_TIMEOUT, handshake));
            let counted = servers.shared.metrics.connection(protocol);

            self.tasks.spawn(async move {
                // The handshake can end by an eviction, by its timeout, or with an error.
                if let Some(Ok(Ok((stream, endpoints)))) = account.until_evicted(handshake).await {
                    servers.serve(protocol, stream, endpoints, Arc::clone(&account)).await;
                }
                account.close();
                drop(counted);
            });
        }
    }
}

/// Configures an accepted socket, and completes the TLS handshake if the gateway has certificates.
async fn open(
    mut stream: TcpStream,
    protocol: Protocol,
    certificates: Option<Arc<Certificates>>,
) -> io::Result<(Connection, Endpoints)> {
    let endpoints = Endpoints { peer: stream.peer_addr()?, local: stream.local_addr()? };

    let mut first_byte = [0];
    if certificates.is_some()
        && stream.peek(&mut first_byte).await? > 0
        && first_byte != [TLS_HANDSHAKE]
    {
        // A TLS alert would tell this client nothing.
        let refusal = match protocol {
            Protocol::Redis => "-ERR this port needs TLS: use rediss://, or redis-cli --tls\r\n",
            Protocol::Http => "HTTP/1.0 400 Bad Request\r\n\r\nthis port needs TLS: use https://\n",
        };
        // Closing with unread input would reset the connection.
        let _ = stream.try_read(&mut [0; MAX_PLAIN_BYTES]);
        stream.write_all(refusal.as_bytes()).await?;
        return Err(io::ErrorKind::InvalidData.into());
    }

    // A Redis client may take no reply for long, while it still sends its pipeline. And not every
    // kernel has the option.
    #[cfg(target_os = "linux")]
    if matches!(protocol, Protocol::Http) {
        let _ = SockRef::from(&stream).set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIMEOUT));
    }

    let stream = net::configure_accepted(stream)?;
    match certificates {
        Some(certificates) => Ok((certificates.accept_anonymous(stream).await?, endpoints)),
        None => Ok((stream, endpoints)),
    }
}
