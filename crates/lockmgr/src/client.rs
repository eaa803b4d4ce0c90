//! Connections to a lock service. Retries and the search for the leader are those of `paxosrsm`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use net::{Addr, ClientError, Network};
use paxosrsm::{
    Coded,
    front::{self, Errands},
};
use protocol::NodeId;

use crate::{
    Command, Locks, Name, Refusal, Reply, View,
    message::{Answer, Entry, Query},
    table::LockView,
};

/// Why a call failed.
pub type Error = ClientError<Refusal>;

/// Connections to the replicas of one lock service, shared by any number of sessions.
#[derive(Clone)]
pub struct Connections {
    pub(crate) calls: front::Connections<Locks>,
    /// Long polls have connections of their own, so that they cannot delay a renewal or a release.
    pub(crate) polls: front::Connections<Locks>,
}

impl Connections {
    /// Connects on first use to a service with these replicas, of which there must be at least one.
    #[must_use]
    pub fn to_any(
        network: Arc<dyn Network>,
        cluster: u64,
        addrs: BTreeMap<NodeId, Addr>,
        seed: u64,
    ) -> Self {
        let calls = front::Connections::new(Arc::clone(&network), cluster, addrs.clone(), seed);
        Self { calls, polls: front::Connections::new(network, cluster, addrs, !seed) }
    }

    /// Returns one lock, if it is held or requested.
    ///
    /// # Errors
    ///
    /// If no leader answers within `budget`.
    pub async fn look(&self, name: Name, budget: Duration) -> Result<Option<LockView>, Error> {
        match Client::new(&self.calls, 0).query(Query::Look(name), budget).await? {
            Answer::Lock(lock) => Ok(lock),
            _ => Err(Error::Unknown),
        }
    }

    /// Returns an overview of the table.
    ///
    /// # Errors
    ///
    /// If no leader answers within `budget`.
    pub async fn view(&self, budget: Duration) -> Result<View, Error> {
        match Client::new(&self.calls, 0).query(Query::View, budget).await? {
            Answer::View(view) => Ok(view),
            _ => Err(Error::Unknown),
        }
    }
}

/// Makes one call at a time, and retries it until it is answered or its budget is spent.
pub(crate) struct Client(Errands);

impl Client {
    pub(crate) fn new(connections: &front::Connections<Locks>, seed: u64) -> Self {
        Self(Errands::new(connections.clone(), seed))
    }

    pub(crate) async fn submit(
        &mut self,
        command: Command,
        budget: Duration,
    ) -> Result<Answer, Error> {
        command.validate().map_err(Refusal::Unsound)?;
        decode(self.0.plain(Entry::Client(command).to_bytes(), budget).await)
    }

    pub(crate) async fn query(&mut self, query: Query, budget: Duration) -> Result<Answer, Error> {
        decode(self.0.query(query.to_bytes(), budget).await)
    }
}

fn decode(result: Result<Bytes, ClientError>) -> Result<Answer, Error> {
    match Answer::decode(&result.map_err(ClientError::widen::<Refusal>)?) {
        Some(Answer::Reply(Reply::Refused(refusal))) => Err(refusal.into()),
        answer => answer.ok_or(Error::Unknown),
    }
}
