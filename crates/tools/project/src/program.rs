//! The client of a design, and a whole design as a value.

use std::sync::Arc;

use anyhow::{Context, anyhow};
use futures_util::future::BoxFuture;
use protocol::NodeId;

use crate::{Host, Machine, Request};

/// The part of a design that runs on a user's machine. `Q` is what the user asks for.
pub trait Client<Q: Request>: Send + 'static {
    /// Creates a client. Several clients run at once, each on a machine of its own, without a disk.
    fn new(host: Host) -> Self;

    /// Has the servers perform `request` once, and returns the result. Write it as an `async fn`.
    ///
    /// It never gives up: while the servers cannot answer, it keeps trying. A client gets one request at
    /// a time, and the future is dropped only if the client's machine crashes.
    fn execute(&mut self, request: Q) -> impl Future<Output = Q::Reply> + Send;
}

/// A [`Client`] of any design.
pub trait BoxedClient<Q: Request>: Send {
    /// Calls [`Client::execute`].
    fn execute_boxed(&mut self, request: Q) -> BoxFuture<'_, Q::Reply>;
}

impl<Q: Request, C: Client<Q>> BoxedClient<Q> for C {
    fn execute_boxed(&mut self, request: Q) -> BoxFuture<'_, Q::Reply> {
        Box::pin(self.execute(request))
    }
}

/// All that runs in a project, for the simulation and for real processes. A design does not need it.
///
/// It hides the design's types, so that an edit of the design does not compile the suite again.
pub struct Program<Q> {
    /// All machines that are no clients, also those that run a layer that the project gives.
    pub servers: Vec<NodeId>,
    /// Runs whatever belongs on the host, which its id tells.
    pub(crate) run_server: fn(Host) -> BoxFuture<'static, anyhow::Result<()>>,
    pub(crate) new_client: fn(Host) -> Box<dyn BoxedClient<Q>>,
}

impl<Q: Request> Program<Q> {
    /// Runs the server `id` on `machine`. A server should run for ever, so the result is why it has not.
    pub async fn run_server(
        &self,
        id: NodeId,
        machine: Arc<dyn Machine>,
        seed: u64,
    ) -> anyhow::Error {
        let host = Host::new(id, Arc::clone(&machine), &self.servers, seed);
        let run = async {
            let listening = host.queues.clone().listen(id, &*machine).await;
            let _listening = listening.context("cannot listen for calls")?;
            (self.run_server)(host).await
        };

        match run.await {
            Ok(()) => anyhow!("`run_server` has returned, but a server runs until it crashes"),
            Err(error) => error,
        }
    }

    /// Creates a client of the design on `host`.
    #[must_use]
    pub fn new_client(&self, host: Host) -> Box<dyn BoxedClient<Q>> {
        (self.new_client)(host)
    }
}
