//! The roles of callers, which decide what a server does for them.

use std::fmt;

use protocol::{ClusterVersion, NodeId};
use serde::{Deserialize, Serialize};

/// What a caller may do. Each role includes the earlier ones.
///
/// Over TLS it comes from the caller's certificate. Any other network is trusted, and gives every
/// caller [`Node`](Self::Node).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// May use keys, transactions and locks, and read the status.
    Client,
    /// May also change nodes, members and shards, and take and restore backups.
    Admin,
    /// May also serve, and name a node id in the handshake.
    Node,
}

impl Role {
    /// All roles, in ascending order.
    pub const ALL: [Self; 3] = [Self::Client, Self::Admin, Self::Node];

    /// Returns the DNS name by which a certificate has this role.
    #[must_use]
    pub fn dns_name(self) -> String {
        format!("{self}.synod.internal")
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Client => "client",
            Self::Admin => "admin",
            Self::Node => "node",
        })
    }
}

/// The other side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The id that a node has named in the handshake, or `None` for a client.
    pub node: Option<NodeId>,
    /// What the caller may do.
    pub role: Role,
    /// The newest formats that this request and its reply may have: the caller knows them, and the
    /// server's cluster has turned them on.
    pub version: ClusterVersion,
}

impl Caller {
    /// Checks that the caller has `role` or a higher one.
    ///
    /// # Errors
    ///
    /// If the caller's role is lower.
    pub fn require(self, role: Role) -> Result<(), Denied> {
        if self.role < role {
            return Err(Denied(role));
        }
        Ok(())
    }
}

/// The refusal of a connection or request, because the caller lacks this role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("this needs a certificate with the role `{0}`: use one issued as `{0}`")]
pub struct Denied(pub Role);

impl Denied {
    /// Returns the message that stands for this denial in an RPC error, which keeps nothing but a
    /// text. The message is a part of the wire format, so it never changes, and no user sees it.
    pub(crate) fn to_message(self) -> String {
        let Self(role) = self;
        let suffix = match role {
            Role::Client => "client",
            Role::Admin => "client --admin",
            Role::Node => "node",
        };
        format!(
            "this needs a certificate with the role `{role}`: use one from `synod cert create-{suffix}`"
        )
    }

    /// Recognizes the [message](Self::to_message) of a denial.
    pub(crate) fn from_message(message: &str) -> Option<Self> {
        Role::ALL.map(Self).into_iter().find(|denied| denied.to_message() == message)
    }
}
