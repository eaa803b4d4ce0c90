//! Downloads a backup of the store.

use bytes::Bytes;

use super::{Client, Error};
use crate::{
    BackupError, BackupFailed, BackupSummary, Command, Entry, Query, QueryResult, Version,
};

/// The store at one moment, which is downloaded page by page while writes go on.
pub struct Backup<'a> {
    client: &'a mut Client,
    summary: BackupSummary,
    /// The key at which the next page starts, or `None` after the last page.
    next: Option<Bytes>,
}

impl Client {
    /// Begins a backup, which holds every write that was acknowledged before. It ends an earlier
    /// backup that is still being downloaded.
    pub async fn backup(&mut self) -> Result<Backup<'_>, BackupError> {
        match self.query(&Query::BeginBackup).await.map_err(Error::widen)? {
            QueryResult::Backup(summary) => {
                Ok(Backup { client: self, summary, next: Some(Bytes::new()) })
            }
            _ => Err(BackupError::Malformed),
        }
    }

    /// Makes all later versions higher than `clock`. Call it before restoring a backup, so that a
    /// version which a client has kept from the old store cannot match.
    pub async fn skip_versions(&mut self, clock: Version) -> Result<(), Error> {
        self.write(Command::SkipVersions(clock)).await.map(drop)
    }
}

impl Backup<'_> {
    /// Returns the size and the version of the backup.
    #[must_use]
    pub fn summary(&self) -> BackupSummary {
        self.summary
    }

    /// Returns the next keys, or `None` after the last.
    pub async fn next_page(&mut self) -> Result<Option<Vec<(Bytes, Entry)>>, BackupError> {
        let (Some(start), clock) = (self.next.clone(), self.summary.clock) else { return Ok(None) };
        let result = self.client.query(&Query::BackupPage(clock, start)).await;
        let QueryResult::Page(page) = result.map_err(Error::widen)? else {
            return Err(BackupFailed::ImageLost.into());
        };
        self.next = page.next;
        if self.next.is_none() {
            // If this fails, the leader frees the image after a while.
            drop(self.client.query(&Query::EndBackup(clock)).await);
        }
        Ok(Some(page.entries))
    }
}
