//! Connections to a lock service. Retries and leader discovery come from `paxosrsm`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use net::{Addr, ClientError, Identity, Network};
use paxosrsm::{Codec, client::RetryingClient};
use protocol::NodeId;

use crate::{
    Command, LockStateMachine, Name, Refusal, Reply, TableView, Token,
    message::{LockServiceReply, LogEntry, Query},
    table::LockView,
};

/// The error of a call to the lock service.
pub type Error = ClientError<Refusal>;

/// Connections to the replicas of one lock service, shared by any number of sessions.
#[derive(Clone)]
pub struct Connections {
    pub(crate) calls: paxosrsm::client::Connections<LockStateMachine>,
    /// Long polls have connections of their own, so that no renewal or release queues behind them.
    pub(crate) polls: paxosrsm::client::Connections<LockStateMachine>,
}

impl Connections {
    /// Creates connections to the replicas at `addrs`, which must not be empty. Connects on first
    /// use. `seed` randomizes the backoff.
    #[must_use]
    pub fn new(network: Arc<dyn Network>, addrs: BTreeMap<NodeId, Addr>, seed: u64) -> Self {
        Self::with_identity(network, Identity::client(), addrs, seed)
    }

    /// Like [`new`](Self::new), but presents `identity` in the handshake. With
    /// [`Identity::client_of`], no request reaches another cluster.
    #[must_use]
    pub fn with_identity(
        network: Arc<dyn Network>,
        identity: Identity,
        addrs: BTreeMap<NodeId, Addr>,
        seed: u64,
    ) -> Self {
        let calls = paxosrsm::client::Connections::with_identity(
            Arc::clone(&network),
            identity.clone(),
            addrs.clone(),
            seed,
        );
        let polls = paxosrsm::client::Connections::with_identity(network, identity, addrs, !seed);
        Self { calls, polls }
    }

    /// Wraps connections that the caller has set up.
    #[must_use]
    pub fn from_calls(calls: paxosrsm::client::Connections<LockStateMachine>) -> Self {
        Self { polls: calls.reopen(), calls }
    }

    /// Returns the holders and waiters of a lock, or `None` if it has neither.
    ///
    /// # Errors
    ///
    /// If no leader replies within `timeout`.
    pub async fn inspect(&self, name: Name, timeout: Duration) -> Result<Option<LockView>, Error> {
        match Client::new(&self.calls, 0).query(Query::Inspect(name), timeout).await? {
            LockServiceReply::Lock(lock) => Ok(lock),
            _ => Err(Error::OutcomeUnknown),
        }
    }

    /// Returns an overview of the table.
    ///
    /// # Errors
    ///
    /// If no leader replies within `timeout`.
    pub async fn view(&self, timeout: Duration) -> Result<TableView, Error> {
        match Client::new(&self.calls, 0).query(Query::View, timeout).await? {
            LockServiceReply::View(view) => Ok(view),
            _ => Err(Error::OutcomeUnknown),
        }
    }

    /// Returns for how long a recovered service still opens no session, rounded up to 10 s.
    ///
    /// # Errors
    ///
    /// If no leader replies within `timeout`, or it runs release 0.1.0.
    pub async fn grace_period(&self, timeout: Duration) -> Result<Duration, Error> {
        match Client::new(&self.calls, 0).query(Query::GracePeriod, timeout).await? {
            LockServiceReply::GracePeriod(left) => Ok(left),
            _ => Err(Error::OutcomeUnknown),
        }
    }

    /// Makes all later tokens higher than `token`, so that this service can take the place of another.
    /// Returns the highest token that was issued or skipped; with token 0, that is the only effect.
    ///
    /// # Errors
    ///
    /// If the caller is no administrator, `token` exceeds 2⁶², or no leader replies within `timeout`.
    pub async fn skip_tokens(&self, token: Token, timeout: Duration) -> Result<Token, Error> {
        let mut client = Client::new(&self.calls, 0);
        let entry = LogEntry::SkipTokens(token);
        let result = client.0.submit_without_session(entry.to_bytes(), timeout).await;
        match decode(result)? {
            LockServiceReply::LastToken(token) => Ok(token),
            _ => Err(Error::OutcomeUnknown),
        }
    }
}

/// Makes one call at a time, and retries it until it gets a reply or times out.
pub(crate) struct Client(RetryingClient);

impl Client {
    pub(crate) fn new(
        connections: &paxosrsm::client::Connections<LockStateMachine>,
        seed: u64,
    ) -> Self {
        Self(RetryingClient::new(connections.clone(), seed))
    }

    pub(crate) async fn submit(
        &mut self,
        command: Command,
        timeout: Duration,
    ) -> Result<LockServiceReply, Error> {
        command.validate().map_err(Refusal::Invalid)?;
        let entry = LogEntry::Client(command).to_bytes();
        decode(self.0.submit_without_session(entry, timeout).await)
    }

    pub(crate) async fn query(
        &mut self,
        query: Query,
        timeout: Duration,
    ) -> Result<LockServiceReply, Error> {
        decode(self.0.query(query.to_bytes(), timeout).await)
    }
}

/// Decodes the service's reply, and turns a refusal into an error.
fn decode(result: Result<Bytes, ClientError>) -> Result<LockServiceReply, Error> {
    let bytes = result.map_err(ClientError::widen::<Refusal>)?;
    match LockServiceReply::decode(&bytes) {
        Some(LockServiceReply::Outcome(Reply::Refused(refusal))) => Err(refusal.into()),
        Some(reply) => Ok(reply),
        None => Err(Error::OutcomeUnknown),
    }
}
