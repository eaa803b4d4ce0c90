//! Many keys in one call, and pages of them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvpaxos::Version;
use shardmaster::ShardId;

use super::{Client, Done, Error, written};
use crate::{Body, MAX_PARTICIPANTS, Op, Seen};

impl Client {
    /// Sets every key to its value: all of them at one moment, or none. They are in one group. The new
    /// version of each, in their order.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn put_many(&self, pairs: Vec<(Bytes, Bytes)>) -> Result<Vec<Version>, Error> {
        if pairs.is_empty() {
            return Ok(Vec::new());
        }
        let ops = pairs.into_iter().map(|(key, value)| (key, Op::Put(value))).collect();
        match self.exec(Body { conds: Vec::new(), ops }).await? {
            Ok(outs) => outs.into_iter().map(written).collect(),
            Err(_) => Err(Error::TooLarge),
        }
    }

    /// Sets every key to its value, wherever they are. Those of one group are set at one moment; after
    /// an error some may be set and others not. Of a key that comes twice the later value stays.
    ///
    /// # Errors
    ///
    /// See [`Error`]; if it is [`Error::Unknown`], something may have happened.
    pub async fn put_all(&self, mut pairs: Vec<(Bytes, Bytes)>) -> Result<(), Error> {
        let mut map = match self.map() {
            Some(map) => map,
            None => self.newest_map().await?,
        };
        while !pairs.is_empty() {
            let first = map.owner(map.shard_of(&pairs[0].0));
            let mut shards = BTreeSet::new();
            let mut together = |key: &Bytes| {
                let shard = map.shard_of(key);
                let room = shards.len() < MAX_PARTICIPANTS || shards.contains(&shard);
                let mine = map.owner(shard) == first && room;
                if mine {
                    shards.insert(shard);
                }
                mine
            };
            let (now, later): (Vec<_>, Vec<_>) =
                pairs.into_iter().partition(|(key, _)| together(key));
            pairs = later;
            match self.put_many(now.clone()).await {
                Ok(_) => {}
                // Some of them are on their way: each shard has its turn.
                Err(Error::Refused(super::Spread)) => {
                    map = self.newest_map().await?;
                    let mut shards: BTreeMap<ShardId, Vec<(Bytes, Bytes)>> = BTreeMap::new();
                    for pair in now {
                        shards.entry(map.shard_of(&pair.0)).or_default().push(pair);
                    }
                    for some in shards.into_values() {
                        self.put_many(some).await?;
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// A page of the keys of one shard that begin with `prefix`, and where the next one begins. A key
    /// that is there all the while is found. If the shard moves meanwhile it is looked through from the
    /// beginning, and keys may come twice.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn scan(
        &self,
        shard: ShardId,
        prefix: Bytes,
        from: Option<u64>,
    ) -> Result<(Vec<(Bytes, Seen)>, Option<u64>), Error> {
        match self.run(|clerk| clerk.scan(shard, prefix, from)).await? {
            Done::Page(found, next) => Ok((found, next)),
            _ => Err(Error::Malformed),
        }
    }
}
