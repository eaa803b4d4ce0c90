//! The Redis and HTTP ports of a process: their flags, their defaults, and `synod serve gateway`.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs},
    path::PathBuf,
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use clap::Args;
use cluster::DEFAULT_ADDR;
use gateway::{Config, Gateway, Limits, Monitor, Store, users::Users};
use net::{Addr, DEFAULT_PORT, OptionalPort};
use paxosrsm::memory::MemoryLimit;
use protocol::ClusterId;
use wal::OpenError;

use crate::{
    endpoints::Endpoints,
    error::{CliError, Exit},
    flags::{Format, parse_cluster, parse_duration},
    logging, memory, monitor, security,
    signals::Signals,
};

/// The default port of Redis. It moves with the node's port: a node on 7002 has 6380.
const DEFAULT_REDIS_PORT: u16 = 6379;
/// The default port of HTTP. It moves with the node's port too.
const DEFAULT_HTTP_PORT: u16 = 8080;

/// The time for which another program may take to accept a connection to a port that this one wants.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// An address, or `off`.
#[derive(Clone)]
pub(crate) struct Port(Option<OptionalPort>);

impl Port {
    /// Opens the port, unless it is `off`. An address without a port gets `default`.
    fn bind(&self, default: u16) -> Result<Option<TcpListener>, CliError> {
        let Some(given) = &self.0 else { return Ok(None) };
        let addr = &given.or_port(default);
        security::check_listen(addr)?;
        Ok(Some(bind_alone(addr, &[]).map_err(OpenError::listen(addr))?))
    }

    /// Returns the host, which is empty if the port is `off`.
    fn host(&self) -> String {
        self.0.as_ref().map(|given| given.host.clone()).unwrap_or_default()
    }
}

impl FromStr for Port {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "off" {
            return Ok(Self(None));
        }
        let addr = text.parse().map_err(|expected| format!("{expected} or off"))?;
        Ok(Self(Some(addr)))
    }
}

/// The flags of a process that serves keys over Redis and HTTP.
#[derive(Args)]
#[command(next_help_heading = "Redis and HTTP")]
pub(crate) struct GatewayFlags {
    /// Serve the Redis protocol on this address, or `off` [default: port 6379].
    #[arg(long, env = "SYNOD_REDIS", value_name = "ADDR")]
    redis: Option<Port>,
    /// Serve the HTTP API, metrics and console on this address, or `off` [default: port 8080].
    #[arg(long, env = "SYNOD_HTTP", value_name = "ADDR")]
    http: Option<Port>,
    /// Admit only the users in this file, which `synod user add` writes.
    #[arg(long, env = "SYNOD_USERS", value_name = "FILE")]
    users: Option<PathBuf>,
    /// Serve on for this long after SIGTERM, while /ready fails, so that a load balancer can notice.
    #[arg(long, env = "SYNOD_SHUTDOWN_DELAY", default_value = "0s")]
    #[arg(value_name = "DURATION", value_parser = parse_duration)]
    shutdown_delay: Duration,
}

/// The flags of a layer that runs alone, whose HTTP port only monitors.
#[derive(Args, Default)]
pub struct MonitorFlags {
    /// Serve /health, /ready and /metrics on this address [default: off].
    #[arg(long, env = "SYNOD_HTTP", value_name = "ADDR")]
    http: Option<Port>,
    /// Show the metrics only to the users in this file, which `synod user add` writes.
    #[arg(long, env = "SYNOD_USERS", value_name = "FILE")]
    users: Option<PathBuf>,
}

/// The flags of `synod serve gateway`.
#[derive(Args)]
pub(crate) struct ServeFlags {
    /// Serve the cluster of these nodes [default: 127.0.0.1:7001].
    #[arg(long, env = "SYNOD_ADDR", value_name = "HOST:PORT,...")]
    addr: Option<Endpoints>,
    /// Serve no other cluster than this one, whose id `synod status` prints.
    #[arg(long, env = "SYNOD_CLUSTER", value_name = "ID", value_parser = parse_cluster)]
    cluster: Option<ClusterId>,
    #[command(flatten)]
    gateway: GatewayFlags,
}

/// The sockets of a gateway that has not started yet.
pub(crate) struct Ports {
    redis: Option<TcpListener>,
    http: Option<TcpListener>,
    /// The host of `http` as it was given. A certificate has that name, and mostly not its IP address.
    http_host: String,
    users: Users,
    /// The memory of the node in this process, if there is one.
    pub(crate) memory: Option<MemoryLimit>,
}

