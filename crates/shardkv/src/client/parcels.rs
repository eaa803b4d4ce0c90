//! For whoever drives transactions over several groups: numbers that stay open, and words that are
//! brought to whoever has their shards.

use std::{sync::Arc, time::Duration};

use shardmaster::ShardId;
use tokio::time::{Instant, sleep};

use super::{Client, Done, Error, PAUSE};
use crate::{
    ClientId, TxnId,
    clerk::{Parcel, Said},
};

/// How often a client shows the shardmaster that it lives.
const RENEWAL: Duration = Duration::from_secs(60);
/// After so much silence a client takes another name before it begins anything: half of the time after
/// which one is struck off.
const STALE: Duration = Duration::from_secs(300);

impl Client {
    /// Brings a parcel to the group that has its shards, again and again until it is answered or this
    /// client's [`budget`](Self::budget) is used up. It may have arrived all the same.
    ///
    /// # Errors
    ///
    /// [`Spread`](super::Spread) if its shards are with several groups now; see [`Error`].
    pub async fn bring(&self, parcel: Parcel) -> Result<Said, Error> {
        match self.run(|clerk| clerk.bring(parcel)).await? {
            Done::Said(said) => Ok(said),
            _ => Err(Error::Malformed),
        }
    }

    /// The next number, for something that is more than one request. It is to be
    /// [closed](Self::close) when it is over in every shard, and not before.
    ///
    /// # Errors
    ///
    /// If the shardmaster cannot be reached in time.
    pub async fn open(&self) -> Result<TxnId, Error> {
        let deadline = Instant::now() + self.budget;
        // One that was silent for long may have been struck off, and would only hear of it when its
        // transaction is half done.
        if self.is_stale() {
            let old = self.shared.clerk().client();
            self.register(old, deadline).await.map_err(Error::Unreachable)?;
        }
        loop {
            let (has_map, id) = {
                let mut clerk = self.shared.clerk();
                (clerk.map().is_some(), clerk.open())
            };
            let asked = match (has_map, id) {
                (true, Some(id)) => return Ok(id),
                (false, Some(id)) => {
                    self.close(id);
                    self.learn(Default::default(), deadline).await
                }
                (_, None) => self.register(None, deadline).await,
            };
            if Instant::now() >= deadline {
                return Err(Error::Unreachable(asked.err().unwrap_or_default()));
            }
            if asked.is_err() {
                sleep(PAUSE).await;
            }
        }
    }

    /// Nobody will ask about this number again, and it is over in every shard.
    pub fn close(&self, id: TxnId) {
        self.shared.clerk().close(id);
    }

    /// These shards, sorted by the group that has them now, as far as is known.
    #[must_use]
    pub fn sorted(&self, shards: &[ShardId]) -> Vec<Vec<ShardId>> {
        self.shared.clerk().sorted(shards)
    }

    /// The client was taken for dead under this name and needs another one.
    ///
    /// # Errors
    ///
    /// If the shardmaster cannot be reached in time.
    pub async fn rename(&self, old: ClientId) -> Result<(), Error> {
        let asked = self.register(Some(old), Instant::now() + self.budget).await;
        asked.map_err(Error::Unreachable)
    }

    /// Whether it was silent for so long that it may have been struck off.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.shared.renewed().elapsed() >= STALE
    }

    /// Shows now and then that it lives, beside whatever else it does.
    pub fn renew(&self) {
        // Who is dead does not live again by saying so: he takes another name when he needs one.
        if self.is_stale() {
            return;
        }
        let mut renewed = self.shared.renewed();
        let Some(client) = self.shared.clerk().client() else { return };
        if renewed.elapsed() < RENEWAL {
            return;
        }
        *renewed = Instant::now();
        let shared = Arc::clone(&self.shared);
        tokio::spawn(async move {
            // Who is taken for dead all the same hears of it, and takes another name.
            let _ = shared.master.lock().await.renew(vec![client]).await;
        });
    }
}
