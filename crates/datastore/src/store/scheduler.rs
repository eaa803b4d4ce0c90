//! What a group's leader does besides the log, apart from transactions.
//!
//! It times expiry, holds watches and reads of due keys, and ends a backup whose client is silent.
//! Everything else goes to the [`TxnScheduler`].

mod due_reads;
mod expiry;

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use paxosrsm::{Codec, Scheduled, Scheduler, StateMachine};
use protocol::{Responder, Time};
use shardkv::layer;
use txn2pc::TxnScheduler;

use crate::{
    BackupCommand, BackupId, BackupReply, Command, LAYER, Query, QueryResult, Response, Store,
    store::backup::BackupPhase, watch::Watchers,
};
use due_reads::DueReads;
use expiry::ExpiryTimer;

/// The time after which the leader proposes the end of a backup again.
const END_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a leader without the group's time answers `Busy` to a command that sets a deadline. After
/// a start or a change of the members, the clocks need a moment to agree.
const MAX_TIME_WAIT: Duration = Duration::from_secs(2);
/// How long a leader keeps an image that nobody reads.
pub const IMAGE_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum bytes of pages that one decision releases at once. Further scans start again.
const MAX_WOKEN_BYTES: usize = 4 << 20;

/// The [`Scheduler`] of a [`Store`].
#[derive(Debug, Default)]
pub struct StoreScheduler {
    now: Time,
    is_leader: bool,
    txns: TxnScheduler,
    timer: ExpiryTimer,
    due_reads: DueReads,
    /// The end of [`MAX_TIME_WAIT`].
    time_wait_end: Time,
    watchers: Watchers,
    /// The backup in progress, and when to end it.
    backup: Option<(BackupId, BackupPhase, Time)>,
    ready: VecDeque<Scheduled>,
}

impl StoreScheduler {
    fn propose(&mut self, command: &Command) {
        self.ready.push_back(Scheduled::Propose(Responder::detached(), command.to_bytes()));
    }

    fn reject<T>(&mut self, responder: Responder) -> Option<T> {
        self.ready.push_back(Scheduled::Reject(responder));
        None
    }

    fn is_waiting_for_time(&self) -> bool {
        self.timer.time().is_none() && self.now < self.time_wait_end
    }

    /// Starts the time limit of a backup that has entered another phase.
    fn time_backup(&mut self, store: &Store) {
        let (id, phase) = (store.backup.id, store.backup.phase);
        if self
            .backup
            .is_none_or(|(timed_id, timed_phase, _)| (timed_id, timed_phase) != (id, phase))
        {
            self.backup = match phase {
                BackupPhase::Paused(limit) => Some((id, phase, self.now.plus(limit))),
                BackupPhase::Resumed => Some((id, phase, self.now.plus(IMAGE_IDLE_TIMEOUT))),
                BackupPhase::Ended => None,
            };
        }
    }

    /// Evaluates the scans whose start key a transaction has just unlocked.
    fn answer_woken_scans(&mut self, store: &Store) {
        let mut bytes = 0;
        while let Some((responder, query)) = self.txns.next_woken() {
            let Some(scan) = Query::decode(&query).filter(|_| bytes < MAX_WOKEN_BYTES) else {
                self.ready.push_back(Scheduled::Query(responder, query));
                continue;
            };
            let mut result = store.query(scan);
            self.cut_page(store, &mut result);
            if let QueryResult::Blocked(blocker) = result {
                self.txns.hold_read(store.participant(), blocker, responder, query);
                continue;
            }
            let reply = result.to_bytes();
            bytes += reply.len();
            self.ready.push_back(Scheduled::Reply(responder, reply));
        }
    }
}

impl Scheduler<Store> for StoreScheduler {
    fn tick(&mut self, now: Time, store: &Store) {
        self.now = now;
        self.txns.tick(now, store.participant());
        self.answer_woken_scans(store);
        self.watchers.advance(now);
        if let Some(time) = self.timer.advance(now) {
            self.propose(&Command::Tick(time));
            if let Some(command) = self.due_reads.next_command() {
                self.propose(&command);
            }
        } else if self.timer.time_if_due().is_none() {
            // The group may have lost its time, and then no tick releases them.
            self.release_reads(store);
        }
        if let Some((id, phase, _)) = self.backup.filter(|(.., end)| *end <= now) {
            self.backup = Some((id, phase, now.plus(END_RETRY_INTERVAL)));
            self.propose(&Command::Backup(BackupCommand::End(id)));
        }
    }

    fn deadline(&self) -> Option<Time> {
        let backup = self.backup.map(|(.., end)| end);
        let own = [self.timer.deadline(), self.watchers.deadline(), backup];
        own.into_iter().flatten().chain(self.txns.deadline()).min()
    }

