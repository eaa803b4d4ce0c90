//! Runs a [`BackupDriver`] over real connections, and repeats an attempt that fails.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use net::{ClientError, Denied, deadline_after, random_nonce};
use paxosrsm::{Codec, RetryingClient};
use shardmaster::Gid;
use tokio::time::Instant;

use crate::{
    BackupCommand, BackupDriver, BackupError, BackupFailed, BackupReply, BackupRequest,
    BackupSummary, Client, Command, Entry, Error, KeyRange, MAX_PAUSE, QueryResult, Response,
    Version,
};

/// How long the groups wait for each other in the first attempt. Each further one doubles it.
const FIRST_PAUSE_LIMIT: Duration = Duration::from_millis(500);
const MAX_ATTEMPTS: u32 = 5;

/// The store at one moment, which is downloaded page by page while writes go on.
pub struct Backup {
    driver: BackupDriver,
    groups: BTreeMap<Gid, RetryingClient>,
    timeout: Duration,
    /// Set once a group has refused a request for this client's role.
    denied: Option<Denied>,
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
        let deadline = deadline_after(self.shardkv().timeout.saturating_mul(2));
        let (mut attempts, mut limit) = (1, FIRST_PAUSE_LIMIT);
        loop {
            let mut backup = self.new_backup(limit).await.map_err(Error::widen)?;
            let Err(failure) = backup.take_images().await else { return Ok(backup) };
            backup.end().await;
            if let Some(denied) = backup.denied {
                return Err(BackupError::Denied(denied));
            }
            if attempts == MAX_ATTEMPTS || Instant::now() >= deadline {
                return Err(failure.into());
            }
            (attempts, limit) = (attempts + 1, MAX_PAUSE.min(2 * limit));
        }
    }

    /// Makes all later versions higher than `clock`. Call it before restoring a backup, so that a
    /// version which a client has kept from the old store cannot match.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn skip_versions(&self, clock: Version) -> Result<(), Error> {
        let shards = self.shards_of_range(&KeyRange::default()).await?;
        self.update_shards(shards, |shards| Command::SkipVersions(shards, clock)).await.map(drop)
    }

    async fn new_backup(&self, pause_limit: Duration) -> Result<Backup, Error> {
        let shards = self.shards_of_range(&KeyRange::default()).await?.len() as u16;
        let mut gids = self.shardkv().serving_groups().await?;
        let map = self.shardkv().map().ok_or(Error::Malformed)?;
        gids.retain(|gid| !map.is_lost(*gid) && map.members(*gid).is_some_and(|it| !it.is_empty()));
        let connect = |gid: &Gid| {
            (
                *gid,
                RetryingClient::new(self.shardkv().connections().group(*gid, &map), random_nonce()),
            )
        };
        let groups = gids.iter().map(connect).collect();
        let driver = BackupDriver::new(gids, shards, pause_limit, random_nonce());
        Ok(Backup { driver, groups, timeout: self.shardkv().timeout, denied: None })
    }
}

impl Backup {
    /// Returns the size and the highest version of the backup.
    #[must_use]
    pub fn summary(&self) -> BackupSummary {
        self.driver.summary().unwrap_or_default()
    }

    /// Returns the next keys, or `None` after the last. They come in no particular order.
    ///
    /// # Errors
    ///
    /// If a group no longer has its image, or does not answer in time.
    pub async fn next_page(&mut self) -> Result<Option<Vec<(Bytes, Entry)>>, BackupError> {
        if self.driver.requests().is_empty() {
            self.end().await;
            return Ok(None);
        }
        Ok(Some(self.run_round().await?))
    }

    async fn take_images(&mut self) -> Result<(), BackupFailed> {
        while self.driver.summary().is_none() {
            self.run_round().await?;
        }
        Ok(())
    }

    async fn run_round(&mut self) -> Result<Vec<(Bytes, Entry)>, BackupFailed> {
        let replies = self.send(self.driver.requests()).await;
        self.driver.on_replies(replies)
    }

    async fn end(&mut self) {
        self.send(self.driver.end_requests()).await;
    }

    async fn send(&mut self, requests: Vec<(Gid, BackupRequest)>) -> BTreeMap<Gid, BackupReply> {
        let (mut requests, timeout) = (BTreeMap::from_iter(requests), self.timeout);
        let calls = self.groups.iter_mut().filter_map(|(gid, group)| {
            let request = requests.remove(gid)?;
            Some(async move { (*gid, call(group, request, timeout).await) })
        });
        let mut replies = BTreeMap::new();
        for (gid, result) in join_all(Vec::from_iter(calls)).await {
            match result {
                Ok(reply) => drop(replies.insert(gid, reply)),
                Err(ClientError::Denied(denied)) => self.denied = Some(denied),
                Err(_) => {}
            }
        }
        replies
    }
}

async fn call(
    group: &mut RetryingClient,
    request: BackupRequest,
    timeout: Duration,
) -> Result<BackupReply, ClientError> {
    match request {
        BackupRequest::Command(command) => {
            let timeout = match command {
                // By then the other groups have given up.
                Command::Backup(BackupCommand::Pause(_, limit)) => limit,
                Command::Backup(BackupCommand::End(_)) => FIRST_PAUSE_LIMIT,
                _ => timeout,
            };
            let response = group.submit_without_session(command.to_bytes(), timeout).await?;
            match Response::decode(&response) {
                Some(Response::Backup(reply)) => Ok(reply),
                _ => Err(ClientError::Malformed),
            }
        }
        BackupRequest::Query(query) => {
            match QueryResult::decode(&group.query(query.to_bytes(), timeout).await?) {
                Some(QueryResult::Backup(reply)) => Ok(reply),
                _ => Err(ClientError::Malformed),
            }
        }
    }
}
