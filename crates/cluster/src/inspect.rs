//! Asks the groups of a store for their state.

use std::time::Duration;

use paxosrsm::{Codec, RetryingClient};
use shardkv::{Query, QueryResult};

/// Asks a group for its configuration and the shards that it serves.
pub async fn group_overview(
    group: paxosrsm::Connections<shardkv::Group>,
    timeout: Duration,
) -> Option<shardkv::GroupOverview> {
    let mut client = RetryingClient::new(group, net::random_nonce());
    match QueryResult::decode(&client.query(Query::Overview.to_bytes(), timeout).await.ok()?)? {
        QueryResult::Overview(overview) => Some(overview),
        _ => None,
    }
}
