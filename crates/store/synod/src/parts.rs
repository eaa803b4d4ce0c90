//! The consensus core and the log on which the nodes of this program run.
//!
//! Only [`open_layer`] is generic over the core. It is compiled once for Synod's Paxos, in this
//! crate, and once more in a program that names another core.

use std::{collections::BTreeMap, env, fmt, io, sync::Arc};

use futures_util::future::LocalBoxFuture;
use net::{Addr, RunningNode};
use paxosrsm::{Builder, ConsensusEngine};
use protocol::{Gid, Log, NodeId};
use wal::{Disk, NodeStorage, OpenError, storage::OpenedLog};

use crate::error::CliError;

/// The length of the longest name of a part, in bytes. A core's name must fit into that of an RPC service.
const MAX_NAME_BYTES: usize = 32;

type OpenReplica =
    dyn Fn(Builder, ReplicatedLayer) -> LocalBoxFuture<'static, Result<RunningNode, OpenError>>;
type OpenStorage = dyn Fn(Arc<dyn Disk>, NodeId, Gid) -> Result<NodeStorage, OpenError>;

/// The consensus core and the log of a program, for [`main_with`](crate::main_with). The default is
/// Synod's Paxos and Synod's log, and each method replaces one.
///
/// Each replacement has a name of 1 to 32 ASCII letters, digits, `-` and `_`. A data directory
/// notes these names, and a program with other parts refuses it. Replicas whose cores have different
/// names refuse each other's connections.
#[must_use = "parts do nothing until they are passed to `main_with`"]
pub struct Parts {
    pub(crate) names: PartNames,
    open_replica: Box<OpenReplica>,
    open_storage: Box<OpenStorage>,
}

impl Default for Parts {
    fn default() -> Self {
        Self {
            names: PartNames::default(),
            open_replica: Box::new(|builder, layer| Box::pin(open_layer(builder, layer))),
            open_storage: Box::new(|disk, node, group| {
                NodeStorage::open_group(disk, node, group, wal::Config::default())
            }),
        }
    }
}

impl Parts {
    /// Replaces Paxos. `new_engine` gets a node's id and the members of its group, which never change.
    ///
    /// # Panics
    ///
    /// If `name` is not [valid](Self).
    pub fn consensus<E: ConsensusEngine>(
        mut self,
        name: &str,
        new_engine: fn(NodeId, &[NodeId]) -> E,
    ) -> Self {
        self.names.consensus = Some(checked_name(name));
        self.open_replica = Box::new(move |builder, layer| {
            Box::pin(open_layer(builder.consensus(new_engine), layer))
        });
        self
    }

    /// Replaces the log. `open` opens or creates the log of one replica, in that replica's directory.
    ///
    /// # Panics
    ///
    /// If `name` is not [valid](Self).
    pub fn log<L: Log + Send + 'static>(
        mut self,
        name: &str,
        open: fn(Arc<dyn Disk>) -> io::Result<OpenedLog<L>>,
    ) -> Self {
        self.names.log = Some(checked_name(name));
        self.open_storage =
            Box::new(move |disk, node, group| NodeStorage::open_custom(disk, node, group, open));
        self
    }

    /// Starts the replicas of `layer`. Another core replaces the Paxos of `builder`.
    pub(crate) async fn open_replica(
        &self,
        builder: Builder,
        layer: ReplicatedLayer,
    ) -> Result<RunningNode, OpenError> {
        (self.open_replica)(builder, layer).await
    }

    /// Opens the log and the snapshots of `node`'s replica of `group`.
    pub(crate) fn open_storage(
        &self,
        disk: Arc<dyn Disk>,
        node: NodeId,
        group: Gid,
    ) -> Result<NodeStorage, OpenError> {
        (self.open_storage)(disk, node, group)
    }

    /// Returns whether both parts are Synod's own.
    pub(crate) fn are_built_in(&self) -> bool {
        self.names == PartNames::default()
    }

    /// Returns the name for command lines that the user may repeat. With other parts, `synod` would
    /// start other nodes than this program does.
    pub(crate) fn program_name(&self) -> String {
        if !self.are_built_in()
            && let Ok(path) = env::current_exe()
            && let Some(name) = path.file_name()
        {
            return name.to_string_lossy().into_owned();
        }
        "synod".to_owned()
    }

    /// Fails if a part is replaced. `what` is a command or a flag, and `instead` the next step.
    pub(crate) fn require_built_in(&self, what: &str, instead: &str) -> Result<(), CliError> {
        if self.are_built_in() {
            return Ok(());
        }
        let names = &self.names;
        Err(CliError::usage(format!(
            "{what} needs Synod's own Paxos and log, but this program runs on {names}: {instead}"
        )))
    }

    /// Fails if the user asks for a leader lease, which is an option of Synod's Paxos.
    pub(crate) fn check_leader_lease(&self, is_wanted: bool) -> Result<(), CliError> {
        match &self.names.consensus {
            Some(core) if is_wanted => Err(CliError::usage(format!(
                "--leader-lease needs Synod's own Paxos, but this program runs on {core}: omit it"
            ))),
            _ => Ok(()),
        }
    }
}

fn checked_name(name: &str) -> String {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    assert!(
        (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed),
        "{name:?} cannot name a part: use 1 to {MAX_NAME_BYTES} ASCII letters, digits, `-` and `_`"
    );
    name.to_owned()
}

/// The names of the parts that are replaced. `None` stands for Synod's own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PartNames {
    pub(crate) consensus: Option<String>,
    pub(crate) log: Option<String>,
}

impl fmt::Display for PartNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.consensus, &self.log) {
            (None, None) => write!(f, "Synod's own parts"),
            (Some(core), None) => write!(f, "the consensus core {core}"),
            (None, Some(log)) => write!(f, "the log {log}"),
            (Some(core), Some(log)) => write!(f, "the consensus core {core} and the log {log}"),
        }
    }
}

/// A layer that runs on a consensus core, with what its server needs beside a [`Builder`].
pub(crate) enum ReplicatedLayer {
    Kvpaxos,
    Shardmaster,
    Shardkv { master: BTreeMap<NodeId, Addr> },
    Txn2pc { master: BTreeMap<NodeId, Addr> },
    Datastore { master: BTreeMap<NodeId, Addr> },
    Lockmgr { policy: lockmgr::Policy },
}

async fn open_layer<E: ConsensusEngine>(
    builder: Builder<E>,
    layer: ReplicatedLayer,
) -> Result<RunningNode, OpenError> {
    Ok(match layer {
        ReplicatedLayer::Kvpaxos => {
            builder.start(kvpaxos::Store::default()).await?.into_node().with_handle(())
        }
        ReplicatedLayer::Shardmaster => {
            let scheme = shardmaster::Scheme::default();
            let initial_state = shardmaster::ShardMaster::new(scheme, shardmaster::DEFAULT_SHARDS);
            shardmaster::server::open(builder, initial_state).await?
        }
        ReplicatedLayer::Shardkv { master } => {
            shardkv::server::open(builder, master).await?.with_handle(())
        }
        ReplicatedLayer::Txn2pc { master } => {
            txn2pc::server::open(builder, master).await?.with_handle(())
        }
        ReplicatedLayer::Datastore { master } => {
            datastore::server::open(builder, master).await?.with_handle(())
        }
        ReplicatedLayer::Lockmgr { policy } => {
            lockmgr::server::open(builder, policy).await?.with_handle(())
        }
    })
}
