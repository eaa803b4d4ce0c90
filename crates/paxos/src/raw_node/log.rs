//! The records of a node, their recovery, and the jobs that write them.
//!
//! Besides the core's records, the log holds the node's identity. The identity is written at each
//! start, at each step of founding, and before older records are deleted.

use std::{collections::VecDeque, io, mem};

use protocol::{DiskId, Lsn, Roster, record};
use serde::{Deserialize, Serialize};

use super::RawNode;
use crate::{Error, Storage, StoredRecord, core, error::invalid_data};

/// The content of a [`StoredRecord`].
#[derive(Serialize, Deserialize)]
enum Content {
    Core(core::NodeRecord),
    Identity { roster: Box<Roster>, first_needed: u64 },
}

/// One write to the storage of a [`RawNode`].
#[derive(Debug)]
#[must_use = "the node cannot vote until the job has run"]
pub struct DiskJob {
    records: Vec<StoredRecord>,
    first_needed: u64,
    done: DiskDone,
}

/// The proof that a [`DiskJob`] has succeeded. Only this releases the votes in the job.
#[derive(Debug)]
#[must_use = "pass it to `RawNode::disk_done`"]
pub struct DiskDone {
    /// The storage and the incarnation of the node that made the job.
    owner: (DiskId, u64),
    last: Lsn,
}

impl DiskJob {
    /// Calls [`Storage::write`] once. `storage` must be the one whose records opened the node.
    ///
    /// # Errors
    ///
    /// If the write fails. The node cannot continue then, and the program must drop it.
    pub fn run(self, storage: &mut (impl Storage + ?Sized)) -> io::Result<DiskDone> {
        storage.write(&self.records, self.first_needed)?;
        Ok(self.done)
    }
}

/// A node's view of its storage.
pub(super) struct Log {
    /// The latest roster, which may not be durable yet.
    pub(super) roster: Roster,
    /// The number of the first record since `open`. The node sends nothing until that record is
    /// durable, so the messages of different starts have different incarnations.
    pub(super) incarnation: u64,
    pub(super) durable: Lsn,
    first_needed: u64,
    /// The size of each record from `first_needed` on, in bytes.
    sizes: VecDeque<u64>,
    /// The sum of `sizes`.
    pub(super) bytes: u64,
    /// The bytes loaded or appended since the last `CompactionDue`.
    pub(super) growth: u64,
    /// The records of the next job.
    unwritten: Vec<StoredRecord>,
    is_writing: bool,
}

impl Log {
    /// Checks that `records` are complete and belong to the node that `new` describes. Returns the
    /// log and the core's records. Only an empty log takes `new` as its roster.
    pub(super) fn recover(
        new: Roster,
        records: Vec<StoredRecord>,
    ) -> Result<(Self, Vec<(Lsn, core::NodeRecord)>), Error> {
        let (mut identity, mut core_records, mut loaded) = (None, Vec::new(), Vec::new());
        for StoredRecord { number, data } in records {
            let damaged = |error| invalid_data(format!("record {number} is unreadable: {error}"));
            match record::decode(&data).map_err(damaged)? {
                Content::Core(record) => core_records.push((Lsn(number), record)),
                Content::Identity { roster, first_needed } => {
                    identity = Some((*roster, first_needed));
                }
            }
            loaded.push((number, data.len() as u64));
        }
        let (roster, first_needed) = match identity {
            None if loaded.is_empty() => (new, 1),
            Some((roster, _)) if roster.node != new.node || roster.mismatch(&new).is_some() => {
                return Err(Error::WrongStorage);
            }
            Some((roster, first)) if loaded.iter().any(|(number, _)| *number == first) => {
                (roster, first)
            }
            _ => return Err(invalid_data("the first records of the log are missing").into()),
        };
        core_records.retain(|(lsn, _)| lsn.0 >= first_needed);
        let (mut next, mut sizes) = (first_needed, VecDeque::new());
        for (number, size) in loaded.into_iter().skip_while(|(number, _)| *number < first_needed) {
            if number != next {
                return Err(invalid_data(format!("expected record {next}, found {number}")).into());
            }
            next += 1;
            sizes.push_back(size);
        }
        let bytes = sizes.iter().sum();
        let log = Self {
            roster,
            incarnation: next,
            durable: Lsn(next - 1),
            first_needed,
            sizes,
            bytes,
            growth: bytes,
            unwritten: Vec::new(),
            is_writing: false,
        };
        Ok((log, core_records))
    }

    fn append(&mut self, content: &Content) {
        let mut data = Vec::new();
        record::encode(content, &mut data);
        let (number, size) = (self.first_needed + self.sizes.len() as u64, data.len() as u64);
        self.sizes.push_back(size);
        self.bytes += size;
        self.growth += size;
        self.unwritten.push(StoredRecord { number, data });
    }

    /// Returns a job with all unwritten records, unless one is still running.
    pub(super) fn next_job(&mut self) -> Option<DiskJob> {
        let last = Lsn(self.unwritten.last().filter(|_| !self.is_writing)?.number);
        self.is_writing = true;
        Some(DiskJob {
            records: mem::take(&mut self.unwritten),
            first_needed: self.first_needed,
            done: DiskDone { owner: (self.roster.disk, self.incarnation), last },
        })
    }

    pub(super) fn finish_job(&mut self, done: DiskDone) {
        assert!(
            self.is_writing && done.owner == (self.roster.disk, self.incarnation),
            "`disk_done` got the result of another node's job"
        );
        self.is_writing = false;
        self.durable = done.last;
    }
}

impl<C> RawNode<C> {
    pub(super) fn save_core_records(&mut self) {
        for record in self.paxos.drain_records() {
            self.log.append(&Content::Core(record));
        }
    }

    pub(super) fn save_identity(&mut self) {
        self.paxos.reserve_lsn();
        let (roster, first_needed) = (Box::new(self.log.roster.clone()), self.log.first_needed);
        self.log.append(&Content::Identity { roster, first_needed });
    }

    /// Lets the next job delete the records below `first_needed`. That job first writes the
    /// identity again.
    pub(super) fn truncate_log(&mut self, first_needed: Lsn) {
        let log = &mut self.log;
        if first_needed.0 > log.first_needed {
            let count = (first_needed.0 - log.first_needed) as usize;
            log.bytes -= log.sizes.drain(..count).sum::<u64>();
            log.first_needed = first_needed.0;
            self.save_identity();
        }
    }
}
