//! What each layer of `synod serve` supports, and how a client learns the layer of a sharded store.

use std::time::Duration;

use futures_util::future::select_ok;
use paxosrsm::{Codec, client::RetryingClient};
use shardkv::{Connections, Error, Group, Query, QueryResult, ShardMap};

use crate::{error::CliError, service::Service};

/// Something that `synod start` supports, and some layers do not.
#[derive(Clone, Copy, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Feature {
    Cas,
    Mget,
    Mset,
    Transactions,
    Listing,
    Expiry,
    Watches,
    Backups,
}

impl Feature {
    /// Fails with a usage error if `layer` lacks this feature.
    pub(crate) fn check(self, layer: Service) -> Result<(), CliError> {
        use Feature::{Cas, Listing, Mget, Mset, Transactions};
        match (layer, self) {
            (Service::Datastore, _)
            | (Service::Txn2pc, Cas | Mget | Mset | Transactions)
            | (Service::Shardkv, Cas)
            | (Service::Kvpaxos, Cas | Mget | Mset | Listing) => Ok(()),
            _ => Err(unsupported(layer, self)),
        }
    }
}

/// Returns the usage error for something that `layer` lacks.
pub(crate) fn unsupported(layer: Service, what: impl std::fmt::Display) -> CliError {
    CliError::usage(format!("`synod serve {layer}` does not support {what}: use `synod start`"))
}

/// Asks a group which layer it runs.
pub(crate) async fn layer_of_group(
    group: paxosrsm::client::Connections<Group>,
    timeout: Duration,
) -> Result<Service, Error> {
    let mut client = RetryingClient::new(group, net::random_nonce());
    let reply = client.query(Query::TopLayer.to_bytes(), timeout).await?;
    match QueryResult::decode(&reply) {
        Some(QueryResult::TopLayer(shardkv::layer::LAYER)) => Ok(Service::Shardkv),
        Some(QueryResult::TopLayer(txn2pc::layer::LAYER)) => Ok(Service::Txn2pc),
        Some(QueryResult::TopLayer(datastore::LAYER)) => Ok(Service::Datastore),
        _ => Err(Error::Malformed),
    }
}

/// Returns the layer of the first group of `map` that answers. All groups of a store run the same.
pub(crate) async fn layer_of_store(
    store: &Connections,
    map: &ShardMap,
    timeout: Duration,
) -> Result<Service, Error> {
    // A group that has left may still serve shards.
    let gids = map.groups.keys().chain(map.removed.keys()).filter(|gid| !map.is_lost(**gid));
    let calls: Vec<_> =
        gids.map(|gid| Box::pin(layer_of_group(store.group(*gid, map), timeout))).collect();
    if calls.is_empty() {
        return Err(Error::Unreachable(": no group has joined yet".to_owned()));
    }

    let (layer, _unfinished) = select_ok(calls).await?;
    Ok(layer)
}