    fn set_clock(&mut self, epoch: Option<Duration>) {
        if epoch.is_some() {
            self.time_wait_end = self.now.plus(MAX_TIME_WAIT);
        }
        self.timer.set_clock(epoch);
        self.txns.set_clock(epoch);
    }

    fn on_leader_start(&mut self, store: &Store) {
        (self.is_leader, self.time_wait_end) = (true, self.now.plus(MAX_TIME_WAIT));
        self.txns.on_leader_start(store.participant());
        self.on_batch_applied(store);
    }

    fn on_leader_stop(&mut self) -> Vec<Responder> {
        (self.is_leader, self.backup) = (false, None);
        self.timer.set_next_due(None);
        let own = self.ready.drain(..).map(Scheduled::into_responder).chain(self.watchers.drain());
        own.chain(self.due_reads.drain()).chain(self.txns.on_leader_stop()).collect()
    }

    fn on_command(
        &mut self,
        store: &Store,
        responder: Responder,
        mut command: Bytes,
    ) -> Option<(Responder, Bytes)> {
        if store.is_paused() && !matches!(layer::decode(LAYER, &command), Some(Command::Backup(_)))
        {
            return self.reject(responder);
        }
        if let Some(without_time) = txn2pc::Command::decode_if_needs_time(&command) {
            if self.is_waiting_for_time() {
                return self.reject(responder);
            }
            // Without a time the command is logged and aborts, unless an earlier attempt was applied.
            let time = self.timer.time().unwrap_or_default();
            command = without_time.with_leader_time(time).to_bytes();
        }
        self.txns.on_command(store.participant(), responder, command)
    }

    fn on_applied(
        &mut self,
        store: &Store,
        responder: Responder,
        command: &Bytes,
        response: Response,
    ) -> Option<(Responder, Response)> {
        match response {
            Response::Paused => {
                // A locking read may be waiting for this command.
                let refused = txn2pc::Response::Refused;
                let (responder, _) =
                    self.txns.on_applied(store.participant(), responder, command, refused)?;
                self.reject(responder)
            }
            Response::Txn2pc(response) => {
                let applied =
                    self.txns.on_applied(store.participant(), responder, command, response);
                self.answer_woken_scans(store);
                applied.map(|(responder, response)| (responder, response.into()))
            }
            response => Some((responder, response)),
        }
    }

    fn on_batch_applied(&mut self, store: &Store) {
        if self.is_leader {
            self.timer.set_next_due(store.next_due());
            self.release_reads(store);
            self.time_backup(store);
        }
        self.watchers.on_batch_applied(|shard| store.table(shard));
    }

    fn on_query(
        &mut self,
        store: &Store,
        responder: Responder,
        query: Bytes,
    ) -> Option<(Responder, Bytes)> {
        let (responder, query) = self.admit_read(store, responder, query)?;
        self.txns.on_query(store.participant(), responder, query)
    }

    fn on_query_result(
        &mut self,
        store: &Store,
        responder: Responder,
        query: &Bytes,
        mut result: QueryResult,
    ) -> Option<(Responder, QueryResult)> {
        match result {
            QueryResult::Changes(ref changes) if changes.is_idle() => {
                if let Some(Query::Changes(query)) = Query::decode(query)
                    && query.can_wait
                {
                    let refused = self.watchers.hold(responder, query, |shard| store.table(shard));
                    return self.reject(refused.err()?);
                }
            }
            QueryResult::Page(..) => self.cut_page(store, &mut result),
            QueryResult::Backup(BackupReply::Keys(_)) => {
                if let Some((_, BackupPhase::Resumed, end)) = &mut self.backup {
                    *end = self.now.plus(IMAGE_IDLE_TIMEOUT);
                }
            }
            QueryResult::Blocked(blocker) => {
                self.txns.hold_read(store.participant(), blocker, responder, query.clone());
                return None;
            }
            QueryResult::Txn2pc(txn2pc::QueryResult::Time(ref mut time)) => {
                if self.is_waiting_for_time() {
                    return self.reject(responder);
                }
                *time = self.timer.time();
            }
            QueryResult::Txn2pc(result) => {
                let (responder, result) =
                    self.txns.on_query_result(store.participant(), responder, query, result)?;
                return Some((responder, result.into()));
            }
            _ => {}
        }
        Some((responder, result))
    }

    fn has_scheduled(&self) -> bool {
        self.txns.has_scheduled() || !self.ready.is_empty() || self.watchers.has_released()
    }

    fn next_scheduled(&mut self) -> Option<Scheduled> {
        self.txns.next_scheduled().or_else(|| self.ready.pop_front()).or_else(|| {
            let (responder, query) = self.watchers.next_released()?;
            Some(Scheduled::AnswerNow(responder, Query::Changes(query).to_bytes()))
        })
    }

    fn next_notification(&mut self) -> Option<Bytes> {
        self.txns.next_notification()
    }
}
