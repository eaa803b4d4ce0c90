//! Logging and recovery: a server logs each operation that it applies, and replays the log after a restart.
//!
//! The parts: `checkpoint.rs` keeps the log short, `incarnations.rs` lists the runs that have written it, and
//! `old_copy.rs` keeps the last complete state during a transfer.

mod checkpoint;
mod incarnations;
mod old_copy;

use protocol::{DiskHealth, Effects, Lsn};
use viewservice::{Incarnation, Pinger, View, ViewNum};
use wal::space::WriteBudget;

use super::{Replica, RoleState};
use crate::{
    config::Config,
    message::{Record, StreamItem},
    state::State,
};
use checkpoint::{CHUNK_INTERVAL, RunningCheckpoint};
use incarnations::push_incarnation;
use old_copy::STALE_COPY;

/// The number of checkpoint chunks written after each measurement of the disk space, while space is
/// short.
const CHUNKS_PER_MEASUREMENT: usize = 8;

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

    /// Logs that this server has a role in `view`.
    pub(super) fn log_view(&mut self, view: ViewNum, fx: &mut Effects<Replica>) {
        if self.is_durable {
            self.view = view;
            fx.save(Record::ViewAdopted(view));
        }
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

    /// Logs `items` as one record and returns their size in bytes.
    fn save(&mut self, items: Vec<StreamItem>, fx: &mut Effects<Replica>) -> usize {
        let bytes = items.iter().map(StreamItem::size).sum::<usize>();
        self.bytes_since_checkpoint += bytes;
        self.is_empty_start_logged = false;
        fx.save(Record::Items(items));
        bytes
    }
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
