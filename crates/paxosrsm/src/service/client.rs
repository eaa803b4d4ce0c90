//! The typed client of a service, which gives each concurrent request a session of its own.

use std::{any::type_name, collections::BTreeMap, marker::PhantomData, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use net::{CallError, ClientError, Identity, Network, NodeAddrs, Retries, TcpNetwork};
use parking_lot::{Mutex, MutexGuard};
use protocol::{ClusterId, Gid, NodeId};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout_at},
};

use super::{MAX_REQUESTS, Service};
use crate::{
    clerk::{Attempt, Clerk},
    client::Connections,
    consensus::{Level, RequestError},
    message::ReplicaStatus,
    production::notice::log_notice,
    sessions::Sessions,
    state_machine::{Codec, CodecError},
};

/// The default of [`Client::timeout`].
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// The error of a request. Only after [`OutcomeUnknown`](ClientError::OutcomeUnknown) may a command
/// have been applied, or still be applied.
pub type Error = ClientError<CodecError>;

/// A client of the service `S`. It finds the leader, follows the members, and retries each request.
///
/// Create one, and clone it or share it between tasks. Up to 64 requests run at once, in any order;
/// further ones wait.
pub struct Client<S> {
    shared: Arc<Shared>,
    service: PhantomData<fn() -> S>,
    /// The time limit of a request, with all its retries. Default: 5 seconds. With [`Duration::MAX`],
    /// a request outlasts any outage.
    pub timeout: Duration,
}

/// The clerks that have no request.
struct Idle {
    clerks: Vec<BoxedClerk>,
    /// The seed of the next new clerk.
    next_seed: u64,
}

/// Each request moves a clerk out of [`Idle`] and back, so clerks are boxed.
type BoxedClerk = Box<Clerk>;

/// What the clones of a client share.
struct Shared {
    connections: Connections<()>,
    permits: Semaphore,
    idle: Mutex<Idle>,
}

impl<S: Service> Client<S> {
    /// Creates a client of the group with these members, over TCP. It connects on first use.
    ///
    /// The list may be incomplete or out of date, as long as one of its members is up: the client asks
    /// for the others every second. It stays with the group of the first server that it reaches, unless it
    /// is [given a cluster id](Self::with_cluster).
    #[must_use]
    pub fn new(members: NodeAddrs) -> Self {
        Self::with_network(Arc::new(TcpNetwork), members)
    }

    /// Like [`new`](Self::new), over another network, such as one with TLS.
    #[must_use]
    pub fn with_network(network: Arc<dyn Network>, members: NodeAddrs) -> Self {
        let seed = net::random_nonce();
        Self::with_connections(Connections::new(network, members.0, seed), seed)
    }

    /// Like [`new`](Self::new), over existing connections. `seed` randomizes the retries.
    #[must_use]
    pub fn with_connections(connections: Connections<Sessions<S>>, seed: u64) -> Self {
        Self::from_untyped(connections.untyped(), seed)
    }

    /// Returns a client that talks only to the group with this [id](crate::Server::cluster). That also holds
    /// if a node of another group has taken over one of the addresses.
    #[must_use]
    pub fn with_cluster(self, cluster: ClusterId) -> Self {
        let connections = self.connections().reopen_as(Identity::client_of(cluster));
        Self { timeout: self.timeout, ..Self::from_untyped(connections, net::random_nonce()) }
    }

    fn from_untyped(connections: Connections<()>, seed: u64) -> Self {
        let shared = Arc::new(Shared {
            connections: connections.with_keepalive(),
            permits: Semaphore::new(MAX_REQUESTS),
            idle: Mutex::new(Idle { clerks: Vec::new(), next_seed: seed }),
        });
        Self { shared, service: PhantomData, timeout: TIMEOUT }
    }

    /// Applies a command once, however often it is sent, and returns its response.
    ///
    /// The command is then on the disks of a majority. If the future is dropped, the outcome is unknown.
    ///
    /// # Errors
    ///
    /// [`OutcomeUnknown`](ClientError::OutcomeUnknown) if the command was sent, and no readable response
    /// came in time. Another call could apply it a second time. After any other error it is not applied.
    pub async fn submit(&self, command: S::Command) -> Result<S::Response, Error> {
        S::validate_command(self.connections().node(), &command).map_err(refusal)?;

        let start = |clerk: &mut Clerk| {
            if S::is_idempotent(&command) {
                clerk.submit_idempotent(&command)
            } else {
                clerk.submit(&command)
            }
        };
        let response = self.run(start).await.map_err(|error| explain(error, &command))?;

        S::Response::decode(&response).ok_or_else(|| {
            let cause = CodecError(type_name::<S::Response>());
            let text = format!("a command was applied, but its response is lost: {cause}");
            log_notice(Gid::NONE, Level::ERROR, &text);
            Error::OutcomeUnknown
        })
    }

