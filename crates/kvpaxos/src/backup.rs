//! Backups: the leader keeps a clone of the table, the *image*, while a client downloads it.
//!
//! An image is named by its version, which determines its contents. Pages of two different moments
//! can therefore never be mixed. The image is not replicated: after a failover, begin again.

use std::time::Duration;

use bytes::Bytes;
use protocol::Time;
use serde::{Deserialize, Serialize};

use crate::{KeyRange, Page, Scan, Table, Version};

/// How long a leader keeps an image that nobody reads.
pub const IMAGE_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// What is known of a backup before it is downloaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSummary {
    /// The number of keys, without those that transactions in progress create or delete.
    pub keys: u64,
    /// The highest version that the store had issued.
    pub clock: Version,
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
    /// No attempt found all groups of a sharded store at one moment. Carries the last obstacle.
    #[error("no backup was taken, because {0}: check the store's status, then repeat it")]
    NoCommonMoment(String),
}

/// The error of a backup.
pub type BackupError = net::ClientError<BackupFailed>;

/// The image of the latest backup, and the time at which it is discarded.
#[derive(Debug, Default)]
pub(crate) struct Image(Option<(Table, Time)>);

impl Image {
    pub(crate) fn take(table: &Table, now: Time) -> Self {
        Self(Some((table.clone(), now.plus(IMAGE_IDLE_TIMEOUT))))
    }

    /// Returns the page that starts at the key `start`, if the image has the version `clock`.
    pub(crate) fn page(&mut self, clock: Version, start: Bytes, now: Time) -> Option<Page> {
        let (table, until) = self.0.as_mut().filter(|(table, _)| table.clock() == clock)?;
        *until = now.plus(IMAGE_IDLE_TIMEOUT);
        Some(Scan::new(KeyRange { start, end: None }).read([&*table]))
    }

    pub(crate) fn end(&mut self, clock: Version) {
        self.0.take_if(|(table, _)| table.clock() == clock);
    }

    pub(crate) fn advance(&mut self, now: Time) {
        self.0.take_if(|(_, until)| *until <= now);
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        self.0.as_ref().map(|(_, until)| *until)
    }
}
