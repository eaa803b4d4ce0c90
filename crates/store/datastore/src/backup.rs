//! Takes a backup of all groups at one moment. Does no I/O.
//!
//! Copies that groups take at different moments can split a transaction, or hold a write without an
//! earlier one that caused it. So all groups stop changing for one common moment:
//!
//! ```text
//!   ask who is up ─▶ Pause all ─▶ Resume all ─▶ prepared transactions ─▶ their records ─▶ keys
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
    BackupCommand, BackupId, BackupQuery, BackupReply, Command, ImageQuery, Inventory, Query,
    ShardCopy, store::backup::MAX_TXNS_PER_QUERY,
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
        "the backup was interrupted by a failover, by another backup, or by a pause of a minute: \
         repeat it"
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
    /// The group whose image has each shard.
    sources: Vec<(Gid, ShardCopy)>,
    open_txns: BTreeMap<TxnId, OpenTxn>,
    /// The reads that remain in this stage. All groups are read at once, because one that is not read
    /// for a while frees its image.
    reads: BTreeMap<Gid, VecDeque<(ShardId, ImageQuery)>>,
}

impl BackupDriver {
    /// Begins a backup of `shards` shards in `groups`. A group resumes by itself after `pause_limit`.
    /// `nonce` must be random outside a simulation.
    #[must_use]
    pub fn new(groups: Vec<Gid>, shards: u16, pause_limit: Duration, nonce: u64) -> Self {
        let id = BackupId { number: 0, nonce };
        let stage = Stage::Inventory;
        let (sources, open_txns, reads) = Default::default();
        Self { id, pause_limit, shards, groups, stage, sources, open_txns, reads }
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
                let first = self.reads.iter().map(|(gid, reads)| (*gid, reads[0].clone()));
                let image = |(shard, read)| query(BackupQuery::Image(self.id, shard, read));
                first.map(|(gid, read)| (gid, image(read))).collect()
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
                    self.reads.extend((!reads.is_empty()).then_some((gid, reads)));
                }
            }
        }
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
        let copies = || self.sources.iter().map(|(_, copy)| copy);
        let last_version =
            copies().map(|copy| copy.last_version).max().filter(|_| self.stage == Stage::Keys)?;
        Some(BackupSummary { keys: copies().map(|copy| copy.keys).sum(), last_version })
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
        if choose_sources(found, self.shards).is_err() {
            self.require_all("does not answer", |gid| found.contains_key(gid))?;
        }
        let highest = found.values().map(|inventory| inventory.last_backup.number).max();
        self.id.number = highest.unwrap_or(0).saturating_add(1);
        self.groups = found.keys().copied().collect();
        self.stage = Stage::Pause;
        Ok(())
    }

    fn begin_reads(&mut self, stage: Stage) {
        self.stage = stage;
        for &(gid, ShardCopy { shard, keys, has_prepared, .. }) in &self.sources {
            let txns = |is_selected: &dyn Fn(&OpenTxn) -> bool| {
                let selected = self.open_txns.iter().filter(|(_, txn)| is_selected(txn));
                selected.map(|(id, _)| *id).collect::<Vec<_>>()
            };
            let reads = match stage {
                Stage::Prepared if has_prepared => vec![ImageQuery::Prepared(TxnId::NONE)],
                Stage::Committed => {
                    let unknown = txns(&|txn| txn.unprepared().any(|other| other == shard));
                    let parts = unknown.chunks(MAX_TXNS_PER_QUERY);
                    parts.map(|txns| ImageQuery::Committed(txns.to_vec())).collect()
                }
                Stage::Keys if keys > 0 || has_prepared => {
                    let committed =
                        txns(&|it| it.prepared_in.contains(&shard) && it.is_committed());
                    vec![ImageQuery::Keys(Bytes::new(), BTreeSet::from_iter(committed))]
                }
                _ => Vec::new(),
            };
            for read in reads {
                self.reads.entry(gid).or_default().push_back((shard, read));
            }
        }
    }

    /// Handles the reply to the first of a group's `reads`, and replaces it by its continuation.
    fn on_read(
        &mut self,
        reads: &mut VecDeque<(ShardId, ImageQuery)>,
        reply: Option<BackupReply>,
    ) -> Result<Vec<(Bytes, Entry)>, BackupFailed> {
        let (shard, read) = reads.pop_front().expect("a group without reads is not asked");
        let (next, entries) = match (read, reply) {
            (ImageQuery::Prepared(_), Some(BackupReply::Prepared(txns))) => {
                let next = txns.last().map(|(id, _)| ImageQuery::Prepared(*id));
                for (id, participants) in txns {
                    let txn = self.open_txns.entry(id).or_default();
                    txn.participants = participants;
                    txn.prepared_in.insert(shard);
                }
                (next, Vec::new())
            }
            (ImageQuery::Committed(_), Some(BackupReply::Committed(txns))) => {
                for id in txns {
                    self.open_txns.entry(id).and_modify(|txn| txn.is_committed_somewhere = true);
                }
                (None, Vec::new())
            }
            (ImageQuery::Keys(_, committed), Some(BackupReply::Keys(page))) => {
                (page.next.map(|start| ImageQuery::Keys(start, committed)), page.entries)
            }
            _ => return Err(BackupFailed::ImageLost),
        };
        for next in next {
            reads.push_front((shard, next));
        }
        Ok(entries)
    }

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

fn inventories(replies: BTreeMap<Gid, BackupReply>) -> BTreeMap<Gid, Inventory> {
    let inventory = |(gid, reply)| match reply {
        BackupReply::Inventory(inventory) => Some((gid, inventory)),
        _ => None,
    };
    replies.into_iter().filter_map(inventory).collect()
}

/// Returns the current copy of each shard, in the order of the shards.
///
/// A frozen copy is current only while its new owner still waits for it. Otherwise the shard may
/// have been written since, at a group that this backup does not know.
fn choose_sources(
    groups: &BTreeMap<Gid, Inventory>,
    shards: u16,
) -> Result<Vec<(Gid, ShardCopy)>, BackupFailed> {
    let is_current = |copy: &&ShardCopy| {
        copy.frozen_for.is_none_or(|(to, config)| {
            groups.get(&to).is_some_and(|to| to.incoming.contains(&(copy.shard, config)))
        })
    };
    let mut current = BTreeMap::new();
    for (gid, inventory) in groups {
        current
            .extend(inventory.copies.iter().filter(is_current).map(|it| (it.shard, (*gid, *it))));
    }
    let missing = |shard| BackupFailed::NoCommonMoment(format!("no group had {shard}"));
    (0..shards)
        .map(ShardId)
        .map(|shard| current.remove(&shard).ok_or_else(|| missing(shard)))
        .collect()
}
