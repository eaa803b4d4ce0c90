//! Logging, incremental checkpoints and recovery.
//!
//! The log also lists the *incarnations* (runs of this server) that wrote it. After a restart, the
//! server reports them to the view service in order to inherit their role.

use protocol::{Effects, Lsn};
use viewservice::{Incarnation, MAX_INHERITED, Pinger, View};

use super::{Replica, RoleState};
use crate::{
    config::Config,
    message::{Item, MAX_CHUNK_BYTES, Record},
    state::{State, TransferProgress},
};

/// The bytes of operations logged between two chunks of a checkpoint.
const CHUNK_INTERVAL: usize = MAX_CHUNK_BYTES / 4;

/// Writes a server's log records. Does nothing for an in-memory server.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Persister {
    is_durable: bool,
    checkpoint_bytes: usize,
    /// The current incarnation, once the server has joined.
    incarnation: Option<Incarnation>,
    /// The incarnations whose state is in the log, including the current one.
    incarnations: Vec<Incarnation>,
    /// Whether the last record is [`Record::Initialized`].
    is_init_logged: bool,
    /// Bytes logged since the last checkpoint began.
    bytes_since_checkpoint: usize,
    /// The progress and first record of the running checkpoint.
    checkpoint: Option<(TransferProgress, Lsn)>,
    /// Bytes of operations logged since the checkpoint's last chunk.
    bytes_since_chunk: usize,
}

impl Persister {
    fn new(config: &Config) -> Self {
        Self {
            is_durable: config.is_durable,
            checkpoint_bytes: config.checkpoint_bytes,
            incarnation: None,
            incarnations: Vec::new(),
            is_init_logged: false,
            bytes_since_checkpoint: 0,
            checkpoint: None,
            bytes_since_chunk: 0,
        }
    }

    /// Logs the new incarnation. The first ping is sent only after this record is durable.
    ///
    /// A new log is initialized with the empty state. If this server is made the first primary and
    /// crashes before learning so, its next incarnation can still take over.
    pub(super) fn on_joined(&mut self, incarnation: Incarnation, fx: &mut Effects<Replica>) {
        self.incarnation = Some(incarnation);
        if self.incarnations.is_empty() {
            self.log_init(fx);
        } else if self.is_durable {
            push_incarnation(&mut self.incarnations, incarnation);
            fx.save(Record::Joined(incarnation));
        }
    }

    /// Logs that the state is complete and empty, unless the last record already says so.
    pub(super) fn log_init(&mut self, fx: &mut Effects<Replica>) {
        if !self.is_init_logged
            && let Some(incarnation) = self.reset()
        {
            fx.save(Record::Initialized(incarnation));
            self.is_init_logged = true;
        }
    }

    /// Logs that the state was discarded, and truncates the log.
    pub(super) fn log_wipe(&mut self, fx: &mut Effects<Replica>) {
        if let Some(incarnation) = self.reset() {
            let start_lsn = fx.save(Record::Wiped(incarnation));
            self.is_init_logged = false;
            fx.truncate_log(start_lsn);
        }
    }

    /// Forgets earlier incarnations and any running checkpoint. Returns the current incarnation, or
    /// `None` if nothing is to be logged.
    fn reset(&mut self) -> Option<Incarnation> {
        let incarnation = self.incarnation.filter(|_| self.is_durable)?;
        self.incarnations = vec![incarnation];
        (self.bytes_since_checkpoint, self.checkpoint) = (0, None);
        Some(incarnation)
    }

    /// Logs `items`, which were just applied to `state`, and advances the checkpoint.
    ///
    /// One chunk is written per [`CHUNK_INTERVAL`]. This keeps disk writes within a small multiple
    /// of client writes, so pings that wait for the log stay on time.
    pub(super) fn log_items(&mut self, items: &[Item], state: &State, fx: &mut Effects<Replica>) {
        if !self.is_durable {
            return;
        }
        let items: Vec<Item> = items.iter().filter(|item| !item.is_probe()).cloned().collect();
        if items.is_empty() {
            return;
        }
        self.bytes_since_chunk += self.save(items, fx);
        if !state.is_complete() {
            return;
        }
        if self.checkpoint.is_none()
            && self.bytes_since_checkpoint > self.checkpoint_bytes.max(2 * state.transfer_bytes())
        {
            let start_lsn = fx.save(Record::Checkpoint(self.incarnations.clone()));
            self.bytes_since_checkpoint = 0;
            self.save(vec![state.begin_transfer()], fx);
            self.checkpoint = Some((TransferProgress::start(), start_lsn));
            self.bytes_since_chunk = 0;
        }
        while self.bytes_since_chunk >= CHUNK_INTERVAL
            && let Some((progress, start_lsn)) = self.checkpoint.take()
        {
            self.bytes_since_chunk -= CHUNK_INTERVAL;
            let (chunk, progress) = state.next_chunk(&progress);
            self.save(vec![chunk], fx);
            if progress == TransferProgress::Complete {
                fx.truncate_log(start_lsn);
            } else {
                self.checkpoint = Some((progress, start_lsn));
            }
        }
        self.bytes_since_chunk %= CHUNK_INTERVAL;
    }

    /// Logs `items` as one record and returns their size in bytes.
    fn save(&mut self, items: Vec<Item>, fx: &mut Effects<Replica>) -> usize {
        let bytes = items.iter().map(Item::size).sum::<usize>();
        self.bytes_since_checkpoint += bytes;
        self.is_init_logged = false;
        fx.save(Record::Items(items));
        bytes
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
    /// Rebuilds a server from its log. Pass no records for a new server.
    pub fn recover(config: Config, records: impl IntoIterator<Item = (Lsn, Record)>) -> Self {
        let mut persister = Persister::new(&config);
        let mut state = State::missing();
        for (_, record) in records {
            match record {
                Record::Joined(incarnation) => {
                    push_incarnation(&mut persister.incarnations, incarnation)
                }
                Record::Initialized(incarnation) => {
                    state = State::empty();
                    persister.incarnations = vec![incarnation];
                }
                Record::Wiped(incarnation) => {
                    state = State::missing();
                    persister.incarnations = vec![incarnation];
                }
                Record::Checkpoint(incarnations) => persister.incarnations = incarnations,
                Record::Items(items) => {
                    for item in &items {
                        persister.bytes_since_checkpoint += item.size();
                        state.apply(item);
                    }
                }
            }
        }
        let is_complete = state.is_complete() && config.is_durable;
        let inherited = if is_complete { persister.incarnations.clone() } else { Vec::new() };
        let pinger = Pinger::new(config.me, config.addr.clone(), inherited);
        let (view, role) = (View::default(), RoleState::Idle);
        Self { config, pinger, view, role, state, persister, is_disk_stalled: false }
    }
}