    /// Runs a query, which sees every command that was acknowledged before this call.
    ///
    /// # Errors
    ///
    /// [`Unreachable`](ClientError::Unreachable), with the cause at each server, if no result came in time.
    pub async fn query(&self, query: S::Query) -> Result<S::QueryResult, Error> {
        S::validate_query(&query).map_err(refusal)?;
        let result = self.run(|clerk| clerk.query(query.to_bytes())).await;
        let result = result.map_err(|error| explain(error, &query))?;
        Ok(Codec::decode(&result).ok_or(CodecError(type_name::<S::QueryResult>()))?)
    }

    /// Asks each member that the client knows for its status, without retries. A status names the leader
    /// and the present members.
    pub async fn status(&self) -> BTreeMap<NodeId, Result<ReplicaStatus, CallError>> {
        self.shared.status().await
    }

    /// Returns the connections, for calls to single servers.
    #[must_use]
    pub fn connections(&self) -> &Connections<()> {
        &self.shared.connections
    }

    /// Runs a request with a clerk of its own. `start` gives the request to that clerk.
    async fn run(&self, start: impl FnOnce(&mut Clerk) -> Attempt) -> Result<Bytes, ClientError> {
        let shared = &*self.shared;
        let retries = Retries::new(self.timeout);
        if shared.connections.servers().is_empty() {
            return Err(ClientError::Unreachable(": the list of members is empty".to_owned()));
        }

        // Most requests need no timer.
        let _permit = match shared.permits.try_acquire() {
            Ok(permit) => permit,
            Err(_) => Box::pin(shared.wait_for_permit(retries.deadline())).await?,
        };

        let mut guard = ClerkGuard { shared, clerk: None };
        let clerk = guard.clerk.insert(shared.take_clerk());
        let first = start(clerk);
        shared.connections.retry(clerk, first, retries).await
    }
}

impl<S> Clone for Client<S> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), ..*self }
    }
}

impl Shared {
    async fn status(&self) -> BTreeMap<NodeId, Result<ReplicaStatus, CallError>> {
        let connections = &self.connections;
        let ask = async |node| (node, connections.status(node).await.map(|status| status.replica));
        let statuses = join_all(connections.known_members().into_iter().map(ask)).await;
        statuses.into_iter().collect()
    }

    fn idle(&self) -> MutexGuard<'_, Idle> {
        self.idle.lock()
    }

    async fn wait_for_permit(&self, deadline: Instant) -> Result<SemaphorePermit<'_>, ClientError> {
        let Ok(Ok(permit)) = timeout_at(deadline, self.permits.acquire()).await else {
            let cause = format!(": this client has {MAX_REQUESTS} unanswered requests");
            return Err(ClientError::Unreachable(cause));
        };
        Ok(permit)
    }

    /// Takes the clerk that was used last, so that requests which follow each other share a session.
    fn take_clerk(&self) -> BoxedClerk {
        let mut idle = self.idle();
        if let Some(clerk) = idle.clerks.pop() {
            return clerk;
        }

        let seed = idle.next_seed;
        idle.next_seed = seed.wrapping_add(1);
        Box::new(Clerk::new(self.connections.servers().to_vec(), seed, net::random_nonce()))
    }
}

/// Puts a clerk back when its request ends, also if the caller has dropped the request.
struct ClerkGuard<'a> {
    shared: &'a Shared,
    clerk: Option<BoxedClerk>,
}

impl Drop for ClerkGuard<'_> {
    fn drop(&mut self) {
        if let Some(clerk) = self.clerk.take() {
            self.shared.idle().clerks.push(clerk);
        }
    }
}

fn refusal(error: RequestError) -> Error {
    if error == RequestError::TooLarge { Error::TooLarge } else { Error::Malformed }
}

/// Blames the type of a malformed request, if this program cannot decode the request either.
fn explain<T: Codec>(error: ClientError, request: &T) -> Error {
    match error {
        ClientError::Malformed if T::decode(&request.to_bytes()).is_none() => {
            CodecError(type_name::<T>()).into()
        }
        error => error.widen(),
    }
}
