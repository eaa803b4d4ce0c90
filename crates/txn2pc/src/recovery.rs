//! Resolves transactions whose coordinator has failed. Does no I/O.
//!
//! The [`RecoveryManager`] at a group's leader starts a [`Resolver`] for each transaction that the
//! scheduler reports as stuck. It also cleans up the records of expired clients. Votes never
//! change, so any number of resolvers can safely run alongside the coordinator.
//!
//! A resolver queries every participant and applies the first rule that matches:
//!
//! | statuses | result |
//! |---|---|
//! | any `Committed` | commit |
//! | any `Aborted` | abort |
//! | any `Absent` | fence those shards if allowed, otherwise undecided |
//! | any reply missing | undecided |
//! | all `Prepared` | commit |
//! | none `Prepared` | forgotten |
//! | some `Prepared`, the rest `ClientExpired` or `Closed` | recheck, then abort |
//!
//! In the last case, a shard without a record either never voted or has already forgotten the
//! decision. Records are discarded only after every participant has applied the decision. So if a
//! shard is still `Prepared` when it is queried again, nothing was forgotten: the others never
//! voted, and never will.

use std::{collections::BTreeMap, time::Duration};

use protocol::Time;
use shardkv::{
    Gid, Query, QueryResult, TxnId,
    clerk::{ShardReply, ShardRequest},
    txn_scheduler::StuckTxn,
};

use crate::{
    OutgoingRequest, RequestId, RequestResult, Resolver,
    message::{GroupByOwner, PendingRequests, RequestDriver},
};

/// The maximum number of concurrent resolvers. A transaction that is skipped is reported again
/// later.
pub const MAX_RESOLVERS: usize = 256;
/// How often the leader looks for transaction records of expired clients.
pub const ORPHAN_SCAN_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
enum Purpose {
    /// Carries the transaction, the resolver's generation, and the resolver's own id for the
    /// request.
    Resolve(TxnId, u64, RequestId),
    OrphanScan,
}

/// Runs resolvers for the stuck and orphaned transactions of one replica.
#[derive(Debug)]
pub struct RecoveryManager {
    gid: Gid,
    /// Each resolver has a generation, so that late replies to an earlier one are ignored.
    resolvers: BTreeMap<TxnId, (u64, Resolver)>,
    last_generation: u64,
    pending: PendingRequests<Purpose>,
    next_scan: Time,
    /// Whether the last scan found orphans, so that the next one should follow without delay.
    has_more_orphans: bool,
    /// The number of resolvers that ran to completion.
    pub resolved: u64,
}

impl RecoveryManager {
    /// Creates the recovery manager for a replica of `gid`.
    #[must_use]
    pub fn new(gid: Gid) -> Self {
        Self {
            gid,
            resolvers: BTreeMap::new(),
            last_generation: 0,
            pending: PendingRequests::default(),
            next_scan: Time::ZERO,
            has_more_orphans: false,
            resolved: 0,
        }
    }

    /// Returns when [`tick`](Self::tick) must be called next.
    #[must_use]
    pub fn deadline(&self) -> Time {
        self.next_scan
    }

    /// Starts a resolver for a stuck transaction, unless one is running or the limit is reached.
    pub fn on_stuck(
        &mut self,
        stuck: StuckTxn,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<OutgoingRequest> {
        let StuckTxn { id, participants, should_fence } = stuck;
        if self.resolvers.contains_key(&id) || self.resolvers.len() >= MAX_RESOLVERS {
            return Vec::new();
        }
        self.start_resolver(id, Resolver::new(id, participants, should_fence), by_owner)
    }

    /// Starts an orphan scan if one is due and the local replica is the leader.
    pub fn tick(&mut self, now: Time, is_leader: bool) -> Vec<OutgoingRequest> {
        if now < self.next_scan {
            return Vec::new();
        }
        self.next_scan = now.plus(ORPHAN_SCAN_INTERVAL);
        if !is_leader || self.pending.any(|purpose| matches!(purpose, Purpose::OrphanScan)) {
            return Vec::new();
        }
        let request = ShardRequest::GroupQuery(self.gid, Query::OrphanedTxns);
        vec![self.pending.issue(Purpose::OrphanScan, Duration::ZERO, request)]
    }

    fn start_resolver(
        &mut self,
        id: TxnId,
        mut resolver: Resolver,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<OutgoingRequest> {
        let requests = resolver.start(by_owner);
        self.last_generation += 1;
        self.resolvers.insert(id, (self.last_generation, resolver));
        self.pending
            .nest(requests, |request_id| Purpose::Resolve(id, self.last_generation, request_id))
    }

    fn on_resolver_result(
        &mut self,
        (id, generation): (TxnId, u64),
        request_id: RequestId,
        result: RequestResult,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<OutgoingRequest> {
        let entry = self.resolvers.get_mut(&id).filter(|(current, _)| *current == generation);
        let Some((_, resolver)) = entry else { return Vec::new() };
        // An unreachable group must not tie up a resolver. When it returns, its own recovery
        // manager determines the decision.
        let timed_out = matches!(result, RequestResult::Timeout);
        let requests = resolver.on_result(request_id, result, by_owner);
        let (is_finished, has_status) = (resolver.is_finished(), resolver.status().is_some());
        if is_finished || timed_out && has_status && !resolver.is_for_expired_client() {
            self.resolvers.remove(&id);
            self.resolved += u64::from(is_finished);
            if self.resolvers.is_empty() && std::mem::take(&mut self.has_more_orphans) {
                self.next_scan = Time::ZERO;
            }
            return Vec::new();
        }
        self.pending.nest(requests, |request_id| Purpose::Resolve(id, generation, request_id))
    }

    /// Handles the result of a request, and returns the next requests to send.
    pub fn on_result(
        &mut self,
        request_id: RequestId,
        result: RequestResult,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<OutgoingRequest> {
        match (self.pending.take(request_id), result) {
            (Some(Purpose::Resolve(id, generation, request_id)), result) => {
                self.on_resolver_result((id, generation), request_id, result, by_owner)
            }
            (
                Some(Purpose::OrphanScan),
                RequestResult::Reply(ShardReply::QueryResult(QueryResult::OrphanedTxns(orphans))),
            ) => {
                let mut requests = Vec::new();
                self.has_more_orphans |= !orphans.is_empty();
                for decision in orphans {
                    if self.resolvers.len() < MAX_RESOLVERS
                        && !self.resolvers.contains_key(&decision.id)
                    {
                        requests.extend(self.start_resolver(
                            decision.id,
                            Resolver::for_expired_client(decision),
                            by_owner,
                        ));
                    }
                }
                requests
            }
            _ => Vec::new(),
        }
    }
}
