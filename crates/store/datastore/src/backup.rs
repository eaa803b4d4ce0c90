//! Takes a backup of all groups at one moment. Does no I/O.
//!
//! Copies that groups take at different moments can split a transaction, or hold a write without an
//! earlier one that caused it. So all groups stop changing for one common moment:
//!
//! ```text
//!   ask who is up ─▶ Pause all ─▶ Resume all ─▶ prepared transactions ─▶ their statuses ─▶ keys
//! ```
//!
//! `Resume` is sent only after every `Pause` is answered. If each one succeeds, all groups were
//! paused when the first was sent. Their images are then what a power failure at that moment would
//! have left, and the votes decide the open transactions: one is committed if any participant has
//! committed it, or all have prepared it.
//!
//! `store/backup.rs` has the group's side.

#![deny(clippy::disallowed_methods)]

pub(crate) mod rounds;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use shardmaster::{Gid, ShardId};
use table::{Entry, Version};
use txn2pc::TxnId;

use crate::{
    Command, Query,
    store::backup::{
        BackupCommand, BackupId, BackupQuery, BackupReply, ImageQuery, Inventory,
        MAX_TXNS_PER_QUERY, ShardCopy,
    },
};

/// What is known of a backup before it is downloaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSummary {
    /// The number of keys, without those that transactions in progress create or delete.
    pub keys: u64,
    /// The highest version that the store had issued.
    pub last_version: Version,
}

/// The reason why a backup has failed. It has changed no key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupFailed {
    /// The store no longer has the state that was being downloaded.
    #[error(
        "the backup was interrupted by a failover, by another backup, by slow disks, or by a pause \
         of a minute: repeat it"
    )]
    ImageLost,
    /// No attempt found all groups at one moment. Carries the last obstacle.
    #[error("no backup was taken, because {0}: check the store's status, then repeat it")]
    NoCommonMoment(String),
}

/// The error of a backup.
pub type BackupError = net::ClientError<BackupFailed>;

/// A request of a backup to one group. It may be delivered more than once.
#[derive(Clone, Debug, PartialEq)]
pub enum BackupRequest {
    /// A [`Command::Backup`].
    Command(Command),
    /// A [`Query::Backup`].
    Query(Query),
}

/// What the present round asks for. The stages follow each other in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Inventory,
    Pause,
    Resume,
    Prepared,
    Committed,
    Keys,
}

/// A transaction that is prepared in some shard of the images.
#[derive(Clone, Debug, Default)]
struct OpenTxn {
    participants: Vec<ShardId>,
    prepared_in: BTreeSet<ShardId>,
    is_committed_somewhere: bool,
}

impl OpenTxn {
    fn is_committed(&self) -> bool {
        self.is_committed_somewhere || self.unprepared().next().is_none()
    }

    fn unprepared(&self) -> impl Iterator<Item = ShardId> {
        self.participants.iter().copied().filter(|shard| !self.prepared_in.contains(shard))
    }
}

/// The copy of a shard that the backup takes, and the group whose image has it.
#[derive(Clone, Debug)]
struct Source {
    gid: Gid,
    copy: ShardCopy,
}

/// One read of a group's image.
#[derive(Clone, Debug)]
struct Read {
    shard: ShardId,
    query: ImageQuery,
}

/// One attempt at a backup. It works in rounds: send all [`requests`](Self::requests) at once, and
/// pass all their replies to [`on_replies`](Self::on_replies).
#[derive(Clone, Debug)]
pub struct BackupDriver {
    id: BackupId,
    pause_limit: Duration,
    shards: u16,
    /// At first all groups that may have a shard, and then those that have answered.
    groups: Vec<Gid>,
    stage: Stage,
    /// The source of each shard.
    sources: Vec<Source>,
    open_txns: BTreeMap<TxnId, OpenTxn>,
    /// The reads that remain in this stage. All groups are read at once, because one that is not read
    /// for a while frees its image.
    reads: BTreeMap<Gid, VecDeque<Read>>,
}

impl BackupDriver {
    /// Begins a backup of `shards` shards in `groups`. A group resumes by itself after `pause_limit`.
    /// `nonce` must be random outside a simulation.
    #[must_use]
    pub fn new(groups: Vec<Gid>, shards: u16, pause_limit: Duration, nonce: u64) -> Self {
        Self {
            id: BackupId { number: 0, nonce },
            pause_limit,
            shards,
            groups,
            stage: Stage::Inventory,
            sources: Vec::new(),
            open_txns: BTreeMap::new(),
            reads: BTreeMap::new(),
        }
    }

