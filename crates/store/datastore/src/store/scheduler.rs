//! What a group's leader does besides the log, apart from transactions.
//!
//! It times expiry, holds watches and reads of expired keys, ends a backup whose client is silent, and
//! tells the clients of a closed group why they are refused. Everything else goes to the [`TxnScheduler`].

mod expired_reads;
mod expiry;

use std::time::Duration;

use bytes::Bytes;
use paxosrsm::{
    Codec,
    scheduler::{Action, Event, Now, Pending, Scheduler},
};
use protocol::Time;
use table::Timestamp;
use txn2pc::layer::TxnScheduler;

use crate::{
    Command, Query, QueryResult, Response, Store,
    store::{
        Lower,
        backup::{BackupCommand, BackupId, BackupPhase, BackupReply},
        restore::RESTORE_UNFINISHED,
    },
    watch::Watchers,
};
use expired_reads::{ExpiredReads, cut_page, expired_keys};
use expiry::ExpiryTimer;

/// The time after which the leader proposes the end of a backup again.
const END_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A time by which every deadline has passed.
const END_OF_TIME: Timestamp = Timestamp(u64::MAX);
/// The cause for which a group without a time refuses the keys that have a deadline.
const NO_TIME: &str = "the group has no time, because too few of its clocks agree, so it cannot tell \
    whether this key has expired; set the clocks right";
/// How long a leader keeps an image that nobody reads.
pub const IMAGE_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The [`Scheduler`] of a [`Store`].
#[derive(Debug, Default)]
pub struct StoreScheduler<S = TxnScheduler> {
    is_leader: bool,
    timer: ExpiryTimer,
    expired_reads: ExpiredReads,
    watchers: Watchers,
    backup: Option<BackupTimer>,
    /// The scheduler of the layer below.
    lower: S,
}

/// The backup in progress, and when to end it.
#[derive(Debug)]
struct BackupTimer {
    id: BackupId,
    phase: BackupPhase,
    end_at: Time,
}

impl<P: Lower> Scheduler<Store<P>> for StoreScheduler<P::Scheduler> {
    fn step(
        &mut self,
        now: Now,
        store: &Store<P>,
        mut event: Event<Store<P>>,
        out: &mut Vec<Action>,
    ) {
        let is_entry = matches!(event, Event::EntryApplied);
        let is_wake = matches!(event, Event::Wake);

        // An arm that keeps the event's request returns. All other events are passed down.
        match event {
            Event::Wake => self.on_wake(now, out),
            Event::StartedLeading => {
                self.is_leader = true;
                self.timer.start_leading(now);
                self.set_timers(now.local, store);
            }
            Event::StoppedLeading => {
                self.is_leader = false;
                self.backup = None;
                self.timer.set_next_deadline(None);
                out.extend(
                    self.watchers.drain().chain(self.expired_reads.drain()).map(Action::Reject),
                );
            }
            Event::EntryApplied => {
                self.set_timers(now.local, store);
                self.watchers.on_entry_applied(|shard| store.table(shard), out);
            }
            Event::Command(request, command) if store.is_closed_to_command(&command) => {
                out.push(confirm_closed(request));
                return;
            }
            Event::Query(request, query) if store.is_closed_to_query(&query) => {
                out.push(confirm_closed(request));
                return;
            }
            Event::Evaluated(request, _, QueryResult::Closed) => {
                out.push(Action::RejectForGood(request, RESTORE_UNFINISHED));
                return;
            }
            Event::Evaluated(request, _, QueryResult::Open) => {
                out.push(Action::Reject(request));
                return;
            }
            Event::Command(_, Command::Backup(_)) => {}
            Event::Command(request, _) if store.is_paused() => {
                out.push(Action::Reject(request));
                return;
            }
            Event::Command(request, Command::Txn2pc(command))
                if self.timer.lacks_time() && names_deadline(store, &command) =>
            {
                out.push(self.refuse_without_time(request));
                return;
            }
            Event::Query(request, query)
                if self.timer.lacks_time()
                    && !expired_keys(store, &query, Some(END_OF_TIME)).is_empty() =>
            {
                out.push(self.refuse_without_time(request));
                return;
            }
            Event::Evaluated(request, query, _) if self.may_show_expired_key(store, &query) => {
                out.push(Action::Reject(request));
                return;
            }
            // The command was proposed before the pause, and has reached the log after it began.
            Event::Applied(request, _, Response::Paused) => event = Event::Skipped(request),
            Event::Query(request, query) => {
                let keys = expired_keys(store, &query, self.timer.time_if_key_expired());
                if !keys.is_empty() {
                    self.expired_reads.hold(request, query, keys, out);
                    return;
                }
                event = Event::Query(request, query);
            }
            Event::Evaluated(_, _, QueryResult::Page(ref mut page, _)) => {
                cut_page(store, page, self.timer.time_if_key_expired());
            }
            // A scan waits like a get of its first key, and the layer below keeps the blocked reads.
            Event::Evaluated(request, Query::Scan(_, scan), QueryResult::Blocked(blocker)) => {
                let get = txn2pc::Query::from(shardkv::Query::Get(scan.range.start));
                let blocked = txn2pc::QueryResult::Blocked(blocker);
                event = Event::Evaluated(request, get.into(), blocked.into());
            }
            Event::Evaluated(request, Query::Changes(query), QueryResult::Changes(changes))
                if changes.is_idle() && query.can_wait =>
            {
                self.watchers.hold(request, query, |shard| store.table(shard), out);
                return;
            }
            // The client is still downloading, so the image stays.
            Event::Evaluated(_, _, QueryResult::Backup(BackupReply::Keys(_))) => {
                if let Some(backup) = &mut self.backup
                    && backup.phase == BackupPhase::Resumed
                {
                    backup.end_at = now.local.plus(IMAGE_IDLE_TIMEOUT);
                }
            }
            _ => {}
        }
        event.pass_down(&mut self.lower, now, &store.participant, out);

        // An entry may have deleted the keys of held reads. Or the group has lost its time, and no entry will.
        if self.timer.lacks_time() {
            out.extend(self.expired_reads.drain().map(Action::Reject));
        } else if is_entry || (is_wake && self.timer.time_if_key_expired().is_none()) {
            for read in self.expired_reads.release(store, self.timer.time_if_key_expired()) {
                read.pass_down(&mut self.lower, now, &store.participant, out);
            }
        }
    }

