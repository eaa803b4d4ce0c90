//! The async client of the shardmaster, for operators, for the servers of the groups, and for their clients.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use net::{Addr, ClientError, Identity, Network};
use paxosrsm::{ClientId, Codec, sessions::Sessions};
use protocol::NodeId;

use crate::{
    Change, Command, ConfigNum, ExpiredClients, Gid, GroupReport, JoiningGroup, Members,
    NO_IDENTITY, Overview, Query, QueryResult, Refusal, Response, ShardId, ShardMap, ShardMaster,
};

/// Connections to the replicas of a shardmaster, which any number of clients can share.
pub type Connections = paxosrsm::client::Connections<Sessions<ShardMaster>>;

/// The polling interval of [`Client::wait_until_installed`].
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The error of an operation, which tells whether the operation may have been applied.
pub type Error = ClientError<Refusal>;

/// The result of [`Client::next_map`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextMap {
    /// The configuration that the group must adopt next.
    Found(ShardMap),
    /// There is no configuration for the group. It has the latest one, has not joined yet, or has
    /// left and is no longer listed.
    NotYet,
    /// The group has reported this later configuration as installed, or was declared lost by then.
    ///
    /// A replica that merely lags behind its group can ask again later. If the group's log lacks
    /// this configuration, the group has lost its state and must stop serving.
    Outdated(ConfigNum),
}

/// A shardmaster client with one request in flight.
pub struct Client {
    inner: paxosrsm::Client<ShardMaster>,
    /// The time limit of an operation, including all retries. Default: 5 seconds.
    pub timeout: Duration,
}

impl Client {
    /// Creates a client. `seed` randomizes its retries, and should differ between clients.
    #[must_use]
    pub fn new(connections: Connections, seed: u64) -> Self {
        let inner = paxosrsm::Client::with_connections(connections, seed);
        Self { timeout: inner.timeout, inner }
    }

    /// Creates the client of `node`, a replica of a group. Only such a client can
    /// [report](Self::report_installed). `addrs` has the replicas of the shardmaster.
    ///
    /// It is [`new`](Self::new) with connections that name a node in the handshake.
    #[must_use]
    pub fn for_node(
        node: NodeId,
        network: Arc<dyn Network>,
        addrs: BTreeMap<NodeId, Addr>,
        seed: u64,
    ) -> Self {
        let identity = Identity::caller(Some(node));
        Self::new(Connections::with_identity(network, identity, addrs, seed), seed)
    }

    /// Applies a change at most once, and returns the number of the new configuration.
    pub async fn change(&mut self, change: Change) -> Result<ConfigNum, Error> {
        match self.submit(Command::Change(change)).await? {
            Response::Changed(num) => Ok(num),
            Response::Refused(refusal) => Err(refusal.into()),
            _ => Err(Error::OutcomeUnknown),
        }
    }

    /// Adds a group and assigns it its share of the shards.
    pub async fn join(&mut self, gid: Gid, group: JoiningGroup) -> Result<ConfigNum, Error> {
        self.change(Change::Join(BTreeMap::from([(gid, group)]))).await
    }

    /// Removes a group, unless it is the last one. It must keep running until
    /// [`wait_until_installed`](Self::wait_until_installed) returns true for the new configuration.
    pub async fn leave(&mut self, gid: Gid) -> Result<ConfigNum, Error> {
        self.change(Change::Leave { gids: [gid].into(), allow_empty: false }).await
    }

    /// Assigns one shard to another group.
    pub async fn move_shard(&mut self, shard: ShardId, to: Gid) -> Result<ConfigNum, Error> {
        self.change(Change::Move(shard, to)).await
    }

