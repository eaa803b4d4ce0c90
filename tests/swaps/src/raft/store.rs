//! Raft's log in memory, and the records that rebuild it.
//!
//! A crash keeps a prefix of the records, so a term is saved before its entries. The commit index
//! is not saved: a member learns it again, and a commit then costs no sync.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use paxosrsm::consensus::{Membership, founding::Roster};
use protocol::{Effects, Lsn};
use raft::{
    GetEntriesContext, RaftState, Ready, Storage, StorageError,
    eraftpb::{ConfState, Entry, HardState, Snapshot},
};
use serde::{Deserialize, Serialize};

use super::RaftCore;

/// The bytes that an entry counts toward the size of a message besides its data.
const ENTRY_OVERHEAD_BYTES: u64 = 16;

/// A log record of a [`RaftCore`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RaftRecord {
    /// The current term, and the vote in it.
    Vote {
        /// The current term.
        term: u64,
        /// Raft's id of the candidate, or 0 if this member has not voted.
        vote: u64,
    },
    /// An entry. It replaces all entries from its index on.
    Entry {
        /// Its place in the log, from 1.
        index: u64,
        /// The term of the leader that proposed it.
        term: u64,
        /// The encoded commands.
        data: Bytes,
    },
    /// A snapshot replaces the entries up to its last one.
    Compacted {
        /// The index of the snapshot's last entry.
        index: u64,
        /// The term of that entry.
        term: u64,
    },
    /// A snapshot replaces all entries.
    Restored {
        /// The index of the snapshot's last entry.
        index: u64,
        /// The term of that entry.
        term: u64,
    },
    /// A step of founding.
    Roster(Box<Roster>),
    /// The result of founding. It replaces the roster.
    Founded(Arc<Membership>),
}

impl From<Roster> for RaftRecord {
    fn from(roster: Roster) -> Self {
        Self::Roster(Box::new(roster))
    }
}

#[derive(Default)]
pub(super) struct Store {
    pub(super) voters: ConfState,
    /// The roster that was recovered from the log.
    pub(super) roster: Option<Roster>,
    pub(super) membership: Option<Arc<Membership>>,
    term: u64,
    vote: u64,
    /// The index of the entry before the first one.
    floor: u64,
    /// The term of the entry at `floor`.
    floor_term: u64,
    entries: VecDeque<(Lsn, Entry)>,
    /// The index of the replica's latest snapshot, which is the only one to offer.
    snapshot: u64,
}

impl Store {
    pub(super) fn recover(
        mut voters: Vec<u64>,
        applied: u64,
        records: Vec<(Lsn, RaftRecord)>,
    ) -> Result<Self, String> {
        let mut store = Self::default();
        voters.sort_unstable();
        store.voters.set_voters(voters);
        for (lsn, record) in records {
            store.apply(lsn, record);
        }

        let floor = store.floor();
        if floor > applied {
            return Err(format!(
                "the log starts at entry {floor}, but the newest intact snapshot ends at {applied}"
            ));
        }
        let mut slots = (floor..).zip(&store.entries);
        if let Some((slot, _)) = slots.find(|(slot, (_, entry))| entry.index != slot + 1) {
            return Err(format!("entry {slot} is missing from the log"));
        }

        // A node without peers keeps its log back to the previous snapshot.
        store.snapshot = if store.voters.voters.len() > 1 { applied } else { floor };
        Ok(store)
    }

    pub(super) fn floor(&self) -> u64 {
        self.floor
    }

    pub(super) fn entry(&self, index: u64) -> Option<&Entry> {
        let offset = index.checked_sub(self.floor() + 1)?;
        self.entries.get(offset as usize).map(|(_, entry)| entry)
    }

    pub(super) fn save_ready(&mut self, ready: &Ready, fx: &mut Effects<RaftCore>) {
        if let Some(state) = ready.hs()
            && (state.term != self.term || state.vote != self.vote)
        {
            self.save(RaftRecord::Vote { term: state.term, vote: state.vote }, fx);
        }
        if !ready.snapshot().is_empty() {
            let snapshot = ready.snapshot().get_metadata();
            self.truncate(RaftRecord::Restored { index: snapshot.index, term: snapshot.term }, fx);
        }
        for entry in ready.entries() {
            let data = entry.data.clone();
            self.save(RaftRecord::Entry { index: entry.index, term: entry.term, data }, fx);
        }
    }

