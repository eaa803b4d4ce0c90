//! Logging, incremental checkpoints and recovery.
//!
//! A server logs each operation that it applies, and replays the log after a restart. To keep the log
//! from growing forever, the server logs its whole state as a *checkpoint*, and then truncates the
//! records before that checkpoint. Writing a large state at once would delay the pings, which wait for
//! the log, and the server would be suspected. So the checkpoint is logged in chunks between the
//! operations: about 128 KiB of state after each 32 KiB of operations.
//!
//! The log also lists the *incarnations* (runs of this server) that wrote it. After a restart, the
//! server reports these incarnations to the view service in order to inherit their role.
//!
//! A new backup keeps its last complete state, the *old copy*, until the new one has arrived. The
//! old copy is never served. An operator can export it if the primary's disk fails meanwhile.

use protocol::{DiskHealth, Effects, Lsn};
use viewservice::{Incarnation, MAX_INHERITED, Pinger, View, ViewNum};
use wal::space::WriteBudget;

use super::{Replica, RoleState};
use crate::{
    config::Config,
    message::{ITEM_OVERHEAD, MAX_CHUNK_BYTES, Record, StreamItem},
    state::{State, TransferProgress},
};

/// The bytes of a checkpoint that are written for each byte of operations.
const CHECKPOINT_RATIO: usize = 4;

/// The bytes of operations logged between two chunks of a checkpoint. The interval is longer after
/// a chunk with a large value.
const CHUNK_INTERVAL: usize = MAX_CHUNK_BYTES / CHECKPOINT_RATIO;

/// The number of keys of a discarded old copy that are freed in one step.
///
/// Freeing millions of keys at once would delay the backup's pings. The backup would lose its role,
/// receive the state again, and stall again at the end of that transfer.
const KEYS_FREED_PER_STEP: usize = 65_536;

/// The number of checkpoint chunks written after each measurement of the disk space, while space is
/// short.
const CHUNKS_PER_MEASUREMENT: usize = 8;

/// The incarnation under which the old copy is logged again. This number tells recovery that the copy
/// is out of date, so the server inherits no role. The view service never issues this number.
const STALE_COPY: Incarnation = Incarnation(0);

/// A checkpoint whose chunks are still being logged.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct RunningCheckpoint {
    /// The part of the state that the chunks have covered so far.
    progress: TransferProgress,
    /// The checkpoint's first record. After the last chunk, all earlier records are unnecessary.
    start_lsn: Lsn,
}

/// Writes a server's log records. Does nothing for an in-memory server.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Persister {
    is_durable: bool,
    checkpoint_bytes: usize,
    /// The current incarnation, once the server has joined.
    incarnation: Option<Incarnation>,
    /// The incarnations whose state is in the log, including the current one.
    incarnations: Vec<Incarnation>,
    /// The newest view in the log.
    pub(super) view: ViewNum,
    /// Whether the state is unchanged since [`Record::StartedEmpty`].
    is_empty_start_logged: bool,
    /// Bytes logged since the last checkpoint began.
    bytes_since_checkpoint: usize,
    checkpoint: Option<RunningCheckpoint>,
    /// Sets the pace of a checkpoint: logged operations add their bytes, and each chunk subtracts at
    /// least [`CHUNK_INTERVAL`]. Negative after a large chunk.
    chunk_credit: isize,
    /// The last complete state, kept until a new one has arrived.
    old_copy: Option<State>,
    /// The part of a discarded old copy that has not been freed yet.
    pub(super) discarded: Option<State>,
    /// The latest [`Record::Wiped`], while the old copy precedes it in the log.
    wiped_lsn: Option<Lsn>,
    /// Bytes of unfinished transfers between the old copy and the latest [`Record::Wiped`].
    abandoned_bytes: usize,
    /// The disk space beyond the log's reserve, at the latest measurement.
    available_bytes: u64,
}

impl Persister {
    fn new(config: &Config) -> Self {
        Self {
            is_durable: config.is_durable,
            checkpoint_bytes: config.checkpoint_bytes,
            incarnation: None,
            incarnations: Vec::new(),
            view: ViewNum(0),
            is_empty_start_logged: false,
            bytes_since_checkpoint: 0,
            checkpoint: None,
            chunk_credit: 0,
            old_copy: None,
            discarded: None,
            wiped_lsn: None,
            abandoned_bytes: 0,
            available_bytes: u64::MAX,
        }
    }

