//! Taking snapshots, and serving them to lagging replicas.
//!
//! A snapshot writes the whole state, so a larger state gets snapshots less often. By default, a
//! replica with peers starts a snapshot after about 64 MiB of commands if its state is small, and after
//! about 256 MiB if its state has 1 GiB. A slow `apply` counts by its time instead, because a restart
//! applies the log again. The snapshot worker writes the file while the replica goes on.
//!
//! The log is truncated only after the snapshot that replaces it is durable, or a crash would lose
//! both. A peer that downloads a snapshot needs the entries after it, so that peer *holds* the log: the
//! truncation waits until the peer has caught up, or a new download has become cheaper than the log. The
//! replica also keeps one older snapshot, in case the latest is damaged or a peer is still downloading
//! the older one.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use paxos::snapshot::Retention;
use protocol::{Effects, NodeId, Responder, Time};

use super::Replica;
use crate::{
    consensus::{Consensus, Level, RequestError, Slot},
    message::{Output, Request, SnapshotFileChunk, SnapshotReply},
    snapshot::{self, ChunkRequest, Digest, Job, JobResult, LoadedChunk},
};

/// The maximum number of concurrent chunk reads from disk.
const MAX_CHUNK_LOADS: usize = 16;
/// The maximum number of requests that wait for a hash of the state.
const MAX_DIGEST_REQUESTS: usize = 64;
/// Between snapshots, the log may grow as large as the state. Because the log stays in memory, it
/// is also limited to this size or a quarter of the state, whichever is larger.
const LARGE_LOG_BYTES: u64 = 128 << 20;
/// The bytes of commands that a second in `apply` counts as. By default, a restart then applies the log
/// for about half a minute.
const BYTES_PER_APPLY_SECOND: f64 = (2 << 20) as f64;
/// The time between two questions to a peer that holds the log.
const ASK_INTERVAL: Duration = Duration::from_millis(250);
/// The time that a peer gets to install a snapshot while this node is short of space. It gets a further
/// second for each [`INSTALLED_BYTES_PER_SECOND`] of the state's memory.
const MIN_INSTALL_TIME: Duration = Duration::from_secs(2);
const INSTALLED_BYTES_PER_SECOND: u64 = 64 << 20;
/// The pause after the second failure in a row to write or download a snapshot. It doubles with
/// each further failure.
const MIN_RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The longest such pause.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(30);

/// A request for a chunk that the snapshot worker is reading.
#[derive(Debug)]
struct ChunkLoad {
    responder: Responder,
    request: ChunkRequest,
}

/// The snapshots that a replica has, is writing, or is serving.
#[derive(Debug, Default)]
pub(super) struct SnapshotState {
    /// The index of the latest durable snapshot.
    durable: Slot,
    /// The index of the one older snapshot that is kept, and its value after the next snapshot.
    previous: Slot,
    next_previous: Slot,
    /// The start of the recovered log. It lies after `durable` if the snapshot for it was damaged.
    recovered_floor: Slot,
    /// Whether the latest snapshot turned out to be corrupt or unreadable.
    is_damaged: bool,
    /// The size of the latest durable snapshot, minus the bytes that commands have freed since; see
    /// [`Usage::freed_bytes`](crate::memory::Usage::freed_bytes).
    pub(super) size: u64,
    /// The index of the snapshot being written.
    writing: Option<Slot>,
    /// Whether a snapshot was asked for in the middle of an entry, and starts at its end.
    is_postponed: bool,
    /// Bytes applied or freed since the latest snapshot started.
    changed_bytes: u64,
    /// Bytes freed since the latest snapshot started, which that snapshot may still contain.
    freed_bytes: u64,
    /// The chunk requests that wait for a disk read, by load id.
    loads: BTreeMap<u64, ChunkLoad>,
    last_load_id: u64,
    /// The index of the snapshot that a peer has asked for last, and when.
    served: Slot,
    served_at: Time,
    /// The snapshot to which the consensus core refers its peers. The log begins after older ones.
    offered: Slot,
    /// The latest snapshot whose hold has reached its bound.
    overdue: Option<Slot>,
    retention: Retention,
    /// The time at which to ask the peers that hold the log for their status.
    ask_at: Time,
    /// Bytes applied since the start, and their number at the latest compaction.
    log_bytes: u64,
    compacted_bytes: u64,
    /// The value of `log_bytes` at the first snapshot whose compaction still waits.
    deferred_at: Option<u64>,
    /// The requests that wait for a hash of the state, and whether the worker is computing it.
    digest_requests: Vec<Responder>,
    is_hashing: bool,
    /// After a failure, no snapshot is written or downloaded until this time.
    pub(super) paused_until: Option<Time>,
    /// The pause after the next failure.
    next_pause: Duration,
}

