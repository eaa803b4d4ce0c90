//! What a real node needs around the log. The chapter describes these parts under "In production".
//!
//! - [`storage`] gives a server its log and its [`snapshots`].
//! - [`identity`], [`cluster_file`] and [`versions`] refuse a data directory that is lost, foreign
//!   or of another format. [`startup`] initializes a directory, and counts the node's starts.
//! - [`segment_pool`] prepares and recycles segment files, and [`space`] keeps a reserve for them.
//! - [`real_disk`] stores the files in a directory of the file system.
//! - [`inspect`] reads a log without opening it, for tools.

pub(crate) mod cluster_file;
pub(crate) mod identity;
pub(crate) mod inspect;
pub(crate) mod real_disk;
pub(crate) mod segment_pool;
pub mod snapshots;
pub mod space;
pub(crate) mod startup;
pub mod storage;
pub(crate) mod versions;
