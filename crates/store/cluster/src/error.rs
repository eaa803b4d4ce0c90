//! The errors of a node and of an operator's requests. Each names the next step.

use std::io;

use paxosrsm::{
    consensus::UndecodableCommand,
    survivor::{SurvivorError, UnresolvedNames},
};
use protocol::{ClusterId, ClusterVersion, NodeId};
use wal::OpenError;

use crate::planner::{RemovalRefusal, name_nodes};

/// The reason why a [`Node`](crate::Node) has not started, or has stopped.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The options are invalid, or do not fit the data directory or the cluster.
    #[error("{0}")]
    Config(String),
    /// The listen address, the data directory or a replica's log cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The data directory at this location is that of a server of one layer.
    #[error("{0} belongs to `synod serve`: use that command, or another --data")]
    OtherService(String),
    /// The addresses of `join` lead to two clusters.
    #[error(
        "{first} and {second} belong to different clusters: list the nodes of only one in --join"
    )]
    TwoClusters {
        /// The address of a node of one cluster.
        first: String,
        /// The address of a node of another cluster.
        second: String,
    },
    /// The empty node at this address would found another cluster than this one.
    #[error("{0} is new too, but has another --join or --replicas: give all first nodes the same")]
    OtherSettings(String),
    /// The nodes of `join` belong to another cluster than the data directory.
    #[error("{0} belongs to another cluster than this data directory: correct --join or --data")]
    OtherCluster(String),
    /// The cluster does not admit this node.
    #[error("{address} does not admit this node: {reason}")]
    NotAdmitted {
        /// The address of the node that has refused.
        address: String,
        /// The reason for the refusal.
        reason: String,
    },
    /// The data directory is a copy of that of a running node.
    #[error(
        "this data directory is a copy of the node at {0}: stop that node, or use an empty directory"
    )]
    Copy(String),
    /// The cluster has removed or replaced the node while it was down.
    #[error(
        "node {} was removed from its cluster: to join as a new node, delete the data directory and \
         start again, with a present node in --join", .0.0
    )]
    Retired(NodeId),
    /// The node's set was recovered from another node. [`read_keys`](crate::recovery::read_keys)
    /// returns what this one has.
    #[error(
        "node {} was removed, because its set was recovered from another node. Its data directory may \
         hold acknowledged writes that the cluster lacks: save them with `synod node export` before \
         you delete it", .0.0
    )]
    Displaced(NodeId),
    /// The data directory is not that of a node, or some of its files are missing or outdated.
    #[error(
        "{0}: correct --data or, if the other nodes have the data, delete the directory and start again"
    )]
    Damaged(String),
    /// Another version has committed a command that a replica of this node cannot decode.
    #[error("the replica of {group} has stopped, because {cause}")]
    Undecodable {
        /// The name of the replica's group.
        group: String,
        /// The place of the command in the log.
        cause: UndecodableCommand,
    },
    /// The disk has failed.
    #[error(
        "the disk has failed under {part} ({cause}): make space or repair it, and start the node again"
    )]
    Disk {
        /// The part of the node that has noticed the failure, such as "the data directory".
        part: String,
        /// The error of the failed operation.
        #[source]
        cause: io::Error,
    },
}

/// The reason why a request of an [`Admin`](crate::Admin) has failed.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// No address leads to a node of a cluster. The text has the cause for each address.
    #[error("not applied: cannot reach a node of a cluster at {0}")]
    Unreachable(String),
    /// The registry has no leader. The request may have taken effect, and can be repeated.
    #[error(
        "no leader of the registry answers: do what `synod status` says, and repeat the command"
    )]
    NoLeader,
    /// The role of the client's certificate does not allow the request.
    #[error("not applied: {0}")]
    Denied(net::Denied),
    /// The node cannot be removed now.
    #[error("not applied: {0}")]
    Refused(#[from] RemovalRefusal),
    /// These nodes have not run a release that knows the newest cluster version.
    #[error(
        "not applied: {} last ran a release without {}: restart each with the new binary, or remove \
         it with `synod node remove`",
        name_nodes(.0.iter().copied()),
        ClusterVersion::NEWEST
    )]
    NotUpgraded(Vec<NodeId>),
}

/// The reason why [`init::run`](crate::init::run) has not confirmed a new cluster.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// No address leads to a node. The text has the cause for each address.
    #[error("nothing was founded: cannot reach a node at {0}: start the nodes first")]
    Unreachable(String),
    /// A node does not accept the certificate.
    #[error("nothing was founded: {address} refuses: {reason}")]
    Denied {
        /// The node's address.
        address: String,
        /// The reason for the refusal.
        reason: String,
    },
    /// A node belongs to a cluster.
    #[error(
        "nothing was founded: {address} belongs to cluster {cluster} already. Empty nodes join \
         that by themselves or, if it has lost most of its disks, after `synod node recover`"
    )]
    Exists {
        /// The node's address.
        address: String,
        /// The id of its cluster.
        cluster: ClusterId,
    },
    /// The node at this address was started for another cluster than the founder.
    #[error(
        "nothing was founded: {0} has another --join or --replicas: give all first nodes the same"
    )]
    OtherSettings(String),
    /// A node does not answer, has the id of a cluster, or is called by one. The text says which.
    #[error("nothing was founded: the new nodes wait for {0}")]
    NotReady(String),
    /// The founder may have got the request.
    #[error(
        "outcome unknown: the first node of --join has not confirmed a cluster: repeat the command"
    )]
    OutcomeUnknown,
}

/// The reason why a [recovery](crate::recovery) has failed. Only [`Unfinished`](Self::Unfinished) has
/// changed the node's state.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The directory is in use or damaged.
    #[error(transparent)]
    Open(#[from] NodeError),
    /// The node has no replicas.
    #[error("node {} is a spare: use another directory", .0.0)]
    Spare(NodeId),
    /// The set has gone on without the node, or has never added it.
    #[error("node {} was removed, refused or never added: use another directory, or read its keys with \
         `synod node export`", .0.0)]
    Removed(NodeId),
    /// This other node of the set is running.
    #[error(
        "nothing was changed: node {id} is up: a group with a majority needs no recovery, only a \
         replacement for the lost node; otherwise stop node {id} and compare the directories",
        id = .0.0
    )]
    MemberIsUp(NodeId),
    /// The shardmaster does not answer, a name does not resolve, or a node does not accept the certificate.
    #[error("nothing was changed: {0}")]
    Unreachable(String),
    /// The cluster cannot go on from this node now, for this reason.
    #[error("nothing was changed: {0}")]
    Refused(String),
    /// The disk has failed after some replicas may have been saved.
    #[error(
        "cannot write in the data directory ({0}): do not start the node until a recovery has succeeded"
    )]
    Unfinished(#[from] io::Error),
}

impl RecoveryError {
    pub(crate) fn refused(reason: impl ToString) -> Self {
        Self::Refused(reason.to_string())
    }
}

impl From<SurvivorError> for RecoveryError {
    fn from(error: SurvivorError) -> Self {
        match error {
            SurvivorError::Open(error) => Self::Open(error.into()),
            SurvivorError::MemberIsUp(node) => Self::MemberIsUp(node),
            SurvivorError::Denied { .. } => Self::Unreachable(error.to_string()),
            SurvivorError::Unresolved(names) => names.into(),
            error => Self::refused(error),
        }
    }
}

impl From<UnresolvedNames> for RecoveryError {
    fn from(names: UnresolvedNames) -> Self {
        Self::Unreachable(crate::recovery::explain_unresolved(&names))
    }
}
