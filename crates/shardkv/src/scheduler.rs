//! What a group's leader does besides the log, apart from transactions.
//!
//! It times expiry, holds watches, and ends a backup whose client is silent.
//! Everything else goes to the [`TxnScheduler`].

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use kvpaxos::{ExpiryTimer, IMAGE_IDLE_TIMEOUT, watch::Watchers};
use paxosrsm::{Codec, Scheduled, Scheduler};
use protocol::{Responder, Time};

use crate::{
    BackupCommand, BackupId, BackupReply, Command, Group, Query, QueryResult, Response,
    TxnScheduler, command::CommandKind, group::BackupPhase,
};

/// The time after which the leader proposes the end of a backup again.
const END_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a leader without the group's time answers `Busy` to a command that sets a deadline. After
/// a start or a change of the members, the clocks need a moment to agree.
const MAX_TIME_WAIT: Duration = Duration::from_secs(2);

/// The [`Scheduler`] of a [`Group`].
#[derive(Debug, Default)]
pub struct GroupScheduler {
    now: Time,
    is_leader: bool,
    txns: TxnScheduler,
    timer: ExpiryTimer,
    /// The end of [`MAX_TIME_WAIT`].
    time_wait_end: Time,
    watchers: Watchers,
    /// The backup in progress, and when to end it.
    backup: Option<(BackupId, BackupPhase, Time)>,
    ready: VecDeque<Scheduled>,
}

impl GroupScheduler {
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
    fn time_backup(&mut self, group: &Group) {
        let (id, phase) = (group.backup.id, group.backup.phase);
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
}

impl Scheduler<Group> for GroupScheduler {
    fn tick(&mut self, now: Time, group: &Group) {
        self.now = now;
        self.txns.tick(now, group);
        self.watchers.advance(now);
        if let Some(time) = self.timer.advance(now) {
            self.propose(&Command::Tick(time));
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

    fn on_leader_start(&mut self, group: &Group) {
        (self.is_leader, self.time_wait_end) = (true, self.now.plus(MAX_TIME_WAIT));
        self.txns.on_leader_start(group);
        self.on_batch_applied(group);
    }

    fn on_leader_stop(&mut self) -> Vec<Responder> {
        (self.is_leader, self.backup) = (false, None);
        self.timer.set_next_due(None);
        let own = self.ready.drain(..).map(Scheduled::into_responder).chain(self.watchers.drain());
        own.chain(self.txns.on_leader_stop()).collect()
    }

    fn on_command(
        &mut self,
        group: &Group,
        responder: Responder,
        mut command: Bytes,
    ) -> Option<(Responder, Bytes)> {
        if group.is_paused() && Command::peek(&command) != Some(CommandKind::Backup) {
            return self.reject(responder);
        }
        if let Some(without_time) = Command::decode_if_needs_time(&command) {
            if self.is_waiting_for_time() {
                return self.reject(responder);
            }
            // Without a time the command is logged and aborts, unless an earlier attempt was applied.
            let time = self.timer.time().unwrap_or_default();
            command = without_time.with_leader_time(time).to_bytes();
        }
        self.txns.on_command(group, responder, command)
    }

    fn on_applied(
        &mut self,
        group: &Group,
        responder: Responder,
        command: &Bytes,
        response: Response,
    ) -> Option<(Responder, Response)> {
        match self.txns.on_applied(group, responder, command, response)? {
            (responder, Response::Paused) => self.reject(responder),
            applied => Some(applied),
        }
    }

    fn on_batch_applied(&mut self, group: &Group) {
        if self.is_leader {
            self.timer.set_next_due(group.next_due());
            self.time_backup(group);
        }
        self.watchers.on_batch_applied(|shard| group.table(shard));
    }

    fn on_query(
        &mut self,
        group: &Group,
        responder: Responder,
        query: Bytes,
    ) -> Option<(Responder, Bytes)> {
        self.txns.on_query(group, responder, query)
    }

    fn on_query_result(
        &mut self,
        group: &Group,
        responder: Responder,
        query: &Bytes,
        mut result: QueryResult,
    ) -> Option<(Responder, QueryResult)> {
        match &result {
            QueryResult::Changes(changes) if changes.is_idle() => {
                if let Some(Query::Changes(query)) = Query::decode(query)
                    && query.can_wait
                {
                    let refused = self.watchers.hold(responder, query, |shard| group.table(shard));
                    return self.reject(refused.err()?);
                }
            }
            QueryResult::Backup(BackupReply::Keys(_)) => {
                if let Some((_, BackupPhase::Resumed, end)) = &mut self.backup {
                    *end = self.now.plus(IMAGE_IDLE_TIMEOUT);
                }
            }
            QueryResult::Time(_) if self.is_waiting_for_time() => return self.reject(responder),
            QueryResult::Time(_) => result = QueryResult::Time(self.timer.time()),
            _ => {}
        }
        self.txns.on_query_result(group, responder, query, result)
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
