//! The async client. Makes the calls that its retry logic, the [`Clerk`], asks for.

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{Either, select};
use net::{
    Addr, CallError, ConnectionLimits, Identity, Network, PeerTransport, Peers, PeersConfig,
    Retries,
};
use parking_lot::Mutex;
use protocol::NodeId;
use viewservice::{MemberAddr, SERVICE_NODE, View};

use crate::{
    clerk::{Attempt, AttemptResult, Clerk, NextStep, Target},
    message::{
        ClientReply, Command, Digest, MAX_KEY, NodeStatus, Reply, Request, RequestError, Response,
    },
    server::{AddressBook, SERVICE},
};

/// The timeout of a small request's first attempt; see [`net::attempt_timeout`].
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// The time without a reply after which the client starts polling for a new primary.
const VIEW_POLL_DELAY: Duration = Duration::from_millis(150);

/// The interval between those polls.
const VIEW_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Connections to the view service and the servers, shareable between clients. Server addresses are
/// learned from views.
#[derive(Clone)]
pub struct Connections {
    view_service: Peers<viewservice::Request, viewservice::Reply>,
    servers: Peers<Request, Reply>,
    addresses: Arc<Mutex<AddressBook>>,
}

impl Connections {
    /// Creates connections to the store whose view service is at `view_addr`. They are established
    /// on first use.
    #[must_use]
    pub fn new(network: Arc<dyn Network>, view_addr: Addr, seed: u64) -> Self {
        Self::with_identity(network, Identity::client(), view_addr, seed)
    }

    /// Like [`new`](Self::new), but presents `identity` in the handshake. With
    /// [`Identity::client_of`], no request reaches another cluster.
    #[must_use]
    pub fn with_identity(
        network: Arc<dyn Network>,
        identity: Identity,
        view_addr: Addr,
        seed: u64,
    ) -> Self {
        let view_service_config = PeersConfig {
            identity: identity.clone(),
            service: viewservice::server::SERVICE.to_owned(),
            addrs: BTreeMap::from([(SERVICE_NODE, view_addr)]),
            limits: viewservice::server::LIMITS,
            call_timeout: |_| ATTEMPT_TIMEOUT,
            seed,
        };
        let servers_config = PeersConfig {
            identity,
            service: SERVICE.to_owned(),
            addrs: BTreeMap::new(),
            limits: ConnectionLimits::CLIENT,
            call_timeout: |_| ATTEMPT_TIMEOUT,
            seed,
        };

        Self {
            view_service: Peers::new(Arc::clone(&network), view_service_config),
            servers: Peers::new(network, servers_config),
            addresses: Arc::default(),
        }
    }

    /// Fetches the current view and learns its servers' addresses.
    ///
    /// # Errors
    ///
    /// Fails if the view service is unreachable.
    pub async fn view(&self) -> Result<View, CallError> {
        match self.view_service.call(SERVICE_NODE, viewservice::Request::Get).await? {
            viewservice::Reply::View(view) => {
                self.update_addresses(&view);
                Ok(view)
            }
            _ => Err(CallError::UnexpectedReply),
        }
    }

    /// Fetches the view service's status.
    ///
    /// # Errors
    ///
    /// Fails if the view service is unreachable.
    pub async fn view_status(&self) -> Result<viewservice::Status, CallError> {
        match self.view_service.call(SERVICE_NODE, viewservice::Request::Status).await? {
            viewservice::Reply::Status(status) => {
                self.update_addresses(&status.view);
                Ok(status)
            }
            _ => Err(CallError::UnexpectedReply),
        }
    }

    /// Fetches the status of `server`, whose address must be known from a view or
    /// [`add_server`](Self::add_server).
    ///
    /// # Errors
    ///
    /// Fails if the server is unknown or unreachable.
    pub async fn status(&self, server: NodeId) -> Result<NodeStatus, CallError> {
        match self.servers.call(server, Request::Status).await? {
            Reply::Status(status) => Ok(*status),
            _ => Err(CallError::UnexpectedReply),
        }
    }

    /// Fetches a hash of the state of `server`.
    ///
    /// # Errors
    ///
    /// See [`status`](Self::status).
    pub async fn digest(&self, server: NodeId) -> Result<Digest, CallError> {
        match self.servers.call(server, Request::Digest).await? {
            Reply::Digest(digest) => Ok(digest),
            _ => Err(CallError::UnexpectedReply),
        }
    }

    /// Registers the address of a server that is not in the view.
    pub fn add_server(&self, server: &MemberAddr) {
        let mut addresses = self.addresses.lock();
        addresses.update(&self.servers, server);
    }

    /// Returns whether the view service's address is wrong, so that waiting cannot help.
    #[must_use]
    pub fn is_misconfigured(&self) -> bool {
        self.view_service.is_misconfigured()
    }

    /// Closes all connections.
    pub fn close(&self) {
        self.view_service.close();
        self.servers.close();
    }

    /// Learns the addresses in `view`. If a late reply brings an old address back, the next failed
    /// call fetches the view again.
    fn update_addresses(&self, view: &View) {
        for server in view.servers() {
            self.add_server(server);
        }
    }
}

/// A failed operation. The variant tells whether it may have been applied.
pub type Error = net::ClientError;

/// A client of the store. Runs one operation at a time.
pub struct Client {
    clerk: Clerk,
    connections: Connections,
    /// The time limit for an operation, including all retries.
    pub timeout: Duration,
}

impl Client {
    /// Creates a client. `seed` determines the backoff jitter and should differ between clients.
    #[must_use]
    pub fn new(connections: Connections, seed: u64) -> Self {
        Self {
            clerk: Clerk::new(seed, net::random_nonce()),
            connections,
            timeout: Duration::from_secs(5),
        }
    }

