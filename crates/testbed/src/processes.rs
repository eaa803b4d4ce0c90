//! The nodes of a local cluster as child processes.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use net::Addr;
use protocol::{Gid, NodeId};
use viewservice::SERVICE_NODE;

use crate::{
    NodeAddrs, free_addresses,
    proxy::{Partition, Proxy},
};

/// The number of replicas in a group, and of servers in a primary/backup store.
pub const REPLICAS: u16 = 3;
/// The offset between the node ids of consecutive replica sets. A replica set is the nodes that
/// host the same groups.
const NODE_ID_STRIDE: u16 = 10;
/// The id of the first node that joins a running cluster.
const FIRST_JOINER: u16 = 1001;
/// The environment variable that makes a child exit when its standard input, a pipe from the
/// parent, closes.
const EXIT_WITH_PARENT_VAR: &str = "SYNOD_EXIT_WITH_PARENT";

/// The roles of a cluster's nodes.
#[derive(PartialEq)]
pub enum Topology {
    /// The replicas of one key/value store.
    Kv,
    /// The replicas of a lock service.
    Locks,
    /// A view service, which is node 0, and its servers.
    PrimaryBackup {
        /// Whether the servers write a log. The view service always does.
        durable: bool,
    },
    /// A shardmaster on nodes 1 to 3, and replica sets on nodes 11 to 13, 21 to 23, and so on. Each
    /// element lists the groups that one replica set hosts.
    Sharded(Vec<Vec<u32>>),
}

/// A cluster of child processes. The children exit when this value is dropped or this process dies.
pub struct Processes {
    program: PathBuf,
    /// The directory with the data and the logs of all nodes.
    pub dir: PathBuf,
    /// The roles of the nodes.
    pub topology: Topology,
    /// The address on which each node listens.
    pub peers: NodeAddrs,
    /// Whether Paxos replicas are started with `--leader-lease`.
    pub leader_lease: bool,
    proxy: Option<Proxy>,
    /// The replica set of each node that was not there at the start.
    joiners: BTreeMap<NodeId, u16>,
    running: BTreeMap<NodeId, Child>,
}

impl Processes {
    /// Configures a key/value store. Starts no node.
    pub fn new(dir: &Path, replicas: u16) -> io::Result<Self> {
        Self::with_topology(Topology::Kv, dir, replicas)
    }

    /// Configures a cluster with `replicas` nodes in each replica set and its data in `dir`. Starts
    /// no node.
    pub fn with_topology(topology: Topology, dir: &Path, replicas: u16) -> io::Result<Self> {
        let (first_id, last_set) = match &topology {
            Topology::Kv | Topology::Locks => (1, 0),
            Topology::PrimaryBackup { .. } => (SERVICE_NODE.0, 0),
            Topology::Sharded(sets) => (1, sets.len() as u16),
        };
        let nodes_of = |set| set * NODE_ID_STRIDE + first_id..=set * NODE_ID_STRIDE + replicas;
        let peers = free_addresses((0..=last_set).flat_map(nodes_of))?;
        let program = std::env::current_exe()?;
        let dir = dir.to_owned();
        Ok(Self {
            program,
            dir,
            topology,
            peers,
            leader_lease: false,
            proxy: None,
            joiners: BTreeMap::new(),
            running: BTreeMap::new(),
        })
    }

    /// Runs the nodes with the binary at `path` instead of the current one.
    #[must_use]
    pub fn with_program(mut self, path: &Path) -> Self {
        path.clone_into(&mut self.program);
        self
    }

    /// Routes all traffic through a proxy that adds `round_trip`. Call it before starting a node.
    pub fn use_proxy(&mut self, round_trip: Duration) -> io::Result<()> {
        self.proxy = Some(Proxy::start(&self.peers, round_trip / 2)?);
        Ok(())
    }

    /// Cuts the network links that `partition` names, and restores all others.
    ///
    /// # Panics
    ///
    /// If the cluster has no proxy.
    pub fn partition(&self, partition: Partition) {
        self.proxy.as_ref().expect("partitions need a proxy").partition.send_replace(partition);
    }

