//! Runs the [`Rounds`] of a backup, and repeats an attempt that fails.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use shardkv::{Gid, layer::Runner};

use crate::{
    BackupError, BackupSummary, Client, Command, Entry, Error, KeyRange, MAX_PAUSE, Version,
    backup::{BackupDriver, BackupRequest, rounds::Rounds},
    request::BackupCall,
    store::backup::{BackupCommand, BackupReply},
};

/// How long the client tries to tell a group that the backup has ended.
const END_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_ATTEMPTS: u32 = 5;

/// The store at one moment, which is downloaded page by page while writes go on.
pub struct Backup {
    runner: Runner<'static, Rounds>,
}

impl Client {
    /// Begins a backup, which holds every write that was acknowledged before, and each transaction
    /// wholly or not at all. It ends an earlier backup that is still being downloaded.
    ///
    /// Writes stop for about two rounds of the slowest group, or for up to [`MAX_PAUSE`] if a group
    /// or this client fails just then.
    ///
    /// # Errors
    ///
    /// If the groups that hold the shards cannot all be paused at one moment.
    pub async fn backup(&self) -> Result<Backup, BackupError> {
        let environment = self.shardkv().environment();
        let deadline = environment.now().plus(self.shardkv().timeout.saturating_mul(2));
        let mut attempts = 1;
        let mut limit = self.limits.first_pause;

        loop {
            let mut backup = self.new_backup(limit).await.map_err(Error::widen)?;
            let failure = match backup.take_images().await {
                Ok(()) => return Ok(backup),
                Err(failure) => failure,
            };
            let is_refused =
                matches!(failure, BackupError::Denied(_) | BackupError::Unavailable(_));
            if is_refused || attempts == MAX_ATTEMPTS || environment.now() >= deadline {
                return Err(failure);
            }

            environment.trace("backup repeated with a longer pause");
            attempts += 1;
            limit = MAX_PAUSE.min(2 * limit);
        }
    }

    /// Makes all later versions higher than `version`. Call it before restoring a backup, so that a
    /// version which a client has kept from the old store cannot match.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn skip_versions(&self, version: Version) -> Result<(), Error> {
        let shards = self.shards_of_range(&KeyRange::default()).await?;
        self.update_shards(shards, |shards| Command::SkipVersions(shards, version)).await?;
        Ok(())
    }

    /// Prepares one attempt, with all groups that may have a shard and can be called.
    async fn new_backup(&self, pause_limit: Duration) -> Result<Backup, Error> {
        let shards = self.shards_of_range(&KeyRange::default()).await?.len() as u16;
        let mut gids = self.shardkv().serving_groups().await?;
        let map = self.shardkv().map().ok_or(Error::Malformed)?;
        gids.retain(|gid| {
            !map.is_lost(*gid) && map.members(*gid).is_some_and(|members| !members.is_empty())
        });

        let client = self.shardkv().clone();
        let driver = BackupDriver::new(gids, shards, pause_limit, client.environment().nonce());
        let send = move |(gid, request)| call(client.clone(), gid, request).boxed();
        Ok(Backup { runner: Runner::new(self.shardkv(), Rounds::new(driver), send) })
    }
}

impl Backup {
    /// Returns the size and the highest version of the backup.
    #[must_use]
    pub fn summary(&self) -> BackupSummary {
        self.runner.task.driver.summary().unwrap_or_default()
    }

    /// Returns the next keys, or `None` after the last. They come in no particular order.
    ///
    /// # Errors
    ///
    /// If a group no longer has its image, or does not answer in time.
    pub async fn next_page(&mut self) -> Result<Option<Vec<(Bytes, Entry)>>, BackupError> {
        loop {
            if let Some(result) = self.runner.task.take_result() {
                return result;
            }
            self.runner.step().await;
        }
    }

    /// Runs the rounds before the first one that reads keys.
    async fn take_images(&mut self) -> Result<(), BackupError> {
        while self.runner.task.driver.summary().is_none() {
            self.next_page().await?;
        }
        Ok(())
    }
}

/// Sends one request of a backup, with retries for as long as its reply is of use.
async fn call(
    mut client: shardkv::Client,
    gid: Gid,
    request: BackupRequest,
) -> Result<BackupReply, Error> {
    client.timeout = match request {
        // By then the other groups have given up.
        BackupRequest::Command(Command::Backup(BackupCommand::Pause(_, limit))) => limit,
        BackupRequest::Command(Command::Backup(BackupCommand::End(_))) => END_TIMEOUT,
        _ => client.timeout,
    };
    client.request(BackupCall { gid, request }, client.deadline()).await?.ok_or(Error::Malformed)
}
