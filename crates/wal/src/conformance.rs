//! Conformance suites for implementations of [`Log`] and [`Disk`].

mod log;

mod disk;

pub use disk::check_disk;
pub use log::{await_durable, check_log};