    fn deadline(&self) -> Option<Time> {
        let backup = self.backup.as_ref().map(|backup| backup.end_at);
        let all = [self.timer.deadline(), self.watchers.deadline(), backup, self.lower.deadline()];
        all.into_iter().flatten().min()
    }
}

/// Returns whether `command` reads or writes a key that has a deadline.
fn names_deadline(store: &Store<impl Lower>, command: &txn2pc::Command) -> bool {
    let has_deadline = |key: &Bytes| store.is_key_expired(key, END_OF_TIME);
    match command {
        txn2pc::Command::Exec { body, .. } | txn2pc::Command::Prepare { body, .. } => {
            body.keys().any(has_deadline)
        }
        _ => command.written_key().is_some_and(has_deadline),
    }
}

/// Replaces a request by a linearizable read of whether the group is closed. The state of a new or a deposed
/// leader may lack the end of the restore.
fn confirm_closed(mut request: Pending) -> Action {
    request.bytes = Query::IsClosed.to_bytes();
    Action::Read(request)
}

impl<S> StoreScheduler<S> {
    fn on_wake(&mut self, now: Now, out: &mut Vec<Action>) {
        let propose = |command: Command| Action::Propose(Pending::own(&command));
        self.watchers.advance(now.local, out);

        if let Some(time) = self.timer.advance(now) {
            out.push(propose(Command::Tick(time)));
            if let Some(command) = self.expired_reads.next_command() {
                out.push(propose(command));
            }
        }

        if let Some(backup) = &mut self.backup
            && backup.end_at <= now.local
        {
            backup.end_at = now.local.plus(END_RETRY_INTERVAL);
            out.push(propose(Command::Backup(BackupCommand::End(backup.id))));
        }
    }

    /// Refuses a request for a key that may have expired, which a group without a time cannot tell.
    fn refuse_without_time(&self, request: Pending) -> Action {
        if self.timer.expects_time() {
            Action::Reject(request)
        } else {
            Action::RejectForGood(request, NO_TIME)
        }
    }

    /// Returns whether an evaluated read has met a key that should have kept it from starting. At a new
    /// leader, the key's entry may have been applied only after the read had arrived.
    fn may_show_expired_key(&self, store: &Store<impl Lower>, query: &Query) -> bool {
        let lacks_time = self.timer.lacks_time();
        let time =
            if lacks_time { Some(END_OF_TIME) } else { self.timer.first_time_if_key_expired() };
        if time.is_none() {
            return false;
        }

        match query {
            // `cut_page` ends the page before such a key.
            Query::Scan(..) if !lacks_time => false,
            _ => !expired_keys(store, query, time).is_empty(),
        }
    }

    /// Lets a leader time the next expiry, and a backup that has entered another phase.
    fn set_timers(&mut self, now: Time, store: &Store<impl Lower>) {
        if !self.is_leader {
            return;
        }
        self.timer.set_next_deadline(store.next_deadline());

        let id = store.backup.id;
        let phase = store.backup.phase;
        if self.backup.as_ref().is_some_and(|timed| timed.id == id && timed.phase == phase) {
            return;
        }
        let end_at = match phase {
            BackupPhase::Paused(limit) => Some(now.plus(limit)),
            BackupPhase::Resumed => Some(now.plus(IMAGE_IDLE_TIMEOUT)),
            BackupPhase::Ended => None,
        };
        self.backup = end_at.map(|end_at| BackupTimer { id, phase, end_at });
    }
}
