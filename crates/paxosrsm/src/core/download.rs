//! Downloading and installing a peer's snapshot.
//!
//! Chunks go straight to a file. A failed call pauses the download until the consensus core repeats
//! `NeedSnapshot`. Snapshots with the same index are identical, so the download can resume at any
//! peer. Once the file is verified and durable, the old state is freed, and only then is the new one
//! decoded. In between, the replica votes and forwards requests, but does not apply commands,
//! answer queries or lead.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use protocol::{CallId, Effects, NodeId, Time};

use super::{Application, ReplicaCore};
use crate::{
    consensus::{Consensus, Slot},
    message::{MAX_CHUNK_BYTES, Output, Request, SnapshotFileChunk},
    snapshot::{ChunkRequest, Job, RestoredState},
};

/// The maximum number of chunks that are requested but not yet written.
const MAX_WINDOW: usize = 8;
/// The window grows while chunks arrive within this time, and shrinks otherwise. On a slow link, a
/// full window would make calls time out and delay heartbeats.
const TARGET_CHUNK_LATENCY: Duration = Duration::from_millis(400);
/// The number of consecutive failures after which a partial download is given up for another
/// peer's snapshot.
const MAX_FAILURES: u32 = 2;
/// How long a peer's snapshot is avoided after its download has failed.
const REJECTION_TIME: Duration = Duration::from_secs(1);

/// The receiving side of snapshot transfers.
#[derive(Debug, Default)]
pub(super) struct Downloader {
    download: Option<Download>,
    /// The number of chunks that the snapshot worker has yet to write.
    unwritten: usize,
    /// For each peer, the snapshot to avoid and until when.
    rejected: BTreeMap<NodeId, (Slot, Time)>,
}

#[derive(Debug, Default)]
struct Download {
    source: NodeId,
    /// The index of the snapshot, which includes all lower entries.
    upto: Slot,
    phase: Phase,
    /// The sizes of the snapshot and of a full chunk in bytes, or 0 until the first chunk arrives.
    total: u64,
    chunk_bytes: u64,
    /// The offset after the last chunk that was requested.
    next_offset: u64,
    /// The offsets to request first: initially offset 0, later the offsets of failed calls.
    missing: BTreeSet<u64>,
    /// The offset and start time of each call in flight.
    calls: BTreeMap<CallId, (u64, Time)>,
    /// The current limit on calls in flight.
    window: usize,
    /// The number of times that the download has paused since the last chunk arrived.
    failures: u32,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Running,
    Paused,
    /// All chunks are written, and the snapshot worker is verifying them.
    Verifying,
    /// The snapshot worker is decoding the file, and the replica has no state.
    Decoding,
}

impl Downloader {
    pub(super) fn is_decoding(&self) -> bool {
        matches!(self.download, Some(Download { phase: Phase::Decoding, .. }))
    }

    pub(super) fn is_restoring(&self) -> bool {
        matches!(self.download, Some(Download { phase: Phase::Verifying | Phase::Decoding, .. }))
    }

    /// Returns whether the failed call was a chunk request. If so, pauses the download.
    pub(super) fn on_call_failed(&mut self, call: CallId) -> bool {
        let Some(download) = &mut self.download else { return false };
        let Some((offset, _)) = download.calls.remove(&call) else { return false };
        download.missing.insert(offset);
        download.failures += u32::from(download.phase == Phase::Running);
        (download.phase, download.window) = (Phase::Paused, 1);
        true
    }
}

impl<C: Consensus, S: Application + ?Sized> ReplicaCore<C, S> {
    /// Starts or resumes a download, because `from` has truncated entries that this replica needs.
    pub(super) fn on_need_snapshot(
        &mut self,
        now: Time,
        from: NodeId,
        upto: Slot,
        fx: &mut Effects<Self>,
    ) {
        let rejected = self.downloader.rejected.get(&from);
        let is_rejected = rejected.is_some_and(|(index, until)| *index == upto && now < *until);
        if is_rejected || self.snapshots.paused_until.is_some() || upto <= self.applied {
            return self.consensus.on_snapshot_rejected();
        }
        match &mut self.downloader.download {
            Some(download) if download.phase != Phase::Paused => return,
            Some(download) if download.upto == upto => {
                (download.source, download.phase) = (from, Phase::Running);
            }
            // Another peer offers a different snapshot. Retry the old source before starting over.
            Some(Download { source, total: 1.., failures: ..MAX_FAILURES, phase, .. })
                if *source != from =>
            {
                *phase = Phase::Running;
            }
            _ => {
                self.cancel_download(fx);
                let (source, missing) = (from, BTreeSet::from([0]));
                let download = Download { source, upto, missing, window: 1, ..Download::default() };
                self.downloader.download = Some(download);
            }
        }
        self.continue_download(now, fx);
    }

    /// Fills the window with chunk requests. Once all chunks are written, has the file verified.
    fn continue_download(&mut self, now: Time, fx: &mut Effects<Self>) {
        let unwritten = self.downloader.unwritten;
        let Some(download @ Download { phase: Phase::Running, .. }) = &mut self.downloader.download
        else {
            return;
        };
        let upto = download.upto;
        while download.calls.len() < download.window.min(MAX_WINDOW - unwritten) {
            let offset = match download.missing.pop_first() {
                Some(offset) => offset,
                None if download.next_offset < download.total => {
                    download.next_offset += download.chunk_bytes;
                    download.next_offset - download.chunk_bytes
                }
                None => break,
            };
            let call = fx.send_immediately(download.source, ChunkRequest { upto, offset });
            download.calls.insert(call, (offset, now));
        }
        if download.calls.is_empty() && unwritten == 0 {
            download.phase = Phase::Verifying;
            let keep = self.snapshots.intact();
            fx.output_immediately(Output::Job(Job::Verify { upto, keep }));
        }
    }

