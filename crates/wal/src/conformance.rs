//! Conformance tests for any implementation of [`Log`](protocol::Log) or [`Disk`](crate::Disk).

mod log;

mod disk;

pub use disk::check_disk;
pub use log::{await_durable, check_log};
