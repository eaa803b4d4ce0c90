//! The flags of the roles that a node can have.

use std::path::PathBuf;

use clap::{Args, builder::FalseyValueParser};

use crate::config::{Addresses, HostPort};

/// `synod init`
#[derive(Args)]
pub struct InitFlags {
    /// This node's number; 0 for a view service.
    #[arg(long, env = "SYNOD_ID")]
    pub id: u16,
    /// Its directory; must not hold a node already.
    #[arg(long, env = "SYNOD_DATA", value_name = "DIR")]
    pub data: PathBuf,
    /// The number that all nodes of one installation share.
    #[arg(long, env = "SYNOD_CLUSTER", default_value_t = 1)]
    pub cluster: u64,
}

/// The flags that every role has.
#[derive(Args)]
pub struct NodeFlags {
    /// This node's directory, created by `synod init` or --bootstrap.
    #[arg(long, env = "SYNOD_DATA", value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Create the directory first. Refused if it holds a node.
    #[arg(long, env = "SYNOD_BOOTSTRAP", value_parser = FalseyValueParser::new())]
    pub bootstrap: bool,
    /// The number that all nodes of one installation share.
    #[arg(long, env = "SYNOD_CLUSTER", default_value_t = 1)]
    pub cluster: u64,
}

/// The flags of every role that is replicated by Paxos.
#[derive(Args)]
pub struct ReplicaFlags {
    /// This node's number, unique in its installation.
    #[arg(long, env = "SYNOD_ID")]
    pub id: u16,
    /// All replicas of the group, including this one: 1=127.0.0.1:7001,2=...
    #[arg(long, env = "SYNOD_PEERS")]
    pub peers: Addresses,
    /// The directory and the installation.
    #[command(flatten)]
    pub node: NodeFlags,
    /// Take a snapshot after this many bytes of commands.
    #[arg(long, env = "SYNOD_SNAPSHOT_BYTES", value_name = "BYTES")]
    pub snapshot_bytes: Option<u64>,
}

/// `synod shard`
#[derive(Args)]
pub struct ShardFlags {
    /// This node and its peers.
    #[command(flatten)]
    pub replica: ReplicaFlags,
    /// The groups that this node is a replica of: 1,2. They share its log.
    #[arg(long, env = "SYNOD_GROUPS", required = true, value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=paxosrsm::storage::MAX_GROUP.0.into()))]
    pub groups: Vec<u32>,
    /// The store's shardmaster: 1=127.0.0.1:7001,2=...
    #[arg(long, env = "SYNOD_MASTER")]
    pub master: Addresses,
}

/// `synod view`
#[derive(Args)]
pub struct ViewFlags {
    /// The address to listen on: HOST:PORT.
    #[arg(long, env = "SYNOD_LISTEN", value_name = "ADDR")]
    pub listen: HostPort,
    /// The directory and the installation.
    #[command(flatten)]
    pub node: NodeFlags,
}

/// `synod pb`
#[derive(Args)]
pub struct PbFlags {
    /// This server's number, from 1 on.
    #[arg(long, env = "SYNOD_ID", value_parser = clap::value_parser!(u16).range(1..))]
    pub id: u16,
    /// The view service: HOST:PORT.
    #[arg(long, env = "SYNOD_VIEW", value_name = "ADDR")]
    pub view: HostPort,
    /// The address to listen on: HOST:PORT.
    #[arg(long, env = "SYNOD_LISTEN", value_name = "ADDR", default_value = "127.0.0.1:0")]
    pub listen: HostPort,
    /// The address that other nodes and clients use, if it differs; needed with 0.0.0.0 and ::.
    #[arg(long, env = "SYNOD_ADVERTISE", value_name = "ADDR")]
    pub advertise: Option<HostPort>,
    /// Sync every write to the directory of --data before replying.
    #[arg(long, env = "SYNOD_DURABLE", value_parser = FalseyValueParser::new())]
    pub durable: bool,
    /// The directory and the installation.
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
