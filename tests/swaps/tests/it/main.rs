//! Tests of the replaced parts. Each needs its feature.

#[cfg(feature = "raft")]
mod raft;
#[cfg(feature = "redb")]
mod redb_log;
