//! Deletes many keys and leaves nothing behind, so that it passes however full the group is.
//!
//! An ordinary delete leaves a session in its shard, which is larger than a small key. This command needs none:
//! it names the version of each key, and no version is used twice, so a repetition changes nothing.

use std::collections::BTreeSet;

use shardkv::{ShardId, layer::TableUpdate};
use table::Write;

use crate::{Response, Store, command::DeleteListed, store::Lower};

impl<P: Lower> Store<P> {
    pub(super) fn delete_listed(&mut self, command: DeleteListed) -> Response {
        let shards = self.shards_of(&command);
        if let Some(hints) = self.group().wrong_group_for_all(&shards) {
            return Response::WrongGroup(hints);
        }

        let mut left = Vec::new();
        for (key, version) in command.keys {
            let Some(shard) = self.group().shard_for_key(&key) else { continue };
            match shard.table().get(&key) {
                _ if shard.attachment.locks.is_locked(&key) => left.push(key),
                Some(entry) if entry.version != version => left.push(key),
                Some(_) => self.participant.borrow_mut().write_if_unlocked(&key, &Write::Delete),
                None => {}
            }
        }

        // A stale copy may fill its new owner, which then could not even take the deletions.
        for &shard in &shards {
            if command.restarts_copies || self.group().has_stale_copy(shard) {
                self.participant.borrow_mut().update_table(shard, TableUpdate::RestartCopy);
            }
        }
        let unserved =
            shards.into_iter().filter(|shard| !self.group().is_serving(*shard)).collect();
        Response::Left { keys: left, unserved }
    }

    /// Returns whether `command` may leave notes for the new owner of a shard.
    pub(super) fn adds_notes(&self, command: &DeleteListed) -> bool {
        !command.restarts_copies
            && self.shards_of(command).into_iter().any(|shard| self.group().tracks_deletions(shard))
    }

    fn shards_of(&self, command: &DeleteListed) -> Vec<ShardId> {
        let shards: BTreeSet<_> =
            command.keys.iter().map(|(key, _)| self.group().map().shard_of(key)).collect();
        shards.into_iter().collect()
    }
}
