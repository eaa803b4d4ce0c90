//! Starts a watch of the store.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use paxosrsm::{Codec, RetryingClient};
use tokio::sync::Mutex;

use super::{Client, Error};
use crate::{
    Command, KeyRange, Query, QueryResult,
    watch::{Changes, ChangesQuery, Position, Watch, WatchError, WatchProgress, WatchTransport},
};

/// The number of watches that share a connection: half of the calls that it carries.
const WATCHES_PER_CONNECTION: usize = net::limits::MAX_CLIENT_IN_FLIGHT / 2;

impl Client {
    /// Watches `range` from now on, or from the `saved` position of an earlier watch.
    ///
    /// From its first watch on, the store keeps its latest
    /// [`MAX_HISTORY_BYTES`](crate::MAX_HISTORY_BYTES) of changes.
    pub async fn watch(
        &mut self,
        range: KeyRange,
        saved: Option<Position>,
    ) -> Result<Watch, WatchError> {
        if !range.is_within_limits() {
            return Err(WatchError::TooLarge);
        }
        let clock = self.write(Command::StartWatch).await.map_err(Error::widen)?;
        let own = self.inner.connections();
        let cluster = own.cluster().unwrap_or_default();
        let current = Position::new(cluster, &range, 0, vec![clock]);
        let progress = WatchProgress::new(range, current, saved)?;
        let connections = self.watch_connections.get(WATCHES_PER_CONNECTION, || own.reopen());
        let client = Mutex::new(RetryingClient::new((*connections).clone(), clock.0));
        Ok(Watch::new(progress, Transport { client, timeout: self.timeout, _share: connections }))
    }
}

struct Transport {
    client: Mutex<RetryingClient>,
    timeout: Duration,
    /// Counts this watch among the users of the connections.
    _share: Arc<paxosrsm::Connections<()>>,
}

impl WatchTransport for Transport {
    fn group_by_owner(&self, shards: &[u16]) -> Vec<Vec<u16>> {
        vec![shards.to_vec()]
    }

    fn changes(&self, query: ChangesQuery) -> BoxFuture<'_, Result<Changes, Error>> {
        Box::pin(async move {
            let timeout = query.timeout(self.timeout);
            let query = Query::Changes(query).to_bytes();
            match QueryResult::decode(&self.client.lock().await.query(query, timeout).await?) {
                Some(QueryResult::Changes(changes)) => Ok(changes),
                _ => Err(Error::Malformed),
            }
        })
    }
}
