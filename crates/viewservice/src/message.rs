//! What servers and clients ask the view service, and what it answers.

use std::{fmt, time::Duration};

use protocol::NodeId;
use serde::{Deserialize, Serialize};

use crate::view::{Incarnation, MAX_ADDR_LEN, MAX_INHERITED, Member, Role, Server, View, ViewNum};

/// A server that has just begun to live wants a name for this life. Its answer burns a number and
/// does nothing else; only a [`Ping`] under that number makes the life known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Join {
    /// Which server; its connection must have proved it.
    pub node: NodeId,
}

/// The name of a life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct JoinReply {
    /// Issued to nobody before, and to nobody again.
    pub incarnation: Incarnation,
}

/// "I live, and this is where I stand." Sent once each [`PING_INTERVAL`](crate::PING_INTERVAL),
/// and at once when there is news. Safe to repeat, to lose and to be overtaken.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ping {
    /// Who pings, and where it is reached.
    pub server: Server,
    /// The newest view it has adopted; 0 if none.
    pub view: ViewNum,
    /// From the primary of that view: my backup has everything, and I answer nobody without it any
    /// more; or there is no backup. Whoever says this may be replaced.
    pub is_backup_synced: bool,
    /// Earlier lives of this server whose state I have: the disk that I have is the one that they
    /// had, and what any of them had acknowledged is on it. Each of them is named, at most
    /// [`MAX_INHERITED`], since a life in between may have been lived elsewhere: without a disk, or
    /// with another. Empty if I began empty.
    pub inherited: Vec<Incarnation>,
    /// From the primary of that view: my backup has not answered me for too long.
    pub is_backup_lost: bool,
}

impl Ping {
    /// Who pings.
    #[must_use]
    pub fn member(&self) -> Member {
        self.server.member
    }

    /// Whether what `earlier` had is on this life's disk: it is an earlier life of the same server,
    /// and one of those that it is [`heir`](Self::heir) of.
    #[must_use]
    pub fn inherits_from(&self, earlier: Member) -> bool {
        self.member().supersedes(earlier) && self.inherited.contains(&earlier.incarnation)
    }
}

/// Printed without what is not so.
impl fmt::Debug for Ping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ping {{ {} in {}", self.server, self.view)?;
        if self.is_backup_synced {
            write!(f, ", installed")?;
        }
        for (index, incarnation) in self.inherited.iter().enumerate() {
            write!(f, "{} {incarnation}", if index == 0 { ", heir of" } else { " and" })?;
        }
        if self.is_backup_lost {
            write!(f, ", lost its backup")?;
        }
        write!(f, " }}")
    }
}

/// The view in force.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PingReply {
    /// The newest view there is.
    pub view: View,
}

/// Why a server is not listened to. Nothing has changed, except that a life known to be over is
/// none.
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
    /// The connection did not prove that it is that server's.
    #[error("the connection did not prove to be that server's")]
    NodeMismatch,
    /// A later life of the same server has been heard: this one must end.
    #[error("a later life of this server, incarnation {by}, has taken over its name")]
    Superseded {
        /// The later one.
        by: Incarnation,
    },
    /// It names an incarnation or a view that was never issued.
    #[error(
        "it names an incarnation or a view that this service never issued: is it another service?"
    )]
    NeverIssued,
    /// Another life under this name was heard a moment ago.
    #[error("another server under this name is alive")]
    NodeIdInUse,
    /// As many servers are known as may be.
    #[error("{MAX_SERVERS} servers are known, and no more may be")]
    TooManyServers,
    /// The address has more than [`MAX_ADDR_LEN`] bytes, or it names more than [`MAX_INHERITED`] lives.
    #[error(
        "the address is longer than {MAX_ADDR_LEN} bytes, or it is heir of more than {MAX_INHERITED} lives"
    )]
    TooLarge,
}

/// How many servers are known at once, at most.
pub const MAX_SERVERS: usize = 64;

