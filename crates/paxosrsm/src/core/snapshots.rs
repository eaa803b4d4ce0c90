//! Taking, serving and installing snapshots.
//!
//! The log is truncated only after the snapshot that replaces it is durable. A lagging replica
//! downloads a snapshot in chunks from any peer that has it, and resumes after a failed call. It
//! replaces its state only after the downloaded snapshot is durable.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use protocol::{CallId, Effects, NodeId, Responder, Time, mutants};
use wal::snapshots::{Header, MAX_SNAPSHOT_LEN};

use super::{Application, ReplicaCore, Restored};
use crate::{
    consensus::{Consensus, Index, RequestError},
    message::{ChunkRequest, MAX_CHUNK_BYTES, Output, Request, SnapshotChunk, SnapshotReply},
    state_machine::{LazySnapshot, Reader, StateMachine},
};

/// The maximum number of concurrent chunk reads from disk.
const MAX_CHUNK_LOADS: usize = 16;

/// The snapshots that a replica has, is writing, or is transferring.
#[derive(Debug)]
pub(super) struct SnapshotState {
    /// The index of the latest durable snapshot.
    durable: Index,
    /// The index of the snapshot before it, which peers may still be downloading.
    previous: Index,
    /// The size of the latest durable snapshot, minus the bytes that commands have freed since; see
    /// [`StateMachine::take_freed_bytes`].
    size: u64,
    /// The size of the snapshot being written. Set by the snapshot worker, read once it is durable.
    written_size: Arc<AtomicU64>,
    /// The index of the snapshot being written.
    writing: Option<Index>,
    /// Bytes applied or freed since the latest snapshot started.
    changed_bytes: u64,
    /// Bytes freed since the latest snapshot started, which that snapshot may still contain.
    freed_bytes: u64,
    /// The chunk requests that wait for a disk read, by load id.
    loads: BTreeMap<u64, (Responder, ChunkRequest)>,
    last_load_id: u64,
    download: Option<Download>,
    /// A downloaded snapshot that will be installed once it is durable.
    installing: Option<(Index, Bytes)>,
}

/// A snapshot download in progress.
#[derive(Debug)]
struct Download {
    /// The index of the snapshot, which includes all lower entries.
    upto: Index,
    bytes: Vec<u8>,
    /// The chunk request in flight, if any.
    call: Option<CallId>,
}

impl SnapshotState {
    pub(super) fn new(durable: Index, size: u64) -> Self {
        Self {
            durable,
            previous: durable,
            size,
            written_size: Arc::default(),
            writing: None,
            changed_bytes: 0,
            freed_bytes: 0,
            loads: BTreeMap::new(),
            last_load_id: 0,
            download: None,
            installing: None,
        }
    }

    pub(super) fn durable(&self) -> Index {
        self.durable
    }
}

/// The first byte of a snapshot's payload. Snapshots of other versions are rejected.
const FORMAT_VERSION: u8 = 2;

/// Builds a snapshot file. Its payload is [`FORMAT_VERSION`], the applied hash and the state
/// machine.
fn encode_snapshot(applied: Index, applied_hash: u64, machine: LazySnapshot) -> Vec<u8> {
    let index = applied.0 + u64::from(mutants::is_enabled("snapshot-off-by-one"));
    Header { index, exported_from: None }.encode(&[
        &[FORMAT_VERSION],
        &applied_hash.to_le_bytes(),
        &machine.into_bytes(),
    ])
}

impl<M: StateMachine> Restored<M> {
    /// Builds the snapshot file of this state.
    pub fn to_snapshot(&self) -> Vec<u8> {
        encode_snapshot(self.applied, self.applied_hash, self.machine.snapshot())
    }

    /// Decodes a snapshot file. Returns `None` if it is corrupt, or of another version or state
    /// machine.
    #[must_use]
    pub fn from_snapshot(snapshot: &Bytes) -> Option<Self> {
        let (header, payload) = Header::verify(snapshot).ok()?;
        let body = snapshot.slice_ref(payload);
        let mut reader = Reader::new(&body);
        if reader.u8()? != FORMAT_VERSION {
            return None;
        }
        let (applied, applied_hash) = (Index(header.index), reader.u64()?);
        let machine = M::restore(&reader.remaining())?;
        Some(Self { machine, applied, applied_hash, size: snapshot.len() as u64 })
    }
}