    /// Logs the new incarnation. The first ping is sent only after this record is durable.
    ///
    /// A new log begins with the empty state. If this server is made the first primary and
    /// crashes before learning so, its next incarnation can still take over.
    pub(super) fn on_joined(&mut self, incarnation: Incarnation, fx: &mut Effects<Replica>) {
        self.incarnation = Some(incarnation);
        if self.incarnations.is_empty() {
            self.log_empty_start(fx);
        } else if self.is_durable {
            push_incarnation(&mut self.incarnations, incarnation);
            fx.save(Record::Joined(incarnation));
        }
    }

    /// Logs that the state is complete and empty, unless the log already says so.
    pub(super) fn log_empty_start(&mut self, fx: &mut Effects<Replica>) {
        if !self.is_empty_start_logged
            && let Some(incarnation) = self.reset()
        {
            fx.save(Record::StartedEmpty(incarnation));
            self.is_empty_start_logged = true;
        }
    }

    /// Logs that this server has a role in `view`.
    pub(super) fn log_view(&mut self, view: ViewNum, fx: &mut Effects<Replica>) {
        if self.is_durable {
            self.view = view;
            fx.save(Record::ViewAdopted(view));
        }
    }

    /// Empties `state`, and keeps it as the old copy if it was complete.
    pub(super) fn retire(&mut self, state: &mut State) {
        let state = std::mem::replace(state, State::missing());
        let logged_bytes = std::mem::take(&mut self.bytes_since_checkpoint);
        if self.is_durable && state.is_complete() && !state.is_unused() {
            self.old_copy = Some(state);
            self.abandoned_bytes = 0;
        } else {
            self.abandoned_bytes += logged_bytes;
        }
    }

    /// Logs that this server has given up its state in order to receive the primary's.
    pub(super) fn log_wipe(&mut self, fx: &mut Effects<Replica>) {
        let Some(incarnation) = self.reset() else { return };
        let start_lsn = fx.save(Record::Wiped(incarnation));
        self.is_empty_start_logged = false;
        self.wiped_lsn = Some(start_lsn);
        self.abandoned_bytes += ITEM_OVERHEAD;

        let Some(old_copy) = &self.old_copy else {
            // Nothing before this record is worth keeping.
            self.drop_old_copy(fx);
            return;
        };

        // The records of failed transfers follow the old copy in the log, so they cannot be truncated
        // without it. Before they fill the disk, log the old copy again and truncate everything before
        // the new records.
        let copy_bytes = old_copy.transfer_bytes();
        let has_space = copy_bytes as u64 <= self.available_bytes;
        if has_space && self.abandoned_bytes > self.checkpoint_bytes.max(copy_bytes) {
            log_stale_copy(old_copy, fx);
            self.wiped_lsn = Some(fx.save(Record::Wiped(incarnation)));
            self.abandoned_bytes = 0;
            fx.truncate_log(start_lsn);
        }
    }

    /// Discards everything before the current transfer, once the records so far are durable.
    fn drop_old_copy(&mut self, fx: &mut Effects<Replica>) {
        if let Some(wiped_lsn) = self.wiped_lsn.take() {
            self.discarded = self.old_copy.take();
            self.abandoned_bytes = 0;
            self.free_discarded_keys();
            fx.truncate_log(wiped_lsn);
        }
    }

    fn free_discarded_keys(&mut self) {
        if let Some(state) = self.discarded.take() {
            self.discarded = state.free_keys(KEYS_FREED_PER_STEP);
        }
    }

    /// Forgets earlier incarnations and any running checkpoint. Returns the current incarnation, or
    /// `None` if nothing is to be logged.
    fn reset(&mut self) -> Option<Incarnation> {
        if !self.is_durable {
            return None;
        }
        let incarnation = self.incarnation?;

        self.incarnations = vec![incarnation];
        self.bytes_since_checkpoint = 0;
        self.checkpoint = None;
        Some(incarnation)
    }

