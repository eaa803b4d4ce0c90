//! The warden: beside each replica, one who sees to transactions that their clients have left behind.
//! Pure.
//!
//! The leader's admission queue says which of them are in somebody's way, or were prepared too long ago;
//! for each a [`Resolver`] finds out how it ends. Now and then it also looks for what is remembered of
//! clients that are gone for ever.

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

/// Transactions that it sees to at once, at most; whoever is left out is named again.
pub const MAX_RESOLVERS: usize = 256;
/// How often it looks for what is remembered of clients that are gone.
pub const ORPHAN_SCAN_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
enum Purpose {
    /// Which case, counted, and what its resolver calls the errand.
    Resolve(TxnId, u64, RequestId),
    OrphanScan,
}

/// See the module.
#[derive(Debug)]
pub struct RecoveryManager {
    gid: Gid,
    /// By how many came before it: a late answer to one is none to the next.
    resolvers: BTreeMap<TxnId, (u64, Resolver)>,
    last_generation: u64,
    pending: PendingRequests<Purpose>,
    next_scan: Time,
    /// There may be more that is remembered of clients that are gone.
    has_more_orphans: bool,
    /// How many transactions it has brought to an end.
    pub resolved: u64,
}

impl RecoveryManager {
    /// The warden of a replica of `gid`.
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

    /// When to call [`tick`](Self::tick).
    #[must_use]
    pub fn deadline(&self) -> Time {
        self.next_scan
    }

    /// A transaction is stuck.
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

    /// Time to look. `is_leader` says whether the replica beside it leads; if not, another one looks.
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
        // A group that is away is no reason to have no time for others: it hears the ruling when somebody
        // there comes upon it.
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
