//! What a state machine tells the RPC service for its clients, so that invalid requests are not logged.

use bytes::Bytes;
use net::{ConnectionLimits, Role};
use protocol::NodeId;

use crate::consensus::RequestError;

/// The service name, connection limits and request validation of a state machine.
pub trait RequestValidator: 'static {
    /// The service name that clients send in the handshake.
    const SERVICE: &'static str;
    /// The limits of one client connection.
    const LIMITS: ConnectionLimits = ConnectionLimits::CLIENT;

    /// Checks that an encoded command is well-formed and within its limits.
    ///
    /// `node` is the sender's id if the sender is a node. An error is returned to the sender, and
    /// the command is not logged.
    fn validate_command(node: Option<NodeId>, command: &Bytes) -> Result<(), RequestError>;

    /// Checks that an encoded query is well-formed and within its limits.
    fn validate_query(node: Option<NodeId>, query: &Bytes) -> Result<(), RequestError>;

    /// Returns the role that the sender of an encoded command needs.
    fn role_for_command(_command: &Bytes) -> Role {
        Role::Client
    }

    /// Returns the role that the sender of an encoded query needs.
    fn role_for_query(_query: &Bytes) -> Role {
        Role::Client
    }
}