    /// Returns the data directory of a node.
    #[must_use]
    pub fn data_dir(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("node-{}", node.0))
    }

    /// Returns the address on which a node listens.
    #[must_use]
    pub fn addr(&self, node: NodeId) -> &Addr {
        &self.peers.0[&node]
    }

    /// Returns the addresses at which clients and peers reach the selected nodes.
    fn advertised(&self, is_selected: &dyn Fn(NodeId) -> bool) -> NodeAddrs {
        let mut addresses =
            self.proxy.as_ref().map_or(&self.peers, |proxy| &proxy.addresses).clone();
        addresses.0.retain(|node, _| is_selected(*node));
        addresses
    }

    /// Returns the addresses that a client needs: the shardmaster of a sharded store, otherwise all
    /// nodes.
    #[must_use]
    pub fn endpoints(&self) -> NodeAddrs {
        self.advertised(&|node| self.set_of(node) == 0)
    }

    /// Returns the value of a client's `--addr`.
    #[must_use]
    pub fn client_addr(&self) -> String {
        match self.topology {
            Topology::PrimaryBackup { .. } => self.endpoints().0[&SERVICE_NODE].to_string(),
            _ => self.endpoints().to_string(),
        }
    }

    /// Returns the replicas of a group. [`Gid::NONE`] stands for the [endpoints](Self::endpoints).
    #[must_use]
    pub fn members(&self, gid: Gid) -> NodeAddrs {
        match gid {
            Gid::NONE => self.endpoints(),
            _ => self.advertised(&|node| self.groups_of(node).contains(&gid.0)),
        }
    }

    fn set_of(&self, node: NodeId) -> u16 {
        self.joiners.get(&node).copied().unwrap_or(node.0 / NODE_ID_STRIDE)
    }

    /// Returns the groups that a shard node hosts. Other nodes have none.
    #[must_use]
    pub fn groups_of(&self, node: NodeId) -> &[u32] {
        match (&self.topology, usize::from(self.set_of(node))) {
            (Topology::Sharded(sets), set @ 1..) => &sets[set - 1],
            _ => &[],
        }
    }

    /// Returns the layer and the flags with which `synod serve` runs a node.
    fn role_arguments(&self, node: NodeId) -> String {
        let id = node.0;
        let listen = self.addr(node);
        let endpoints = self.endpoints();
        let peers = self.advertised(&|other| self.set_of(other) == self.set_of(node));
        let own = if self.proxy.is_some() { format!("--listen {listen}") } else { String::new() };
        let lease = if self.leader_lease { "--leader-lease" } else { "" };
        let replica = format!("--id {id} --peers {peers} {own} {lease}");
        match self.topology {
            Topology::Kv => format!("kvpaxos {replica}"),
            Topology::Locks => format!("lockmgr {replica}"),
            Topology::PrimaryBackup { .. } if node == SERVICE_NODE => {
                format!("viewservice --listen {listen}")
            }
            Topology::PrimaryBackup { durable } => {
                let advertised = &endpoints.0[&node];
                let view = &endpoints.0[&SERVICE_NODE];
                let durable = if durable { "--durable" } else { "" };
                format!(
                    "pbservice --id {id} --listen {listen} --advertise {advertised} \
                     --view {view} {durable}"
                )
            }
            Topology::Sharded(_) if self.set_of(node) == 0 => format!("shardmaster {replica}"),
            Topology::Sharded(_) => {
                let groups: Vec<_> = self.groups_of(node).iter().map(u32::to_string).collect();
                format!("shardkv {replica} --groups {} --master {endpoints}", groups.join(","))
            }
        }
    }

    /// Starts a node, and creates its directory the first time. Its output goes to `node-N.log`.
    pub fn start(&mut self, node: NodeId) -> io::Result<()> {
        let data = self.data_dir(node);
        let mut command = Command::new(&self.program);
        command.arg("serve").args(self.role_arguments(node).split_whitespace());
        if node == SERVICE_NODE || self.topology != (Topology::PrimaryBackup { durable: false }) {
            command.arg("--data").arg(&data).args((!data.exists()).then_some("--bootstrap"));
            command.args((!data.exists() && self.joiners.contains_key(&node)).then_some("--join"));
        }
        // The settings of this process do not apply to its children.
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"SYNOD_") && name != "SYNOD_LOG" {
                command.env_remove(name);
            }
        }
        let log = File::options().create(true).append(true).open(data.with_extension("log"))?;
        command.env(EXIT_WITH_PARENT_VAR, "1").stdin(Stdio::piped());
        command.stdout(log.try_clone()?).stderr(log);
        self.running.insert(node, command.spawn()?);
        Ok(())
    }

    /// Starts a new node with `--join`, for the same groups as `peer`. Returns its id.
    ///
    /// # Panics
    ///
    /// If the cluster has a proxy.
    pub fn start_joiner(&mut self, peer: NodeId) -> io::Result<NodeId> {
        let node = NodeId(FIRST_JOINER + self.joiners.len() as u16);
        self.joiners.insert(node, self.set_of(peer));
        self.assign_new_address(node)?;
        self.start(node).map(|()| node)
    }

    /// Gives a node another address, at which it listens from its next start on.
    ///
    /// # Panics
    ///
    /// If the cluster has a proxy.
    pub fn assign_new_address(&mut self, node: NodeId) -> io::Result<()> {
        assert!(self.proxy.is_none(), "a proxy knows only the first addresses");
        self.peers.0.extend(free_addresses([node.0])?.0);
        Ok(())
    }

    /// Kills a node, deletes its data, and forgets its address. Its log file stays.
    pub fn destroy(&mut self, node: NodeId) -> io::Result<()> {
        self.kill(node)?;
        self.peers.0.remove(&node);
        std::fs::remove_dir_all(self.data_dir(node))
    }

    /// Starts every node.
    pub fn start_all(&mut self) -> io::Result<()> {
        self.peers.0.clone().into_keys().try_for_each(|node| self.start(node))
    }

    /// Kills a node with SIGKILL and waits for it to exit.
    pub fn kill(&mut self, node: NodeId) -> io::Result<()> {
        if let Some(mut child) = self.running.remove(&node) {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Returns the exit status of a node that has exited on its own.
    pub fn exit_status(&mut self, node: NodeId) -> Option<ExitStatus> {
        self.running.get_mut(&node)?.try_wait().ok().flatten()
    }

    /// Returns the nodes that were started and not killed.
    #[must_use]
    pub fn running(&self) -> Vec<NodeId> {
        self.running.keys().copied().collect()
    }

    /// Returns the process id of a running node.
    #[must_use]
    pub fn pid(&self, node: NodeId) -> Option<u32> {
        self.running.get(&node).map(Child::id)
    }

    /// Returns the process ids of all running nodes.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        self.running.values().map(Child::id).collect()
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for node in self.running() {
            let _ = self.kill(node);
        }
    }
}

/// If [`Processes`] started this process, makes it exit when its parent dies, even by SIGKILL.
pub fn exit_with_parent(exit_code: i32) {
    if std::env::var_os(EXIT_WITH_PARENT_VAR).is_some() {
        std::thread::spawn(move || {
            // The parent writes nothing, so this returns when the pipe closes.
            let _ = io::stdin().read_line(&mut String::new());
            std::process::exit(exit_code);
        });
    }
}
