//! Finds stuck transactions: a prepared transaction must end if it blocks an older request, or seems abandoned.
//!
//! The first rule breaks every deadlock across groups. T1 is older than T2, and both write `a` and `b`:
//!
//! ```text
//!   group 1: T1 is prepared and holds `a`   T2's prepare waits in the queue
//!   group 2: T2 is prepared and holds `b`   T1's prepare waits in the queue
//! ```
//!
//! Neither leader sees the cycle. But every cycle has a place where an older transaction waits for a
//! younger one, and the younger one must give way there (wound-wait). Here that place is group 2:
//!
//! 1. Its leader may not just take `b` away. For all that it knows, T2 has every vote and is committed.
//!    So [`check`](StuckDetector::check) reports T2 as a [`StuckTxn`], with `should_force_vote` set.
//! 2. `server.rs` passes the report to the recovery manager, which starts a resolver (`commit/recovery.rs`).
//! 3. The resolver finds that the shard of `a` has not voted on T2, and *forces a vote*: the shard
//!    logs a no vote. T2's waiting prepare is rejected, and its retry gets that vote.
//! 4. T2 can now never commit. The resolver sends the abort to group 2, and T1 gets `b`.
//!
//! T2's client tries again with the same start timestamp, so T2 becomes the oldest in the end.
//! (`client/interactive.rs` makes one exception, for a first attempt with locking reads.)
//! The rule does not look for the cycle, so it can also abort a transaction that is in no deadlock.
//!
//! The leader of group 1 reports T1 too, but asks for no forced vote until T1 seems abandoned. That
//! resolver finishes T1 only if the votes have decided it already, which helps if T1's coordinator
//! has failed.

use std::{collections::BTreeSet, time::Duration};

use lockmgr::{Priority, StartTimestamp};
use paxosrsm::{
    Codec,
    scheduler::{Action, Now},
};
use protocol::{Rng, Time};
use shardkv::{ShardId, layer::Map};

use super::{Context, lock_queue::locker_of, production::timestamps};
use crate::{command::StuckTxn, txn::TxnId};

/// The time from a prepare to its first check. Most transactions are decided before that.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The longest interval between two checks of a transaction that blocks a request.
const MAX_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The longest interval between two checks of a transaction that blocks no request. After an
/// outage of another group, the transaction can stay prepared for this long.
const MAX_IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The shortest time after which a prepared transaction is considered abandoned by its coordinator.
const ABANDON_TIMEOUT: Duration = Duration::from_millis(300);
/// The longest such time.
const MAX_ABANDON_TIMEOUT: Duration = Duration::from_secs(4);

/// The transactions whose prepare is proposed or applied in this group, each with a timer.
#[derive(Debug, Default)]
pub(super) struct StuckDetector {
    pub(super) tracked: Map<TxnId, Tracked>,
    /// The `next_check` of each tracked transaction, the earliest first.
    checks: BTreeSet<(Time, TxnId)>,
}

/// What the leader knows of one prepared transaction.
#[derive(Debug)]
pub(super) struct Tracked {
    pub(super) participants: Vec<ShardId>,
    /// When this leader proposed the prepare, or first found it.
    pub(super) since: Time,
    start: StartTimestamp,
    /// The time after `since` at which the transaction seems abandoned, even if it blocks no request.
    abandon_timeout: Duration,
    /// The time between two checks. It doubles with each report.
    interval: Duration,
    next_check: Time,
}

