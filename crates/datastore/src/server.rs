//! Runs a node whose groups are [`Store`]s.

use paxosrsm::{Builder, ConsensusEngine, server::OpenError};
use shardkv::server::{Node, NodeOptions};

use crate::Store;

/// Starts this node's replica of each group.
///
/// # Errors
///
/// As for [`shardkv::server::open`].
pub async fn open<E: ConsensusEngine>(
    builder: Builder<E>,
    options: NodeOptions,
) -> Result<Node, OpenError> {
    txn2pc::server::open_wrapped(builder, options, Store::new).await
}
