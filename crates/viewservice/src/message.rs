//! Requests and replies of the view service.

use std::{fmt, time::Duration};

use protocol::NodeId;
use serde::{Deserialize, Serialize};

use crate::view::{
    Incarnation, MAX_ADDR_LEN, MAX_INHERITED, Member, MemberAddr, View, ViewNum, ViewRole,
};

/// A starting server's request for an [`Incarnation`], the number that identifies this run of it.
/// The server is not registered until its first [`Ping`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Join {
    /// The sender. Must match the connection's handshake.
    pub node: NodeId,
}

/// The reply to a [`Join`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct JoinReply {
    /// The sender's new incarnation, never issued before or again.
    pub incarnation: Incarnation,
}

/// A server's heartbeat, sent every [`PING_INTERVAL`](crate::PING_INTERVAL) and when its role
/// changes. Safe to duplicate, drop and reorder.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ping {
    /// The sender and its address.
    pub server: MemberAddr,
    /// The newest view that the sender has adopted, or has found in its log; 0 if none.
    pub view: ViewNum,
    /// Set by a primary that has no backup, or whose backup has the full state and must confirm
    /// every further request. This *acknowledges* the view, which allows a failover.
    pub is_backup_initialized: bool,
    /// The sender's previous incarnations whose acknowledged writes are on its disk; at most
    /// [`MAX_INHERITED`].
    ///
    /// A range would not do, because an incarnation in between may have run with another disk or
    /// none.
    /// Empty if the sender started without state.
    pub inherited: Vec<Incarnation>,
    /// Set by a primary whose backup has timed out.
    pub is_backup_lost: bool,
}

impl Ping {
    /// Returns the sender.
    #[must_use]
    pub fn member(&self) -> Member {
        self.server.member
    }

    /// Returns whether `earlier` is a previous incarnation of the sender whose state is on the
    /// sender's disk.
    #[must_use]
    pub fn inherits_from(&self, earlier: Member) -> bool {
        self.member().supersedes(earlier) && self.inherited.contains(&earlier.incarnation)
    }
}

/// Omits fields that are false or empty.
impl fmt::Debug for Ping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ping {{ {} in {}", self.server, self.view)?;
        if self.is_backup_initialized {
            write!(f, ", backup initialized")?;
        }
        for (index, incarnation) in self.inherited.iter().enumerate() {
            write!(f, "{} {incarnation}", if index == 0 { ", inherits" } else { " and" })?;
        }
        if self.is_backup_lost {
            write!(f, ", backup lost")?;
        }
        write!(f, " }}")
    }
}

/// The reply to a [`Ping`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PingReply {
    /// The current view.
    pub view: View,
}

/// The reason why a join or ping was rejected. The persistent state is unchanged.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    thiserror::Error,
)]
pub enum RequestError {
    /// The request names a different node than the connection's handshake.
    #[error("the request's node id does not match the connection's handshake")]
    NodeMismatch,
    /// A newer incarnation of the same node has pinged. The sender must shut down.
    #[error("this server was superseded by incarnation {by} with the same node id")]
    Superseded {
        /// The newer incarnation.
        by: Incarnation,
    },
    /// The ping names an incarnation or view that this service never issued, or an earlier ping
    /// has shown that the service's log is [outdated](Outage::OutdatedLog).
    #[error(
        "this view service never issued the incarnation or view that a server reports; check its \
         address and data directory"
    )]
    NeverIssued,
    /// Another incarnation of this node pinged recently. The sender may retry.
    #[error("another running server has this node id")]
    NodeIdInUse,
    /// The service already tracks [`MAX_SERVERS`] servers.
    #[error("the limit of {MAX_SERVERS} servers is reached")]
    TooManyServers,
    /// The ping exceeds [`MAX_ADDR_LEN`] or [`MAX_INHERITED`].
    #[error(
        "the ping exceeds {MAX_ADDR_LEN} address bytes or {MAX_INHERITED} inherited incarnations"
    )]
    TooLarge,
}

/// The maximum number of servers that the service tracks.
pub const MAX_SERVERS: usize = 64;

/// A status report for operators.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Status {
    /// The current view.
    pub view: View,
    /// Whether the primary has pinged with this view's number.
    pub is_adopted: bool,
    /// Whether the primary has adopted the view and its backup, if any, is initialized.
    pub is_acknowledged: bool,
    /// The time since the last view change or service restart.
    pub view_age: Duration,
    /// The highest incarnation issued so far.
    pub last_incarnation: Incarnation,
    /// All known servers, ordered by node id.
    pub servers: Vec<ServerStatus>,
    /// The reason why no server can act as primary, if any.
    pub outage: Option<Outage>,
}

