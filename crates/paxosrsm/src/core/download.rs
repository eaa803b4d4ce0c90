//! Downloading and installing a peer's snapshot.
//!
//! The consensus core outputs `NeedSnapshot` when a peer has truncated entries that this replica lacks.
//! The replica passes that on as an offer to the [`Receiver`], which requests the chunks, and the
//! chunks go straight to a file. A snapshot's *tag*, its name in the transfer, is its index. Snapshots
//! with the same index are identical, so a download can resume at another peer. If a `HashMap` makes
//! the snapshots differ, the mixed file fails its checksum.
//!
//! Once the file is verified and durable, the old state is freed, and only then is the new state
//! decoded, so that the two are never in memory together. In between, the replica votes and forwards
//! requests, but does not apply commands, answer queries or lead.

use std::collections::BTreeMap;

use paxos::snapshot::Receiver;
use protocol::{CallId, Effects, NodeId, Time};

use super::{Comparison, Replica};
use crate::{
    consensus::{Consensus, Slot},
    message::{Output, Request, SnapshotFileChunk},
    snapshot::{ChunkRequest, Job, RestoredState},
};

/// The receiving side of snapshot transfers.
#[derive(Debug, Default)]
pub(super) struct Downloader {
    receiver: Receiver<Slot>,
    calls: BTreeMap<CallId, ChunkRequest>,
    /// The index of the snapshot that has an unfinished file.
    file: Option<Slot>,
    phase: Phase,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Receiving,
    /// All chunks are written, and the snapshot worker is verifying them.
    Verifying,
    /// The snapshot worker is decoding the file, and the replica has no state.
    Decoding,
}

impl Downloader {
    pub(super) fn is_decoding(&self) -> bool {
        self.phase == Phase::Decoding
    }

    pub(super) fn is_restoring(&self) -> bool {
        self.phase != Phase::Receiving
    }

    /// Returns whether the failed call was a chunk request. If so, pauses the download.
    pub(super) fn on_call_failed(&mut self, call: CallId) -> bool {
        let Some(request) = self.calls.remove(&call) else { return false };
        self.receiver.on_failed(request);
        true
    }

    fn finish(&mut self) {
        self.receiver.finish();
        self.file = None;
        self.phase = Phase::Receiving;
    }
}

impl<C: Consensus> Replica<C> {
    /// Starts or resumes a download, because `from` has truncated entries that this replica needs.
    pub(super) fn on_need_snapshot(
        &mut self,
        now: Time,
        from: NodeId,
        upto: Slot,
        fx: &mut Effects<Self>,
    ) {
        if upto <= self.delivered
            || self.snapshots.paused_until.is_some()
            || self.downloader.receiver.should_pass_over(from, self.delivered)
            || !self.downloader.receiver.on_offer(now, from, upto)
        {
            self.consensus.on_snapshot_rejected();
            return;
        }
        self.continue_download(now, fx);
    }

    /// Gives the receiver's chunks to the snapshot worker, and sends its requests.
    fn continue_download(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.discard_abandoned_file(fx);
        let Downloader { receiver, calls, file, phase } = &mut self.downloader;

        while let Some(SnapshotFileChunk { tag, offset, bytes, .. }) = receiver.next_chunk() {
            *file = Some(tag);
            let job = Job::WriteChunk(ChunkRequest { tag, offset }, bytes);
            fx.output_immediately(Output::Job(job));
        }

        while let Some((source, request)) = receiver.next_request(now) {
            let call = fx.send_immediately(source, request);
            calls.insert(call, request);
        }

        if let Some(upto) = *file
            && *phase == Phase::Receiving
            && receiver.is_complete()
        {
            *phase = Phase::Verifying;
            let keep = self.snapshots.choose_previous();
            fx.output_immediately(Output::Job(Job::Verify { upto, keep }));
        }
    }

