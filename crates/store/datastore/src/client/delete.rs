//! Deletes the keys of a listing.

use std::collections::BTreeMap;

use bytes::Bytes;
use protocol::Time;
use shardkv::ShardId;

use super::{Client, ask_owners_with};
use crate::{
    Command, Error, Response, Version,
    command::{DeleteListed, MAX_LISTED_KEYS},
    request::{DeleteRequest, ShardCommand},
};

/// The size of the keys at which a command is complete, in bytes.
const BATCH_BYTES: usize = 256 << 10;

/// Returns what to tell a user whose delete was refused with [`Error::NoSpace`]. `bulk_delete` is the name of
/// [`Client::delete_listed`] in that user's interface.
#[must_use]
pub fn delete_refused_hint(bulk_delete: &str) -> String {
    format!(
        "the records of earlier clients have used up the room for deletes, and expire within 30 minutes; \
         {bulk_delete} needs no such room"
    )
}

impl Client {
    /// Deletes keys that a [scan](Self::scan) has returned with these versions, not atomically. It leaves no
    /// session behind, so it frees memory even if the keys are small, and works however full the store is.
    ///
    /// Returns the keys that are left to an ordinary delete: those that have changed or are locked, and
    /// all keys before cluster version 2.
    ///
    /// # Errors
    ///
    /// See [`Error`]. After any error, some keys may have been deleted. It is [`Error::OutcomeUnknown`] if a key is left
    /// that an earlier attempt may have deleted, because a second delete could undo a later write.
    pub async fn delete_listed(&self, keys: Vec<(Bytes, Version)>) -> Result<Vec<Bytes>, Error> {
        let map = self.shardkv().fixed_map().await?;
        let longest = keys.iter().map(|(key, _)| key.len()).max().unwrap_or(0);
        let mut left = Vec::new();
        for batch in keys.chunks((BATCH_BYTES / longest.max(1)).clamp(1, MAX_LISTED_KEYS)) {
            let mut by_shard: BTreeMap<ShardId, Vec<_>> = BTreeMap::new();
            for listed in batch {
                by_shard.entry(map.shard_of(&listed.0)).or_default().push(listed.clone());
            }

            let send = |shards: Vec<ShardId>, deadline| {
                let keys = shards.iter().flat_map(|shard| by_shard[shard].clone()).collect();
                self.delete_in_group(shards, keys, deadline)
            };
            let on_reply = |_: &[_], reply| {
                let Response::Left { keys, unserved } = reply else { return None };
                left.extend(keys);
                Some(unserved)
            };
            ask_owners_with(self.shardkv(), by_shard.keys().copied().collect(), send, on_reply)
                .await?;
        }
        Ok(left)
    }

    async fn delete_in_group(
        &self,
        shards: Vec<ShardId>,
        keys: Vec<(Bytes, Version)>,
        deadline: Time,
    ) -> Result<Option<Response>, Error> {
        let send = |restarts_copies| {
            let command =
                Command::DeleteListed(DeleteListed { keys: keys.clone(), restarts_copies });
            let request = DeleteRequest::new(ShardCommand { shards: shards.clone(), command });
            self.shardkv().request(request, deadline)
        };

        match send(false).await {
            // Only the notes for moves can lack room. Getting out of a full store matters more than a move.
            Err(Error::NoSpace(_)) => send(true).await,
            // The group does not know the command yet.
            Err(Error::Malformed) => {
                let keys = keys.iter().map(|(key, _)| key.clone()).collect();
                Ok(Some(Response::Left { keys, unserved: Vec::new() }))
            }
            reply => reply,
        }
    }
}