/// The status of one server, as seen by the view service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ServerStatus {
    /// The server and its address.
    pub server: MemberAddr,
    /// The time since its last ping.
    pub since_last_ping: Duration,
    /// The view number in its last ping; `None` for a view member that has not pinged since the
    /// service started.
    pub reported_view: Option<ViewNum>,
    /// Its role in the current view.
    pub role: ViewRole,
}

/// The reason why no server can act as primary. Displays as advice for the operator.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Outage {
    /// No server has pinged yet.
    NoServers,
    /// The primary failed before acknowledging the view, so the backup may be incomplete.
    Unacknowledged {
        /// The current view.
        view: ViewNum,
        /// The failed primary.
        primary: MemberAddr,
        /// Whether the primary has restarted without its data.
        has_lost_state: bool,
    },
    /// The primary has failed, and the backup has failed too or does not exist.
    NoLiveBackup {
        /// The current view.
        view: ViewNum,
        /// The failed primary.
        primary: MemberAddr,
        /// The failed backup, if any.
        backup: Option<MemberAddr>,
        /// Whether the primary has restarted without its data.
        has_lost_state: bool,
    },
    /// A server knows a view that the service's log lacks, so the log is an old copy. The service
    /// rejects all servers until it is restarted.
    OutdatedLog {
        /// The server that reported the view.
        server: MemberAddr,
        /// The reported view.
        view: ViewNum,
    },
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let condition = |has_lost_state: &bool| {
            if *has_lost_state { "came back empty" } else { "is unreachable" }
        };
        match self {
            Self::NoServers => return write!(f, "no server has joined yet: start one"),
            Self::OutdatedLog { server, view } => {
                return write!(
                    f,
                    "the view service runs from an old copy of its directory, which lacks view \
                     {view} of {server}: stop the servers that started meanwhile, and then restart \
                     the service with its current directory; if that directory is lost, \
                     copy the data into a new store"
                );
            }
            Self::Unacknowledged { view, primary, has_lost_state } => write!(
                f,
                "view {view} is waiting for primary {primary}, which {} and had not reported an \
                 initialized backup. ",
                condition(has_lost_state)
            )?,
            Self::NoLiveBackup { view, primary, backup: None, has_lost_state } => write!(
                f,
                "view {view} is waiting for primary {primary}, which {} and had no backup. ",
                condition(has_lost_state)
            )?,
            Self::NoLiveBackup { view, primary, backup: Some(backup), has_lost_state } => write!(
                f,
                "view {view} is waiting for primary {primary}, which {}, or for backup {backup}, \
                 which has also failed. ",
                condition(has_lost_state)
            )?,
        }

        // The service does not know whether the servers have disks, so cover every case.
        write!(
            f,
            "Reconnect a server that has the data, or restart it with its disk. If it has no \
             disk, the data is lost: create a new store with a new view service directory. \
             An older copy may be in another server's directory"
        )
    }
}

/// A request to the view service.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Request {
    /// Requests a new incarnation. Servers only.
    Join(Join),
    /// Reports that the sender is alive. Servers only.
    Ping(Ping),
    /// Reads the current view.
    Get,
    /// Reads the [`Status`].
    Status,
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Join(join) => write!(f, "{join:?}"),
            Self::Ping(ping) => write!(f, "{ping:?}"),
            Self::Get => write!(f, "Get"),
            Self::Status => write!(f, "Status"),
        }
    }
}

/// A reply from the view service.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Reply {
    /// The reply to [`Request::Join`].
    Join(Result<JoinReply, RequestError>),
    /// The reply to [`Request::Ping`].
    Ping(Result<PingReply, RequestError>),
    /// The reply to [`Request::Get`].
    View(View),
    /// The reply to [`Request::Status`].
    Status(Status),
}

impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Join(Ok(reply)) => write!(f, "{reply:?}"),
            Self::Ping(Ok(reply)) => write!(f, "PingReply {{ {} }}", reply.view),
            Self::Join(Err(error)) | Self::Ping(Err(error)) => {
                write!(f, "Err({error:?})")
            }
            Self::View(view) => write!(f, "View {{ {view} }}"),
            Self::Status(status) => write!(f, "{status:?}"),
        }
    }
}
