//! Tests of the replaced parts. They need all features.

mod raft;
mod redb_log;