impl SnapshotState {
    pub(super) fn new(durable: Slot, size: u64, recovered_floor: Slot) -> Self {
        Self { durable, previous: durable, size, recovered_floor, ..Self::default() }
    }

    pub(super) fn durable(&self) -> Slot {
        self.durable
    }

    /// Returns the older snapshot to keep beside a new one. It is the one that a peer downloads, or else
    /// the newest that is not known to be damaged.
    pub(super) fn choose_previous(&mut self) -> Slot {
        // A node without peers keeps its log back to this snapshot, so a peer that starts over again and
        // again must not keep the snapshot for ever.
        let is_needed = self.served == self.previous
            && self.retention.is_held()
            && self.overdue != Some(self.previous);
        self.next_previous =
            if is_needed || self.is_damaged { self.previous } else { self.durable };
        self.next_previous
    }

    fn on_durable(&mut self, upto: Slot, size: u64) {
        self.previous = self.next_previous;
        self.durable = upto;
        self.size = size;
        self.is_damaged = false;
        self.paused_until = None;
        self.next_pause = Duration::ZERO;
    }

    /// Notes that a downloaded snapshot replaces the log, which no peer can hold any longer.
    pub(super) fn on_downloaded(&mut self, upto: Slot, size: u64) {
        self.on_durable(upto, size);
        self.offered = upto;
        self.retention = Retention::default();
        self.deferred_at = None;
    }

    /// Starts a pause, because each attempt may write the whole state and logs an error.
    pub(super) fn on_failed(&mut self, now: Time) {
        let until = now.plus(self.next_pause);
        self.paused_until = if until > now { Some(until) } else { None };
        self.next_pause = (2 * self.next_pause).clamp(MIN_RETRY_PAUSE, MAX_RETRY_PAUSE);
    }

    pub(super) fn ask_deadline(&self) -> Option<Time> {
        self.retention.is_held().then_some(self.ask_at)
    }

    /// Returns about how many bytes of log are kept for a peer that downloads.
    pub(super) fn held_bytes(&self) -> u64 {
        if self.retention.is_held() { self.log_bytes - self.compacted_bytes } else { 0 }
    }
}

impl<C: Consensus> Replica<C> {
    /// Accounts for `bytes` of commands that took `time` to apply, and starts a snapshot if the threshold
    /// is reached.
    pub(super) fn maybe_snapshot(&mut self, bytes: u64, time: Duration, fx: &mut Effects<Self>) {
        let freed = self.space.on_applied(bytes, self.application.usage());
        self.snapshots.size = self.snapshots.size.saturating_sub(freed);
        self.snapshots.freed_bytes += freed;
        self.snapshots.log_bytes += bytes;
        let time_bytes = (time.as_secs_f64() * BYTES_PER_APPLY_SECOND) as u64;
        self.snapshots.changed_bytes += bytes.max(time_bytes) + freed;

        if self.snapshots.changed_bytes >= self.snapshot_threshold() {
            // End any pause after a failure, so that the log grows by at most one threshold between two
            // attempts.
            self.snapshots.paused_until = None;
            self.start_snapshot(fx);
        } else if self.snapshots.is_postponed || self.has_unsaved_entries() {
            self.start_snapshot(fx);
        }
    }

    /// Returns whether the state was rebuilt from a peer's log, with entries that this disk lacks.
    fn has_unsaved_entries(&self) -> bool {
        let floor = self.snapshots.recovered_floor;
        self.snapshots.durable < floor && floor <= self.applied
    }

