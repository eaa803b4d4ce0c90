//! The nodes of a local cluster as child processes.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    num::NonZeroU64,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use ::cluster::registry::{FIRST_SET, Registry};
use net::Addr;
use protocol::{Gid, NodeId};
use viewservice::SERVICE_NODE;

use crate::{
    Error, NodeAddrs, check_failed, free_addresses,
    proxy::{Partition, Proxy},
};

/// The number of replicas in a group, and of servers in a primary/backup store.
pub const REPLICAS: u16 = 3;
/// The offset between the node ids of consecutive replica sets. A replica set is the nodes that
/// host the same groups.
const NODE_ID_STRIDE: u16 = 10;
/// The id of the first node that waits for an id from the registry.
const FIRST_PROVISIONAL_ID: u16 = 1001;
/// The environment variable that makes a child exit when its standard input, a pipe from the
/// parent, closes. The binary reads the variable in its `parent.rs`.
const EXIT_WITH_PARENT_VAR: &str = "SYNOD_EXIT_WITH_PARENT";
const LOG_VAR: &str = "SYNOD_LOG";

/// The roles of a cluster's nodes.
#[derive(PartialEq)]
pub enum Topology {
    /// This many nodes of `synod start`. Their ids are provisional until [`Processes::follow`].
    Start(u16),
    /// The replicas of one key/value store.
    Kv,
    /// The replicas of a lock service.
    Locks,
    /// A view service, which is node 0, and its servers.
    PrimaryBackup {
        /// Whether the servers write a log. The view service always does.
        durable: bool,
    },
    /// A sharded store of `synod serve`. The shardmaster is on nodes 1 to 3, and replica sets on 11
    /// to 13, 21 to 23, and so on. Each element lists the groups that one replica set hosts.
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
    /// The layer that the groups of [`Topology::Sharded`] run. The default is `datastore`.
    pub shard_layer: &'static str,
    /// The `--down-after` of `synod start`, if not the default.
    pub down_after: Option<Duration>,
    /// The only `SYNOD_*` variables of the nodes. At first, the `SYNOD_LOG` of this process.
    pub variables: Vec<(&'static str, String)>,
    /// The `--join` of `synod start`: the first nodes, at the addresses of their first start.
    join: Option<String>,
    /// The registry of `synod start`, as last seen.
    pub registry: Registry,
    proxy: Option<Proxy>,
    /// The number of nodes that were not there at the start.
    joiners: u16,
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
        let replica_set = |set| set * NODE_ID_STRIDE + 1..=set * NODE_ID_STRIDE + replicas;
        let peers = match &topology {
            Topology::Start(count) => {
                free_addresses(FIRST_PROVISIONAL_ID..FIRST_PROVISIONAL_ID + count)
            }
            Topology::Kv | Topology::Locks => free_addresses(replica_set(0)),
            Topology::PrimaryBackup { .. } => free_addresses(SERVICE_NODE.0..=replicas),
            Topology::Sharded(sets) => {
                free_addresses((0..=sets.len() as u16).flat_map(replica_set))
            }
        }?;

        let variables = match std::env::var(LOG_VAR) {
            Ok(filter) => vec![(LOG_VAR, filter)],
            Err(_) => Vec::new(),
        };
        Ok(Self {
            program: std::env::current_exe()?,
            dir: dir.to_owned(),
            topology,
            peers,
            leader_lease: false,
            shard_layer: "datastore",
            down_after: None,
            variables,
            join: None,
            registry: Registry::default(),
            proxy: None,
            joiners: 0,
            running: BTreeMap::new(),
        })
    }

    /// Runs the nodes with the binary at `path` instead of the current one, and without variables.
    #[must_use]
    pub fn with_program(mut self, path: &Path) -> Self {
        path.clone_into(&mut self.program);
        self.variables.clear();
        self
    }

    /// Routes all traffic through a proxy that adds `round_trip`, and lets each node send
    /// `bandwidth` bytes in a second. Call it before starting a node.
    pub fn use_proxy(
        &mut self,
        round_trip: Duration,
        bandwidth: Option<NonZeroU64>,
    ) -> io::Result<()> {
        self.proxy = Some(Proxy::start(&self.peers, round_trip / 2, bandwidth)?);
        Ok(())
    }

    /// Returns how long each node has been sending. Empty unless a proxy limits the bandwidth.
    #[must_use]
    pub fn sending_times(&self) -> BTreeMap<NodeId, Duration> {
        self.proxy.as_ref().map(Proxy::sending_times).unwrap_or_default()
    }

    /// Cuts the network links that `partition` names, and restores all others.
    ///
    /// # Panics
    ///
    /// If the cluster has no proxy.
    pub fn partition(&self, partition: Partition) {
        self.proxy.as_ref().expect("partitions need a proxy").partition.send_replace(partition);
    }