    /// Logs `items`, which were just applied to `state`, and advances the checkpoint.
    ///
    /// One chunk is written per [`CHUNK_INTERVAL`]. This keeps disk writes within a small multiple
    /// of client writes, so pings that wait for the log stay on time.
    pub(super) fn log_items(
        &mut self,
        items: &[StreamItem],
        state: &State,
        fx: &mut Effects<Replica>,
    ) {
        if !self.is_durable {
            return;
        }

        let items: Vec<StreamItem> =
            items.iter().filter(|item| !item.is_probe()).cloned().collect();
        if items.is_empty() {
            return;
        }
        let logged_bytes = self.save(items, fx);
        self.chunk_credit += logged_bytes as isize;

        // During a transfer, the old copy is still needed and there is no state to checkpoint.
        if state.is_complete() {
            self.drop_old_copy(fx);
            let max_log_bytes = self.checkpoint_bytes.max(2 * state.transfer_bytes());
            self.advance_checkpoint(max_log_bytes, state, fx);
        }
    }

    /// Starts a checkpoint if the log exceeds `max_log_bytes`, and writes the chunks that are due.
    fn advance_checkpoint(
        &mut self,
        max_log_bytes: usize,
        state: &State,
        fx: &mut Effects<Replica>,
    ) {
        if self.checkpoint.is_none() && self.bytes_since_checkpoint > max_log_bytes {
            let start_lsn = fx.save(Record::Checkpoint(self.incarnations.clone()));
            self.bytes_since_checkpoint = 0;
            self.save(vec![state.begin_transfer()], fx);
            self.checkpoint =
                Some(RunningCheckpoint { progress: TransferProgress::start(), start_lsn });
            self.chunk_credit = 0;
        }

        while self.chunk_credit >= CHUNK_INTERVAL as isize
            && let Some(RunningCheckpoint { progress, start_lsn }) = self.checkpoint.take()
        {
            let (chunk, progress) = state.next_chunk(&progress);
            let chunk_bytes = self.save(vec![chunk], fx);
            self.chunk_credit -= CHUNK_INTERVAL.max(chunk_bytes / CHECKPOINT_RATIO) as isize;

            if progress == TransferProgress::Complete {
                // The view is logged again, because its earlier record may be truncated.
                self.log_view(self.view, fx);
                fx.truncate_log(start_lsn);
            } else {
                self.checkpoint = Some(RunningCheckpoint { progress, start_lsn });
            }
        }

        // Operations earn credit for chunks only while a checkpoint is running.
        if self.checkpoint.is_none() {
            self.chunk_credit = 0;
        }
    }

    /// Applies the record at `lsn` to `state` and to this persister during recovery.
    fn replay(&mut self, lsn: Lsn, record: Record, state: &mut State) {
        match record {
            Record::Joined(incarnation) => push_incarnation(&mut self.incarnations, incarnation),
            Record::StartedEmpty(incarnation) => {
                *state = State::empty();
                self.incarnations = vec![incarnation];
            }
            Record::Wiped(incarnation) => {
                self.retire(state);
                self.wiped_lsn = Some(lsn);
                self.checkpoint = None;
                self.incarnations = vec![incarnation];
            }
            Record::Checkpoint(incarnations) => self.incarnations = incarnations,
            Record::ViewAdopted(view) => self.view = view,
            Record::Items(items) => {
                for item in &items {
                    self.replay_item(lsn, item, state);
                    state.apply(item);
                }
            }
        }
    }

    /// Tracks the checkpoint during recovery. `item` was logged at `lsn` and is about to be applied
    /// to `state`.
    ///
    /// An interrupted checkpoint is resumed, because the disk may have no space for a second one.
    fn replay_item(&mut self, lsn: Lsn, item: &StreamItem, state: &State) {
        if matches!(item, StreamItem::Begin { .. }) && state.is_complete() {
            // The checkpoint starts at the preceding record, a `Record::Checkpoint`.
            let start_lsn = Lsn(lsn.0 - 1);
            self.checkpoint =
                Some(RunningCheckpoint { progress: TransferProgress::start(), start_lsn });
            self.bytes_since_checkpoint = 0;
        } else if let Some(RunningCheckpoint { progress, start_lsn }) = self.checkpoint.take()
            && let Some(progress) = progress.advance(item)
        {
            self.checkpoint = Some(RunningCheckpoint { progress, start_lsn });
        }
        self.bytes_since_checkpoint += item.size();
    }

    /// Logs `items` as one record and returns their size in bytes.
    fn save(&mut self, items: Vec<StreamItem>, fx: &mut Effects<Replica>) -> usize {
        let bytes = items.iter().map(StreamItem::size).sum::<usize>();
        self.bytes_since_checkpoint += bytes;
        self.is_empty_start_logged = false;
        fx.save(Record::Items(items));
        bytes
    }
}