    /// Passes a downloaded chunk to the snapshot worker.
    pub(super) fn on_chunk(
        &mut self,
        now: Time,
        call: CallId,
        chunk: SnapshotFileChunk,
        fx: &mut Effects<Self>,
    ) {
        let Some(download) = &mut self.downloader.download else { return };
        let Some((offset, sent_at)) = download.calls.remove(&call) else { return };
        let (upto, len) = (download.upto, chunk.bytes.len() as u64);
        if !(1..=MAX_CHUNK_BYTES).contains(&chunk.bytes.len()) {
            // The peer no longer has this snapshot.
            return self.reject_download(now, fx);
        }
        if offset == 0 {
            (download.total, download.chunk_bytes, download.next_offset) = (chunk.total, len, len);
        }
        if (chunk.upto, chunk.offset, chunk.total) != (upto, offset, download.total)
            || len != download.chunk_bytes.min(download.total - offset)
        {
            return self.reject_download(now, fx);
        }
        let is_fast = now.since(sent_at) <= TARGET_CHUNK_LATENCY;
        let window = if is_fast { download.window + 1 } else { download.window / 2 };
        (download.window, download.failures) = (window.clamp(1, MAX_WINDOW), 0);
        self.downloader.unwritten += 1;
        let job = Job::WriteChunk(ChunkRequest { upto, offset }, chunk.bytes);
        fx.output_immediately(Output::Job(job));
        self.continue_download(now, fx);
    }

    pub(super) fn on_chunk_written(&mut self, now: Time, is_ok: bool, fx: &mut Effects<Self>) {
        self.downloader.unwritten -= 1;
        if is_ok { self.continue_download(now, fx) } else { self.on_download_failed(now, fx) }
    }

    /// Handles a download that could not be written or verified.
    pub(super) fn on_download_failed(&mut self, now: Time, fx: &mut Effects<Self>) {
        // The other chunks of a cancelled download do not count as further failures.
        if self.downloader.download.is_some() {
            self.snapshots.on_failed(now);
        }
        self.reject_download(now, fx);
    }

    /// Tells the source of a corrupt download to replace its file, and turns to another peer.
    pub(super) fn on_download_damaged(&mut self, now: Time, fx: &mut Effects<Self>) {
        if let Some(download) = &self.downloader.download {
            fx.send(download.source, Request::SnapshotDamaged(download.upto));
        }
        self.on_download_failed(now, fx);
    }

    /// Cancels the download, and avoids that snapshot of that peer for a while.
    fn reject_download(&mut self, now: Time, fx: &mut Effects<Self>) {
        if let Some(Download { source, upto, .. }) = self.downloader.download {
            self.downloader.rejected.insert(source, (upto, now.plus(REJECTION_TIME)));
        }
        self.cancel_download(fx);
    }

    /// Cancels the download if this replica has caught up from another peer's log in the meantime.
    pub(super) fn cancel_obsolete_download(&mut self, fx: &mut Effects<Self>) {
        if self.downloader.download.as_ref().is_some_and(|download| download.upto <= self.applied)
            && !self.downloader.is_restoring()
        {
            self.cancel_download(fx);
        }
    }

    fn cancel_download(&mut self, fx: &mut Effects<Self>) {
        if let Some(Download { upto, total: 1.., .. }) = self.downloader.download.take() {
            fx.output_immediately(Output::Job(Job::Discard(upto)));
        }
    }

    /// Gives up the old state for a durable download, unless the replica has caught up by now.
    pub(super) fn on_download_verified(
        &mut self,
        now: Time,
        upto: Slot,
        size: u64,
        fx: &mut Effects<Self>,
    ) {
        if upto <= self.applied {
            self.downloader.download = None;
            self.snapshots.on_durable(upto, size);
            return self.with_consensus(now, fx, |core, fx| core.compact(upto, fx));
        }
        self.downloader.download =
            Some(Download { upto, phase: Phase::Decoding, ..Download::default() });
        fx.output_immediately(Output::Job(Job::Decode(upto, self.application.take_machine())));
        self.consensus.pause();
    }

    /// Installs a decoded state, and applies the later entries that are already committed.
    pub(super) fn install(&mut self, now: Time, state: &RestoredState, fx: &mut Effects<Self>) {
        let restored = (state.0)().expect("a restored state is reported once");
        let upto = restored.applied;
        self.downloader.download = None;
        self.snapshots.on_durable(upto, restored.size);
        self.application.set_machine(restored.machine);
        (self.applied, self.applied_hash) = (upto, restored.applied_hash);
        self.recent_hashes.clear();
        self.space.on_snapshot_installed();
        fx.output_immediately(Output::SnapshotInstalled(upto));
        // A leader's scheduler must be running before `install` releases entries and reads.
        self.application.tick(now);
        self.check_leadership(fx);
        self.with_consensus(now, fx, |core, fx| core.install(upto, fx));
    }
}
