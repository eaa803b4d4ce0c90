//! The client of a store: finds the primary, repeats itself safely, and says what it knows.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{Either, select};
use net::{
    Addr, CallError, ConnectionLimits, Network, PeerTransport, Peers, PeersConfig, Retries,
    handshake::Hello,
};
use protocol::NodeId;
use viewservice::{SERVICE_NODE, Server, View, ViewNum};

use crate::{
    clerk::{Attempt, AttemptResult, Clerk, NextStep, Target, VIEW_POLL},
    command::{Command, MAX_KEY, Response},
    message::{ClientReply, Digest, NodeStatus, Reply, Request, RequestError},
    server::{AddressBook, SERVICE},
};

/// How long one try may take, at a server or at the view service: a server that hangs costs its
/// client no more than it costs the view service to notice.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// Connections to the view service and to the servers of a store, shared by as many clients as
/// wanted. Where servers are is taken from the views.
#[derive(Clone)]
pub struct Connections {
    view_service: Peers<viewservice::Request, viewservice::Reply>,
    servers: Peers<Request, Reply>,
    known: Arc<Mutex<KnownServers>>,
}

/// What the views have said so far.
#[derive(Default)]
struct KnownServers {
    view: ViewNum,
    addresses: AddressBook,
}

impl Connections {
    /// To the store whose view service is at `view`; dialled when first needed.
    #[must_use]
    pub fn new(network: Arc<dyn Network>, cluster: u64, view_addr: Addr, seed: u64) -> Self {
        let hello = |service: &str| Hello { cluster, node: None, service: service.to_owned() };
        let service = PeersConfig {
            hello: hello(viewservice::server::SERVICE),
            addrs: BTreeMap::from([(SERVICE_NODE, view_addr)]),
            limits: viewservice::server::LIMITS,
            call_timeout: |_| ATTEMPT_TIMEOUT,
            seed,
        };
        let servers = PeersConfig {
            hello: hello(SERVICE),
            addrs: BTreeMap::new(),
            limits: ConnectionLimits::CLIENT,
            call_timeout: |_| ATTEMPT_TIMEOUT,
            seed,
        };
        Self {
            view_service: Peers::new(Arc::clone(&network), service),
            servers: Peers::new(network, servers),
            known: Arc::default(),
        }
    }

    /// The view in force. Its servers can be called from now on.
    ///
    /// # Errors
    ///
    /// If the view service cannot be reached.
    pub async fn view(&self) -> Result<View, CallError> {
        match self.view_service.call(SERVICE_NODE, viewservice::Request::Get).await? {
            viewservice::Reply::View(view) => {
                self.update_addresses(&view);
                Ok(view)
            }
            _ => Err(CallError::UnexpectedReply),
        }
    }

    /// How the view service sees the world.
    ///
    /// # Errors
    ///
    /// If it cannot be reached.
    pub async fn view_status(&self) -> Result<viewservice::Status, CallError> {
        match self.view_service.call(SERVICE_NODE, viewservice::Request::Status).await? {
            viewservice::Reply::Status(status) => {
                self.update_addresses(&status.view);
                Ok(status)
            }
            _ => Err(CallError::UnexpectedReply),
        }
    }

    /// How this server is doing. It must have been primary or backup in a view that was seen here;
    /// [`add_server`](Self::add_server) makes any other one known.
    ///
    /// # Errors
    ///
    /// If it cannot be reached.
    pub async fn status(&self, server: NodeId) -> Result<NodeStatus, CallError> {
        match self.servers.call(server, Request::Status).await? {
            Reply::Status(status) => Ok(*status),
            _ => Err(CallError::UnexpectedReply),
        }
    }

    /// The fingerprint of what this server has. It must be known, as for [`status`](Self::status).
    ///
    /// # Errors
    ///
    /// If it cannot be reached.
    pub async fn digest(&self, server: NodeId) -> Result<Digest, CallError> {
        match self.servers.call(server, Request::Digest).await? {
            Reply::Digest(digest) => Ok(digest),
            _ => Err(CallError::UnexpectedReply),
        }
    }

    /// From now on `server` can be called, though no view has named it yet.
    pub fn add_server(&self, server: &Server) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.addresses.update(&self.servers, server);
    }

    /// Ends every connection.
    pub fn close(&self) {
        self.view_service.close();
        self.servers.close();
    }

    /// Takes the addresses of a view, unless a newer one was seen.
    fn update_addresses(&self, view: &View) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if view.number > known.view {
            known.view = view.number;
            for server in view.servers() {
                known.addresses.update(&self.servers, server);
            }
        }
    }
}