    /// Returns the bytes that commands must change before the next snapshot starts.
    fn snapshot_threshold(&self) -> u64 {
        // A node without peers keeps its log back to the previous snapshot, so it takes snapshots
        // twice as often.
        let size = if self.has_peers() { self.snapshots.size } else { self.snapshots.size / 2 };
        let threshold = size.min(LARGE_LOG_BYTES).max(size / 4).max(self.config.snapshot_bytes);

        // All replicas apply the same bytes, and would write their snapshots at the same time. Each
        // therefore raises its threshold by up to 3/8, depending on its node id.
        let stagger = u64::from(self.config.me.0.wrapping_sub(1) % 4);
        threshold.saturating_add(threshold / 8 * stagger)
    }

    /// Replies with the index of the latest durable snapshot if it includes all entries below
    /// `covering`. Otherwise tries to start such a snapshot.
    pub(super) fn on_snapshot_request(
        &mut self,
        responder: Responder,
        covering: Slot,
        fx: &mut Effects<Self>,
    ) {
        if covering <= self.snapshots.durable && !self.snapshots.is_damaged {
            fx.reply_immediately(responder, SnapshotReply(Some(self.snapshots.durable)));
            return;
        }
        if covering <= self.applied {
            self.start_snapshot(fx);
        }
        fx.reply_immediately(responder, SnapshotReply(None));
    }

    /// Starts a snapshot, unless one is being written or installed, or has just failed.
    pub(super) fn start_snapshot(&mut self, fx: &mut Effects<Self>) {
        // `applied` is below `durable` if a downloaded snapshot was not installed, because all its
        // entries were delivered by then. A new snapshot would be older than the downloaded one.
        if self.snapshots.writing.is_some()
            || self.snapshots.paused_until.is_some()
            || self.downloader.is_restoring()
            || self.has_wrong_state
            || self.applied < self.snapshots.durable
        {
            return;
        }

        self.snapshots.is_postponed = self.backlog.is_within_entry();
        if self.snapshots.is_postponed {
            return;
        }

        let upto = self.applied;
        self.snapshots.changed_bytes = 0;
        self.snapshots.freed_bytes = 0;
        self.snapshots.writing = Some(upto);
        self.space.on_snapshot_started(upto, self.snapshots.durable);

        let payload = snapshot::payload(self.applied_hash, self.application.snapshot());
        let keep = self.snapshots.choose_previous();
        fx.output_immediately(Output::Job(Job::Save { upto, keep, payload }));
    }

    /// Handles a report of the snapshot worker.
    pub(super) fn on_job_done(&mut self, now: Time, result: JobResult, fx: &mut Effects<Self>) {
        match result {
            JobResult::Saved { upto, size } if self.snapshots.writing == Some(upto) => {
                self.on_snapshot_saved(now, upto, size, fx);
            }
            JobResult::Saved { .. } => {}
            JobResult::Failed(upto) if self.snapshots.writing == Some(upto) => {
                self.on_snapshot_failed(now);
            }
            JobResult::Failed(_) => self.on_download_failed(now, fx),
            JobResult::Damaged(_) => self.on_download_damaged(now, fx),
            JobResult::Verified { upto, size } => self.on_download_verified(now, upto, size, fx),
            JobResult::Restored(_, state) => self.install(now, &state, fx),
            JobResult::ChunkLoaded { load_id, chunk } => {
                self.on_chunk_loaded(now, load_id, chunk, fx);
            }
            JobResult::ChunkWritten { is_ok } => self.on_chunk_written(now, is_ok, fx),
            JobResult::Hashed(digest) => self.on_hashed(digest, fx),
        }
    }

