//! The client of a shardmaster: for people, groups, and clients of the sharded store.

use std::{collections::BTreeMap, time::Duration};

use net::ClientError;
use paxosrsm::{
    ClientId, Codec,
    client_service::{self, RetryingClient},
};

use crate::{
    Change, Command, ConfigNum, Gid, Members, Overview, Query, QueryResult, Refusal, Response,
    ShardId, ShardMap,
};

/// Connections to the replicas of a shardmaster, shared by as many clients as wanted.
pub type Connections = client_service::Connections<crate::ShardMaster>;

/// How often somebody who waits looks whether it has come.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why an operation failed, and whether it may have been applied.
pub type Error = ClientError<Refusal>;

/// One client of a shardmaster, with one request under way at a time.
pub struct Client {
    inner: RetryingClient,
    /// How long something is tried for before it is given up.
    pub timeout: Duration,
}

impl Client {
    /// A client over these connections. `seed` should differ from client to client.
    #[must_use]
    pub fn new(connections: Connections, seed: u64) -> Self {
        Self { inner: RetryingClient::new(connections, seed), timeout: Duration::from_secs(5) }
    }

    /// Changes who serves what: the number of the new configuration.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn change(&mut self, change: Change) -> Result<ConfigNum, Error> {
        let command = Command::Change(change).to_bytes();
        let response =
            self.inner.submit(command, self.timeout).await.map_err(ClientError::widen)?;
        match Response::decode(&response) {
            Some(Response::Changed(num)) => Ok(num),
            Some(Response::Refused(refusal)) => Err(refusal.into()),
            _ => Err(Error::OutcomeUnknown),
        }
    }

    /// One group comes.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn join(&mut self, gid: Gid, members: Members) -> Result<ConfigNum, Error> {
        self.change(Change::Join(BTreeMap::from([(gid, members)]))).await
    }

    /// One group goes. It is still needed until [`wait_until_installed`](Self::wait_until_installed) says otherwise.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn leave(&mut self, gid: Gid) -> Result<ConfigNum, Error> {
        self.change(Change::Leave([gid].into())).await
    }

    /// One shard goes to another group.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn move_shard(&mut self, shard: ShardId, to: Gid) -> Result<ConfigNum, Error> {
        self.change(Change::Move(shard, to)).await
    }

    /// Waits until every group has everything that `num` gives it: whoever left before may be
    /// stopped for ever. Whether that came true in time. A shardmaster that is away for a while is
    /// waited for: what is decided goes on without it.
    ///
    /// # Errors
    ///
    /// If the servers do not understand it.
    pub async fn wait_until_installed(
        &mut self,
        num: ConfigNum,
        timeout: Duration,
    ) -> Result<bool, Error> {
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            match self.overview().await {
                Ok(overview) if overview.is_installed(num) => return Ok(true),
                Ok(_) | Err(Error::Unreachable(_) | Error::OutcomeUnknown) => {}
                Err(error) => return Err(error),
            }
            if tokio::time::Instant::now() >= deadline {
                return Ok(false);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The configuration of this number; the newest without one, or if there is none of it yet.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn map(&mut self, num: Option<ConfigNum>) -> Result<ShardMap, Error> {
        match self.query(&Query::Map(num)).await? {
            QueryResult::Map(map) => Ok(map),
            QueryResult::ConfigDiscarded(oldest) => Err(Refusal::ConfigDiscarded(oldest).into()),
            _ => Err(Error::Malformed),
        }
    }

    /// Who is there, and how far everybody is.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn overview(&mut self) -> Result<Overview, Error> {
        match self.query(&Query::Overview).await? {
            QueryResult::Overview(overview) => Ok(overview),
            _ => Err(Error::Malformed),
        }
    }

    /// A name for a client of the sharded store, which nobody ever had.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn register(&mut self) -> Result<ClientId, Error> {
        match self.submit_idempotent(&Command::Register).await? {
            Response::Registered(client) => Ok(client),
            _ => Err(Error::Malformed),
        }
    }

    /// From now on work is balanced by itself, or no longer.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn set_auto_rebalance(&mut self, is_enabled: bool) -> Result<(), Error> {
        self.submit_idempotent(&Command::SetAutoRebalance(is_enabled)).await.map(drop)
    }

    /// Commands that may be carried out twice.
    async fn submit_idempotent(&mut self, command: &Command) -> Result<Response, Error> {
        let response = self.inner.submit_idempotent(command.to_bytes(), self.timeout).await;
        Response::decode(&response.map_err(ClientError::widen)?).ok_or(Error::Malformed)
    }

    async fn query(&mut self, query: &Query) -> Result<QueryResult, Error> {
        let result = self.inner.query(query.to_bytes(), self.timeout).await;
        QueryResult::decode(&result.map_err(ClientError::widen)?).ok_or(Error::Malformed)
    }
}
