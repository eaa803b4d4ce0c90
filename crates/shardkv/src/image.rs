//! A shard on its way from one group to another, in pieces.
//!
//! ```text
//!   old owner serves on          ┌── freeze: a log entry; from here on it serves nobody
//!   Row ── Row ── Changes ── Changes ──┴── Changes ── Clients ── Intents ── End
//!   every key, from the   what was written         what it remembers, what is
//!   last to the first     meanwhile                prepared, its clocks
//! ```
//!
//! Keys are walked from the end of their row to its beginning. A deletion puts the last key in the
//! place of the one that went, so what the walk has not met only ever moves towards it: nothing is
//! missed. What changed meanwhile comes again, by the shard's own clock.

use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;
use kvpaxos::{MAX_KEY, MAX_VALUE, Version};
use paxosrsm::{ClientId, RequestNo};
use protocol::{codec, planted};
use serde::{Deserialize, Serialize};
use shardmaster::Expired;

use crate::{
    TxnId,
    session::Record,
    shard::{Intent, Shard},
};

/// Bytes of a piece, at most; a single larger item is a piece of its own. Everybody who writes to the group
/// that takes it in waits for the disk behind it, so it is small: with pieces of 256 KiB others got on a
/// third slower while a shard moved.
pub const PIECE: usize = 64 << 10;
/// No shard is ever written so often.
const LAST: u64 = 1 << 62;
/// What an item costs beside its key and value, roughly.
const OVERHEAD: usize = 24;

/// How far a copy has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Cursor {
    /// Nothing is there yet.
    #[default]
    Start,
    /// Keys are there from the end of the row down to this place. What was written behind this version
    /// comes again.
    Row(u64, Version),
    /// So is everything written up to this version.
    Changes(Version),
    /// And clients up to this request of this one.
    Clients(ClientId, RequestNo),
    /// And what is prepared, up to this transaction.
    Intents(Option<TxnId>),
    /// All of it is there.
    End,
}

/// A part of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    /// A key, its value and version.
    Key(Bytes, Bytes, Version),
    /// A key that is gone.
    Gone(Bytes),
    /// A client: what it will not ask again, and one of its requests.
    Client(ClientId, RequestNo, Option<(RequestNo, Record)>),
    /// A prepared transaction.
    Intent(TxnId, Intent),
    /// The clock, and when a key was last deleted.
    Clocks(Version, Version),
}

/// A piece of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    /// What is in it.
    pub items: Vec<Item>,
    /// How far the copy is with it.
    pub next: Cursor,
    /// The clock of the shard when it was read. Two pieces from one place and as of one clock are the same.
    pub as_of: Version,
    /// There is no more until something is written, or until the old owner stops serving.
    pub caught_up: bool,
    /// The clients that the old owner refuses, and whose responses the shard may lack.
    pub expired: Expired,
}

impl Shard {
    /// What comes behind `from`. `frozen` says that nothing will change any more: without it there
    /// is nothing behind the changes.
    #[must_use]
    pub fn piece(&self, from: Cursor, frozen: bool, expired: Expired) -> Piece {
        let mut writer = Writer { items: Vec::new(), room: PIECE, full: false, caught_up: false };
        // Without notes nothing has changed since: the shard was frozen before anybody came.
        let noted = self.changes.as_ref().map_or(self.clock, |changes| changes.since);
        let lost = match from {
            Cursor::Row(_, since) => since != noted,
            Cursor::Changes(since) => since < noted,
            _ => false,
        };
        if lost {
            // Too much was written to be noted: the copy is worth nothing any more.
            return Piece { next: Cursor::Start, as_of: self.clock, ..Piece::default() };
        }
        let mut next = from;
        while !writer.full && !writer.caught_up && next != Cursor::End {
            next = match next {
                Cursor::Start => Cursor::Row(self.entries.len() as u64, noted),
                Cursor::Row(place, since) => self.row(place, since, &mut writer),
                Cursor::Changes(since) => self.changed(since, frozen, &mut writer),
                _ if !frozen => break,
                Cursor::Clients(after, seq) => self.clients(after, seq, &mut writer),
                Cursor::Intents(after) => self.prepared(after, &mut writer),
                Cursor::End => Cursor::End,
            };
        }
        Piece { items: writer.items, next, as_of: self.clock, caught_up: writer.caught_up, expired }
    }

    fn row(&self, place: u64, since: Version, writer: &mut Writer) -> Cursor {
        let mut at = usize::try_from(place).unwrap_or(usize::MAX).min(self.entries.len());
        while let Some((key, (value, version))) =
            at.checked_sub(1).and_then(|at| self.entries.get_index(at))
        {
            let item = || Item::Key(key.clone(), value.clone(), *version);
            if !writer.put(key.len() + value.len(), item) {
                return Cursor::Row(at as u64, since);
            }
            at -= 1;
        }
        Cursor::Changes(since)
    }