impl GatewayFlags {
    /// Opens the ports of a node that listens on `listen`.
    pub(crate) fn bind_for_node(&self, listen: &Addr) -> Result<Ports, CliError> {
        if self.users.is_some() {
            security::check_own_port_is_closed()?;
        }
        self.bind(listen)
    }

    /// Opens the ports, whose defaults follow `listen`.
    fn bind(&self, listen: &Addr) -> Result<Ports, CliError> {
        let mut ports = Ports::new(self.users.as_ref())?;
        let listen: OptionalPort = listen.as_str().parse().map_err(CliError::usage)?;
        let node_port = listen.port.unwrap_or(DEFAULT_PORT);
        let redis_port = moved_port(DEFAULT_REDIS_PORT, node_port);
        let http_port = moved_port(DEFAULT_HTTP_PORT, node_port);

        // Next to a node on a very high or low port, the moved port may not exist.
        ports.redis = match &self.redis {
            Some(port) => port.bind(redis_port.try_into().unwrap_or(DEFAULT_REDIS_PORT))?,
            None => Some(bind_default("Redis", &listen.host, redis_port)?),
        };
        ports.http = match &self.http {
            Some(port) => port.bind(http_port.try_into().unwrap_or(DEFAULT_HTTP_PORT))?,
            None => Some(bind_default("HTTP", &listen.host, http_port)?),
        };
        ports.http_host = self.http.as_ref().map_or(listen.host, Port::host);
        Ok(ports)
    }

    /// Lets `/ready` fail, and then the gateway answer its running requests. Its node must still run
    /// meanwhile.
    pub(crate) async fn stop(&self, gateway: Option<Gateway>) {
        if let Some(gateway) = gateway {
            gateway.announce_shutdown();
            tokio::time::sleep(self.shutdown_delay).await;
            gateway.shutdown().await;
        }
    }
}

impl MonitorFlags {
    /// Opens the port, if one is asked for.
    pub(crate) fn bind(&self) -> Result<Ports, CliError> {
        if self.users.is_some() {
            security::check_own_port_is_closed()?;
        }

        let http = match &self.http {
            Some(port) => port.bind(DEFAULT_HTTP_PORT)?,
            None => None,
        };
        let http_host = self.http.as_ref().map(Port::host).unwrap_or_default();
        Ok(Ports { http, http_host, ..Ports::new(self.users.as_ref())? })
    }
}

/// Returns the port that takes the place of `default` beside a node on `node_port`.
fn moved_port(default: u16, node_port: u16) -> i32 {
    match node_port {
        // The system chooses the node's port, and so it chooses this port too.
        0 => 0,
        _ => i32::from(node_port) + i32::from(default) - i32::from(DEFAULT_PORT),
    }
}

/// Opens the default port of `protocol`. A node that ran without it would leave its clients to another program.
fn bind_default(protocol: &str, host: &str, port: i32) -> Result<TcpListener, CliError> {
    let addr = Addr::from(format!("{host}:{port}"));
    // A client that is given no host tries both addresses of `localhost`.
    let is_local = ["127.0.0.1", "[::1]", "localhost", "0.0.0.0", "[::]"].contains(&host);
    let localhost = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];

    bind_alone(&addr, if is_local { &localhost } else { &[] }).map_err(|error| {
        let cause = match error.kind() {
            io::ErrorKind::AddrInUse => {
                "another program has that port, and would get the requests".to_owned()
            }
            _ => error.to_string(),
        };
        let flag = protocol.to_lowercase();
        let hint = format!("give --{flag} a free address, or `off`");
        CliError::new(
            Exit::Environment,
            format!("cannot serve {protocol} on {addr}: {cause}: {hint}"),
        )
    })
}

/// Listens on `addr`, unless another program accepts connections there, or on that port of `other_ips`.
///
/// Binding alone does not show that. macOS lets a program bind 127.0.0.1 beside another one that has 0.0.0.0,
/// and so take over its local clients.
fn bind_alone(addr: &Addr, other_ips: &[IpAddr]) -> io::Result<TcpListener> {
    for own in addr.as_str().to_socket_addrs()?.filter(|own| own.port() != 0) {
        for ip in other_ips.iter().copied().chain([own.ip()]) {
            let target = SocketAddr::new(ip, own.port());
            // Linux may give the connection that very port as its own end, and so connect it to itself.
            let stream = TcpStream::connect_timeout(&target, PROBE_TIMEOUT);
            if stream.is_ok_and(|stream| stream.local_addr().ok() != stream.peer_addr().ok()) {
                return Err(io::ErrorKind::AddrInUse.into());
            }
        }
    }
    TcpListener::bind(addr.as_str())
}

