//! The layers that the groups of a sharded [`TestCluster`](crate::TestCluster) can run.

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
