//! The flags of `synod serve`, and their help.

use std::path::PathBuf;

use clap::{Args, Subcommand, builder::FalseyValueParser};
use net::{HostPort, NodeAddrs, OptionalPort};
use protocol::ClusterVersion;

use crate::{
    flags::parse_size,
    gateway::{self, MonitorFlags},
    memory::MemoryFlag,
    service::Service,
};

/// The layers that can run alone, each under the name of its crate.
#[derive(Subcommand)]
pub(crate) enum Layer {
    /// Run a replica of a key/value store with one group.
    #[command(after_help = KV_HELP)]
    Kvpaxos(ReplicaFlags),
    /// Run a replica of a sharded store's shardmaster.
    #[command(after_help = MASTER_HELP)]
    Shardmaster(ReplicaFlags),
    /// Run a node of a sharded store of single keys, with a replica of one or more groups.
    #[command(after_help = shard_help(Service::Shardkv))]
    Shardkv(ShardFlags),
    /// Run a node of a sharded store that also has transactions.
    #[command(after_help = shard_help(Service::Txn2pc))]
    Txn2pc(ShardFlags),
    /// Run a node of a sharded store that also has transactions, listing, expiry, watches and backups.
    #[command(after_help = shard_help(Service::Datastore))]
    Datastore(ShardFlags),
    /// Run the view service, which assigns the primary and the backup.
    #[command(after_help = VIEW_HELP)]
    Viewservice(ViewFlags),
    /// Run one server of a primary/backup store.
    #[command(after_help = PB_HELP)]
    Pbservice(PbFlags),
    /// Run a replica of a lock service.
    #[command(after_help = LOCKS_HELP)]
    Lockmgr(LocksFlags),
    /// Serve the keys of a cluster over Redis and HTTP, without being one of its nodes.
    #[command(after_help = gateway::HELP)]
    Gateway(gateway::ServeFlags),
}

/// The flags that all node roles share.
#[derive(Args, Default)]
pub struct NodeFlags {
    /// Use this data directory, created by --bootstrap.
    #[arg(long, env = "SYNOD_DATA", value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Create the data directory first. Fails if a node has already started in it.
    #[arg(long, env = "SYNOD_BOOTSTRAP", value_parser = FalseyValueParser::new())]
    pub bootstrap: bool,
    /// The HTTP port.
    #[command(flatten)]
    pub monitor: MonitorFlags,
}

/// The flags of every role that is replicated by a consensus core.
#[derive(Args)]
pub(crate) struct ReplicaFlags {
    /// Set the node id, which must be unique in the cluster.
    #[arg(long, env = "SYNOD_ID")]
    pub(super) id: u16,
    /// Set the replicas of the group, including this one: 1=127.0.0.1:7001,2=... After the first
    /// start, only their addresses can change.
    #[arg(long, env = "SYNOD_PEERS")]
    pub(super) peers: NodeAddrs,
    /// Listen on this address instead of the node's own one in --peers, for example 0.0.0.0:7001.
    #[arg(long, env = "SYNOD_LISTEN", value_name = "ADDR")]
    pub(super) listen: Option<OptionalPort>,
    #[command(flatten)]
    pub(super) node: NodeFlags,
    /// Take a snapshot whenever the commands since the last one reach this size.
    #[arg(long, env = "SYNOD_SNAPSHOT_SIZE", default_value = "64MiB")]
    #[arg(value_name = "SIZE", value_parser = parse_size)]
    pub(super) snapshot_size: u64,
    #[command(flatten)]
    pub(super) memory: MemoryFlag,
    /// Set the size of a group's data beyond which writes are refused.
    #[arg(long, env = "SYNOD_QUOTA", default_value = "8GiB")]
    #[arg(value_name = "SIZE", value_parser = parse_size)]
    pub(super) quota: u64,
    /// Use a leader lease to read without asking a majority. This relies on clocks and
    /// slows down failover.
    #[arg(long, env = "SYNOD_LEADER_LEASE", value_parser = FalseyValueParser::new())]
    pub(super) leader_lease: bool,
    /// Turn the formats of this version on, once all nodes of the store run a release that has it.
    /// An older release then refuses the directory [default: the directory's; the newest in a new store].
    #[arg(long, env = "SYNOD_CLUSTER_VERSION", value_name = "VERSION")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=i64::from(ClusterVersion::NEWEST.0)))]
    pub(super) cluster_version: Option<u16>,
}

/// The flags of `synod serve shardkv`, `txn2pc` and `datastore`.
#[derive(Args)]
pub(crate) struct ShardFlags {
    #[command(flatten)]
    pub(super) replica: ReplicaFlags,
    /// Host a replica of each of these groups: 1,2. Each gets a subdirectory of --data.
    #[arg(long, env = "SYNOD_GROUPS", required = true, value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) groups: Vec<u32>,
    /// Connect to these shardmaster replicas: 1=127.0.0.1:7001,2=...
    #[arg(long, env = "SYNOD_MASTER")]
    pub(super) master: NodeAddrs,
}