impl StuckDetector {
    /// Reports a transaction if it is in the way or seems abandoned, and sets the time of its next check.
    ///
    /// `waiter` is the oldest request that waits for one of its locks.
    pub(super) fn check(
        &mut self,
        cx: &mut Context<'_>,
        id: TxnId,
        waiter: Option<Priority>,
        blocks_read: bool,
    ) {
        let txn = &mut self.tracked[&id];

        // Wound-wait. The older transaction has the lower `Priority`, and the id breaks a tie.
        let priority = Priority { start_ts: txn.start, locker: locker_of(id) };
        let blocks_older = waiter.is_some_and(|waiter| waiter < priority);

        // A transaction for which clients wait gets less time, and is checked more often.
        let is_blocking = waiter.is_some() || blocks_read;
        let (timeout, max_interval) = if is_blocking {
            (ABANDON_TIMEOUT.max(txn.abandon_timeout / 2), MAX_CHECK_INTERVAL)
        } else {
            (txn.abandon_timeout, MAX_IDLE_CHECK_INTERVAL)
        };

        let seems_abandoned = cx.now.local.since(txn.since) >= timeout;
        if is_blocking || seems_abandoned {
            let should_force_vote = blocks_older || seems_abandoned;
            let report = StuckTxn { id, participants: txn.participants.clone(), should_force_vote };
            cx.out.push(Action::Notify(report.to_bytes()));
            // A report can be dropped, and another group can be down, so reports repeat with a backoff.
            txn.interval = (txn.interval * 2).min(max_interval);
        }

        let mut delay = txn.interval;
        if delay > MAX_CHECK_INTERVAL {
            // The recovery manager runs a limited number of resolvers and ignores further reports,
            // so spread the reports over time.
            let mut rng = Rng::new(id.client.number ^ txn.next_check.0).fork(id.seq.0);
            delay = rng.between(delay / 2, delay);
        }
        self.move_check(id, cx.now.local.plus(delay));
    }

    /// Starts the checks of a transaction, unless they are running.
    pub(super) fn track(&mut self, now: Now, id: TxnId, shards: &[ShardId], start: StartTimestamp) {
        // With a fixed timeout, a prepare that needs a second to reach another group would get a
        // forced no in every attempt. A retry keeps its start timestamp, so this timeout grows with
        // each attempt.
        let abandon_timeout =
            (2 * timestamps::age(now, start)).clamp(ABANDON_TIMEOUT, MAX_ABANDON_TIMEOUT);

        let txn = self.tracked.entry(id).or_insert_with(|| Tracked {
            participants: shards.to_vec(),
            since: now.local,
            start,
            abandon_timeout,
            interval: MIN_CHECK_INTERVAL,
            next_check: now.local.plus(MIN_CHECK_INTERVAL),
        });
        self.checks.insert((txn.next_check, id));
    }

    pub(super) fn is_tracked(&self, id: TxnId) -> bool {
        self.tracked.contains_key(&id)
    }

    pub(super) fn forget(&mut self, id: TxnId) {
        if let Some(txn) = self.tracked.swap_remove(&id) {
            self.checks.remove(&(txn.next_check, id));
        }
    }

    /// Returns a transaction whose check is due, and for how long it has been tracked. The caller must
    /// `check` or `forget` it.
    pub(super) fn next_due(&self, now: Now) -> Option<(TxnId, Duration)> {
        let (_, id) = self.checks.first().filter(|(deadline, _)| *deadline <= now.local)?;
        Some((*id, now.local.since(self.tracked[id].since)))
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        self.checks.first().map(|(deadline, _)| *deadline)
    }

    /// Brings the next check of a transaction forward, if its checks have become rare while it blocked nobody.
    pub(super) fn check_soon(&mut self, now: Now, id: TxnId) {
        if let Some(txn) = self.tracked.get_mut(&id)
            && txn.interval > MAX_CHECK_INTERVAL
        {
            txn.interval = MAX_CHECK_INTERVAL;
            self.move_check(id, now.local.plus(MIN_CHECK_INTERVAL));
        }
    }

    fn move_check(&mut self, id: TxnId, deadline: Time) {
        let earlier = std::mem::replace(&mut self.tracked[&id].next_check, deadline);
        self.checks.remove(&(earlier, id));
        self.checks.insert((deadline, id));
    }
}