    /// Returns the data directory of a node. Under `synod start` it is named after the address,
    /// which outlasts the id.
    #[must_use]
    pub fn data_dir(&self, node: NodeId) -> PathBuf {
        self.dir.join(match self.topology {
            Topology::Start(_) => self.all_advertised().0[&node].as_str().replace(['.', ':'], "-"),
            _ => format!("node-{}", node.0),
        })
    }

    /// Returns the address on which a node listens.
    #[must_use]
    pub fn addr(&self, node: NodeId) -> &Addr {
        &self.peers.0[&node]
    }

    /// Gives each node the id that `registry` lists for its address, and notes the replica sets.
    pub fn follow(&mut self, registry: Registry) {
        // Of two nodes at one address, the one with the higher id is there now.
        let ids: BTreeMap<_, _> =
            registry.nodes.iter().map(|(id, node)| (&*node.address, *id)).collect();
        for (old, addr) in self.all_advertised().0.clone() {
            let Some(&new) = ids.get(addr.as_str()) else { continue };
            rename(&mut self.peers.0, old, new);
            rename(&mut self.running, old, new);
            if let Some(proxy) = &mut self.proxy {
                rename(&mut proxy.addresses.0, old, new);
            }
        }
        self.registry = registry;
    }

    /// Returns the addresses at which clients and peers reach the nodes.
    fn all_advertised(&self) -> &NodeAddrs {
        self.proxy.as_ref().map_or(&self.peers, |proxy| &proxy.addresses)
    }

    fn advertised(&self, is_selected: &dyn Fn(NodeId) -> bool) -> NodeAddrs {
        let mut addresses = self.all_advertised().clone();
        addresses.0.retain(|node, _| is_selected(*node));
        addresses
    }

    /// Returns the addresses that a client needs: the shardmaster of a sharded store, otherwise all
    /// nodes.
    #[must_use]
    pub fn endpoints(&self) -> NodeAddrs {
        match self.topology {
            Topology::Start(_) => self.members(FIRST_SET),
            _ => self.advertised(&|node| set_of(node) == 0),
        }
    }

    /// Returns the value of a client's `--addr`.
    #[must_use]
    pub fn client_addr(&self) -> String {
        match self.topology {
            Topology::Start(_) => self.first_addrs(usize::MAX),
            Topology::PrimaryBackup { .. } => self.endpoints().0[&SERVICE_NODE].to_string(),
            _ => self.endpoints().to_string(),
        }
    }

    /// Returns the addresses of the first `count` nodes, without their ids.
    fn first_addrs(&self, count: usize) -> String {
        self.all_advertised().0.values().take(count).map(Addr::as_str).collect::<Vec<_>>().join(",")
    }

    /// Returns the replicas of a group. [`Gid::NONE`] stands for the [endpoints](Self::endpoints).
    #[must_use]
    pub fn members(&self, gid: Gid) -> NodeAddrs {
        match (gid, &self.topology) {
            (Gid::NONE, _) => self.endpoints(),
            (_, Topology::Start(_)) => {
                self.advertised(&|node| self.registry.set_of(node) == Some(gid))
            }
            _ => self.advertised(&|node| self.groups_of(node).contains(&gid.0)),
        }
    }

    /// Returns the groups of a sharded store, and none for any other. Those of `synod start` are
    /// known only after [`follow`](Self::follow).
    #[must_use]
    pub fn groups(&self) -> Vec<Gid> {
        match &self.topology {
            Topology::Sharded(sets) => sets.iter().flatten().copied().map(Gid).collect(),
            _ => self.registry.sets.keys().copied().collect(),
        }
    }

    /// Returns the groups that a shard node hosts. Other nodes have none.
    fn groups_of(&self, node: NodeId) -> &[u32] {
        match (&self.topology, usize::from(set_of(node))) {
            (Topology::Sharded(sets), set @ 1..) => &sets[set - 1],
            _ => &[],
        }
    }

    /// Returns the command that runs a node, without the flags for its data directory.
    pub fn arguments(&mut self, node: NodeId) -> String {
        let id = node.0;
        let listen = self.addr(node).clone();
        let endpoints = self.endpoints();
        let peers = self.advertised(&|other| set_of(other) == set_of(node));
        let own = if self.proxy.is_some() { format!("--listen {listen}") } else { String::new() };
        let lease = if self.leader_lease { "--leader-lease" } else { "" };
        let replica = format!("--id {id} --peers {peers} {own} {lease}");

        match self.topology {
            Topology::Start(_) => format!("{} --listen {listen} {lease}", self.start_command(node)),
            Topology::Kv => format!("serve kvpaxos {replica}"),
            Topology::Locks => format!("serve lockmgr {replica}"),
            Topology::PrimaryBackup { .. } if node == SERVICE_NODE => {
                format!("serve viewservice --listen {listen}")
            }
            Topology::PrimaryBackup { durable } => {
                let advertised = &endpoints.0[&node];
                let view = &endpoints.0[&SERVICE_NODE];
                let durable = if durable { "--durable" } else { "--in-memory" };
                format!(
                    "serve pbservice --id {id} --listen {listen} --advertise {advertised} \
                     --view {view} {durable}"
                )
            }
            Topology::Sharded(_) if set_of(node) == 0 => {
                format!("serve shardmaster {replica}")
            }
            Topology::Sharded(_) => {
                let groups: Vec<_> = self.groups_of(node).iter().map(u32::to_string).collect();
                format!(
                    "serve {} {replica} --groups {} --master {endpoints}",
                    self.shard_layer,
                    groups.join(",")
                )
            }
        }
    }

