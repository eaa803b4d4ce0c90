//! The contents of a snapshot, and the jobs that a replica gives to its snapshot worker.
//!
//! All work that grows with the size of the state is a [`Job`], so that the replica's own steps
//! stay short.

use std::{any::Any, fmt, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use protocol::{Gid, Immediate};
use serde::{Deserialize, Serialize};
use wal::snapshots::{ReadPayload, SnapshotHeader};

use crate::{LazySnapshot, Slot, SnapshotReader, StateMachine, state_machine::read_serde};

/// The first byte of a snapshot's payload. Snapshots of other versions are rejected.
const FORMAT_VERSION: u8 = 4;

/// A state machine of any type.
pub type AnyMachine = Box<dyn Any + Send>;
/// A function that restores one type of state machine from a snapshot.
pub(crate) type Decoder = ReadPayload<Option<Restored<AnyMachine>>>;

/// Returns a snapshot's payload: the format version, the applied hash and the state machine.
pub(crate) fn payload(applied_hash: u64, machine: LazySnapshot) -> LazySnapshot {
    LazySnapshot::from_serde(FORMAT_VERSION, applied_hash).chain(machine)
}

/// Builds the file of a [`Job::Save`] in memory, for tests and simulations.
#[must_use]
pub fn to_file(upto: Slot, payload: LazySnapshot) -> Bytes {
    let mut file = Vec::new();
    let header = SnapshotHeader { index: upto.0, group: Gid::NONE, cluster: None };
    header.write(&mut file, payload.into_payload()).expect("writing to memory succeeds");
    file.into()
}

/// A state machine and the slots that it reflects, usually restored from a snapshot.
#[derive(Debug)]
pub struct Restored<M> {
    /// The state machine.
    pub machine: M,
    /// The next index to apply.
    pub applied: Slot,
    /// The hash chain over all applied entries and their responses.
    pub applied_hash: u64,
    /// The size of the snapshot's payload, in bytes.
    pub size: u64,
}

impl<M> Restored<M> {
    /// Returns `machine` as the state before the first log entry.
    pub fn initial(machine: M) -> Self {
        Self { machine, applied: Slot(0), applied_hash: 0, size: 0 }
    }

    pub(crate) fn map<T>(self, wrap: impl FnOnce(M) -> T) -> Restored<T> {
        let Self { machine, applied, applied_hash, size } = self;
        Restored { machine: wrap(machine), applied, applied_hash, size }
    }
}

impl<M: StateMachine> Restored<M> {
    /// Returns the payload of a snapshot of this state.
    pub fn to_payload(&self) -> LazySnapshot {
        payload(self.applied_hash, self.machine.snapshot())
    }

    /// Decodes a snapshot's payload. Returns `None` if it is of another version or state machine.
    pub fn read(header: SnapshotHeader, input: &mut SnapshotReader<'_>) -> Option<Self> {
        let applied = Slot(header.index);
        let size = input.limit();
        let applied_hash = read_serde(FORMAT_VERSION, input)?;
        let machine = M::read_snapshot(input)?;
        (input.limit() == 0).then_some(Self { machine, applied, applied_hash, size })
    }

    /// Verifies and decodes a snapshot file in memory.
    #[must_use]
    pub fn from_snapshot(file: &Bytes) -> Option<Self> {
        let (_, restored) =
            SnapshotHeader::read(&mut &file[..], file.len() as u64, Self::read).ok()?;
        restored
    }

    /// Erases the type of the state machine.
    pub fn into_any(self) -> Restored<AnyMachine> {
        self.map(|machine| Box::new(machine) as AnyMachine)
    }
}

/// A request for a chunk of the snapshot whose index is the tag.
pub type ChunkRequest = paxos::snapshot::ChunkRequest<Slot>;

/// A hash of a replica's state, for comparing replicas at the same index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The next index to apply.
    pub applied: Slot,
    /// The hash of the entire state, including sessions.
    pub state_hash: u64,
}
impl Immediate for Digest {
    const SAFE_BECAUSE: &'static str = "it is diagnostic and promises nothing";
}

/// Work for the snapshot worker. All jobs except `LoadChunk` must run one at a time, in order.
#[derive(Debug)]
pub enum Job {
    /// Writes a snapshot durably and removes older ones. Ends with `Saved` or `Failed`.
    Save {
        /// The index of the snapshot, which includes all lower entries.
        upto: Slot,
        /// The one older snapshot to keep.
        keep: Slot,
        /// The contents of the snapshot.
        payload: LazySnapshot,
    },
    /// Reads a chunk for a peer. Ends with `ChunkLoaded`.
    LoadChunk {
        /// The id that links the result to the peer's request.
        load_id: u64,
        /// The chunk to read.
        request: ChunkRequest,
    },
    /// Writes a downloaded chunk to an unfinished file. Ends with `ChunkWritten`.
    WriteChunk(ChunkRequest, Bytes),
    /// Removes the unfinished file of the download with this index.
    Discard(Slot),
    /// Verifies a complete download, makes it durable and removes older snapshots. Ends with
    /// `Verified`, `Damaged` or `Failed`.
    Verify {
        /// The index of the snapshot.
        upto: Slot,
        /// The one older snapshot to keep.
        keep: Slot,
    },
    /// Hashes the state at this index. Ends with `Hashed`.
    Hash(Slot, LazySnapshot),
    /// Frees the old state machine, and then decodes the verified snapshot with this index. Ends
    /// with `Restored`. A failure stops the node, because the replica has no state left.
    Decode(Slot, AnyMachine),
}

/// The result of a [`Job`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobResult {
    /// A snapshot is durable.
    Saved {
        /// The index of the snapshot.
        upto: Slot,
        /// The size of its file, in bytes.
        size: u64,
    },
    /// A downloaded snapshot is intact and durable.
    Verified {
        /// The index of the snapshot.
        upto: Slot,
        /// The size of its file, in bytes.
        size: u64,
    },
    /// The downloaded snapshot with this index is durable and decoded.
    Restored(Slot, RestoredState),
    /// The downloaded snapshot with this index was corrupt, and was removed.
    Damaged(Slot),
    /// The snapshot with this index could not be saved or verified.
    Failed(Slot),
    /// A chunk was read, or the read has failed.
    ChunkLoaded {
        /// The id from the job.
        load_id: u64,
        /// `None` if the read has failed.
        chunk: Option<LoadedChunk>,
    },
    /// A chunk was written, or the write has failed.
    ChunkWritten {
        /// Whether the write has succeeded.
        is_ok: bool,
    },
    /// The hash of the state.
    Hashed(Digest),
}

/// A chunk that the snapshot worker has read from a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadedChunk {
    /// The size of the whole file, in bytes.
    pub total: u64,
    /// The contents of the chunk.
    pub bytes: Bytes,
}

/// A function that hands a decoded state to the replica. Requests must implement `Clone` and state
/// machines need not, so a request carries this function instead of the state.
#[derive(Clone)]
pub struct RestoredState(pub Arc<dyn Fn() -> Option<Restored<AnyMachine>> + Send + Sync>);

impl RestoredState {
    /// Returns a function that yields `state` to its first caller.
    #[must_use]
    pub fn once(state: Restored<AnyMachine>) -> Self {
        let state = Mutex::new(Some(state));
        Self(Arc::new(move || state.lock().take()))
    }
}

impl PartialEq for RestoredState {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for RestoredState {}

impl fmt::Debug for RestoredState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RestoredState")
    }
}