    /// Removes the unfinished file if the receiver has given up its snapshot.
    fn discard_abandoned_file(&mut self, fx: &mut Effects<Self>) {
        let current = self.downloader.receiver.current().map(|(_, upto)| upto);
        if let Some(upto) = self.downloader.file.take_if(|upto| Some(*upto) != current) {
            fx.output_immediately(Output::Job(Job::Discard(upto)));
        }
    }

    pub(super) fn on_chunk(
        &mut self,
        now: Time,
        call: CallId,
        chunk: SnapshotFileChunk,
        fx: &mut Effects<Self>,
    ) {
        let Some(request) = self.downloader.calls.remove(&call) else { return };
        let receiver = &mut self.downloader.receiver;
        if chunk.total > 0 && (chunk.tag, chunk.offset) == (request.tag, request.offset) {
            receiver.on_chunk(now, chunk);
        } else if receiver.in_flight().any(|awaited| awaited == request) {
            // The peer no longer has this snapshot.
            receiver.reject(now);
        }
        self.continue_download(now, fx);
    }

    pub(super) fn on_chunk_written(&mut self, now: Time, is_ok: bool, fx: &mut Effects<Self>) {
        self.downloader.receiver.on_written();
        if is_ok {
            self.continue_download(now, fx);
        } else {
            self.on_download_failed(now, fx);
        }
    }

    /// Handles a download that could not be written or verified.
    pub(super) fn on_download_failed(&mut self, now: Time, fx: &mut Effects<Self>) {
        // The other chunks of a cancelled download do not count as further failures.
        if self.downloader.receiver.current().is_some() {
            self.snapshots.on_failed(now);
        }
        self.downloader.receiver.reject(now);
        self.downloader.phase = Phase::Receiving;
        self.discard_abandoned_file(fx);
    }

    /// Tells the source of a corrupt download to replace its file, and turns to another peer.
    pub(super) fn on_download_damaged(&mut self, now: Time, fx: &mut Effects<Self>) {
        if let Some((source, upto)) = self.downloader.receiver.current() {
            fx.send(source, Request::SnapshotDamaged(upto));
        }
        self.on_download_failed(now, fx);
    }

    /// Cancels the download if this replica has caught up from another peer's log in the meantime.
    pub(super) fn cancel_obsolete_download(&mut self, fx: &mut Effects<Self>) {
        if self.downloader.receiver.current().is_some_and(|(_, upto)| upto <= self.delivered)
            && !self.downloader.is_restoring()
        {
            self.downloader.receiver.finish();
            self.discard_abandoned_file(fx);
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
        if upto <= self.delivered {
            self.downloader.finish();
            self.snapshots.on_downloaded(upto, size);
            self.with_consensus(now, fx, |core, fx| core.compact(upto, fx));
            return;
        }

        self.discard_backlog(fx);
        self.downloader.phase = Phase::Decoding;
        // A leader's scheduler must stop while there still is a state.
        self.check_leadership(now, fx);
        fx.output_immediately(Output::Job(Job::Decode(upto, self.application.take_machine())));
        self.consensus.pause();
    }

    /// Installs a decoded state, and applies the later entries that are already committed.
    pub(super) fn install(&mut self, now: Time, state: &RestoredState, fx: &mut Effects<Self>) {
        let restored = (state.0)().expect("a restored state is reported once");
        let upto = restored.applied;
        self.downloader.finish();
        self.snapshots.on_downloaded(upto, restored.size);

        self.application.set_machine(restored.machine);
        self.delivered = upto;
        self.applied = upto;
        self.applied_hash = restored.applied_hash;
        self.comparison = Comparison::new(restored.applied_hash);
        self.space.on_snapshot_installed();
        fx.output_immediately(Output::SnapshotInstalled(upto));

        // A leader's scheduler must be running before `install` releases entries and reads.
        self.wake_scheduler(now, fx);
        self.check_leadership(now, fx);
        self.with_consensus(now, fx, |core, fx| core.install(upto, fx));

        self.start_digest(fx);
        self.run_backlog(now, fx);
    }
}
