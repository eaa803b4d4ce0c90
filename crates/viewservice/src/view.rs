//! Views, their members, and incarnations.

use std::fmt;

use protocol::NodeId;
use serde::{Deserialize, Serialize};

/// The conventional node id of the view service. Servers are numbered from 1.
pub const SERVICE_NODE: NodeId = NodeId(0);

/// The maximum length of a server's address, in bytes.
pub const MAX_ADDR_LEN: usize = 256;

/// The maximum number of inherited incarnations in a ping.
pub const MAX_INHERITED: usize = 64;

/// A view number, incremented by each view change. View 0 has no primary.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ViewNum(pub u64);

impl ViewNum {
    /// Returns the following view number.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

protocol::debug_as_display!(ViewNum);
protocol::display_newtype!(ViewNum, "{}");

/// Identifies one run of a server process.
///
/// The view service issues incarnations in increasing order from 1. They are unique across servers
/// and service restarts.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation(pub u64);

protocol::debug_as_display!(Incarnation);
protocol::display_newtype!(Incarnation, "{}");

/// One incarnation of a server, displayed as `n2#7` (node 2, incarnation 7).
///
/// A restarted server is a new member, so it is never mistaken for the process that had the data.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The node id, stable across restarts.
    pub node: NodeId,
    /// The incarnation, new after each restart.
    pub incarnation: Incarnation,
}

impl Member {
    /// Returns whether this is a newer incarnation of the same node.
    #[must_use]
    pub fn supersedes(self, other: Self) -> bool {
        self.node == other.node && self.incarnation > other.incarnation
    }
}

protocol::debug_as_display!(Member);

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.node, self.incarnation)
    }
}

/// A member and its address, displayed as `n2#7 at 127.0.0.1:4002`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MemberAddr {
    /// The server's identity.
    pub member: Member,
    /// The address, at most [`MAX_ADDR_LEN`] bytes. Opaque to the view service.
    pub addr: String,
}

protocol::debug_as_display!(MemberAddr);

impl fmt::Display for MemberAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.member, self.addr)
    }
}

/// A member's role in a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ViewRole {
    /// Serves clients.
    Primary,
    /// Replicates the primary's state in order to take over.
    Backup,
    /// Not in the view; may be appointed backup.
    Idle,
}

impl fmt::Display for ViewRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Primary => "primary",
            Self::Backup => "backup",
            Self::Idle => "idle",
        })
    }
}

/// A numbered assignment of primary and backup.
///
/// Displayed as `view 3 {n1#1 at a, n2#7 at b}`, with `-` for a vacant role.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct View {
    /// The view number. Views with the same number have the same members.
    pub number: ViewNum,
    /// The primary; `None` only in view 0.
    pub primary: Option<MemberAddr>,
    /// The backup, which may still be receiving the state.
    pub backup: Option<MemberAddr>,
}

impl View {
    /// Returns the role of `member`. Both node id and incarnation must match.
    #[must_use]
    pub fn role(&self, member: Member) -> ViewRole {
        let is_member = |server: &Option<MemberAddr>| {
            server.as_ref().is_some_and(|server| server.member == member)
        };
        if is_member(&self.primary) {
            ViewRole::Primary
        } else if is_member(&self.backup) {
            ViewRole::Backup
        } else {
            ViewRole::Idle
        }
    }

    /// Returns the primary and the backup, if present.
    pub fn servers(&self) -> impl Iterator<Item = &MemberAddr> {
        self.primary.iter().chain(&self.backup)
    }

    /// Returns the primary or backup that runs on `node`.
    #[must_use]
    pub fn member_of(&self, node: NodeId) -> Option<Member> {
        self.servers().map(|server| server.member).find(|member| member.node == node)
    }
}

protocol::debug_as_display!(View);

impl fmt::Display for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |server: &Option<MemberAddr>| match server {
            Some(server) => server.to_string(),
            None => "-".to_owned(),
        };
        write!(f, "view {} {{{}, {}}}", self.number, name(&self.primary), name(&self.backup))
    }
}