    /// Returns the requests of this round, at most one for each group. None are left at the end.
    #[must_use]
    pub fn requests(&self) -> Vec<(Gid, BackupRequest)> {
        let query = |query| BackupRequest::Query(Query::Backup(query));
        match self.stage {
            Stage::Inventory => self.to_all(&query(BackupQuery::Inventory)),
            Stage::Pause => self.command(BackupCommand::Pause(self.id, self.pause_limit)),
            Stage::Resume => self.command(BackupCommand::Resume(self.id)),
            Stage::Prepared | Stage::Committed | Stage::Keys => {
                let mut requests = Vec::new();
                for (&gid, reads) in &self.reads {
                    let read = reads[0].clone();
                    let image =
                        BackupQuery::Image { id: self.id, shard: read.shard, query: read.query };
                    requests.push((gid, query(image)));
                }
                requests
            }
        }
    }

    /// Ends a round, and returns the keys that it has read. A group that has not answered in time is
    /// missing from `replies`.
    ///
    /// # Errors
    ///
    /// If the attempt has failed. Send the [`end_requests`](Self::end_requests) then.
    pub fn on_replies(
        &mut self,
        mut replies: BTreeMap<Gid, BackupReply>,
    ) -> Result<Vec<(Bytes, Entry)>, BackupFailed> {
        let mut entries = Vec::new();
        match self.stage {
            Stage::Inventory => self.on_inventories(&inventories(replies))?,
            Stage::Pause => {
                let images = inventories(replies);
                self.require_all("did not pause in time", |gid| images.contains_key(gid))?;
                self.sources = choose_sources(&images, self.shards)?;
                self.stage = Stage::Resume;
            }
            Stage::Resume => {
                let has_resumed = |gid: &Gid| replies.get(gid) == Some(&BackupReply::Ok);
                self.require_all("did not confirm its pause in time", has_resumed)?;
                self.begin_reads(Stage::Prepared);
            }
            Stage::Prepared | Stage::Committed | Stage::Keys => {
                for (gid, mut reads) in std::mem::take(&mut self.reads) {
                    entries.extend(self.on_read(&mut reads, replies.remove(&gid))?);
                    if !reads.is_empty() {
                        self.reads.insert(gid, reads);
                    }
                }
            }
        }

        // A stage may have nothing to read, so one reply can end two stages.
        if self.reads.is_empty() && self.stage == Stage::Prepared {
            self.begin_reads(Stage::Committed);
        }
        if self.reads.is_empty() && self.stage == Stage::Committed {
            self.begin_reads(Stage::Keys);
        }
        Ok(entries)
    }

    /// Returns the summary, once only the keys remain to be read.
    #[must_use]
    pub fn summary(&self) -> Option<BackupSummary> {
        if self.stage != Stage::Keys {
            return None;
        }
        let copies = self.sources.iter().map(|source| source.copy);
        let last_version = copies.clone().map(|copy| copy.last_version).max()?;
        Some(BackupSummary { keys: copies.map(|copy| copy.keys).sum(), last_version })
    }

    /// Returns the requests that end the pauses and free the images. Their replies do not matter.
    #[must_use]
    pub fn end_requests(&self) -> Vec<(Gid, BackupRequest)> {
        match self.stage {
            Stage::Inventory => Vec::new(),
            _ => self.command(BackupCommand::End(self.id)),
        }
    }

    /// Goes on with the groups that answer, unless a silent one may be needed for a shard.
    fn on_inventories(&mut self, found: &BTreeMap<Gid, Inventory>) -> Result<(), BackupFailed> {
        // If all groups have answered, a missing shard may still arrive before the pause.
        if choose_sources(found, self.shards).is_err() {
            self.require_all("does not answer", |gid| found.contains_key(gid))?;
        }

        // A group pauses only for a higher id than it has seen.
        let highest = found.values().map(|inventory| inventory.last_backup.number).max();
        self.id.number = highest.unwrap_or(0).saturating_add(1);
        self.groups = found.keys().copied().collect();
        self.stage = Stage::Pause;
        Ok(())
    }

    /// Enters a stage that reads the images, and queues its first reads.
    fn begin_reads(&mut self, stage: Stage) {
        self.stage = stage;
        for &Source { gid, copy } in &self.sources {
            for query in self.first_queries(copy) {
                self.reads.entry(gid).or_default().push_back(Read { shard: copy.shard, query });
            }
        }
    }

