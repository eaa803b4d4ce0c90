//! The records of a node, their recovery, and the jobs that write them.
//!
//! Besides the core's records, the log holds *marks*, which name the first record that is still needed.
//! A mark is written at each start, and before older records are deleted. With the last mark, recovery
//! can tell deleted records from lost ones. If that mark names record 40, any record below 40 may be
//! missing. A gap from 40 on is an error, because the node may have lost a promise or a vote.

use std::{collections::VecDeque, io, mem};

use protocol::{Lsn, record};
use serde::{Deserialize, Serialize};

use super::RawNode;
use crate::{Error, Storage, StoredRecord, core, library::error::invalid_data};

/// The content of a [`StoredRecord`].
#[derive(Serialize, Deserialize)]
enum Content {
    Core(core::NodeRecord),
    Mark { storage: u64, first_needed: u64 },
}

/// Returns the core's record in `stored`, if it holds one.
#[cfg(feature = "testing")]
pub(crate) fn core_record(stored: &StoredRecord) -> Option<core::NodeRecord> {
    let Content::Core(record) = record::decode(&stored.data).ok()? else { return None };
    Some(record)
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
    /// The incarnation of the node that made the job.
    incarnation: u64,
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

/// The number and the size of a record that was loaded.
struct Loaded {
    number: u64,
    size: u64,
}

/// A node's view of its storage.
pub(super) struct Log {
    /// A random number that was drawn for the empty storage. Each mark repeats the number, so that the
    /// incarnations of a new storage differ from those of an earlier storage.
    storage: u64,
    /// The number of the first record since `open`.
    opened_at: u64,
    pub(super) durable: Lsn,
    first_needed: u64,
    /// The size of each record from `first_needed` on, in bytes.
    sizes: VecDeque<u64>,
    /// The sum of `sizes`.
    pub(super) bytes: u64,
    /// The bytes loaded or appended since the last `CompactionDue`.
    pub(super) growth: u64,
    /// The bytes appended since `open`. Unlike `bytes`, this never shrinks.
    pub(super) appended_bytes: u64,
    /// The records of the next job.
    unwritten: Vec<StoredRecord>,
    is_writing: bool,
}

impl Log {
    /// Checks that `records` are complete. Returns the log and the core's records. Only an empty log
    /// uses `random`.
    pub(super) fn recover(
        random: u64,
        records: Vec<StoredRecord>,
    ) -> Result<(Self, Vec<(Lsn, core::NodeRecord)>), Error> {
        let mut last_mark = None;
        let mut core_records = Vec::new();
        let mut loaded = Vec::new();
        for StoredRecord { number, data } in records {
            let damaged = |error| invalid_data(format!("record {number} is unreadable: {error}"));
            match record::decode(&data).map_err(damaged)? {
                Content::Core(record) => core_records.push((Lsn(number), record)),
                Content::Mark { storage, first_needed } => {
                    last_mark = Some((storage, first_needed));
                }
            }
            loaded.push(Loaded { number, size: data.len() as u64 });
        }

        // The last mark says where the log begins. Only a new storage has no mark.
        let (storage, first_needed) = match last_mark {
            None if loaded.is_empty() => (random / 2, 1),
            Some((storage, first)) if loaded.iter().any(|record| record.number == first) => {
                (storage, first)
            }
            _ => return Err(invalid_data("the first records of the log are missing").into()),
        };

        // The storage may still have any of the older records. The later ones must have no gap.
        core_records.retain(|(lsn, _)| lsn.0 >= first_needed);
        let needed = loaded.into_iter().skip_while(|record| record.number < first_needed);
        let mut next = first_needed;
        let mut sizes = VecDeque::new();
        for Loaded { number, size } in needed {
            if number != next {
                return Err(invalid_data(format!("expected record {next}, found {number}")).into());
            }
            next += 1;
            sizes.push_back(size);
        }

        let bytes = sizes.iter().sum();
        let log = Self {
            storage,
            opened_at: next,
            durable: Lsn(next - 1),
            first_needed,
            sizes,
            bytes,
            growth: bytes,
            appended_bytes: 0,
            unwritten: Vec::new(),
            is_writing: false,
        };
        Ok((log, core_records))
    }

    /// Returns a number that tells this start of the node from all others, once it [is
    /// open](Self::is_open).
    pub(super) fn incarnation(&self) -> u64 {
        self.storage.wrapping_add(self.opened_at)
    }

    /// Returns whether the first record since `open` is durable. The node sends nothing before that.
    pub(super) fn is_open(&self) -> bool {
        self.durable.0 >= self.opened_at
    }

    fn append(&mut self, content: &Content) {
        let mut data = Vec::new();
        record::encode(content, &mut data);

        let number = self.first_needed + self.sizes.len() as u64;
        let size = data.len() as u64;
        self.sizes.push_back(size);
        self.bytes += size;
        self.growth += size;
        self.appended_bytes += size;
        self.unwritten.push(StoredRecord { number, data });
    }

    /// Returns a job with all unwritten records, unless one is still running.
    pub(super) fn next_job(&mut self) -> Option<DiskJob> {
        if self.is_writing {
            return None;
        }
        let last = Lsn(self.unwritten.last()?.number);

        self.is_writing = true;
        Some(DiskJob {
            records: mem::take(&mut self.unwritten),
            first_needed: self.first_needed,
            done: DiskDone { incarnation: self.incarnation(), last },
        })
    }

    pub(super) fn finish_job(&mut self, done: DiskDone) {
        assert!(
            self.is_writing && done.incarnation == self.incarnation(),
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

    pub(super) fn save_mark(&mut self) {
        // The number of a record is also its LSN, so the core must skip the number of the mark.
        self.paxos.reserve_lsn();
        let Log { storage, first_needed, .. } = self.log;
        self.log.append(&Content::Mark { storage, first_needed });
    }

    /// Lets the next job delete the records below `first_needed`. That job first writes a mark.
    pub(super) fn truncate_log(&mut self, first_needed: Lsn) {
        let log = &mut self.log;
        if first_needed.0 > log.first_needed {
            let count = (first_needed.0 - log.first_needed) as usize;
            log.bytes -= log.sizes.drain(..count).sum::<u64>();
            log.first_needed = first_needed.0;
            self.save_mark();
        }
    }
}
