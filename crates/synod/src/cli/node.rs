//! The flags of the roles that a node can have.

use std::path::PathBuf;

use clap::{Args, builder::FalseyValueParser};

use crate::config::{Addresses, HostPort};

/// The flags of `synod init`.
#[derive(Args)]
pub struct InitFlags {
    /// Set the node id; 0 for a view service.
    #[arg(long, env = "SYNOD_ID")]
    pub id: u16,
    /// Create this data directory. Fails if it already holds a node.
    #[arg(long, env = "SYNOD_DATA", value_name = "DIR")]
    pub data: PathBuf,
    /// Use this cluster id, which all nodes and clients must share.
    #[arg(long, env = "SYNOD_CLUSTER", default_value_t = 1)]
    pub cluster: u64,
}

/// The flags that all node roles share.
#[derive(Args)]
pub struct NodeFlags {
    /// Use this data directory, created by `synod init` or --bootstrap.
    #[arg(long, env = "SYNOD_DATA", value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Create the data directory first. Fails if it already holds a node.
    #[arg(long, env = "SYNOD_BOOTSTRAP", value_parser = FalseyValueParser::new())]
    pub bootstrap: bool,
    /// Use this cluster id, which all nodes and clients must share.
    #[arg(long, env = "SYNOD_CLUSTER", default_value_t = 1)]
    pub cluster: u64,
}

/// The flags of every role that is replicated by Paxos.
#[derive(Args)]
pub struct ReplicaFlags {
    /// Set the node id, which must be unique in the cluster.
    #[arg(long, env = "SYNOD_ID")]
    pub id: u16,
    /// List all replicas of the group, including this one: 1=127.0.0.1:7001,2=...
    #[arg(long, env = "SYNOD_PEERS")]
    pub peers: Addresses,
    #[command(flatten)]
    pub node: NodeFlags,
    /// Take a snapshot after this many bytes of commands.
    #[arg(long, env = "SYNOD_SNAPSHOT_BYTES", value_name = "BYTES")]
    pub snapshot_bytes: Option<u64>,
}

/// The flags of `synod shard`.
#[derive(Args)]
pub struct ShardFlags {
    #[command(flatten)]
    pub replica: ReplicaFlags,
    /// Host a replica of each of these groups: 1,2. They share the node's log.
    #[arg(long, env = "SYNOD_GROUPS", required = true, value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=paxosrsm::storage::MAX_GROUP.0.into()))]
    pub groups: Vec<u32>,
    /// Connect to these shardmaster replicas: 1=127.0.0.1:7001,2=...
    #[arg(long, env = "SYNOD_MASTER")]
    pub master: Addresses,
}

/// The flags of `synod view`.
#[derive(Args)]
pub struct ViewFlags {
    /// Listen on this address: HOST:PORT.
    #[arg(long, env = "SYNOD_LISTEN", value_name = "ADDR")]
    pub listen: HostPort,
    #[command(flatten)]
    pub node: NodeFlags,
}

/// The flags of `synod pb`.
#[derive(Args)]
pub struct PbFlags {
    /// Set the node id, 1 or higher.
    #[arg(long, env = "SYNOD_ID", value_parser = clap::value_parser!(u16).range(1..))]
    pub id: u16,
    /// Connect to this view service: HOST:PORT.
    #[arg(long, env = "SYNOD_VIEW", value_name = "ADDR")]
    pub view: HostPort,
    /// Listen on this address: HOST:PORT.
    #[arg(long, env = "SYNOD_LISTEN", value_name = "ADDR", default_value = "127.0.0.1:0")]
    pub listen: HostPort,
    /// Advertise this address to peers and clients. Required when listening on 0.0.0.0 or ::.
    #[arg(long, env = "SYNOD_ADVERTISE", value_name = "ADDR")]
    pub advertise: Option<HostPort>,
    /// Sync every write to the data directory before replying.
    #[arg(long, env = "SYNOD_DURABLE", value_parser = FalseyValueParser::new())]
    pub durable: bool,
    #[command(flatten)]
    pub node: NodeFlags,
}

pub(super) const INIT_HELP: &str = "\
Example:
  synod init --id 1 --data data/1";

pub(super) const KV_HELP: &str = "\
Examples:
  synod kv --id 1 --data data/1 --peers 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003
  synod kv --config node-1.toml

A settings file:
  id = 1
  data = \"data/1\"
  [peers]
  1 = \"127.0.0.1:7001\"
  2 = \"127.0.0.1:7002\"
  3 = \"127.0.0.1:7003\"

It runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7).";

pub(super) const MASTER_HELP: &str = "\
Examples:
  synod init --id 1 --data data/master-1
  synod master --id 1 --data data/master-1 --peers 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003

It says which group serves which part of the keys. While it is away everything is served as it was, and
nothing can be changed. It runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7).";

pub(super) const SHARD_HELP: &str = "\
Examples:
  synod init --id 11 --data data/11
  synod shard --id 11 --groups 1 --data data/11 --peers 11=127.0.0.1:7011,12=127.0.0.1:7012,13=127.0.0.1:7013 \\
      --master 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003

A group serves nothing until `synod cluster join` has let it in. It runs until SIGTERM or Ctrl-C, or until
its disk fails (exit code 7).";

pub(super) const VIEW_HELP: &str = "\
Examples:
  synod init --id 0 --data data/view
  synod view --listen 127.0.0.1:7100 --data data/view
  synod --store pb status --view 127.0.0.1:7100

It is node 0 of its installation and keeps every view on disk, so that it can be killed and started
again at any time: it goes on where it was. While it is away no server takes another's place. It
runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7).";

pub(super) const PB_HELP: &str = "\
Examples:
  synod pb --id 1 --view 127.0.0.1:7100
  synod init --id 2 --data data/2
  synod pb --id 2 --view 127.0.0.1:7100 --durable --data data/2
  synod --store pb status --view 127.0.0.1:7100
  synod --store pb put greeting hello --view 127.0.0.1:7100

The first server that comes is primary, the second its backup; more wait to be needed. Without
--durable a server that ends has forgotten everything: what was acknowledged is safe as long as
the primary or its backup lives. With it both have everything on disk before anybody is told, and
a pair that lost power together goes on where it was.

It runs until SIGTERM or Ctrl-C. It ends by itself with 6 if a later life of its number took its
place, and with 7 if its disk fails. While another server under its number lives it waits, and
says so.";
