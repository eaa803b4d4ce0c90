//! The transfer of a snapshot to a node whose missing slots a peer has compacted.
//!
//! A peer offers a snapshot under a *tag*, and the node's [`Receiver`] asks for its chunks. Equal
//! tags mean equal bytes, so a download can resume at any peer that offers the same tag. Meanwhile
//! the sender's [`Retention`] keeps the log that follows the snapshot.
//!
//! Neither does I/O or knows the consensus protocol. [`RawNode`](crate::raw_node::RawNode) embeds both, so
//! programs need not.

#![deny(clippy::disallowed_methods)]

mod receiver;
mod retention;

use bytes::Bytes;
use protocol::Immediate;
use serde::{Deserialize, Serialize};

pub use receiver::{MAX_WINDOW, Receiver};
pub use retention::Retention;

/// The maximum size of a chunk.
pub const MAX_CHUNK_BYTES: usize = 512 << 10;
/// The [`Chunk::total`] of a sender that has not yet read to the end of its snapshot.
pub const UNKNOWN_SIZE: u64 = u64::MAX;

/// A request for the chunk of the snapshot `tag` that starts at the byte `offset`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the summary names both fields")]
pub struct ChunkRequest<T> {
    pub tag: T,
    pub offset: u64,
}
impl<T> Immediate for ChunkRequest<T> {
    const SAFE_BECAUSE: &'static str = "a read request depends on no log record";
}

/// A byte range of a snapshot. All chunks of a snapshot have one size, but the last may be shorter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chunk<T> {
    /// The tag of the snapshot.
    pub tag: T,
    /// The byte offset of the chunk.
    pub offset: u64,
    /// The size of the snapshot in bytes. Before the last chunk, it may be [`UNKNOWN_SIZE`].
    pub total: u64,
    /// The contents of the chunk.
    pub bytes: Bytes,
}
impl<T> Immediate for Chunk<T> {
    const SAFE_BECAUSE: &'static str = "a snapshot holds only committed entries";
}
