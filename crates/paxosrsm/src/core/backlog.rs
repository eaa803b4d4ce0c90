//! Running the state machine in time slices, so that a slow one does not cost the leadership.
//!
//! Suppose that `apply` takes 10 ms, and an entry has 128 commands. A leader that applied them in one
//! step would send no heartbeat for 1.28 s, and be replaced. So committed entries wait in a *backlog*.
//! The replica applies commands and evaluates queries until [`TIME_SLICE`] is used up, and then handles
//! only messages for a moment. A fast state machine empties the backlog in the step that has filled it.
//!
//! A slice also ends once its replies have [`MAX_RESULT_BYTES`]. One entry, or one confirmation of the
//! leadership, can release a thousand small requests with a megabyte of results each. The pause lets the
//! server send or drop each part before the next one is in memory.
//!
//! A slice can end in the middle of an entry. That state belongs to no index, so queries, snapshots and
//! checksums wait for the end of the entry.
//!
//! While both entries and queries wait, each kind gets half of the time. Otherwise 300 readers whose
//! queries take 10 ms would delay each write by 3 s.

use std::{collections::VecDeque, fmt, mem, time::Duration, vec};

use bytes::Bytes;
use protocol::{Effects, Responder, Time};

use super::Replica;
use crate::{
    consensus::{Consensus, RequestError, Slot},
    message::ClientReply,
    scheduler::Pending,
};

/// How long the state machine runs without a pause. The last call of a slice may exceed it.
const TIME_SLICE: Duration = Duration::from_millis(20);
/// The size of the responses and query results at which a slice ends.
pub(super) const MAX_RESULT_BYTES: usize = 4 << 20;
/// The pause after a slice, in which the driver sends and receives messages.
const PAUSE: Duration = Duration::from_millis(1);
/// While an entry or a query has waited for longer than this, the leader answers new queries with `Busy`.
/// Such an entry also stops new commands. Otherwise the leader would fall ever further behind, with
/// work whose clients have long given up.
pub(super) const MAX_DELAY: Duration = Duration::from_secs(2);
/// A backlog of more bytes is applied without pauses. A follower cannot refuse entries, but it handles
/// no messages while it applies them, which slows down a faster leader. The log that a restart applies
/// again is usually smaller than this limit.
const MAX_BACKLOG_BYTES: usize = 128 << 20;
/// The bytes that a command counts besides its length, because even an empty command makes the log grow.
const COMMAND_OVERHEAD_BYTES: usize = 8;

/// The driver's measurement of the time that the state machine takes, since a core reads no clock.
///
/// It decides only in which step a command is applied. A simulation makes the durations up.
pub trait Stopwatch: fmt::Debug + Send {
    /// Starts again at zero.
    fn restart(&mut self);
    /// Returns the time since the restart. The replica asks after each call of the state machine.
    fn elapsed(&mut self) -> Duration;
}

/// A committed entry that is not completely applied.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) commands: Vec<Bytes>,
    /// The responders of the remaining commands, if this replica has proposed the entry.
    pub(super) responders: vec::IntoIter<Responder>,
    /// The number of commands that are applied.
    pub(super) next_command: usize,
    /// The hash chain up to `next_command`, once a command is applied.
    pub(super) hash: Option<u64>,
    pub(super) bytes: usize,
    arrived_at: Time,
}

/// The entries that wait for the state machine, and the current time slice.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    pub(super) entries: VecDeque<Entry>,
    pub(super) bytes: usize,
    /// The number of commands in `entries` that are not applied.
    pub(super) commands: usize,
    /// The end of the entries that were known to be committed at the start.
    recovered: Slot,
    /// Without a stopwatch, a slice ends only at [`MAX_RESULT_BYTES`].
    pub(super) stopwatch: Option<Box<dyn Stopwatch>>,
    /// The time of the step that began the current slice. The driver passes one `now` to a whole batch
    /// of inputs, so these steps share a slice.
    slice_start: Option<Time>,
    /// The time that the current slice had used after its latest call.
    slice_used: Duration,
    times: Times,
    /// The size of the replies of all steps at the time `latest_step`.
    pub(super) result_bytes: usize,
    latest_step: Time,
    pub(super) paused_until: Option<Time>,
}

/// The time that the state machine has taken since the start.
#[derive(Debug, Default)]
struct Times {
    /// The time in `apply`, and the number of those calls.
    apply: Duration,
    apply_calls: u64,
    /// The value of `apply` at the end of the latest entry.
    apply_before_entry: Duration,
    /// The time in queries while entries were waiting, plus the share that queries have left unused.
    query: Duration,
}

impl Backlog {
    pub(super) fn new(recovered: Slot) -> Self {
        Self { recovered, ..Self::default() }
    }

    /// Starts the count of `result_bytes` anew if the time has moved on.
    pub(super) fn on_step(&mut self, now: Time) {
        if self.latest_step != now {
            self.latest_step = now;
            self.result_bytes = 0;
        }
    }

    /// Returns whether the state has some commands of an entry, but not all.
    pub(super) fn is_within_entry(&self) -> bool {
        self.entries.front().is_some_and(|entry| entry.next_command > 0)
    }

    /// Returns whether a query may run before the waiting entries.
    pub(super) fn is_turn_of_queries(&self) -> bool {
        self.entries.is_empty() || self.times.query <= self.times.apply + TIME_SLICE
    }

    /// Returns whether the waiting commands will take more than [`MAX_DELAY`], at the average speed so
    /// far. This shows at once that a new replica, which gets the whole log in a moment, is behind.
    pub(super) fn is_long(&self) -> bool {
        let Times { apply, apply_calls, .. } = self.times;
        apply.as_nanos() * self.commands as u128 > MAX_DELAY.as_nanos() * u128::from(apply_calls)
    }