    /// Returns the beginning of the command of a node of `synod start`.
    fn start_command(&mut self, node: NodeId) -> String {
        let founders = self.first_addrs(REPLICAS.into());
        let mut line = format!("start --join {}", self.join.get_or_insert(founders));
        // The default ports follow --listen, and could be those of another node.
        line += " --redis 127.0.0.1:0 --http 127.0.0.1:0";
        if let Some(proxy) = &self.proxy {
            line += &format!(" --advertise {}", proxy.addresses.0[&node]);
        }
        if let Some(time) = self.down_after {
            line += &format!(" --down-after {}ms", time.as_millis());
        }
        line
    }

    /// Starts a node, and creates its directory the first time. Its output goes to a `.log` file
    /// beside that.
    pub fn start(&mut self, node: NodeId) -> io::Result<()> {
        self.start_with(node, &self.program.clone(), &[])
    }

    /// Like [`start`](Self::start), with another binary and with further `flags`, as in an upgrade.
    pub fn start_with(&mut self, node: NodeId, program: &Path, flags: &[&str]) -> io::Result<()> {
        let data = self.data_dir(node);
        let mut command = Command::new(program);
        command.args(self.arguments(node).split_whitespace()).args(flags);
        match self.topology {
            Topology::Start(_) => {
                command.arg("--data").arg(&data);
            }
            Topology::PrimaryBackup { durable: false } if node != SERVICE_NODE => {}
            _ => {
                command.arg("--data").arg(&data);
                if !data.exists() {
                    command.arg("--bootstrap");
                }
            }
        }

        // The settings of this process do not apply to its children.
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"SYNOD_") {
                command.env_remove(name);
            }
        }
        command.envs(self.variables.clone()).env(EXIT_WITH_PARENT_VAR, "1").stdin(Stdio::piped());

        let log = File::options().create(true).append(true).open(data.with_extension("log"))?;
        command.stdout(log.try_clone()?).stderr(log);
        self.running.insert(node, command.spawn()?);
        Ok(())
    }

    /// Starts one more node of `synod start`.
    ///
    /// # Panics
    ///
    /// If the cluster has a proxy or another topology.
    pub fn start_joiner(&mut self) -> io::Result<()> {
        let Topology::Start(count) = self.topology else { panic!("the members are fixed") };
        assert!(self.proxy.is_none(), "a proxy knows only the first addresses");
        let node = NodeId(FIRST_PROVISIONAL_ID + count + self.joiners);
        self.joiners += 1;
        self.peers.0.extend(free_addresses([node.0])?.0);
        self.start(node)
    }

    /// Kills a node, deletes its data, and forgets its address. Its log file stays.
    pub fn destroy(&mut self, node: NodeId) -> io::Result<()> {
        self.kill(node)?;
        std::fs::remove_dir_all(self.data_dir(node))?;
        self.peers.0.remove(&node);
        if let Some(proxy) = &mut self.proxy {
            proxy.addresses.0.remove(&node);
        }
        Ok(())
    }

    /// Starts every node.
    pub fn start_all(&mut self) -> io::Result<()> {
        for node in self.peers.0.clone().into_keys() {
            self.start(node)?;
        }
        Ok(())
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

    /// Fails if a node has exited on its own, with the last line of its log.
    pub fn check_alive(&mut self, node: NodeId) -> Result<(), Error> {
        let Some(status) = self.exit_status(node) else { return Ok(()) };
        let log = self.log(node);
        let last = log.lines().last().unwrap_or_default();
        Err(check_failed(format!("node {} exited with {status}, after {last:?}", node.0)))
    }

    /// Returns everything that a node has printed.
    #[must_use]
    pub fn log(&self, node: NodeId) -> String {
        let bytes = std::fs::read(self.data_dir(node).with_extension("log")).unwrap_or_default();
        String::from_utf8_lossy_owned(bytes)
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

/// Returns the replica set of a node of `synod serve`.
fn set_of(node: NodeId) -> u16 {
    node.0 / NODE_ID_STRIDE
}

fn rename<T>(nodes: &mut BTreeMap<NodeId, T>, old: NodeId, new: NodeId) {
    if let Some(value) = nodes.remove(&old) {
        nodes.insert(new, value);
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for node in self.running() {
            let _ = self.kill(node);
        }
    }
}
