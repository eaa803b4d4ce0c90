//! The whole store as one node on each machine: it places and repairs the replicas of the layers.
//!
//! A [`Client`] needs the address of any node. A program or a test can also run a [`Node`] itself:
//!
//! ```
//! use cluster::{Client, Config, Node};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! let node = Node::start(Config { listen: "127.0.0.1:0".into(), ..Config::new(&dir) }).await?;
//! let client = Client::connect(node.addr()).await?;
//! client.put("ada", "100").await?;
//! client.transaction(|txn| async move {
//!     txn.add("ada", -30, (0, i64::MAX)); // Aborts if the balance would fall below 0.
//!     txn.add("bob", 30, (0, i64::MAX));
//!     Ok(())
//! }).await?;
//! assert_eq!(client.get("bob").await?, Some("30".into()));
//! node.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! Nodes form disjoint *replica sets*, of three by default, and each set holds one group of the
//! sharded store. The first set also holds the shardmaster, the lock service and the *registry*,
//! which lists the nodes and the sets. Nodes that are left over are *spares*.
//!
//! # Guarantees
//!
//! - **One cluster.** Nodes with the same [`Config::join`] found a cluster only at [`init::run`], while all
//!   of them are up and empty, and no node of an existing cluster calls them. A lone node founds one
//!   unasked. A node that has [`Config::cluster`] never does.
//! - **Repair.** A spare replaces a node that does not work, and a node that returns with an empty disk
//!   is rebuilt. Nothing is removed from a group that has no majority.
//! - **No id is issued twice,** for a node or for a group.
//! - **A node starts its replicas unasked,** so a restart of all nodes does not need the registry.
//!
//! # Assumptions
//!
//! Every node and client can reach every node at its advertised address. The network is trusted, unless
//! [`Config::network`] is a `net::Tls`.
//!
//! # Limits
//!
//! At most [`MAX_NODES`](registry::MAX_NODES) nodes. A replica never moves between two healthy nodes, not
//! even for a better spread over zones. All replicas of a node run on the caller's runtime.
//!
//! # Where to start reading
//!
//! [`registry`] for the replicated state, [`planner`] for the rules of placement and repair, and
//! [`founding`] for a node's first start. All three are free of I/O. `node.rs` runs a node, and
//! the chapter *cluster* of Synod's book follows one repair through all of them.
//!
//! To operate an embedded node: [`inspect::cluster`] judges the whole store and [`probe`] one node,
//! [`backup`] is the file of a backup, and [`recovery`] goes on after the loss of a majority.

mod admin;
pub mod backup;
mod client;
mod config;
mod connections;
mod discovery;
mod error;
pub mod founding;
pub mod health;
pub mod init;
pub mod inspect;
pub mod message;
mod node;
pub mod overview;
pub mod planner;
pub mod probe;
pub mod recovery;
pub mod registry;
pub mod room;
mod router;
pub mod storage;
pub mod tolerance;

pub use admin::Admin;
pub use bytes::Bytes;
pub use client::{Client, Error};
pub use config::{Config, DEFAULT_ADDR};
pub use datastore::{
    Change, Entry, Expect, Expiry, KeyRange, Projection, Scan, Timestamp, Version, Write,
};
pub use discovery::{Location, discover};
pub use error::{AdminError, InitError, NodeError, RecoveryError};
pub use lockmgr;
pub use message::SERVICE;
pub use net;
pub use node::Node;
pub use protocol::{ClusterId, ClusterVersion};
pub use txn2pc::{self, Txn};

/// What [`Client::watch`] takes and returns.
pub mod watch {
    pub use datastore::{
        Watch, WatchError,
        watch::{Position, WatchEnded},
    };
}

/// Makes the program in the README a doctest.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