impl Ports {
    fn new(users: Option<&PathBuf>) -> Result<Self, CliError> {
        let users = match users {
            Some(path) => {
                Users::load(path).map_err(|error| CliError::new(Exit::Environment, error))?
            }
            // An open port would be a way around the certificates.
            None if security::certificates().is_some() => Users::nobody(),
            None => Users::everybody(),
        };
        Ok(Self { redis: None, http: None, http_host: String::new(), users, memory: None })
    }

    /// Starts the gateway, if it has a port, and says where it is. It serves the keys of `store`,
    /// if there is one.
    pub(crate) fn start(
        self,
        store: Option<Store>,
        monitor: impl Monitor,
    ) -> Result<Option<Gateway>, CliError> {
        let Self { redis, http, http_host, users, memory } = self;
        let certificates = security::server_certificates();
        if redis.is_none() && http.is_none() {
            return Ok(None);
        }

        let tls = if certificates.is_some() { "s" } else { "" };
        for (listener, name, scheme) in [(&redis, "Redis", "redis"), (&http, "HTTP", "http")] {
            if let Some(listener) = listener {
                eprintln!("{name} is at {scheme}{tls}://{}", listener.local_addr()?);
            }
        }
        if let Some(listener) = &http {
            let addr = local_addr(&format!("{http_host}:{}", listener.local_addr()?.port()));
            eprintln!("the console is at http{tls}://{addr}/");
        }
        if users.admits_nobody() {
            let hint = "for Redis and HTTP, run `synod user add` and start again with --users";
            eprintln!("without users, only /health and /ready answer: {hint}");
        }

        let monitor = Arc::new(monitor);
        let memory = memory.unwrap_or_else(|| memory::limit_up_to(u64::MAX));
        let limits = Arc::new(move || Limits::within(&memory));
        let config = Config { redis, http, store, certificates, users, limits, monitor };
        Ok(Some(Gateway::start(config)?))
    }
}

/// Returns the address at which a client on this machine reaches a node that is bound to `bound`.
pub(crate) fn local_addr(bound: &str) -> Addr {
    let Ok(addr) = bound.parse::<SocketAddr>() else { return bound.into() };
    if !addr.ip().is_unspecified() {
        return bound.into();
    }

    // `[::]` takes IPv4 only if the system allows that, and a container may lack `[::1]`.
    let has_ipv6_loopback = addr.is_ipv6() && TcpListener::bind("[::1]:0").is_ok();
    let host = if has_ipv6_loopback { "[::1]" } else { "127.0.0.1" };
    format!("{host}:{}", addr.port()).into()
}

/// Runs a gateway without a node, until a signal.
pub(crate) async fn serve(flags: &ServeFlags, format: Format) -> Result<(), CliError> {
    let ports = flags.gateway.bind(&DEFAULT_ADDR.into())?;
    let Some(first) = ports.redis.as_ref().or(ports.http.as_ref()) else {
        return Err(CliError::usage(
            "the gateway has no port: give --redis or --http a free address",
        ));
    };
    let addr = first.local_addr()?.to_string();

    let signals = Signals::install(None)?;
    let nodes = flags.addr.clone().unwrap_or_default().addrs();
    let addrs = nodes.iter().map(Addr::as_str).collect::<Vec<_>>().join(",");
    let store = Store::new(security::network(), addrs).with_cluster(flags.cluster);
    logging::introduce(None);
    let gateway = ports.start(Some(store), monitor::of_gateway(nodes))?;
    signals.announce(&addr, format)?;

    signals.wait().await;
    flags.gateway.stop(gateway).await;
    Ok(())
}

pub(crate) const HELP: &str = "\
Examples:
  synod serve gateway --addr db1:7001,db2:7001,db3:7001
  redis-cli set greeting hello

Every node of `synod start` has a gateway. One on the application's own machine keeps the
application's connections open when a node fails. It holds no data, and listens on loopback by default.

With a client's certificate in --certs, it uses TLS towards the nodes, and its own ports are plain. With
a node's, they use TLS too. Either way they need --users.";