    /// Returns the queries with which the present stage begins to read one shard.
    fn first_queries(&self, copy: ShardCopy) -> Vec<ImageQuery> {
        let shard = copy.shard;
        match self.stage {
            Stage::Prepared if copy.has_prepared => vec![ImageQuery::Prepared(TxnId::NONE)],
            // A participant in which a transaction is not prepared may have committed it already.
            Stage::Committed => {
                let unknown: Vec<_> = self
                    .open_txns_where(|txn| txn.unprepared().any(|other| other == shard))
                    .collect();
                let parts = unknown.chunks(MAX_TXNS_PER_QUERY);
                parts.map(|txns| ImageQuery::Committed(txns.to_vec())).collect()
            }
            // A shard without keys may get some from a prepared transaction.
            Stage::Keys if copy.keys > 0 || copy.has_prepared => {
                let committed = self
                    .open_txns_where(|txn| txn.prepared_in.contains(&shard) && txn.is_committed());
                vec![ImageQuery::Keys { start: Bytes::new(), committed: committed.collect() }]
            }
            _ => Vec::new(),
        }
    }

    fn open_txns_where(&self, condition: impl Fn(&OpenTxn) -> bool) -> impl Iterator<Item = TxnId> {
        self.open_txns.iter().filter(move |(_, txn)| condition(txn)).map(|(id, _)| *id)
    }

    /// Handles the reply to the first of a group's `reads`, and replaces it by its continuation.
    fn on_read(
        &mut self,
        reads: &mut VecDeque<Read>,
        reply: Option<BackupReply>,
    ) -> Result<Vec<(Bytes, Entry)>, BackupFailed> {
        let Read { shard, query } = reads.pop_front().expect("a group without reads is not asked");
        match (query, reply) {
            (ImageQuery::Prepared(_), Some(BackupReply::Prepared(txns))) => {
                if let Some(&(last, _)) = txns.last() {
                    reads.push_front(Read { shard, query: ImageQuery::Prepared(last) });
                }
                for (id, participants) in txns {
                    let txn = self.open_txns.entry(id).or_default();
                    txn.participants = participants;
                    txn.prepared_in.insert(shard);
                }
                Ok(Vec::new())
            }
            (ImageQuery::Committed(_), Some(BackupReply::Committed(txns))) => {
                for id in txns {
                    if let Some(txn) = self.open_txns.get_mut(&id) {
                        txn.is_committed_somewhere = true;
                    }
                }
                Ok(Vec::new())
            }
            (ImageQuery::Keys { committed, .. }, Some(BackupReply::Keys(page))) => {
                if let Some(start) = page.next {
                    reads.push_front(Read { shard, query: ImageQuery::Keys { start, committed } });
                }
                Ok(page.entries)
            }
            _ => Err(BackupFailed::ImageLost),
        }
    }

    /// Fails unless each group `is_ok`. `failure` continues the name of the first that is not.
    fn require_all(&self, failure: &str, is_ok: impl Fn(&Gid) -> bool) -> Result<(), BackupFailed> {
        match self.groups.iter().find(|gid| !is_ok(gid)) {
            Some(gid) => Err(BackupFailed::NoCommonMoment(format!("{gid} {failure}"))),
            None => Ok(()),
        }
    }

    fn command(&self, command: BackupCommand) -> Vec<(Gid, BackupRequest)> {
        self.to_all(&BackupRequest::Command(Command::Backup(command)))
    }

    fn to_all(&self, request: &BackupRequest) -> Vec<(Gid, BackupRequest)> {
        self.groups.iter().map(|gid| (*gid, request.clone())).collect()
    }
}

/// Returns those of the replies that are inventories.
fn inventories(replies: BTreeMap<Gid, BackupReply>) -> BTreeMap<Gid, Inventory> {
    let mut inventories = BTreeMap::new();
    for (gid, reply) in replies {
        if let BackupReply::Inventory(inventory) = reply {
            inventories.insert(gid, inventory);
        }
    }
    inventories
}

/// Returns the current copy of each shard, in the order of the shards.
///
/// A frozen copy is current only while its new owner still waits for it. Otherwise the shard may
/// have been written since, at a group that this backup does not know.
fn choose_sources(
    groups: &BTreeMap<Gid, Inventory>,
    shards: u16,
) -> Result<Vec<Source>, BackupFailed> {
    let mut current = BTreeMap::new();
    for (&gid, inventory) in groups {
        for &copy in &inventory.copies {
            let is_current = copy.frozen_for.is_none_or(|(to, config)| {
                groups.get(&to).is_some_and(|owner| owner.incoming.contains(&(copy.shard, config)))
            });
            if is_current {
                current.insert(copy.shard, Source { gid, copy });
            }
        }
    }

    let mut sources = Vec::new();
    for shard in (0..shards).map(ShardId) {
        let Some(source) = current.remove(&shard) else {
            return Err(BackupFailed::NoCommonMoment(format!("no group had {shard}")));
        };
        sources.push(source);
    }
    Ok(sources)
}
