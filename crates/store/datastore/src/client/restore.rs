//! Takes all shards through the steps of a [restore](crate::store::restore).

use std::collections::BTreeMap;

use net::ClientError;
use shardkv::ShardId;

use super::{Client, add_served, ask_owners};
use crate::{
    Command, Error, KeyRange, Put, Query, QueryResult, Response,
    request::{ShardCommand, ShardQuery},
    restore::{RestoreCommand, RestoreId, RestoreMark, RestorePhase, RestoreStep},
};

type Marks = BTreeMap<ShardId, RestoreMark>;

/// The error of a step of a restore.
pub type RestoreError = ClientError<RestoreRefusal>;

/// The reason why the store has refused a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreRefusal {
    /// The store's nodes do not know the steps of a restore, or have not turned them on.
    #[error("not applied: the store has cluster version 1, and a restore needs version 2")]
    OldVersion,
    /// The store is open, and has keys that clients may have seen. None of these was changed.
    #[error("not applied: the store has keys")]
    HasKeys,
    /// Another restore has begun since, or this one was given up.
    #[error("another restore has begun, or this one was given up")]
    Superseded,
}

/// A restore that has closed the whole store, and found or made it empty. Clones may write concurrently.
///
/// The store refuses all other clients until [`finish`](Self::finish), however long that takes.
#[derive(Clone)]
pub struct Restore {
    client: Client,
    id: RestoreId,
}

impl Client {
    /// Returns whether a restore has closed the store, and has not finished.
    ///
    /// # Errors
    ///
    /// [`RestoreRefusal::OldVersion`], or see [`Error`].
    pub async fn has_unfinished_restore(&self) -> Result<bool, RestoreError> {
        Ok(self.marks().await?.values().any(|mark| mark.phase != RestorePhase::Open))
    }

    /// Closes an empty store for a restore. If an earlier restore has not finished, this fences it and
    /// deletes its keys. To give that restore up, [finish](Restore::finish) this one without a write.
    ///
    /// # Errors
    ///
    /// A [`RestoreRefusal`], or see [`Error`]. After [`HasKeys`](RestoreRefusal::HasKeys) the whole
    /// store is open. After another error it may be closed, and the call can be repeated.
    pub async fn begin_restore(&self) -> Result<Restore, RestoreError> {
        let found = self.marks().await?;
        let latest = found.values().map(|mark| mark.id.number).max().unwrap_or_default();
        let nonce = self.shardkv().environment().nonce();
        let id = RestoreId { number: latest.saturating_add(1), nonce };
        let restore = Restore { client: self.clone(), id };

        let shards = found.into_keys().collect();
        let marks = restore.step(shards, |_| RestoreStep::Begin).await?;

        // Only a group that has lost its log can be open beside a half of a restore. That half is deleted.
        let (open, mut closed): (Marks, Marks) =
            marks.into_iter().partition(|(_, mark)| mark.phase == RestorePhase::Open);
        closed.retain(|_, mark| open.values().all(|other| other.keys_of != mark.keys_of));
        restore.clear(closed).await?;

        if !open.is_empty() {
            restore.finish().await?;
            return Err(RestoreRefusal::HasKeys.into());
        }
        Ok(restore)
    }

    /// Reads the mark of each shard at its owner.
    async fn marks(&self) -> Result<Marks, RestoreError> {
        let shards = self.shards_of_range(&KeyRange::default()).await.map_err(Error::widen)?;
        let mut marks = Marks::new();
        let request =
            |shards: Vec<_>| ShardQuery { shards: shards.clone(), query: Query::Marks(shards) };
        let on_reply = |asked: &[ShardId], reply| {
            let QueryResult::Marks(served) = reply else { return None };
            Some(add_served(&mut marks, served, asked))
        };

        match ask_owners(self.shardkv(), shards, request, on_reply).await {
            Ok(()) => Ok(marks),
            Err(Error::Malformed) => Err(RestoreRefusal::OldVersion.into()),
            Err(error) => Err(error.widen()),
        }
    }
}

impl Restore {
    /// Sets at most 1,024 keys, which must fit into one request of about 1 MiB.
    ///
    /// # Errors
    ///
    /// [`RestoreRefusal::Superseded`], or see [`Error`]. The call can be repeated.
    pub async fn write(&self, puts: &[Put]) -> Result<(), RestoreError> {
        let map = self.client.shardkv().fixed_map().await.map_err(Error::widen)?;
        let shards = map.shards_of_keys(puts.iter().map(|put| &put.key));
        let write = |shards: &[ShardId]| {
            let part = puts.iter().filter(|put| shards.contains(&map.shard_of(&put.key)));
            RestoreStep::Write(part.cloned().collect())
        };

        let marks = self.step(shards, write).await?;
        if marks.values().any(|mark| mark.phase != RestorePhase::Writing) {
            return Err(RestoreRefusal::Superseded.into());
        }
        Ok(())
    }

    /// Opens the store for its clients. All writes must have succeeded.
    ///
    /// # Errors
    ///
    /// [`RestoreRefusal::Superseded`], or see [`Error`]. A part of the store may then be open.
    pub async fn finish(self) -> Result<(), RestoreError> {
        let shards = self.client.shards_of_range(&KeyRange::default()).await;
        self.step(shards.map_err(Error::widen)?, |_| RestoreStep::End).await?;
        Ok(())
    }

    /// Deletes all keys in the shards of `marks`.
    async fn clear(&self, mut marks: Marks) -> Result<(), RestoreError> {
        while !marks.is_empty() {
            marks = self.step(marks.into_keys().collect(), |_| RestoreStep::Clear).await?;
            marks.retain(|_, mark| mark.phase == RestorePhase::Clearing);
        }
        Ok(())
    }

    /// Applies a step to each of `shards` at its owner, and returns their marks, which have this restore's id.
    async fn step(
        &self,
        shards: Vec<ShardId>,
        step: impl Fn(&[ShardId]) -> RestoreStep,
    ) -> Result<Marks, RestoreError> {
        let mut marks = Marks::new();
        let request = |shards: Vec<_>| {
            let command =
                RestoreCommand { id: self.id, step: step(&shards), shards: shards.clone() };
            ShardCommand { shards, command: Command::Restore(command) }
        };
        let on_reply = |asked: &[ShardId], reply| {
            let Response::Marks(served) = reply else { return None };
            Some(add_served(&mut marks, served, asked))
        };
        ask_owners(self.client.shardkv(), shards, request, on_reply).await.map_err(Error::widen)?;

        if marks.values().any(|mark| mark.id != self.id) {
            return Err(RestoreRefusal::Superseded.into());
        }
        Ok(marks)
    }
}