    fn changed(&self, since: Version, frozen: bool, writer: &mut Writer) -> Cursor {
        let mut upto = since;
        let changes = self
            .changes
            .iter()
            .flat_map(|changes| changes.by_version.range((Excluded(since), Unbounded)));
        for (version, key) in changes {
            let added = match self.get(key) {
                (Some(value), at) => writer
                    .put(key.len() + value.len(), || Item::Key(key.clone(), value.clone(), at)),
                (None, _) => writer.put(key.len(), || Item::Gone(key.clone())),
            };
            if !added {
                return Cursor::Changes(upto);
            }
            upto = *version;
        }
        if frozen {
            return Cursor::Clients(ClientId(0), RequestNo(0));
        }
        writer.caught_up = true;
        Cursor::Changes(upto)
    }

    fn clients(&self, after: ClientId, seq: RequestNo, writer: &mut Writer) -> Cursor {
        if planted::is("leaves-the-clients-behind") {
            return Cursor::Intents(None);
        }
        let mut upto = (after, seq);
        // The client that the last piece ended with may have more requests.
        for (client, session) in self.sessions.behind(ClientId(after.0.saturating_sub(1))) {
            if client > after {
                if !writer.put(0, || Item::Client(client, session.floor, None)) {
                    return Cursor::Clients(upto.0, upto.1);
                }
                upto = (client, RequestNo(0));
            }
            let done = upto.1;
            for (seq, record) in session.records.iter().filter(|(seq, _)| *seq > done) {
                let item = || Item::Client(client, session.floor, Some((*seq, record.clone())));
                if !writer.put(size(record), item) {
                    return Cursor::Clients(client, upto.1);
                }
                upto.1 = *seq;
            }
        }
        Cursor::Intents(None)
    }

    fn prepared(&self, after: Option<TxnId>, writer: &mut Writer) -> Cursor {
        let mut upto = after;
        for (id, intent) in self.intents.iter().filter(|(id, _)| Some(**id) > after) {
            if !writer.put(size(intent), || Item::Intent(*id, intent.clone())) {
                return Cursor::Intents(upto);
            }
            upto = Some(*id);
        }
        if !writer.put(0, || Item::Clocks(self.clock, self.deleted)) {
            return Cursor::Intents(upto);
        }
        Cursor::End
    }

    /// Takes a piece in. `mine` says whether a key belongs to this shard.
    /// Returns false, and takes nothing, if the piece is invalid.
    pub(crate) fn take(&mut self, piece: &Piece, mine: impl Fn(&Bytes) -> bool) -> bool {
        let keys = piece.items.iter().filter_map(|item| match item {
            Item::Key(.., version) => Some(*version),
            _ => None,
        });
        let latest = keys.max().unwrap_or_default().max(self.clock);
        let sound = |item: &Item| match item {
            Item::Key(key, value, version) => {
                let sized = key.len() <= MAX_KEY && value.len() <= MAX_VALUE;
                sized && (1..=LAST).contains(&version.0) && mine(key)
            }
            Item::Gone(key) => mine(key),
            Item::Client(..) => true,
            Item::Intent(_, intent) => {
                !intent.participants.is_empty()
                    && intent.writes.iter().all(|(key, _)| mine(key))
                    && intent.reads.iter().all(&mine)
            }
            Item::Clocks(clock, deleted) => deleted <= clock && latest <= *clock && clock.0 <= LAST,
        };
        if !piece.items.iter().all(sound) {
            return false;
        }
        for item in &piece.items {
            match item.clone() {
                Item::Key(key, value, version) => {
                    self.entries.insert(key, (value, version));
                    self.clock = self.clock.max(version);
                }
                Item::Gone(key) => drop(self.entries.swap_remove(&key)),
                Item::Client(client, floor, record) => self.sessions.adopt(client, floor, record),
                Item::Intent(..) if planted::is("moves-without-what-is-prepared") => {}
                Item::Intent(id, intent) => self.prepare(id, intent),
                Item::Clocks(clock, deleted) => (self.clock, self.deleted) = (clock, deleted),
            }
        }
        true
    }
}

fn size<T: Serialize>(value: &T) -> usize {
    usize::try_from(codec::size(value)).unwrap_or(usize::MAX)
}

/// A piece in the making.
struct Writer {
    items: Vec<Item>,
    /// Bytes that may still be added.
    room: usize,
    full: bool,
    caught_up: bool,
}

impl Writer {
    /// Adds an item if there is room for it; the first always fits. Whether it was added.
    fn put(&mut self, size: usize, item: impl FnOnce() -> Item) -> bool {
        let size = size + OVERHEAD;
        self.full = size > self.room && !self.items.is_empty();
        if !self.full {
            self.room = self.room.saturating_sub(size);
            self.items.push(item());
        }
        !self.full
    }
}
