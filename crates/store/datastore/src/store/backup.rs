//! A group's part in a backup: it stops changing for a moment, and keeps an *image* of that state.
//!
//! ```text
//!   Ended ── Pause ──▶ Paused ── Resume ──▶ Resumed ── End ──▶ Ended
//!                         └────────────── End ──────────────────▶
//! ```
//!
//! A paused group applies no other command. `Resume` succeeds only if the pause has lasted until
//! then, and an id pauses a group only once. [`BackupDriver`](crate::backup::BackupDriver) relies on that.
//! The leader logs `End` if the client is silent, so a timer can fail a backup but not falsify it.
//!
//! The image is not in snapshots, and no response to a command depends on it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use shardkv::{
    ConfigNum, Gid, ShardId,
    layer::{Fate, FormerEntry, Phase, Shard},
};
use table::{KeyRange, Page, Scan, Version};
use txn2pc::{
    TxnId,
    layer::{ShardTxns, TxnStatus},
};

use crate::{Store, store::Lower};

/// The longest pause that a client can ask for.
pub const MAX_PAUSE: Duration = Duration::from_secs(4);
/// The shortest limit of a pause, because the leader's timer must lie in the future.
const MIN_PAUSE: Duration = Duration::from_millis(1);
/// How far an id's number may exceed the latest. A wild one would leave none for later backups.
const MAX_NUMBER_STEP: u64 = 1 << 32;
/// The maximum number of transactions in one query or reply about an image.
pub(crate) const MAX_TXNS_PER_QUERY: usize = 1024;

/// Identifies one attempt at a backup. A higher id ends the backup of a lower one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackupId {
    /// One more than the highest number that the client has found in the groups.
    pub number: u64,
    /// A random number, which tells concurrent clients apart.
    pub nonce: u64,
}

/// A step of a backup that goes through a group's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupCommand {
    /// Takes the image and pauses the group, for at most this long.
    Pause(BackupId, Duration),
    /// Ends the pause, and keeps the image.
    Resume(BackupId),
    /// Ends the pause, and frees the image.
    End(BackupId),
}

/// A read for a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupQuery {
    /// Returns the group's present [`Inventory`].
    Inventory,
    /// Reads a shard of the image.
    Image {
        /// The backup that has taken the image.
        id: BackupId,
        /// The shard.
        shard: ShardId,
        /// What to read.
        query: ImageQuery,
    },
}

/// A read of one shard of an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageQuery {
    /// Lists the prepared transactions after this one.
    Prepared(TxnId),
    /// Returns those of these transactions that the shard has committed.
    Committed(Vec<TxnId>),
    /// Reads a page of keys.
    Keys {
        /// The key at which the page starts.
        start: Bytes,
        /// The prepared transactions whose writes the page includes.
        committed: BTreeSet<TxnId>,
    },
}

/// The reply to a [`BackupCommand`] or a [`BackupQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupReply {
    /// What the group holds. In reply to `Pause`, it describes the image.
    Inventory(Inventory),
    /// `Resume` or `End` has succeeded.
    Ok,
    /// The backup has ended at this group, or the leader lacks its image.
    Refused,
    /// Prepared transactions in order, with their participants. Empty after the last.
    Prepared(Vec<(TxnId, Vec<ShardId>)>),
    /// Committed transactions.
    Committed(Vec<TxnId>),
    /// A page of keys.
    Keys(Page),
}

/// The shards of a group, as a backup sees them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// The highest id that the group has seen.
    pub last_backup: BackupId,
    /// The served and the frozen shards.
    pub copies: Vec<ShardCopy>,
    /// The incoming shards, each with the configuration that reassigned it.
    pub incoming: Vec<(ShardId, ConfigNum)>,
}

/// A complete copy of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardCopy {
    /// The shard.
    pub shard: ShardId,
    /// `None` if the shard is served. Otherwise its new owner, and the configuration that named it.
    pub frozen_for: Option<(Gid, ConfigNum)>,
    /// The number of keys.
    pub keys: u64,
    /// Whether a transaction is prepared in it.
    pub has_prepared: bool,
    /// The latest version.
    pub last_version: Version,
}

/// How far the latest backup has come at a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum BackupPhase {
    /// Carries the time limit of the pause.
    Paused(Duration),
    Resumed,
    #[default]
    Ended,
}

/// The latest backup of a group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct BackupState {
    pub(crate) id: BackupId,
    pub(crate) phase: BackupPhase,
    #[serde(skip)]
    image: Option<Arc<BTreeMap<ShardId, Shard<ShardTxns>>>>,
}

/// Ignores the image, which is not replicated state.
impl PartialEq for BackupState {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id && self.phase == other.phase
    }
}

impl Eq for BackupState {}