/// How the service sees the world, for people.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Status {
    /// The view in force.
    pub view: View,
    /// Its primary knows it.
    pub is_adopted: bool,
    /// Its primary says that its backup has everything, or has none: it may be replaced.
    pub is_acknowledged: bool,
    /// How long the view has been in force, as far as this life of the service knows.
    pub view_age: Duration,
    /// The highest incarnation issued so far.
    pub last_incarnation: Incarnation,
    /// Every server known, in order of their nodes.
    pub servers: Vec<ServerStatus>,
    /// Why nobody serves and who could change that, if so.
    pub outage: Option<Outage>,
}

/// One server, as the service sees it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ServerStatus {
    /// Who and where.
    pub server: Server,
    /// How long it has not been heard.
    pub since_last_ping: Duration,
    /// The view it named in its last ping; `None` if it is a member of the view and was not heard
    /// in this life of the service.
    pub reported_view: Option<ViewNum>,
    /// What it is.
    pub role: Role,
}

/// Why nobody serves. Its text says who has to come back.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Outage {
    /// No server has come yet.
    NoServers,
    /// The primary is gone, and had not said that its backup has everything: only it has.
    Unacknowledged {
        /// The view that waits.
        view: ViewNum,
        /// For whom.
        primary: Server,
        /// A later life of it came, and without its data.
        has_lost_state: bool,
    },
    /// The primary is gone, and there is no backup that could take over.
    NoLiveBackup {
        /// The view that waits.
        view: ViewNum,
        /// For whom.
        primary: Server,
        /// Or for whom.
        backup: Option<Server>,
        /// A later life of the primary came, and without its data.
        has_lost_state: bool,
    },
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let condition =
            |has_lost_state: &bool| if *has_lost_state { "came back empty" } else { "is silent" };
        match self {
            Self::NoServers => return write!(f, "no server has come yet: start one"),
            Self::Unacknowledged { view, primary, has_lost_state } => write!(
                f,
                "view {view} waits for {primary}: it {}, and it had not said yet that its backup \
                 has everything, so its data is nowhere else; ",
                condition(has_lost_state)
            )?,
            Self::NoLiveBackup { view, primary, backup: None, has_lost_state } => write!(
                f,
                "view {view} waits for {primary}: it {}, and there was no backup, so its data is \
                 nowhere else; ",
                condition(has_lost_state)
            )?,
            Self::NoLiveBackup { view, primary, backup: Some(backup), has_lost_state } => write!(
                f,
                "view {view} waits for {primary}, which {}, or for its backup {backup}, which is \
                 gone too; ",
                condition(has_lost_state)
            )?,
        }
        // Whether a server had a disk nobody here knows.
        write!(
            f,
            "if one that has the data still runs, let it be heard again; if it ended, start it \
             again with its disk; if it had no disk, the data is lost: begin a new store, with a \
             new directory for the view service"
        )
    }
}

/// What the view service can be asked.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Request {
    /// A name for a new life, please. A server's connection only.
    Join(Join),
    /// A sign of life, with what is new. A server's connection only.
    Ping(Ping),
    /// The view, please. Changes nothing: who only looks does not volunteer.
    Get,
    /// How does the world look from there? Changes nothing.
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

/// What it answers.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Reply {
    /// To a join.
    Join(Result<JoinReply, RequestError>),
    /// To a ping.
    Ping(Result<PingReply, RequestError>),
    /// To a get.
    View(View),
    /// To a status.
    Status(Status),
}

impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Join(Ok(reply)) => write!(f, "{reply:?}"),
            Self::Ping(Ok(reply)) => write!(f, "Pong {{ {} }}", reply.view),
            Self::Join(Err(error)) | Self::Ping(Err(error)) => {
                write!(f, "Refused({error:?})")
            }
            Self::View(view) => write!(f, "View {{ {view} }}"),
            Self::Status(status) => write!(f, "{status:?}"),
        }
    }
}