    /// Notes that a snapshot is durable, so that the log may now be truncated.
    fn on_snapshot_saved(&mut self, now: Time, upto: Slot, size: u64, fx: &mut Effects<Self>) {
        self.snapshots.writing = None;
        let freed = self.snapshots.freed_bytes;
        self.snapshots.on_durable(upto, size.saturating_sub(freed));
        if freed > 0 || self.has_unsaved_entries() {
            // Check again now: the group may get no further command.
            self.maybe_snapshot(0, Duration::ZERO, fx);
        }

        // Any hold defers the whole compaction, so the bounds of all holds count from the same point.
        // Otherwise a peer that starts over with each new snapshot would keep the log for ever.
        let deferred_at = *self.snapshots.deferred_at.get_or_insert(self.snapshots.log_bytes);
        self.snapshots.retention.on_snapshot(upto, deferred_at);
        let exceeded = self.snapshots.retention.take_exceeded(self.snapshots.log_bytes);
        if let Some(peer) = exceeded {
            self.snapshots.overdue = Some(self.snapshots.served);
            let text = format!(
                "no longer keeps its log for {peer}, which has not caught up in time: unless {peer} is \
                 down, raise `snapshot_bytes` or write less"
            );
            self.notice(now, Level::WARN, text, fx);
        }

        // Stop keeping the log for a peer if its snapshot is gone, or if the disk is full. A lack of
        // memory does not end the hold, and writes wait instead: the peer would need another download,
        // and the log that is held for that download would fill the memory again.
        // All peers download the same snapshot, so the first hold that is exceeded ends them all.
        let ends_all = exceeded.is_some() || self.space.is_disk_exhausted();
        let previous = self.snapshots.previous;
        self.release_holds(|_, snapshot| ends_all || snapshot < previous, now, fx);
    }

    /// Plans the next attempt after a snapshot could not be written.
    fn on_snapshot_failed(&mut self, now: Time) {
        self.snapshots.writing = None;
        self.snapshots.on_failed(now);

        // The log has not shrunk, so first try again after an eighth of the usual interval.
        if self.snapshots.paused_until.is_none() {
            let nearly_due = self.snapshot_threshold() / 8 * 7;
            self.snapshots.changed_bytes = self.snapshots.changed_bytes.max(nearly_due);
        }
    }

    /// Asks the peers that hold the log how far they have come, if it is time to.
    pub(super) fn ask_holders(&mut self, now: Time, fx: &mut Effects<Self>) {
        if self.snapshots.ask_deadline().is_some_and(|deadline| deadline <= now) {
            self.snapshots.ask_at = now.plus(ASK_INTERVAL);
            for peer in self.snapshots.retention.holders() {
                fx.send(peer, Request::Status);
            }
        }
    }

    /// Ends the hold of a peer whose status shows that it has caught up.
    pub(super) fn on_peer_applied(
        &mut self,
        now: Time,
        peer: NodeId,
        applied: Slot,
        fx: &mut Effects<Self>,
    ) {
        if self.snapshots.retention.on_progress(peer, applied, self.applied) {
            self.compact_if_due(now, fx);
        }
    }

    /// Ends the holds for which `is_ended` is true, given the peer and its snapshot.
    pub(super) fn release_holds(
        &mut self,
        is_ended: impl Fn(NodeId, Slot) -> bool,
        now: Time,
        fx: &mut Effects<Self>,
    ) {
        self.snapshots.retention.release(is_ended);
        self.compact_if_due(now, fx);
    }

    /// Truncates the log after a new snapshot, unless a downloading peer still needs it.
    fn compact_if_due(&mut self, now: Time, fx: &mut Effects<Self>) {
        let retention = &mut self.snapshots.retention;
        if retention.is_held() || retention.take_compaction().is_none() {
            return;
        }

        self.snapshots.compacted_bytes = self.snapshots.log_bytes;
        self.snapshots.deferred_at = None;
        // If its latest snapshot is damaged, a node without peers must recover from the previous
        // snapshot and the log since then.
        let upto = if self.has_peers() { self.snapshots.durable } else { self.snapshots.previous };
        self.snapshots.offered = upto;
        self.with_consensus(now, fx, |core, fx| core.compact(upto, fx));
    }

    /// Stops keeping the log for a peer that has probably died. Called while memory or disk is short:
    /// writes are then refused, so the log would never reach the bound of the hold.
    pub(super) fn release_idle_hold(&mut self, now: Time, fx: &mut Effects<Self>) {
        let seconds = self.application.usage().memory_bytes() / INSTALLED_BYTES_PER_SECOND;
        if now.since(self.snapshots.served_at) > MIN_INSTALL_TIME + Duration::from_secs(seconds) {
            self.release_holds(|_, _| true, now, fx);
        }
    }