/// Logs all of `old_copy` like a transfer, under the incarnation [`STALE_COPY`].
fn log_stale_copy(old_copy: &State, fx: &mut Effects<Replica>) {
    fx.save(Record::Wiped(STALE_COPY));
    fx.save(Record::Items(vec![old_copy.begin_transfer()]));

    let mut progress = TransferProgress::start();
    while progress != TransferProgress::Complete {
        let (chunk, next) = old_copy.next_chunk(&progress);
        fx.save(Record::Items(vec![chunk]));
        progress = next;
    }
}

/// Appends `incarnation`, dropping the second-oldest entry if the list is full.
///
/// The list should keep the incarnation that the current view names. That is most likely the
/// oldest, which created or received the state, or one of the newest.
fn push_incarnation(incarnations: &mut Vec<Incarnation>, incarnation: Incarnation) {
    if incarnations.len() >= MAX_INHERITED {
        incarnations.remove(1);
    }
    incarnations.push(incarnation);
}

impl Replica {
    /// Returns the newest complete state that this server has. It may lack acknowledged writes.
    #[must_use]
    pub fn last_complete_state(&self) -> Option<&State> {
        if self.state.is_complete() { Some(&self.state) } else { self.persister.old_copy.as_ref() }
    }

    /// Refills the write budget, frees discarded keys, and shrinks the log if disk space is short.
    pub(super) fn on_space(&mut self, available_bytes: u64, fx: &mut Effects<Self>) {
        let persister = &mut self.persister;
        persister.available_bytes = available_bytes;
        persister.free_discarded_keys();

        // Keep space for the unwritten part of a checkpoint, and for the operations that are logged
        // between its chunks.
        let state_bytes = self.state.transfer_bytes();
        let written_bytes =
            if persister.checkpoint.is_some() { persister.bytes_since_checkpoint } else { 0 };
        let unwritten_bytes = state_bytes.saturating_sub(written_bytes);
        let reserve = unwritten_bytes + state_bytes / 2;
        let headroom = available_bytes.saturating_sub(reserve as u64);
        self.budget.refill(headroom);

        if self.role == RoleState::Idle || self.disk.is_stalled() {
            return;
        }
        if !self.state.is_complete() {
            // On a full disk, the transfer can finish only if the old copy is deleted.
            if available_bytes == 0 && persister.bytes_since_checkpoint > 0 {
                persister.drop_old_copy(fx);
            }
            return;
        }

        // Client writes normally drive a checkpoint. When space is short they may be refused, so
        // write some chunks here.
        let is_space_short = headroom < persister.bytes_since_checkpoint.max(state_bytes) as u64;
        let checkpoint_fits = available_bytes >= unwritten_bytes as u64;
        if is_space_short && checkpoint_fits {
            persister.chunk_credit += (CHUNKS_PER_MEASUREMENT * CHUNK_INTERVAL) as isize;
            let max_garbage = (headroom as usize).max(state_bytes / 8).max(CHUNK_INTERVAL);
            persister.advance_checkpoint(state_bytes + max_garbage, &self.state, fx);
        }
    }

    /// Rebuilds a server from its log. Pass no records for a new server.
    pub fn recover(config: Config, records: impl IntoIterator<Item = (Lsn, Record)>) -> Self {
        // Skip to the first record with which a state begins. The log may have kept truncated records,
        // and so begin in the middle of a checkpoint or a transfer, whose last chunk would mark the
        // state as complete without the earlier keys.
        let records = records.into_iter().skip_while(|(_, record)| {
            !matches!(record, Record::StartedEmpty(_) | Record::Wiped(_) | Record::Checkpoint(_))
        });

        let mut persister = Persister::new(&config);
        let mut state = State::missing();
        for (lsn, record) in records {
            persister.replay(lsn, record, &mut state);
        }

        // The view service lets this server take the role of an incarnation that it inherits from.
        // So the server names its earlier incarnations only if it has their whole state.
        let is_stale = persister.incarnations.contains(&STALE_COPY);
        let can_inherit = state.is_complete() && config.is_durable && !is_stale;
        let inherited = if can_inherit { persister.incarnations.clone() } else { Vec::new() };
        let pinger = Pinger::new(config.me, config.addr.clone(), inherited);

        Self {
            config,
            pinger,
            view: View::default(),
            role: RoleState::Idle,
            state,
            persister,
            is_view_in_doubt: false,
            disk: DiskHealth::Fast,
            budget: WriteBudget::default(),
        }
    }
}
