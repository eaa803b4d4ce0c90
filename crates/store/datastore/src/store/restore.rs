//! A group's part in a restore: it refuses its clients while one of its shards is being restored.
//!
//! ```text
//!   Open ── Begin ──▶ Clearing ── last Clear ──▶ Writing ── End ──▶ Open
//!                        ▲                          │
//!                        └─ Begin of a higher id ───┘
//! ```
//!
//! Each shard has its own [`RestoreMark`], which moves with it. So a group that forms during a restore refuses
//! its clients too. A step changes only the shards that have its id, so a higher id fences a lower one.
//!
//! A restore deletes and writes keys only after it has closed all shards, and an open shard closes only if
//! it is empty. So a restore never deletes a key that a client has written. It opens shards only after
//! it has written all keys. So one open shard with the keys of a restore proves that all have arrived.

use std::collections::BTreeMap;

use paxosrsm::Codec;
use serde::{Deserialize, Serialize};
use shardkv::{
    ShardId,
    transfer::{TransferChunk, TransferCursor, TransferItem},
};
use table::Write;

use crate::{
    Command, Query, Response, Store,
    restore::{Put, RestoreCommand, RestoreId, RestoreMark, RestorePhase, RestoreStep},
    store::{Lower, backup::BackupCommand},
};

/// The maximum number of keys that one [`RestoreStep::Clear`] deletes.
pub const MAX_KEYS_PER_CLEAR: usize = 4096;
/// The memory of a key in a table in bytes, without its contents and its value.
pub(super) const STORED_KEY_BYTES: usize = 64;

/// What the clients of a closed group are told.
pub const RESTORE_UNFINISHED: &str = "a restore has not finished, so the store refuses clients: \
    wait for it, repeat it, or give it up with `synod restore --abort`";

/// The marks of a group's shards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestoreState {
    /// At most one entry for each shard of the store. A shard that has left keeps its entry, because its
    /// new owner may still ask for the last chunk.
    marks: BTreeMap<ShardId, RestoreMark>,
    /// Whether a served shard is closed. Every request needs this, so it is not computed anew.
    is_closed: bool,
}