    /// Stops offering a corrupt or unreadable snapshot, and replaces it from the state in memory.
    pub(super) fn on_snapshot_damaged(&mut self, now: Time, upto: Slot, fx: &mut Effects<Self>) {
        self.release_holds(|_, snapshot| snapshot == upto, now, fx);
        if upto == self.snapshots.durable && upto > Slot(0) {
            self.snapshots.is_damaged = true;
            self.start_snapshot(fx);
        }
    }

    /// Asks the snapshot worker to read a chunk, or replies that it is unavailable.
    pub(super) fn on_chunk_request(
        &mut self,
        responder: Responder,
        request: ChunkRequest,
        fx: &mut Effects<Self>,
    ) {
        let SnapshotState { durable, previous, offered, is_damaged, .. } = self.snapshots;
        let upto = request.tag;
        let is_available = if upto == durable { !is_damaged } else { upto == previous };
        if !is_available || upto < offered {
            // If the replacement of a damaged snapshot has failed, try again.
            if upto == durable {
                self.start_snapshot(fx);
            }
            fx.reply_immediately(responder, unavailable(request));
            return;
        }

        if self.snapshots.loads.len() >= MAX_CHUNK_LOADS {
            fx.reply_immediately(responder, RequestError::Busy);
            return;
        }
        self.snapshots.last_load_id += 1;
        let load_id = self.snapshots.last_load_id;
        self.snapshots.loads.insert(load_id, ChunkLoad { responder, request });
        fx.output_immediately(Output::Job(Job::LoadChunk { load_id, request }));
    }

    /// Replies with a chunk that the snapshot worker has read.
    fn on_chunk_loaded(
        &mut self,
        now: Time,
        load_id: u64,
        chunk: Option<LoadedChunk>,
        fx: &mut Effects<Self>,
    ) {
        let Some(ChunkLoad { responder, request }) = self.snapshots.loads.remove(&load_id) else {
            return;
        };
        let ChunkRequest { tag, offset } = request;
        let Some(LoadedChunk { total, bytes }) = chunk.filter(|chunk| chunk.total > 0) else {
            self.on_snapshot_damaged(now, tag, fx);
            fx.reply_immediately(responder, unavailable(request));
            return;
        };

        // A peer that downloads this snapshot will need the entries after it, so the log is kept,
        // unless it was truncated while the worker read the chunk.
        if let Some(peer) = responder.peer()
            && tag >= self.snapshots.offered
        {
            self.snapshots.served = tag;
            self.snapshots.served_at = now;
            // Once the log has grown by the size of the download, a new download is cheaper.
            self.snapshots.retention.hold(peer, tag, total);
        }
        fx.reply_immediately(responder, SnapshotFileChunk { tag, offset, total, bytes });
    }

    /// Asks the snapshot worker to hash the state. Concurrent requests share one result.
    pub(super) fn on_digest_request(&mut self, responder: Responder, fx: &mut Effects<Self>) {
        if self.snapshots.digest_requests.len() >= MAX_DIGEST_REQUESTS
            || self.downloader.is_decoding()
        {
            fx.reply_immediately(responder, RequestError::Busy);
            return;
        }
        self.snapshots.digest_requests.push(responder);
        self.start_digest(fx);
    }

    /// Starts the hash for which requests wait, unless an entry is partly applied.
    pub(super) fn start_digest(&mut self, fx: &mut Effects<Self>) {
        let SnapshotState { digest_requests, is_hashing, .. } = &mut self.snapshots;
        if !digest_requests.is_empty() && !*is_hashing && !self.backlog.is_within_entry() {
            *is_hashing = true;
            let job = Job::Hash(self.applied, self.application.snapshot());
            fx.output_immediately(Output::Job(job));
        }
    }

    /// Answers all requests that wait for a hash of the state.
    fn on_hashed(&mut self, digest: Digest, fx: &mut Effects<Self>) {
        self.snapshots.is_hashing = false;
        for responder in self.snapshots.digest_requests.drain(..) {
            fx.reply_immediately(responder, digest);
        }
    }
}

/// Returns the chunk which says that this replica does not have the requested snapshot.
fn unavailable(request: ChunkRequest) -> SnapshotFileChunk {
    SnapshotFileChunk { tag: request.tag, offset: request.offset, total: 0, bytes: Bytes::new() }
}
