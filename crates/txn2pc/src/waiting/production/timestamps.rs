//! The three uses of the group's time at the leader. None of them affects safety.
//!
//! 1. The queue serves the oldest request first, but a plain write carries no start timestamp. A put that
//!    arrives at 10.0 s gets the start 10.0 s, and so does its retry at 10.6 s. If each retry counted as
//!    new, a long queue would starve the put.
//! 2. A client whose clock is a minute slow would win every conflict. The leader refuses its new
//!    transaction, and tells it the time.
//! 3. All replicas must compute the same deadline for a key that expires "in 5 s". So the leader writes
//!    its time into the command.

use std::time::Duration;

use bytes::Bytes;
use lockmgr::StartTimestamp;
use paxosrsm::{Codec, scheduler::Now};
use protocol::Time;
use shardkv::layer::Map;
use table::Timestamp;

use crate::{
    command::{LAYER, QueryResult, Response, TxnStart},
    txn::TxnId,
    waiting::{
        Context, QUEUE_TIMEOUT,
        lock_queue::{Kind, Waiter},
    },
};

/// How long after one attempt of a plain write the next one still gets the same start.
const START_LIFETIME: Duration = QUEUE_TIMEOUT.saturating_mul(4);
/// The maximum number of waiting writes whose start is kept.
const MAX_KEPT_STARTS: usize = 65_536;
/// How far the timestamp of a new transaction may be behind the group's time on arrival.
const MAX_CLOCK_LAG: Duration = Duration::from_millis(250);
/// How long a leader without the group's time answers `Busy` to a request that needs it. After
/// a start or a change of the members, the clocks need a moment to agree.
const MAX_TIME_WAIT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct Timestamps {
    /// The start of each plain write that has to wait.
    starts: Map<TxnId, KeptStart>,
    /// The end of [`MAX_TIME_WAIT`].
    time_wait_end: Time,
}

/// The start timestamp that the leader has given to a plain write.
#[derive(Debug)]
struct KeptStart {
    start: StartTimestamp,
    /// The time until which a retry of the write gets the same start.
    until: Time,
}

impl Timestamps {
    /// Returns the start of a plain write: the time at which its first attempt arrived (use 1).
    ///
    /// Without a group's time, the write goes just behind `latest`, the start of the latest request.
    pub(crate) fn start_of_plain_write(
        &mut self,
        now: Now,
        id: TxnId,
        latest: StartTimestamp,
    ) -> TxnStart {
        let arrival = match now.group {
            Some(_) => timestamp(now),
            None => StartTimestamp(latest.0.saturating_add(1)),
        };

        let start = match self.starts.swap_remove(&id) {
            // The first start may have come from a clock that is ahead.
            Some(kept) => arrival.min(kept.start),
            None => arrival,
        };

        if self.starts.len() < MAX_KEPT_STARTS {
            self.starts.insert(id, KeptStart { start, until: now.local.plus(START_LIFETIME) });
        }
        start.into()
    }

    /// Forgets the start of a plain write that no longer waits.
    pub(crate) fn forget(&mut self, id: TxnId) {
        self.starts.swap_remove(&id);
    }

    /// Forgets the starts of the writes that were not retried within [`START_LIFETIME`].
    pub(crate) fn forget_old(&mut self, now: Now) {
        self.starts.retain(|_, kept| kept.until > now.local);
    }

    /// Starts [`MAX_TIME_WAIT`] anew, because the leader is new or the group still has a time.
    pub(crate) fn expect_time(&mut self, now: Now) {
        self.time_wait_end = now.local.plus(MAX_TIME_WAIT);
    }

    /// Returns whether the group has no time, but will probably have one when the client tries again.
    pub(crate) fn is_expecting_time(&self, now: Now) -> bool {
        now.group.is_none() && now.local < self.time_wait_end
    }
}

/// Returns the encoded refusal of a new transaction whose timestamp is too old (use 2).
pub(crate) fn check_start(now: Now, waiter: &Waiter) -> Option<Bytes> {
    if !waiter.start.should_check || age(now, waiter.start.timestamp) <= MAX_CLOCK_LAG {
        return None;
    }
    // A locking read is a query, and the other requests are commands.
    Some(match waiter.kind {
        Kind::LockingRead => QueryResult::ClockBehind(timestamp(now)).to_bytes(),
        _ => Response::ClockBehind(timestamp(now)).to_bytes(),
    })
}

/// Returns the time for a command that sets a key's deadline (use 3), or 0 if no deadline can be set.
///
/// The leader cannot simply refuse such a command, because an earlier attempt of the command may have been
/// applied. So the command is logged with the time 0, and aborts unless it is such a retry.
pub(crate) fn leader_time(cx: &Context<'_>) -> Timestamp {
    // This layer only stores deadlines. With no layer above it, the key would never expire.
    let can_expire = cx.participant.group.top_layer() > LAYER;
    match group_time(cx.now) {
        Some(time) if can_expire => time,
        _ => Timestamp(0),
    }
}

/// Returns the group's time, if enough of the group's clocks agree.
pub(crate) fn group_time(now: Now) -> Option<Timestamp> {
    now.group.map(|since_1970| Timestamp(0).plus(since_1970))
}

/// Returns the time since a transaction's first attempt.
pub(crate) fn age(now: Now, start: StartTimestamp) -> Duration {
    Duration::from_micros(timestamp(now).0.saturating_sub(start.0))
}

/// Returns the start timestamp of a request that begins now.
///
/// A leader without the group's time counts as if it had started in 1970, so no transaction seems old.
fn timestamp(now: Now) -> StartTimestamp {
    StartTimestamp(now.group.unwrap_or(now.local.since(Time::ZERO)).as_micros() as u64)
}