/// The flags of `synod serve viewservice`.
#[derive(Args)]
pub(crate) struct ViewFlags {
    /// Listen on this address: HOST:PORT.
    #[arg(long, env = "SYNOD_LISTEN", value_name = "ADDR")]
    pub(super) listen: OptionalPort,
    #[command(flatten)]
    pub(super) node: NodeFlags,
}

/// The flags of `synod serve pbservice`.
#[derive(Args)]
pub(crate) struct PbFlags {
    /// Set the node id, 1 or higher.
    #[arg(long, env = "SYNOD_ID", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) id: u16,
    /// Connect to this view service: HOST:PORT.
    #[arg(long, env = "SYNOD_VIEW", value_name = "ADDR")]
    pub(super) view: HostPort,
    /// Listen on this address: HOST:PORT.
    #[arg(long, env = "SYNOD_LISTEN", value_name = "ADDR", default_value = "127.0.0.1:0")]
    pub(super) listen: OptionalPort,
    /// Advertise this address to peers and clients. Required when listening on 0.0.0.0 or ::.
    #[arg(long, env = "SYNOD_ADVERTISE", value_name = "ADDR")]
    pub(super) advertise: Option<OptionalPort>,
    /// Sync every write to the data directory before replying.
    #[arg(long, env = "SYNOD_DURABLE", value_parser = FalseyValueParser::new())]
    pub(super) durable: bool,
    /// Keep the data in memory only, so that it is lost if the primary and the backup both stop.
    #[arg(long, env = "SYNOD_IN_MEMORY", value_parser = FalseyValueParser::new())]
    pub(super) in_memory: bool,
    #[command(flatten)]
    pub(super) node: NodeFlags,
}

/// The flags of `synod serve lockmgr`.
#[derive(Args)]
pub(crate) struct LocksFlags {
    #[command(flatten)]
    pub(super) replica: ReplicaFlags,
    /// Set the deadlock policy of a new service: detect, wound-wait or wait-die.
    #[arg(long, env = "SYNOD_POLICY", default_value = "detect")]
    pub(super) policy: lockmgr::Policy,
}

const KV_HELP: &str = "\
Examples:
  synod serve kvpaxos --id 1 --data data/1 --bootstrap \\
      --peers 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003
  synod serve kvpaxos --config node-1.toml

To restart a node, repeat its line without --bootstrap.

A node that other machines can reach needs --certs (see `synod cert`), or --insecure.

A new group serves once all its nodes have been up together. From then on a majority is enough.
Its members are fixed: to add or replace nodes, use `synod start`.

A config file:
  id = 1
  data = \"data/1\"
  [peers]
  1 = \"127.0.0.1:7001\"
  2 = \"127.0.0.1:7002\"
  3 = \"127.0.0.1:7003\"

The node runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7).";

const MASTER_HELP: &str = "\
Examples:
  synod serve shardmaster --id 1 --data data/master-1 --bootstrap \\
      --peers 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003

The shardmaster assigns shards to groups. While it is down, the groups keep serving their
shards, but the configuration cannot change. New clients can read while one of its replicas is
up. To write, they need a majority.

The node runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7).";

fn shard_help(layer: Service) -> String {
    format!(
        "\
Examples:
  synod serve {layer} --id 11 --groups 1 --data data/11 --bootstrap \\
      --peers 11=127.0.0.1:7011,12=127.0.0.1:7012,13=127.0.0.1:7013 \\
      --master 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003

A group serves no keys until it is added with `synod shard join`. All groups of a store must run the
same layer.

The node runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7)."
    )
}

const VIEW_HELP: &str = "\
Examples:
  synod serve viewservice --listen 127.0.0.1:7100 --data data/view --bootstrap
  synod status --addr 127.0.0.1:7100

The view service is node 0 of its cluster. It stores each view durably, so it can be restarted
at any time. While it is down, there is no failover.

The node runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7).";

const PB_HELP: &str = "\
Examples:
  synod serve pbservice --id 1 --view 127.0.0.1:7100 --in-memory
  synod serve pbservice --id 2 --view 127.0.0.1:7100 --durable \\
      --data data/2 --bootstrap
  synod status --addr 127.0.0.1:7100
  synod put greeting hello --addr 127.0.0.1:7100

The first server to register becomes the primary, and the second the backup; the rest are
spares. With --in-memory, data survives as long as the primary or the backup does. With
--durable, it also survives a crash of both.

A server waits to register while another server with its id is alive. It exits with 6 if a newer
server with its id replaces it.

The node runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7).";

const LOCKS_HELP: &str = "\
Example:
  synod serve lockmgr --id 1 --data data/locks-1 --bootstrap \\
      --peers 1=127.0.0.1:7201,2=127.0.0.1:7202,3=127.0.0.1:7203

Locks, sessions and tokens survive restarts. A service of three replicas stays available while
one is down. A replica runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7).";
