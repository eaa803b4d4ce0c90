//! A node: it gets an id, and then runs five tasks side by side.
//!
//! | task | file | what it does |
//! |---|---|---|
//! | replicas | `node/replicas.rs` | creates, runs and deletes replicas as the registry says |
//! | leader | `node/leader.rs` | while this node leads the registry, polls all nodes and runs the planner |
//! | search | `node/host.rs` | while no leader polls this node, looks for the others |
//! | addresses | `node/addresses.rs` | calls the former nodes of `--join`, and looks up names before they are needed |
//! | handover | `node/handover.rs` | hands a leadership to a node that reaches more of the other groups |

mod addresses;
mod entry;
mod handover;
mod host;
mod leader;
mod replicas;
mod service;

use std::sync::Arc;

use net::{Addr, Listener};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use wal::OpenError;

use crate::{
    Config, NodeError,
    router::Router,
    storage::{DataDir, NodeFile},
};
pub(crate) use entry::FOUNDING_DELAY;
use host::Host;
use replicas::Replicas;

/// A running node. Dropping it stops it as a crash would.
pub struct Node {
    addr: Addr,
    shutdown: CancellationToken,
    task: AbortOnDropHandle<Result<(), NodeError>>,
}

impl Node {
    /// Starts a node on the current runtime. Returns once it listens; it then founds, joins or
    /// rejoins its cluster in the background, and clients wait for that.
    ///
    /// # Errors
    ///
    /// If the options are invalid, or the address or the data directory cannot be used.
    pub async fn start(config: Config) -> Result<Self, NodeError> {
        config.validate()?;

        let listener = config.network.listen(&config.listen).await;
        let listener = listener.map_err(OpenError::listen(&config.listen))?;
        Self::spawn(config, listener)
    }

    /// Starts the node's task. An async function such as [`start`](Self::start) is compiled again in
    /// each crate that awaits it, so this plain one keeps the node's code in this crate.
    fn spawn(config: Config, listener: Box<dyn Listener>) -> Result<Self, NodeError> {
        let addr = listener.addr();
        entry::check_addresses(&config, &addr)?;
        let (dir, file) = DataDir::open(Arc::clone(&config.storage))?;

        let shutdown = CancellationToken::new();
        let task = tokio::spawn(run(config, listener, dir, file, shutdown.clone()));
        Ok(Self { addr, shutdown, task: AbortOnDropHandle::new(task) })
    }

    /// Returns the address on which the node listens, with its actual port.
    #[must_use]
    pub fn addr(&self) -> &str {
        self.addr.as_str()
    }

    /// Waits until the node stops by itself. `Ok` means that the cluster has removed it.
    ///
    /// Cancel safe. Once it has returned, call neither this nor [`shutdown`](Self::shutdown).
    pub async fn wait(&mut self) -> Result<(), NodeError> {
        (&mut self.task).await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }

    /// Hands over the leadership of each group, and waits until the port and the files are released.
    pub async fn shutdown(mut self) -> Result<(), NodeError> {
        self.shutdown.cancel();
        self.wait().await
    }
}

/// Runs the node, and routes the connections to its port for as long.
async fn run(
    config: Config,
    listener: Box<dyn Listener>,
    dir: DataDir,
    file: Option<NodeFile>,
    shutdown: CancellationToken,
) -> Result<(), NodeError> {
    let router = Arc::new(Router::new(Arc::clone(&config.network)));
    let bound = listener.addr();
    tokio::select! {
        result = enter_and_serve(&config, &router, &bound, dir, file, &shutdown) => result,
        never = addresses::warn_of_ipv6(&config, &bound) => match never {},
        never = Arc::clone(&router).serve(listener) => match never {},
    }
}

/// Enters the cluster, and runs the node's tasks until one of them ends.
async fn enter_and_serve(
    config: &Config,
    router: &Arc<Router>,
    bound: &Addr,
    dir: DataDir,
    file: Option<NodeFile>,
    shutdown: &CancellationToken,
) -> Result<(), NodeError> {
    let instance = net::random_nonce();
    let enter = entry::enter(config, router, bound, instance, &dir, file);
    let Some(file) = shutdown.run_until_cancelled(enter).await.transpose()? else {
        return Ok(());
    };

    // Nobody may learn the id from this node before it is durable.
    dir.save(&file)?;
    tracing::info!(
        "this is node {} of cluster {}, at {}",
        file.id.0,
        file.registry.cluster,
        file.address
    );

    let host = Arc::new(Host::new(config.clone(), Arc::clone(router), instance, &file));
    let server = service::start(&host);
    let mut replicas = Replicas::new(Arc::clone(&host), dir, file);
    let result = tokio::select! {
        result = replicas.run(shutdown) => result,
        error = host.search() => Err(error),
        never = leader::run(&host) => match never {},
        never = addresses::run(&host) => match never {},
        never = handover::run(&host) => match never {},
    };

    // The replicas hand their leadership over, also if the node stops because of an error.
    let stopped = replicas.shutdown().await;
    let _ = server.stop().await;
    result.and(stopped)
}
