//! Runs a node whose groups are [`Store`]s.

use bytes::Bytes;
use net::{ConnectionLimits, Role};
use paxosrsm::{
    Builder, ConsensusEngine, RequestError, client_service::RequestValidator, server::OpenError,
};
use protocol::NodeId;
use shardkv::{
    layer,
    server::{Node, NodeOptions},
};
use txn2pc::Participant;

use crate::{Command, LAYER, Query, Store};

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

/// Clients may list and watch, and administrators may back up and restore. The rest comes from the
/// leader, which bypasses this service.
impl RequestValidator for Store {
    const SERVICE: &'static str = Participant::SERVICE;
    const LIMITS: ConnectionLimits = Participant::LIMITS;

    fn validate_command(node: Option<NodeId>, bytes: &Bytes) -> Result<(), RequestError> {
        match layer::decode(LAYER, bytes) {
            None => Participant::validate_command(node, bytes),
            Some(Command::Tick(_) | Command::DeleteDue(_) | Command::Shrink(_)) => {
                Err(RequestError::Malformed)
            }
            Some(command) => command.is_within_limits().then_some(()).ok_or(RequestError::TooLarge),
        }
    }

    fn validate_query(node: Option<NodeId>, bytes: &Bytes) -> Result<(), RequestError> {
        match layer::decode::<Query>(LAYER, bytes) {
            None => Participant::validate_query(node, bytes),
            Some(query) => query.is_within_limits().then_some(()).ok_or(RequestError::TooLarge),
        }
    }

    fn role_for_command(bytes: &Bytes) -> Role {
        match layer::decode(LAYER, bytes) {
            Some(Command::StartWatch(_)) => Role::Client,
            Some(Command::SkipVersions(..) | Command::Backup(_)) => Role::Admin,
            Some(Command::Tick(_) | Command::DeleteDue(_) | Command::Shrink(_)) => Role::Node,
            Some(Command::Txn2pc(_)) | None => Participant::role_for_command(bytes),
        }
    }

    fn role_for_query(bytes: &Bytes) -> Role {
        match layer::decode(LAYER, bytes) {
            Some(Query::Scan(..) | Query::Changes(_)) => Role::Client,
            Some(Query::Backup(_)) => Role::Admin,
            Some(Query::Txn2pc(_)) | None => Participant::role_for_query(bytes),
        }
    }
}