impl<C: Consensus, S: Application + ?Sized> ReplicaCore<C, S> {
    /// Accounts for `bytes` of applied commands, and starts a snapshot if the threshold is reached.
    pub(super) fn maybe_snapshot(&mut self, bytes: u64, fx: &mut Effects<Self>) {
        let freed = self.application.take_freed_bytes();
        self.snapshots.size = self.snapshots.size.saturating_sub(freed);
        self.snapshots.freed_bytes += freed;
        self.snapshots.changed_bytes += bytes + freed;
        let threshold = self.config.snapshot_bytes.max(self.snapshots.size);
        // All replicas apply the same bytes. Each raises its threshold by up to 3/8, depending on
        // its node id, so that they do not write their snapshots at the same time.
        let stagger = u64::from(self.config.me.0.wrapping_sub(1) % 4);
        let threshold = threshold.saturating_add(threshold / 8 * stagger);
        if self.snapshots.changed_bytes < threshold || self.snapshots.writing.is_some() {
            return;
        }
        self.start_snapshot(fx);
    }

    /// Replies with the index of the latest durable snapshot if it includes all entries below
    /// `covering`. Otherwise tries to start such a snapshot.
    pub(super) fn on_snapshot_request(
        &mut self,
        responder: Responder,
        covering: Index,
        fx: &mut Effects<Self>,
    ) {
        if covering <= self.snapshots.durable {
            return fx.reply_immediately(responder, SnapshotReply(Some(self.snapshots.durable)));
        }
        if covering <= self.applied && self.snapshots.writing.is_none() {
            self.start_snapshot(fx);
        }
        fx.reply_immediately(responder, SnapshotReply(None));
    }

    fn start_snapshot(&mut self, fx: &mut Effects<Self>) {
        let (upto, applied_hash, machine) =
            (self.applied, self.applied_hash, self.application.snapshot());
        self.snapshots.changed_bytes = 0;
        self.snapshots.freed_bytes = 0;
        self.snapshots.writing = Some(upto);
        let written_size = Arc::clone(&self.snapshots.written_size);
        let snapshot = LazySnapshot::new(move || {
            let snapshot = encode_snapshot(upto, applied_hash, machine);
            written_size.store(snapshot.len() as u64, Relaxed);
            snapshot
        });
        fx.output_immediately(Output::SaveSnapshot { upto, snapshot });
        if mutants::is_enabled("log-shortened-before-snapshot") {
            fx.send(self.config.me, Request::Consensus(paxos::Request::Compact(upto).into()));
        }
    }

    /// Handles the end of a snapshot write: truncates the log, or installs a downloaded snapshot.
    ///
    /// Does neither if the write failed or the snapshot is no newer than the latest durable one.
    /// The reply is then `Busy`, which the snapshot worker ignores.
    pub(super) fn on_snapshot_saved(
        &mut self,
        now: Time,
        responder: Responder,
        upto: Index,
        is_durable: bool,
        fx: &mut Effects<Self>,
    ) {
        if self.snapshots.writing == Some(upto) {
            self.snapshots.writing = None;
        }
        let installing = self.snapshots.installing.take_if(|(index, _)| *index == upto);
        if !is_durable || upto <= self.snapshots.durable {
            return fx.reply_immediately(responder, RequestError::Busy);
        }
        self.snapshots.previous = self.snapshots.durable;
        self.snapshots.durable = upto;
        let Some((_, snapshot)) = installing else {
            // This replica took the snapshot itself.
            let freed = self.snapshots.freed_bytes;
            self.snapshots.size = self.snapshots.written_size.load(Relaxed).saturating_sub(freed);
            if freed > 0 {
                // Check again now: a group that has dropped all its data may get no further
                // command.
                self.maybe_snapshot(0, fx);
            }
            return self.request_consensus(now, responder, paxos::Request::Compact(upto), fx);
        };
        self.snapshots.size = snapshot.len() as u64;
        let Some(restored) = self.application.install_snapshot(&snapshot, self.applied) else {
            return fx.reply_immediately(responder, RequestError::Busy);
        };
        self.applied = restored.applied;
        self.applied_hash = restored.applied_hash;
        fx.output_immediately(Output::SnapshotInstalled(upto));
        self.request_consensus(now, responder, paxos::Request::Install(upto), fx);
    }

