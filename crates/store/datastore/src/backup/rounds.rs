//! Runs a [`BackupDriver`] as a task: a round ends only when every group has answered or timed out.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use protocol::Time;
use shardkv::{
    Gid,
    task::{Call, GroupByOwner, Input, PendingCalls, Task},
};

use super::{BackupDriver, BackupError, BackupRequest};
use crate::{Entry, Error, store::backup::BackupReply};

/// The keys that a round has read, or `None` after the last round.
pub(crate) type RoundResult = Result<Option<Vec<(Bytes, Entry)>>, BackupError>;

/// The rounds of one attempt at a backup. A round begins once the previous round's result is taken.
pub(crate) struct Rounds {
    pub(crate) driver: BackupDriver,
    pending: PendingCalls<Gid>,
    replies: BTreeMap<Gid, BackupReply>,
    /// Set once a group has refused a request for a cause that a repeat would meet again.
    refusal: Option<BackupError>,
    /// The keys of the latest round, until they are taken.
    page: Option<Vec<(Bytes, Entry)>>,
    /// How the attempt has ended. The remaining calls then only free the groups' images.
    end: Option<Result<(), BackupError>>,
}

impl Rounds {
    pub(crate) fn new(driver: BackupDriver) -> Self {
        Self {
            driver,
            pending: PendingCalls::default(),
            replies: BTreeMap::new(),
            refusal: None,
            page: None,
            end: None,
        }
    }

    /// Returns the result of the current round, or `None` while that round is running.
    pub(crate) fn take_result(&mut self) -> Option<RoundResult> {
        match &self.end {
            Some(end) if self.pending.is_empty() => Some(end.clone().map(|()| None)),
            _ => self.page.take().map(|page| Ok(Some(page))),
        }
    }

    /// Passes the replies to the driver. Returns the requests that end the attempt, if it has failed.
    fn on_round_end(&mut self) -> Vec<(Gid, BackupRequest)> {
        match self.driver.on_replies(std::mem::take(&mut self.replies)) {
            Ok(page) => {
                self.page = Some(page);
                Vec::new()
            }
            // To the driver, a group that has refused looks like a silent one.
            Err(failure) => {
                let error = self.refusal.take().unwrap_or_else(|| failure.into());
                self.end(Err(error))
            }
        }
    }

    /// Returns the requests of the next round, or those that end the attempt after the last round.
    fn begin_round(&mut self) -> Vec<(Gid, BackupRequest)> {
        let requests = self.driver.requests();
        if !requests.is_empty() {
            requests
        } else if self.driver.summary().is_some() {
            self.end(Ok(()))
        } else {
            // There is no group to ask.
            self.on_round_end()
        }
    }

    fn end(&mut self, result: Result<(), BackupError>) -> Vec<(Gid, BackupRequest)> {
        self.end = Some(result);
        self.driver.end_requests()
    }
}

impl Task for Rounds {
    type Request = (Gid, BackupRequest);
    type Reply = Result<BackupReply, Error>;

    fn step(
        &mut self,
        _: Time,
        input: Input<Self::Reply>,
        _: GroupByOwner<'_>,
    ) -> Vec<Call<Self::Request>> {
        let requests = match input {
            Input::Wake => self.begin_round(),
            Input::Reply(id, reply) => {
                let gid = self.pending.take(id).expect("each call has one reply");
                match reply {
                    Ok(reply) => {
                        self.replies.insert(gid, reply);
                    }
                    Err(refusal @ (Error::Denied(_) | Error::Unavailable(_))) => {
                        self.refusal = Some(refusal.widen());
                    }
                    Err(_) => {}
                }
                if !self.pending.is_empty() || self.end.is_some() {
                    return Vec::new();
                }
                self.on_round_end()
            }
        };

        let issue = |(gid, request)| self.pending.issue(gid, Duration::ZERO, (gid, request));
        requests.into_iter().map(issue).collect()
    }

    /// The next round begins at once, when the result of the last one has been taken.
    fn deadline(&self) -> Option<Time> {
        let is_between_rounds =
            self.pending.is_empty() && self.page.is_none() && self.end.is_none();
        is_between_rounds.then_some(Time::ZERO)
    }

    fn is_finished(&self) -> bool {
        self.end.is_some() && self.pending.is_empty()
    }
}