    /// Returns the time in `apply` since the previous call of this method.
    pub(super) fn take_apply_time(&mut self) -> Duration {
        let before = mem::replace(&mut self.times.apply_before_entry, self.times.apply);
        self.times.apply - before
    }
}

impl<C: Consensus> Replica<C> {
    /// Adds the next committed entry to the backlog, and applies as much as the slice allows.
    pub(super) fn on_committed(
        &mut self,
        now: Time,
        index: Slot,
        commands: Vec<Bytes>,
        responders: Vec<Responder>,
        fx: &mut Effects<Self>,
    ) {
        let next = self.delivered;
        assert!(index == next, "order: consensus output entry {index}, but {next} is next");
        self.delivered = index.next();

        let bytes = commands.iter().map(|command| command.len() + COMMAND_OVERHEAD_BYTES).sum();
        self.space.proposed_bytes = self.space.proposed_bytes.saturating_sub(bytes);
        self.backlog.bytes += bytes;
        self.backlog.commands += commands.len();
        self.backlog.entries.push_back(Entry {
            commands,
            responders: responders.into_iter(),
            next_command: 0,
            hash: None,
            bytes,
            arrived_at: now,
        });

        self.run_backlog(now, fx);
    }

    /// Evaluates queries and applies commands, until none is left or the slice is used up.
    pub(super) fn run_backlog(&mut self, now: Time, fx: &mut Effects<Self>) {
        while !self.has_wrong_state {
            let Backlog { paused_until, bytes, .. } = self.backlog;
            let may_apply = paused_until.is_none() || bytes > MAX_BACKLOG_BYTES;
            if let Some(read) = self.take_ready_read() {
                self.query_in_slice(now, read, fx);
            } else if may_apply && !self.backlog.entries.is_empty() {
                self.apply_in_slice(now, fx);
            } else {
                break;
            }
        }
    }

    fn apply_in_slice(&mut self, now: Time, fx: &mut Effects<Self>) {
        let duration = self.in_slice(now, fx, |replica, fx| replica.apply(fx));
        let times = &mut self.backlog.times;
        times.apply += duration;
        times.apply_calls += 1;
        // Queries cannot save their share up for longer than this, or a burst of them would stop writes.
        times.query = times.query.max(times.apply.saturating_sub(MAX_DELAY));
    }

    pub(super) fn query_in_slice(&mut self, now: Time, read: Pending, fx: &mut Effects<Self>) {
        let duration = self.in_slice(now, fx, |replica, fx| replica.run_query(read, fx));
        if !self.backlog.entries.is_empty() {
            self.backlog.times.query += duration;
        }
    }

    /// Makes one call of the state machine, runs the scheduler's actions, and returns the time that both
    /// have taken. Starts a pause if the slice is then used up.
    fn in_slice(
        &mut self,
        now: Time,
        fx: &mut Effects<Self>,
        call: impl FnOnce(&mut Self, &mut Effects<Self>),
    ) -> Duration {
        if self.backlog.slice_start != Some(now) {
            self.backlog.slice_start = Some(now);
            self.backlog.slice_used = Duration::ZERO;
            if let Some(stopwatch) = &mut self.backlog.stopwatch {
                stopwatch.restart();
            }
        }

        call(self, fx);
        self.run_actions(fx);

        let elapsed = match &mut self.backlog.stopwatch {
            Some(stopwatch) => stopwatch.elapsed(),
            None => Duration::ZERO,
        };
        if elapsed >= TIME_SLICE || self.backlog.result_bytes >= MAX_RESULT_BYTES {
            self.backlog.paused_until = Some(now.plus(elapsed + PAUSE));
        }
        elapsed.saturating_sub(mem::replace(&mut self.backlog.slice_used, elapsed))
    }

    /// Answers the retry of an applied command. A retry has no queue in which it could wait for the next
    /// slice, so it gets `Busy` once this slice has [`MAX_RESULT_BYTES`].
    pub(super) fn reply_cached(
        &mut self,
        responder: Responder,
        response: Bytes,
        fx: &mut Effects<Self>,
    ) {
        if self.backlog.result_bytes >= MAX_RESULT_BYTES {
            fx.reply_immediately(responder, RequestError::Busy);
            return;
        }
        self.backlog.result_bytes += response.len();
        fx.reply_immediately(responder, ClientReply::local(response));
    }

    /// Returns whether the replica still applies the log that it has recovered, or an entry has waited for
    /// more than [`MAX_DELAY`].
    pub(super) fn is_behind(&self, now: Time) -> bool {
        self.backlog.entries.front().is_some_and(|entry| {
            self.applied < self.backlog.recovered || now.since(entry.arrived_at) > MAX_DELAY
        })
    }

    /// Returns whether a new query would wait too long, behind entries or queries.
    pub(super) fn is_overloaded(&self, now: Time) -> bool {
        let first_read = self.read_queue.first_arrival();
        self.is_behind(now)
            || first_read.is_some_and(|arrived_at| now.since(arrived_at) > MAX_DELAY)
    }

    /// Drops the backlog, because a peer's snapshot includes its entries.
    pub(super) fn discard_backlog(&mut self, fx: &mut Effects<Self>) {
        self.backlog.bytes = 0;
        self.backlog.commands = 0;
        for responder in self.backlog.entries.drain(..).flat_map(|entry| entry.responders) {
            fx.reply_immediately(responder, RequestError::OutcomeUnknown);
        }
    }
}