/// Why an operation failed, and whether it may have been applied.
pub type Error = net::ClientError;

/// One client of a store, with one request under way at a time.
pub struct Client {
    clerk: Clerk,
    connections: Connections,
    /// How long an operation is tried for before it is given up.
    pub timeout: Duration,
}

impl Client {
    /// A client over these connections. `seed` should differ from client to client.
    #[must_use]
    pub fn new(connections: Connections, seed: u64) -> Self {
        Self { clerk: Clerk::new(seed), connections, timeout: Duration::from_secs(5) }
    }

    /// The view it believes in.
    #[must_use]
    pub fn view(&self) -> &View {
        self.clerk.view()
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    ///
    /// See [`Error`]: each variant says whether it may have happened.
    pub async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
        self.submit(Command::Put(key, value)).await.map(|_| ())
    }

    /// Adds `suffix` to the end of what `key` has.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn append(&mut self, key: Bytes, suffix: Bytes) -> Result<(), Error> {
        self.submit(Command::Append(key, suffix)).await.map(|_| ())
    }

    /// Forgets `key`. Whether there was anything.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn delete(&mut self, key: Bytes) -> Result<bool, Error> {
        Ok(self.submit(Command::Delete(key)).await? == Response::Deleted(true))
    }

    /// The value of `key`, as of some moment during the call.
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
            // A clerk ends an errand only with an answer of its kind.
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

    /// Tries until there is an answer or the time is up.
    async fn run(&mut self, mut attempt: Attempt) -> Result<ClientReply, Error> {
        let mut retries = Retries::new(self.timeout);
        while retries.back_off(attempt.delay).await {
            let result = retries.attempt(self.send(attempt.target)).await;
            match self.clerk.on_result(result.unwrap_or(AttemptResult::NoReply)) {
                NextStep::Retry(next) => attempt = next,
                NextStep::Applied(response) => return Ok(ClientReply::Applied(response)),
                NextStep::Value(value) => return Ok(ClientReply::Value(value)),
                NextStep::Error(RequestError::TooLarge) => return Err(Error::TooLarge),
                // What else a server can refuse for good makes no sense for a clerk's requests;
                // whoever hears nonsense knows nothing.
                NextStep::Unknown | NextStep::Error(_) => return Err(Error::OutcomeUnknown),
            }
        }
        let error = retries.timed_out(self.clerk.may_have_applied());
        self.clerk.abandon();
        Err(error)
    }

    /// What one try came to, and what was in its way, in words.
    async fn send(&self, target: Target) -> (AttemptResult, Option<String>) {
        match target {
            Target::ViewService => match self.connections.view().await {
                Ok(view) if view.primary.is_none() => {
                    (AttemptResult::View(view), Some(": there is no primary yet".to_owned()))
                }
                Ok(view) => (AttemptResult::View(view), None),
                Err(error) => {
                    (AttemptResult::Unreachable, Some(format!(": the view service: {error}")))
                }
            },
            Target::Server(server, request) => self.call_server(&server, request).await,
        }
    }

    async fn call_server(
        &self,
        server: &Server,
        request: Request,
    ) -> (AttemptResult, Option<String>) {
        let describe = |cause: &dyn std::fmt::Display| Some(format!(": {server}: {cause}"));
        let call = pin!(self.connections.servers.call(server.member.node, request));
        let reply = match select(call, pin!(self.wait_for_new_primary())).await {
            Either::Left((reply, _)) => reply,
            Either::Right((view, _)) => {
                return (AttemptResult::PrimaryChanged(view), describe(&"it is primary no more"));
            }
        };
        match reply {
            Ok(Reply::Client(Ok(reply))) => (AttemptResult::Reply(reply), None),
            Ok(Reply::Client(Err(error))) => {
                let reason = describe(&error);
                (AttemptResult::Error(error), reason)
            }
            Err(error @ CallError::NotConnected(_)) => {
                (AttemptResult::Unreachable, describe(&error))
            }
            Err(CallError::TooLarge) => (AttemptResult::Error(RequestError::TooLarge), None),
            Err(error) => (AttemptResult::NoReply, describe(&error)),
            Ok(_) => (AttemptResult::NoReply, None),
        }
    }

    /// Looks now and then, beside a try that is not answered, who is primary. Ends when that is
    /// somebody else.
    async fn wait_for_new_primary(&self) -> View {
        tokio::time::sleep(VIEW_POLL.0).await;
        loop {
            if let Ok(view) = self.connections.view().await
                && self.clerk.has_new_primary(&view)
            {
                return view;
            }
            tokio::time::sleep(VIEW_POLL.1).await;
        }
    }
}
