//! Conformance tests for any implementation of [`Log`](protocol::Log) or [`Disk`](crate::Disk).

mod conformance;

mod disk;

pub use conformance::{await_durable, log_conformance};
pub use disk::disk_conformance;