    /// Returns the cached view.
    #[must_use]
    pub fn view(&self) -> &View {
        self.clerk.view()
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
        self.submit(Command::Put(key, value)).await?;
        Ok(())
    }

    /// Appends `suffix` to the value of `key`, creating the key if needed.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn append(&mut self, key: Bytes, suffix: Bytes) -> Result<(), Error> {
        self.submit(Command::Append(key, suffix)).await?;
        Ok(())
    }

    /// Removes `key` and returns whether it existed.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn delete(&mut self, key: Bytes) -> Result<bool, Error> {
        let response = self.submit(Command::Delete(key)).await?;
        Ok(response == Response::Deleted(true))
    }

    /// Returns the value of `key`. The read is linearizable.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, Error> {
        if key.len() > MAX_KEY {
            return Err(Error::TooLarge);
        }

        let first = self.clerk.get(key);
        match self.run(first).await? {
            ClientReply::Value(value) => Ok(value),
            // Cannot occur: the clerk retries after a reply of the wrong type.
            ClientReply::Applied(_) | ClientReply::SessionOpened(_) => Err(Error::OutcomeUnknown),
        }
    }

    async fn submit(&mut self, command: Command) -> Result<Response, Error> {
        if !command.is_within_limits() {
            return Err(Error::TooLarge);
        }

        let first = self.clerk.submit(command);
        match self.run(first).await? {
            ClientReply::Applied(Response::TooLarge) => Err(Error::TooLarge),
            ClientReply::Applied(response) => Ok(response),
            ClientReply::Value(_) | ClientReply::SessionOpened(_) => Err(Error::OutcomeUnknown),
        }
    }

    /// Retries until the operation completes or times out.
    async fn run(&mut self, mut attempt: Attempt) -> Result<ClientReply, Error> {
        let mut retries = Retries::new(self.timeout);
        let mut is_retry = false;
        while retries.back_off(attempt.delay).await {
            if is_retry && self.connections.is_misconfigured() {
                break;
            }
            is_retry = true;

            let result = match attempt.target {
                Target::ViewService => self.fetch_view(&mut retries).await,
                Target::Server(server, request) => {
                    self.call_server(&server, request, &mut retries).await
                }
            };

            match self.clerk.on_result(result) {
                NextStep::Retry(next) => attempt = next,
                NextStep::Applied(response) => return Ok(ClientReply::Applied(response)),
                NextStep::Value(value) => return Ok(ClientReply::Value(value)),
                NextStep::Error(RequestError::NoSpace(node)) => return Err(Error::NoSpace(node)),
                NextStep::Error(RequestError::TooLarge) => return Err(Error::TooLarge),
                // No other permanent error is expected from a correct server, so report the outcome
                // as unknown.
                NextStep::OutcomeUnknown | NextStep::Error(_) => return Err(Error::OutcomeUnknown),
            }
        }

        let error = retries.give_up(self.clerk.may_have_applied());
        self.clerk.abandon();
        Err(error)
    }

    /// Asks for the current view. Unlike calls to a server, this call gets no longer timeout on
    /// retries: if the view service hangs, the client should soon try the cached primary again.
    async fn fetch_view(&self, retries: &mut Retries) -> AttemptResult {
        match tokio::time::timeout_at(retries.deadline(), self.connections.view()).await {
            Ok(Ok(view)) => {
                let cause = match &view.primary {
                    Some(primary) => format!("the primary is {primary}"),
                    None => "there is no primary yet".to_owned(),
                };
                retries.set_cause(SERVICE_NODE, cause);
                AttemptResult::View(view)
            }
            Ok(Err(error)) => {
                retries.set_cause(SERVICE_NODE, format!("the view service: {error}"));
                AttemptResult::Unreachable
            }
            Err(_elapsed) => AttemptResult::Unreachable,
        }
    }

    /// Sends `request` to `server`, and waits for the reply or for a view with another primary.
    async fn call_server(
        &self,
        server: &MemberAddr,
        request: Request,
        retries: &mut Retries,
    ) -> AttemptResult {
        let node = server.member.node;
        let bytes = if let Request::Submit(submit) = &request { submit.command.size() } else { 0 };
        let call = self.connections.servers.attempt(node, request, bytes, retries);
        let reply = match select(pin!(call), pin!(self.wait_for_new_primary())).await {
            Either::Left((reply, _)) => reply,
            Either::Right((view, _)) => return AttemptResult::PrimaryChanged(view),
        };

        match reply {
            Ok(Reply::Client(Ok(reply))) => AttemptResult::Reply(reply),
            Ok(Reply::Client(Err(error))) => {
                retries.set_cause(node, format!("{}: {error}", server.addr));
                AttemptResult::Error(error)
            }
            Err(CallError::NotConnected(_)) => AttemptResult::Unreachable,
            Err(CallError::TooLarge) => AttemptResult::Error(RequestError::TooLarge),
            Ok(_) | Err(_) => AttemptResult::NoReply,
        }
    }

    /// Polls the view service until it reports a different primary.
    ///
    /// This lets the client leave a hung primary right after a failover, without abandoning one
    /// that is merely slow.
    async fn wait_for_new_primary(&self) -> View {
        tokio::time::sleep(VIEW_POLL_DELAY).await;
        loop {
            if let Ok(view) = self.connections.view().await
                && self.clerk.has_new_primary(&view)
            {
                return view;
            }
            tokio::time::sleep(VIEW_POLL_INTERVAL).await;
        }
    }
}
