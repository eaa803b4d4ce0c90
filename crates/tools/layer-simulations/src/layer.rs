//! The three state machines that a group of the sharded store can run.

use std::fmt::Debug;

use paxosrsm::{Codec, Metered};
use protocol::Gid;
use shardkv::{Group, layer::Attachment};

/// The highest layer of a sharded store. Each includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Layer {
    /// Single keys, in shards that migrate.
    Shardkv,
    /// Transactions.
    #[cfg(feature = "txn2pc")]
    Txn2pc,
    /// Listing, expiry, watches and backups.
    #[cfg(feature = "datastore")]
    Datastore,
}

/// The limits and timeouts of all layers, which all nodes and clients of a store share.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the fields are named after their layers")]
pub struct StoreLimits {
    pub shardkv: shardkv::Limits,
    #[cfg(feature = "txn2pc")]
    pub txn2pc: txn2pc::Limits,
    #[cfg(feature = "datastore")]
    pub datastore: datastore::Limits,
}

impl StoreLimits {
    /// The values of every real store.
    pub const DEFAULT: Self = Self {
        shardkv: shardkv::Limits::DEFAULT,
        #[cfg(feature = "txn2pc")]
        txn2pc: txn2pc::Limits::DEFAULT,
        #[cfg(feature = "datastore")]
        datastore: datastore::Limits::DEFAULT,
    };
}

/// The state machine of a [`Layer`]. It accepts the encoded requests of the layers below.
pub trait GroupMachine: Metered + Clone + Debug + PartialEq {
    /// What the layer keeps in each shard.
    type Attachment: Attachment;

    /// Creates a group without shards.
    fn new(gid: Gid) -> Self {
        Self::limited(gid, &StoreLimits::DEFAULT)
    }

    /// Creates a group without shards that has these limits.
    fn limited(gid: Gid, limits: &StoreLimits) -> Self;

    /// Returns the lowest layer.
    fn group(&self) -> &Group<Self::Attachment>;

    /// Applies a command of this or a lower layer. Returns `None` if the response is no `R`,
    /// because a higher layer has refused the command.
    fn apply_as<R: Codec>(&mut self, command: &impl Codec) -> Option<R> {
        recode(&self.apply(recode(command).expect("a command of this machine")))
    }

    /// Runs a query of this or a lower layer. Returns `None` if the result is no `R`.
    fn query_as<R: Codec>(&self, query: &impl Codec) -> Option<R> {
        recode(&self.query(recode(query).expect("a query of this machine")))
    }

    /// Applies a command of the lowest layer. Panics if a higher layer refuses it.
    fn apply_shardkv(&mut self, command: shardkv::Command) -> shardkv::Response {
        self.apply_as(&command).expect("no higher layer refuses the command")
    }

    /// Runs a query of the lowest layer. Panics if a higher layer refuses it.
    fn query_shardkv(&self, query: shardkv::Query) -> shardkv::QueryResult {
        self.query_as(&query).expect("no higher layer refuses the query")
    }
}

fn recode<T: Codec>(message: &impl Codec) -> Option<T> {
    T::decode(&message.to_bytes())
}

impl GroupMachine for Group {
    type Attachment = ();

    fn limited(gid: Gid, limits: &StoreLimits) -> Self {
        Self::new(gid).with_limits(limits.shardkv)
    }

    fn group(&self) -> &Self {
        self
    }
}

#[cfg(feature = "txn2pc")]
impl GroupMachine for txn2pc::Participant {
    type Attachment = txn2pc::layer::ShardTxns;

    fn limited(gid: Gid, limits: &StoreLimits) -> Self {
        Self::new(gid).with_limits(limits.shardkv, limits.txn2pc)
    }

    fn group(&self) -> &Group<txn2pc::layer::ShardTxns> {
        self.group()
    }
}

#[cfg(feature = "datastore")]
impl GroupMachine for datastore::Store {
    type Attachment = txn2pc::layer::ShardTxns;

    fn limited(gid: Gid, limits: &StoreLimits) -> Self {
        Self::new(gid).with_limits(limits.shardkv, limits.txn2pc)
    }

    fn group(&self) -> &Group<txn2pc::layer::ShardTxns> {
        self.group()
    }
}
