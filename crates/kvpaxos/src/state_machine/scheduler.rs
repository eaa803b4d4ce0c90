//! What the leader does besides the log: it times expiry, holds watches, and keeps a backup's
//! image. Plain reads and writes pass through untouched.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use paxosrsm::{Codec, Scheduled, Scheduler};
use protocol::{Responder, Time};

use super::Store;
use crate::{Command, ExpiryTimer, Query, QueryResult, backup::Image, watch::Watchers};

/// The [`Scheduler`] of a [`Store`].
#[derive(Debug, Default)]
pub struct StoreScheduler {
    now: Time,
    is_leader: bool,
    timer: ExpiryTimer,
    watchers: Watchers,
    image: Image,
    ready: VecDeque<Scheduled>,
}

impl Scheduler<Store> for StoreScheduler {
    fn tick(&mut self, now: Time, _: &Store) {
        self.now = now;
        if let Some(time) = self.timer.advance(now) {
            let tick = Command::Tick(time).to_bytes();
            self.ready.push_back(Scheduled::Propose(Responder::detached(), tick));
        }
        self.watchers.advance(now);
        self.image.advance(now);
    }

    fn deadline(&self) -> Option<Time> {
        let deadlines = [self.timer.deadline(), self.watchers.deadline(), self.image.deadline()];
        deadlines.into_iter().flatten().min()
    }

    fn set_clock(&mut self, epoch: Option<Duration>) {
        self.timer.set_clock(epoch);
    }

    fn on_leader_start(&mut self, store: &Store) {
        self.is_leader = true;
        self.on_batch_applied(store);
    }

    fn on_leader_stop(&mut self) -> Vec<Responder> {
        (self.is_leader, self.image) = Default::default();
        self.timer.set_next_due(None);
        self.ready.drain(..).map(Scheduled::into_responder).chain(self.watchers.drain()).collect()
    }

    fn on_command(
        &mut self,
        _: &Store,
        responder: Responder,
        command: Bytes,
    ) -> Option<(Responder, Bytes)> {
        let Some(expiring) = Command::decode_if_expiring(&command) else {
            return Some((responder, command));
        };
        let Some(time) = self.timer.time() else {
            self.ready.push_back(Scheduled::Reject(responder));
            return None;
        };
        Some((responder, Command::Expiring(time, expiring).to_bytes()))
    }

    fn on_batch_applied(&mut self, store: &Store) {
        if self.is_leader {
            self.timer.set_next_due(store.table.deadlines().next().map(|(deadline, _)| *deadline));
        }
        self.watchers.on_batch_applied(|shard| store.shard(shard));
    }

    fn on_query_result(
        &mut self,
        store: &Store,
        responder: Responder,
        query: &Bytes,
        mut result: QueryResult,
    ) -> Option<(Responder, QueryResult)> {
        match &result {
            QueryResult::Changes(changes) if changes.is_idle() => {
                if let Some(Query::Changes(query)) = Query::decode(query)
                    && query.can_wait
                {
                    let refused = self.watchers.hold(responder, query, |shard| store.shard(shard));
                    self.ready.extend(refused.err().map(Scheduled::Reject));
                    return None;
                }
            }
            QueryResult::Backup(_) => self.image = Image::take(&store.table, self.now),
            QueryResult::NoImage => match Query::decode(query) {
                Some(Query::BackupPage(clock, start)) => {
                    let page = self.image.page(clock, start, self.now);
                    result = page.map_or(result, QueryResult::Page);
                }
                Some(Query::EndBackup(clock)) => self.image.end(clock),
                _ => {}
            },
            _ => {}
        }
        Some((responder, result))
    }

    fn has_scheduled(&self) -> bool {
        !self.ready.is_empty() || self.watchers.has_released()
    }

    fn next_scheduled(&mut self) -> Option<Scheduled> {
        self.ready.pop_front().or_else(|| {
            let (responder, query) = self.watchers.next_released()?;
            Some(Scheduled::AnswerNow(responder, Query::Changes(query).to_bytes()))
        })
    }
}
