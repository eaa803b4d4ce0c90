//! Sends the operations of a history to any kind of store.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use history_checker::{Invocation, ReturnValue};
use kvpaxos::{Expect, Version};
use net::TcpNetwork;
use viewservice::SERVICE_NODE;

use crate::{Error, NodeAddrs, Topology, check_failed};

/// Connections to the store under test. Any number of clients can share them.
#[derive(Clone)]
pub enum Connections {
    /// Connections to a single Paxos group.
    Kv(kvpaxos::Connections),
    /// Connections to a primary/backup store.
    Pb(pbservice::Connections),
    /// Connections to a sharded store.
    Shard(txn2pc::Connections),
}

impl Connections {
    /// Connects to a store of this topology. `seed` should be different for each call.
    #[must_use]
    pub fn new(topology: &Topology, NodeAddrs(endpoints): NodeAddrs, seed: u64) -> Self {
        let tcp = Arc::new(TcpNetwork);
        match topology {
            Topology::Start(_) | Topology::Sharded(_) => {
                Self::Shard(txn2pc::Connections::new(tcp, endpoints, seed))
            }
            Topology::PrimaryBackup { .. } => {
                Self::Pb(pbservice::Connections::new(tcp, endpoints[&SERVICE_NODE].clone(), seed))
            }
            _ => Self::Kv(kvpaxos::Connections::new(tcp, endpoints, seed)),
        }
    }
}

/// A client with one request in flight at a time.
pub(crate) enum Client {
    Kv(kvpaxos::Client),
    Pb(Box<pbservice::Client>),
    Shard(shardkv::Client),
}

/// The result of an operation, and the key's version if the store reports one.
type Outcome = (ReturnValue, Option<Version>);

/// Sends an operation through the client of `kvpaxos` or of `shardkv`, whose methods are alike.
macro_rules! send_versioned {
    ($client:expr, $action:expr) => {
        match $action {
            Invocation::Get { key } => {
                let (value, version) = $client.get(bytes(key)).await?.unzip();
                (ReturnValue::Value(value.map(Vec::from)), version)
            }
            Invocation::Put { key, value } => {
                (ReturnValue::Done, Some($client.put(bytes(key), bytes(value)).await?))
            }
            Invocation::Append { key, value } => {
                (ReturnValue::Done, Some($client.append(bytes(key), bytes(value)).await?))
            }
            Invocation::Delete { key } => {
                $client.delete(bytes(key)).await?;
                (ReturnValue::Done, None)
            }
            Invocation::Cas { key, expect, value } => {
                let expect = expect.as_deref().map(bytes).map_or(Expect::Absent, Expect::Value);
                let version = $client.cas(bytes(key), expect, bytes(value)).await?.ok();
                (ReturnValue::Swapped(version.is_some()), version)
            }
            Invocation::Txn { .. } => unreachable!("the bank workload sends its own transactions"),
        }
    };
}

impl Client {
    /// Creates a client that retries each request for up to `timeout`.
    pub(crate) fn new(connections: &Connections, seed: u64, timeout: Duration) -> Self {
        let mut client = match connections.clone() {
            Connections::Kv(group) => Self::Kv(kvpaxos::Client::new(group, seed)),
            Connections::Pb(store) => Self::Pb(Box::new(pbservice::Client::new(store, seed))),
            Connections::Shard(store) => {
                Self::Shard(shardkv::Client::new(store.shardkv().clone(), seed))
            }
        };
        match &mut client {
            Self::Kv(client) => client.timeout = timeout,
            Self::Pb(client) => client.timeout = timeout,
            Self::Shard(client) => client.timeout = timeout,
        }
        client
    }

    pub(crate) async fn send(&mut self, action: &Invocation) -> Result<Outcome, Error> {
        Ok(match self {
            Self::Kv(client) => send_versioned!(client, action),
            Self::Shard(client) => send_versioned!(client, action),
            Self::Pb(client) => (send_to_primary(client, action).await?, None),
        })
    }
}

async fn send_to_primary(
    client: &mut pbservice::Client,
    action: &Invocation,
) -> Result<ReturnValue, Error> {
    match action {
        Invocation::Get { key } => {
            return Ok(ReturnValue::Value(client.get(bytes(key)).await?.map(Vec::from)));
        }
        Invocation::Put { key, value } => client.put(bytes(key), bytes(value)).await?,
        Invocation::Append { key, value } => client.append(bytes(key), bytes(value)).await?,
        Invocation::Delete { key } => {
            client.delete(bytes(key)).await?;
        }
        Invocation::Cas { .. } | Invocation::Txn { .. } => {
            return Err(check_failed("a primary/backup store has no cas and no transactions"));
        }
    }
    Ok(ReturnValue::Done)
}

fn bytes(text: &[u8]) -> Bytes {
    Bytes::copy_from_slice(text)
}