impl<P: Lower> Store<P> {
    /// Takes a step of the diagram above, or refuses it.
    pub(crate) fn apply_backup(&mut self, command: BackupCommand) -> BackupReply {
        let BackupState { id: latest, phase, .. } = self.backup;
        match command {
            BackupCommand::Pause(id, _) | BackupCommand::End(id)
                if id.number.saturating_sub(latest.number) > MAX_NUMBER_STEP =>
            {
                BackupReply::Refused
            }
            BackupCommand::Pause(id, limit) if id > latest => {
                let shards = self.copies().map(|(copy, shard)| (copy.shard, shard.clone()));
                let image = Some(Arc::new(shards.collect()));
                let phase = BackupPhase::Paused(limit.clamp(MIN_PAUSE, MAX_PAUSE));
                self.backup = BackupState { id, phase, image };
                BackupReply::Inventory(self.inventory())
            }
            // The client has repeated its request. The group has not changed since the first one.
            BackupCommand::Pause(id, _) if id == latest && self.is_paused() => {
                BackupReply::Inventory(self.inventory())
            }
            BackupCommand::Resume(id) if id == latest && phase != BackupPhase::Ended => {
                self.backup.phase = BackupPhase::Resumed;
                BackupReply::Ok
            }
            // An `End` may overtake its `Pause`. Taking its id makes the group refuse that `Pause`.
            BackupCommand::End(id) if id >= latest => {
                self.backup = BackupState { id, ..BackupState::default() };
                BackupReply::Ok
            }
            _ => BackupReply::Refused,
        }
    }

    /// Ends the latest backup. A state that is recovered from a minority needs this, because it may
    /// lack the end of a pause.
    pub fn end_backup(&mut self) {
        self.apply_backup(BackupCommand::End(self.backup.id));
    }

    /// Returns whether the group applies only the commands of a backup.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        matches!(self.backup.phase, BackupPhase::Paused(_))
    }

    pub(crate) fn query_backup(&self, query: BackupQuery) -> BackupReply {
        let BackupQuery::Image { id, shard, query } = query else {
            return BackupReply::Inventory(self.inventory());
        };
        if self.backup.id == id
            && let Some(image) = &self.backup.image
            && let Some(shard) = image.get(&shard)
        {
            read_image(shard, query)
        } else {
            BackupReply::Refused
        }
    }

    fn inventory(&self) -> Inventory {
        let incoming = self.group().owned().filter_map(|(shard, owned)| match owned.phase {
            Phase::Incoming { config, .. } => Some((shard, config)),
            Phase::Serving | Phase::Outgoing { .. } => None,
        });
        // The map keeps only the newer of two copies of a shard.
        let copies: BTreeMap<_, _> = self.copies().map(|(copy, _)| (copy.shard, copy)).collect();
        Inventory {
            last_backup: self.backup.id,
            copies: copies.into_values().collect(),
            incoming: incoming.collect(),
        }
    }

    /// Returns the frozen and the served shards. Of two copies of a shard, the newer comes later.
    fn copies(&self) -> impl Iterator<Item = (ShardCopy, &Shard<ShardTxns>)> {
        let frozen = self.group().former().filter_map(|FormerEntry { shard: id, config, copy }| {
            let Fate::FrozenFor(to) = copy.fate() else { return None };
            Some((describe(id, &copy.shard, Some((to, config))), &copy.shard))
        });
        let served =
            self.group().served_shards().map(|(id, shard)| (describe(id, shard, None), shard));
        frozen.chain(served)
    }
}

fn describe(
    id: ShardId,
    shard: &Shard<ShardTxns>,
    frozen_for: Option<(Gid, ConfigNum)>,
) -> ShardCopy {
    ShardCopy {
        shard: id,
        frozen_for,
        keys: shard.table().len() as u64,
        has_prepared: !shard.attachment.intents.is_empty(),
        last_version: shard.last_version(),
    }
}

/// Reads one shard of an image.
fn read_image(shard: &Shard<ShardTxns>, query: ImageQuery) -> BackupReply {
    let intents = &shard.attachment.intents;
    match query {
        ImageQuery::Prepared(after) => {
            let later = intents.iter().filter(|(id, _)| **id > after).take(MAX_TXNS_PER_QUERY);
            BackupReply::Prepared(
                later.map(|(id, intent)| (*id, intent.participants.clone())).collect(),
            )
        }
        ImageQuery::Committed(mut txns) => {
            let is_expired = false; // It matters only for a transaction without a stored status.
            txns.retain(|id| shard.attachment.status(*id, is_expired) == TxnStatus::Committed);
            BackupReply::Committed(txns)
        }
        ImageQuery::Keys { start, committed } => {
            // A query cannot change the image, so each page applies the writes to a clone.
            let mut table = shard.table().clone();
            for (id, intent) in intents {
                if committed.contains(id) {
                    for (key, write) in &intent.writes {
                        table.write(key, write);
                    }
                }
            }
            BackupReply::Keys(Scan::new(KeyRange { start, end: None }).read([&table]))
        }
    }
}