    pub(super) fn on_snapshot(&mut self, index: u64) {
        self.snapshot = self.snapshot.max(index);
    }

    /// Drops the entries of the latest snapshot, once raft has `applied` them. Until then, the log
    /// may lack its last entry or hold another, so that its term is unknown.
    pub(super) fn compact(&mut self, applied: u64, fx: &mut Effects<RaftCore>) {
        if let Some(last) = self.entry(self.snapshot)
            && last.index <= applied
        {
            self.truncate(RaftRecord::Compacted { index: last.index, term: last.term }, fx);
        }
    }

    fn truncate(&mut self, floor: RaftRecord, fx: &mut Effects<RaftCore>) {
        // The last records of the vote and the membership may be among those that are dropped.
        let vote = self.save(RaftRecord::Vote { term: self.term, vote: self.vote }, fx);
        if let Some(membership) = self.membership.clone() {
            self.save(RaftRecord::Founded(membership), fx);
        }
        self.save(floor, fx);
        fx.truncate_log(self.entries.front().map_or(vote, |(lsn, _)| *lsn));
    }

    pub(super) fn save(&mut self, record: RaftRecord, fx: &mut Effects<RaftCore>) -> Lsn {
        let lsn = fx.save(record.clone());
        self.apply(lsn, record);
        lsn
    }

    /// Applies a record. A replay can begin with entries whose `floor` comes only later.
    fn apply(&mut self, lsn: Lsn, record: RaftRecord) {
        match record {
            RaftRecord::Vote { term, vote } => {
                self.term = term;
                self.vote = vote;
            }
            RaftRecord::Roster(roster) => self.roster = Some(*roster),
            RaftRecord::Founded(membership) => self.membership = Some(membership),
            RaftRecord::Entry { index, term, data } => {
                while self.entries.pop_back_if(|(_, entry)| entry.index >= index).is_some() {}
                self.entries.push_back((lsn, entry(index, term, data)));
            }
            RaftRecord::Compacted { index, term } => {
                while self.entries.pop_front_if(|(_, entry)| entry.index <= index).is_some() {}
                self.floor = index;
                self.floor_term = term;
            }
            RaftRecord::Restored { index, term } => {
                self.entries.clear();
                self.floor = index;
                self.floor_term = term;
            }
        }
    }
}

impl Storage for Store {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let state = HardState {
            term: self.term,
            vote: self.vote,
            commit: self.floor,
            ..HardState::default()
        };
        Ok(RaftState::new(state, self.voters.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.floor() {
            return Err(StorageError::Compacted.into());
        }

        // The first entry is returned whatever its size.
        let max_size = max_size.into().unwrap_or(u64::MAX);
        let mut size = 0;
        let entries = (low..high).map_while(|index| self.entry(index)).take_while(|entry| {
            size += entry.data.len() as u64 + ENTRY_OVERHEAD_BYTES;
            size <= max_size || entry.index == low
        });
        Ok(entries.cloned().collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.entry(index) {
            Some(entry) => Ok(entry.term),
            None if index == self.floor() => Ok(self.floor_term),
            None if index < self.floor() => Err(StorageError::Compacted.into()),
            None => Err(StorageError::Unavailable.into()),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.floor() + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.floor() + self.entries.len() as u64)
    }

    /// Only a leader calls this, and its log holds every committed entry. It must not wait until it
    /// knows of that commit: it may need this very peer to commit anything.
    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        let term =
            self.term(self.snapshot).or(Err(StorageError::SnapshotTemporarilyUnavailable))?;
        Ok(snapshot(self.snapshot, term, &self.voters))
    }
}

pub(super) fn entry(index: u64, term: u64, data: Bytes) -> Entry {
    Entry { index, term, data, ..Entry::default() }
}

/// Returns a snapshot without data: the replicas transfer the state themselves.
pub(super) fn snapshot(index: u64, term: u64, voters: &ConfState) -> Snapshot {
    let mut snapshot = Snapshot::default();
    let metadata = snapshot.mut_metadata();
    metadata.index = index;
    metadata.term = term;
    metadata.set_conf_state(voters.clone());
    snapshot
}