impl<P: Lower> Store<P> {
    /// Returns whether the group refuses its clients, because a restore has not finished.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.restore.is_closed
    }

    /// Returns whether the group refuses `command`. Moves, expiry and the ends of transactions go on.
    pub(crate) fn is_closed_to_command(&self, command: &Command) -> bool {
        use txn2pc::Command::{Exec, Prepare, Shardkv};
        self.is_closed()
            && matches!(
                command,
                Command::Txn2pc(Exec { .. } | Prepare { .. } | Shardkv(shardkv::Command::Write(_)))
                    | Command::StartWatch(_)
                    | Command::DeleteListed(_)
                    | Command::Backup(BackupCommand::Pause(..))
            )
    }

    /// Returns whether the group refuses `query`. Those of operators and of moves go on.
    pub(crate) fn is_closed_to_query(&self, query: &Query) -> bool {
        use txn2pc::Query::{Read, ReadForUpdate, Shardkv, Validate};
        self.is_closed()
            && matches!(
                query,
                Query::Txn2pc(
                    Read(_) | ReadForUpdate { .. } | Validate(_) | Shardkv(shardkv::Query::Get(_))
                ) | Query::Scan(..)
                    | Query::Changes(_)
            )
    }

    /// Takes a step of the diagram above, and returns the marks that the shards have afterwards.
    pub(crate) fn apply_restore(&mut self, command: RestoreCommand) -> Response {
        let RestoreCommand { id, mut shards, step } = command;
        if let Some(hints) = self.group().wrong_group_for_all(&shards) {
            return Response::WrongGroup(hints);
        }

        shards.retain(|shard| self.group().is_serving(*shard));
        match step {
            RestoreStep::Begin => self.begin_restore(id, &shards),
            RestoreStep::Clear => self.clear(id, &shards),
            RestoreStep::Write(puts) => self.write_restored(id, puts),
            RestoreStep::End => self.end_restore(id, &shards),
        }
        self.update_is_closed();
        Response::Marks(self.marks(&shards))
    }

    fn begin_restore(&mut self, id: RestoreId, shards: &[ShardId]) {
        for &shard in shards {
            let mark = self.mark(shard);
            if id <= mark.id {
                continue;
            }

            // A shard that stays open takes the id too, so that no lower one can close it later.
            let is_in_use = mark.phase == RestorePhase::Open && !self.is_empty(shard);
            let phase = if is_in_use { RestorePhase::Open } else { RestorePhase::Clearing };
            self.restore.marks.insert(shard, RestoreMark { id, phase, ..mark });
        }
    }

    /// Returns whether a served shard has no key, and no prepared transaction that could add one.
    fn is_empty(&self, shard: ShardId) -> bool {
        let shard = self.group().serving(shard).expect("the shard is served");
        shard.table().is_empty() && shard.attachment.intents.is_empty()
    }

    /// Deletes up to [`MAX_KEYS_PER_CLEAR`] keys. A shard that is empty then waits for the restore's keys,
    /// and a delayed `Clear` no longer touches it.
    fn clear(&mut self, id: RestoreId, shards: &[ShardId]) {
        let mut keys_left = MAX_KEYS_PER_CLEAR;
        for &shard in shards {
            if !self.mark(shard).is_at(id, RestorePhase::Clearing) {
                continue;
            }

            let table = self.table(shard).expect("the shard is served");
            let keys: Vec<_> = table.iter_from(&[]).take(keys_left).map(|(key, _)| key).collect();
            keys_left -= keys.len();
            self.delete(keys);
            if self.is_empty(shard) {
                let mark = RestoreMark { id, phase: RestorePhase::Writing, keys_of: id };
                self.restore.marks.insert(shard, mark);
            }
        }
    }

    fn write_restored(&mut self, id: RestoreId, puts: Vec<Put>) {
        for Put { key, value, deadline } in puts {
            if !self.mark(self.group().map().shard_of(&key)).is_at(id, RestorePhase::Writing) {
                continue;
            }
            if deadline.is_some() {
                // The leader logs ticks only once the group has had a time.
                self.now.get_or_insert_default();
            }
            self.participant.borrow_mut().write_if_unlocked(&key, &Write::Set { value, deadline });
        }
    }

    fn end_restore(&mut self, id: RestoreId, shards: &[ShardId]) {
        for &shard in shards {
            let mark = self.mark(shard);
            if mark.id == id {
                self.restore.marks.insert(shard, RestoreMark { phase: RestorePhase::Open, ..mark });
            }
        }
    }

    fn mark(&self, shard: ShardId) -> RestoreMark {
        self.restore.marks.get(&shard).copied().unwrap_or_default()
    }

    /// Returns the marks of those of `shards` that are served here.
    pub(crate) fn marks(&self, shards: &[ShardId]) -> Vec<(ShardId, RestoreMark)> {
        let served = shards.iter().filter(|shard| self.group().is_serving(**shard));
        served.map(|&shard| (shard, self.mark(shard))).collect()
    }

    /// Call this after a mark, or the set of served shards, has changed.
    pub(crate) fn update_is_closed(&mut self) {
        let mut closed =
            self.restore.marks.iter().filter(|(_, mark)| mark.phase != RestorePhase::Open);
        self.restore.is_closed = closed.any(|(shard, _)| self.group().is_serving(*shard));
    }

    /// Adds the mark of `shard` to its last chunk. The shard is frozen by then, so the mark is final.
    pub(crate) fn send_mark(&self, shard: ShardId, chunk: &mut TransferChunk) {
        if chunk.next == TransferCursor::End
            && let Some(mark) = self.restore.marks.get(&shard)
        {
            chunk.items.push(TransferItem::Metadata(mark.to_bytes()));
        }
    }

    /// Keeps the `mark` that a shard has brought along, in place of one from its earlier stay. A shard
    /// of a lost group brings none.
    pub(crate) fn receive_mark(&mut self, shard: ShardId, mark: Option<RestoreMark>) {
        match mark {
            Some(mark) => self.restore.marks.insert(shard, mark),
            None => self.restore.marks.remove(&shard),
        };
    }
}

/// Returns the mark in the chunk that `command` installs, if there is one.
pub(super) fn mark_in(command: &txn2pc::Command) -> Option<RestoreMark> {
    use shardkv::{Command::Migrator, MigratorCommand::Install};
    let txn2pc::Command::Shardkv(Migrator(Install { chunk, .. })) = command else { return None };
    let TransferItem::Metadata(mark) = chunk.items.last()? else { return None };
    RestoreMark::decode(mark)
}
