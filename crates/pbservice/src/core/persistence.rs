//! What a server with a disk writes down, when it may forget, and how its next life begins.

use protocol::{Effects, Lsn};
use viewservice::{Incarnation, MAX_INHERITED, Pinger, View};

use super::{Replica, RoleState};
use crate::{
    config::Config,
    item::{Item, MAX_CHUNK_BYTES},
    message::Record,
    state::{State, TransferProgress},
};

/// A piece of a checkpoint follows so many bytes of operations.
const CHUNK_INTERVAL: usize = MAX_CHUNK_BYTES / 4;

/// Writes the records of a server; nothing, if it has no disk.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Persister {
    is_durable: bool,
    checkpoint_bytes: usize,
    /// The number of this life.
    incarnation: Option<Incarnation>,
    /// The lives that have had the state on the disk, or less of it, this one among them.
    incarnations: Vec<Incarnation>,
    /// The last record says that the state is whole and empty.
    is_init_logged: bool,
    /// Bytes since the state was last begun to be written down.
    bytes_since_checkpoint: usize,
    /// The state is being written down: so far, and from this record on.
    checkpoint: Option<(TransferProgress, Lsn)>,
    /// Bytes of operations since the last piece of that.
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

    /// This life has a number. That it has what the disk has is written down before the first ping
    /// leaves. A disk on which nothing ever began has an empty state from now on: should this life
    /// end as the very first primary, before it knows that it is, its next one can go on in its
    /// place.
    pub(super) fn on_joined(&mut self, incarnation: Incarnation, fx: &mut Effects<Replica>) {
        self.incarnation = Some(incarnation);
        if self.incarnations.is_empty() {
            self.log_init(fx);
        } else if self.is_durable {
            push_incarnation(&mut self.incarnations, incarnation);
            fx.save(Record::Joined(incarnation));
        }
    }

    /// The state is whole, and empty. Said once: a disk that was new when this life was
    /// [`on_joined`](Self::on_joined) has heard it already.
    pub(super) fn log_init(&mut self, fx: &mut Effects<Replica>) {
        if !self.is_init_logged
            && let Some(incarnation) = self.reset()
        {
            fx.save(Record::Initialized(incarnation));
            self.is_init_logged = true;
        }
    }

    /// There is no state any more.
    pub(super) fn log_wipe(&mut self, fx: &mut Effects<Replica>) {
        if let Some(incarnation) = self.reset() {
            let start_lsn = fx.save(Record::Wiped(incarnation));
            self.is_init_logged = false;
            fx.truncate_log(start_lsn);
        }
    }

    /// What the disk has from now on is of this life alone.
    fn reset(&mut self) -> Option<Incarnation> {
        let incarnation = self.incarnation.filter(|_| self.is_durable)?;
        self.incarnations = vec![incarnation];
        (self.bytes_since_checkpoint, self.checkpoint) = (0, None);
        Some(incarnation)
    }

    /// These happened, and `state` is what came of them. While the state is being written down, a
    /// piece follows each [`CHUNK_INTERVAL`] bytes of operations: the disk never gets more than a few times
    /// what clients give it, and pings that wait behind it are not late.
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

    fn save(&mut self, items: Vec<Item>, fx: &mut Effects<Replica>) -> usize {
        let bytes = items.iter().map(Item::size).sum::<usize>();
        self.bytes_since_checkpoint += bytes;
        self.is_init_logged = false;
        fx.save(Record::Items(items));
        bytes
    }
}

/// One more life. Of too many, the second goes: the first was a member, and of those that followed
/// the newest is most likely the one that the view service has heard of.
fn push_incarnation(incarnations: &mut Vec<Incarnation>, incarnation: Incarnation) {
    if incarnations.len() >= MAX_INHERITED {
        incarnations.remove(1);
    }
    incarnations.push(incarnation);
}

impl Replica {
    /// A server's next life, from what its earlier ones have written down; its first, from nothing.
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
