//! Runs a node whose groups are [`Store`]s.

use std::collections::BTreeMap;

use net::Addr;
use paxosrsm::{Builder, ConsensusEngine, server::OpenError};
use protocol::NodeId;
use shardkv::server::Node;

use crate::Store;

/// Starts this node's replica of each group.
///
/// # Errors
///
/// As for [`shardkv::server::open`].
pub async fn open<E: ConsensusEngine>(
    builder: Builder<E>,
    master: BTreeMap<NodeId, Addr>,
) -> Result<Node, OpenError> {
    txn2pc::server::open_wrapped(builder, master, Store::new).await
}