    /// Starts or resumes a download, because the peer has truncated entries that this replica
    /// needs.
    pub(super) fn on_need_snapshot(&mut self, from: NodeId, upto: Index, fx: &mut Effects<Self>) {
        if upto <= self.applied || self.snapshots.installing.is_some() {
            return;
        }
        match &mut self.snapshots.download {
            Some(download) if download.call.is_some() => {}
            Some(download) if download.upto == upto => {
                let offset = download.bytes.len() as u64;
                download.call = Some(fx.send_immediately(from, ChunkRequest { upto, offset }));
            }
            download => {
                let call = Some(fx.send_immediately(from, ChunkRequest { upto, offset: 0 }));
                *download = Some(Download { upto, bytes: Vec::new(), call });
            }
        }
    }

    /// Appends a downloaded chunk, then requests the next one or saves the complete snapshot.
    pub(super) fn on_chunk(
        &mut self,
        from: NodeId,
        call: CallId,
        chunk: SnapshotChunk,
        fx: &mut Effects<Self>,
    ) {
        let Some(download) =
            self.snapshots.download.as_mut().filter(|download| download.call == Some(call))
        else {
            return;
        };
        download.call = None;
        let is_expected =
            chunk.upto == download.upto && chunk.offset == download.bytes.len() as u64;
        if !is_expected || chunk.bytes.is_empty() || chunk.total > MAX_SNAPSHOT_LEN {
            // The peer cannot serve this snapshot. The consensus core will output `NeedSnapshot`
            // again.
            self.snapshots.download = None;
            return;
        }
        download.bytes.extend_from_slice(&chunk.bytes);
        let (upto, offset) = (download.upto, download.bytes.len() as u64);
        if offset < chunk.total {
            download.call = Some(fx.send_immediately(from, ChunkRequest { upto, offset }));
            return;
        }
        let Some(download) = self.snapshots.download.take() else { return };
        let snapshot = Bytes::from(download.bytes);
        // Verify before saving, so that an invalid snapshot never reaches the disk.
        if self.application.verify_snapshot(&snapshot) == Some(upto) {
            self.snapshots.installing = Some((upto, snapshot.clone()));
            let snapshot = LazySnapshot::new(move || snapshot.to_vec());
            fx.output_immediately(Output::SaveSnapshot { upto, snapshot });
        }
    }

    /// Returns whether the failed call was a chunk request. If so, the download pauses until the
    /// next `NeedSnapshot`.
    pub(super) fn on_chunk_call_failed(&mut self, call: CallId) -> bool {
        match &mut self.snapshots.download {
            Some(download) if download.call == Some(call) => {
                download.call = None;
                true
            }
            _ => false,
        }
    }

    /// Asks the snapshot worker to read a chunk, or replies that it is unavailable.
    pub(super) fn on_chunk_request(
        &mut self,
        responder: Responder,
        request: ChunkRequest,
        fx: &mut Effects<Self>,
    ) {
        let is_available =
            request.upto == self.snapshots.durable || request.upto == self.snapshots.previous;
        if !is_available || self.snapshots.loads.len() >= MAX_CHUNK_LOADS {
            return fx.reply_immediately(responder, unavailable(request));
        }
        self.snapshots.last_load_id += 1;
        let load_id = self.snapshots.last_load_id;
        self.snapshots.loads.insert(load_id, (responder, request));
        fx.output_immediately(Output::LoadChunk { load_id, request });
    }

    /// Replies with a chunk that the snapshot worker has read.
    pub(super) fn on_chunk_loaded(
        &mut self,
        load_id: u64,
        chunk: Option<(u64, Bytes)>,
        fx: &mut Effects<Self>,
    ) {
        let Some((responder, request)) = self.snapshots.loads.remove(&load_id) else { return };
        let Some((total, bytes)) = chunk.filter(|(_, bytes)| bytes.len() <= MAX_CHUNK_BYTES) else {
            return fx.reply_immediately(responder, unavailable(request));
        };
        let ChunkRequest { upto, offset } = request;
        fx.reply_immediately(responder, SnapshotChunk { upto, offset, total, bytes });
    }
}

fn unavailable(request: ChunkRequest) -> SnapshotChunk {
    SnapshotChunk { upto: request.upto, offset: request.offset, total: 0, bytes: Bytes::new() }
}