    /// Waits until all groups have *installed* configuration `num`, that is, received the shards
    /// that it assigns to them. Returns false on timeout.
    ///
    /// After it returns true, groups that left in or before `num` can be shut down permanently.
    ///
    /// # Errors
    ///
    /// If the servers cannot decode the query. An unreachable shardmaster is retried until
    /// `timeout`.
    pub async fn wait_until_installed(
        &mut self,
        num: ConfigNum,
        timeout: Duration,
    ) -> Result<bool, Error> {
        let deadline = net::deadline_after(timeout);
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

    /// Returns configuration `num`, or the latest one if `num` is `None` or does not exist yet.
    ///
    /// # Errors
    ///
    /// [`Refusal::ConfigDiscarded`] if the configuration is no longer retained.
    pub async fn map(&mut self, num: Option<ConfigNum>) -> Result<ShardMap, Error> {
        match self.query(Query::Map(num)).await? {
            QueryResult::Map(map) => Ok(map),
            QueryResult::ConfigDiscarded(oldest) => Err(Refusal::ConfigDiscarded(oldest).into()),
            _ => Err(Error::Malformed),
        }
    }

    /// Returns the configuration that group `gid` must adopt after `current`, which is 0 for a new group.
    ///
    /// A new group gets the configuration in which it has joined, and so does a group that joins
    /// again after it has finished draining. From there on, a group gets each configuration in order.
    ///
    /// The group must have joined [without an identity](JoiningGroup::new). Any other group gets
    /// [`NextMap::NotYet`] here, and names its identity in a [`Query::NextConfig`] instead.
    pub async fn next_map(&mut self, gid: Gid, current: ConfigNum) -> Result<NextMap, Error> {
        let query = Query::NextConfig { gid, current, identity: NO_IDENTITY, membership: 0 };
        match self.query(query).await? {
            QueryResult::NextConfig(Some(map), _) => Ok(NextMap::Found(map)),
            QueryResult::NextConfig(None, _) => Ok(NextMap::NotYet),
            QueryResult::Outdated(num) => Ok(NextMap::Outdated(num)),
            _ => Err(Error::Malformed),
        }
    }

    /// Reports that group `gid` has *installed* configuration `num`: its log has that configuration,
    /// and all shards that the configuration assigns to the group. Repeated and late reports do no harm.
    ///
    /// Report only what is true, because a group that has left may be shut down on the strength of it. If
    /// `num` does not exist, the shardmaster refuses all further changes with [`Refusal::OldCopy`].
    ///
    /// The group must have joined [without an identity](JoiningGroup::new). The report of any other
    /// group is ignored here; such a group names its identity in a [`Command::Report`] instead.
    ///
    /// # Errors
    ///
    /// [`Malformed`](ClientError::Malformed) unless this is the client [of a node](Self::for_node).
    pub async fn report_installed(&mut self, gid: Gid, num: ConfigNum) -> Result<(), Error> {
        let report = GroupReport {
            gid,
            // A report without addresses changes none.
            members: Members { identity: NO_IDENTITY, number: 0, addrs: BTreeMap::new() },
            adopted: num,
            installed: num,
            expired: ExpiredClients::default(),
            load: Vec::new(),
        };
        self.submit(Command::Report(report)).await?;
        Ok(())
    }

    /// Returns whether group `gid` has reported configuration `num` or a later one as installed.
    ///
    /// It is also true for a group that needs no shard any more: one that has finished draining and is
    /// no longer listed, or one that was declared lost.
    pub async fn has_installed(&mut self, gid: Gid, num: ConfigNum) -> Result<bool, Error> {
        match self.query(Query::Installed(vec![(gid, num)])).await? {
            QueryResult::Installed(answers) => answers.first().copied().ok_or(Error::Malformed),
            _ => Err(Error::Malformed),
        }
    }

    /// Asks each replica once, and returns the newest configuration among the replies, ignoring any
    /// without groups. This needs no majority, but the configuration may be outdated.
    pub async fn newest_known_map(&mut self) -> Option<ShardMap> {
        QueryResult::newest_map(self.query_each(Query::LocalMap).await)
    }

    /// Sends `query` once to each replica, and returns the results that arrive.
    pub async fn query_each(&self, query: Query) -> Vec<QueryResult> {
        let connections = self.inner.connections();
        let ask = |server: &NodeId| connections.query_once(*server, query.to_bytes());
        let results = join_all(connections.known_members().iter().map(ask)).await;
        results.iter().flatten().filter_map(QueryResult::decode).collect()
    }

    /// Returns the latest configuration with the progress and load of each group.
    pub async fn overview(&mut self) -> Result<Overview, Error> {
        match self.query(Query::Overview).await? {
            QueryResult::Overview(overview) => Ok(overview),
            _ => Err(Error::Malformed),
        }
    }

    /// Returns a new, unique id for a client of the sharded store.
    pub async fn register(&mut self) -> Result<ClientId, Error> {
        match self.submit(Command::Register { nonce: net::random_nonce() }).await? {
            Response::Registered(client) => Ok(client),
            _ => Err(Error::Malformed),
        }
    }

    /// Turns automatic load-based rebalancing on or off.
    pub async fn set_auto_rebalance(&mut self, is_enabled: bool) -> Result<(), Error> {
        self.submit(Command::SetAutoRebalance(is_enabled)).await?;
        Ok(())
    }

    async fn submit(&mut self, command: Command) -> Result<Response, Error> {
        self.inner.timeout = self.timeout;
        self.inner.submit(command).await.map_err(ClientError::widen)
    }

    async fn query(&mut self, query: Query) -> Result<QueryResult, Error> {
        self.inner.timeout = self.timeout;
        self.inner.query(query).await.map_err(ClientError::widen)
    }
}
