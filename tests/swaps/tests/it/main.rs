//! Tests of the replaced parts. They need all features.

mod programs;
mod raft;
mod redb_log;
