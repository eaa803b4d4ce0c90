//! Starts resolvers at a group's leader. Does no I/O.
//!
//! The [`RecoveryManager`] starts a [`Resolver`] for each transaction that the scheduler reports as stuck
//! (`waiting/stuck.rs`). It also cleans up the statuses of expired clients.

use std::{collections::BTreeMap, time::Duration};

use protocol::Time;
use shardkv::{
    Gid, ShardId,
    task::{CallId, GroupByOwner, Input, PendingCalls, Task},
};

use super::{
    driver::{Call, RequestResult},
    recovery::{OnMissingVote, Resolver},
};
use crate::{
    command::{Decision, Query, QueryResult, StuckTxn},
    limits::Limits,
    request::{ShardReply, ShardRequest},
    txn::TxnId,
};

/// How often the leader looks for *orphans*: decided transactions whose statuses are still stored
/// because their client has expired.
const ORPHAN_SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// The context needed to handle the result of a recovery manager's request.
#[derive(Debug)]
enum ManagerPurpose {
    /// A request of the resolver of transaction `id`, under the id that the resolver gave it.
    Resolve {
        id: TxnId,
        generation: u64,
        request_id: CallId,
    },
    OrphanScan,
}

/// A resolver that a recovery manager runs.
#[derive(Debug)]
struct Running {
    /// Tells this resolver from earlier ones of its transaction, whose late replies are ignored.
    generation: u64,
    resolver: Resolver,
}

/// Runs resolvers for the stuck and orphaned transactions of one replica.
#[derive(Debug)]
pub struct RecoveryManager {
    gid: Gid,
    max_resolvers: usize,
    /// Whether the replica is the leader. Only the leader looks for orphans.
    pub is_leader: bool,
    /// The stuck transactions that were reported since the last step.
    reported: Vec<StuckTxn>,
    resolvers: BTreeMap<TxnId, Running>,
    last_generation: u64,
    pending: PendingCalls<ManagerPurpose>,
    next_scan: Time,
    /// Whether the last scan found orphans, so that the next one should follow without delay.
    has_more_orphans: bool,
    /// The last status listed. The next scan starts after it, because orphans with an unreachable
    /// participant stay stored and could otherwise fill every page.
    last_orphan: Option<(ShardId, TxnId)>,
    /// The latest event that is worth a line in a trace.
    pub(crate) event: Option<&'static str>,
}

impl Task for RecoveryManager {
    type Request = ShardRequest;
    type Reply = RequestResult;

    fn step(
        &mut self,
        now: Time,
        input: Input<RequestResult>,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call> {
        let mut requests = match input {
            Input::Wake => self.scan_if_due(now),
            Input::Reply(id, result) => self.on_result(id, result, by_owner),
        };

        for StuckTxn { id, participants, should_force_vote } in std::mem::take(&mut self.reported) {
            let resolver =
                Resolver::new(id, participants, OnMissingVote::force_vote_if(should_force_vote));
            requests.extend(self.start_resolver(resolver, by_owner));
        }
        requests
    }

    fn deadline(&self) -> Option<Time> {
        Some(if self.reported.is_empty() { self.next_scan } else { Time::ZERO })
    }

    fn is_finished(&self) -> bool {
        false
    }
}

impl RecoveryManager {
    /// Creates the recovery manager for a replica of `gid`.
    #[must_use]
    pub fn new(gid: Gid, limits: Limits) -> Self {
        Self {
            gid,
            max_resolvers: limits.max_resolvers,
            is_leader: false,
            reported: Vec::new(),
            resolvers: BTreeMap::new(),
            last_generation: 0,
            pending: PendingCalls::default(),
            next_scan: Time::ZERO,
            has_more_orphans: false,
            last_orphan: None,
            event: None,
        }
    }

    /// Notes a stuck transaction, for which the next step starts a resolver.
    pub fn report(&mut self, stuck: StuckTxn) {
        self.reported.push(stuck);
    }

    /// Starts an orphan scan if one is due and the local replica is the leader.
    fn scan_if_due(&mut self, now: Time) -> Vec<Call> {
        if now < self.next_scan {
            return Vec::new();
        }
        self.next_scan = now.plus(ORPHAN_SCAN_INTERVAL);

        let is_scanning = self.pending.any(|purpose| matches!(purpose, ManagerPurpose::OrphanScan));
        if !self.is_leader || is_scanning {
            return Vec::new();
        }

        let request = ShardRequest::GroupQuery(self.gid, Query::OrphanedTxns(self.last_orphan));
        vec![self.pending.issue(ManagerPurpose::OrphanScan, Duration::ZERO, request)]
    }

    /// Starts `resolver`, unless its transaction has a resolver already or too many are running. A
    /// transaction that gets no resolver is reported again later.
    fn start_resolver(&mut self, mut resolver: Resolver, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        let id = resolver.id;
        if self.resolvers.contains_key(&id) {
            return Vec::new();
        }

        // At the limit, a resolver still starts if no running resolver waits for any of its shards.
        // Otherwise the resolvers that wait for a group that is down could keep out the transactions on
        // all other shards. Each shard adds at most one such exception.
        let waits_for_same_shard =
            |running: &Running| running.resolver.waits_for_any(&resolver.participants);
        if self.resolvers.len() >= self.max_resolvers
            && self.resolvers.values().any(waits_for_same_shard)
        {
            self.event = Some("limit of resolvers reached");
            return Vec::new();
        }

        let requests = resolver.start(by_owner);
        self.last_generation += 1;
        let generation = self.last_generation;
        self.resolvers.insert(id, Running { generation, resolver });
        self.pending.nest(requests, |request_id| ManagerPurpose::Resolve {
            id,
            generation,
            request_id,
        })
    }

    /// Passes a result to its resolver, and removes the resolver if it has ended.
    fn on_resolver_result(
        &mut self,
        id: TxnId,
        generation: u64,
        request_id: CallId,
        result: RequestResult,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call> {
        let resolver = match self.resolvers.get_mut(&id) {
            Some(running) if running.generation == generation => &mut running.resolver,
            _ => return Vec::new(),
        };
        let timed_out = matches!(
            result,
            RequestResult::Timeout | RequestResult::NoSpace(_) | RequestResult::Unavailable(_)
        );
        let requests = resolver.on_result(request_id, result, by_owner);

        // Once the status is known, a failed request ends the resolver, so that a group that is
        // unreachable or has no space does not tie it up. When that group is back, its own recovery
        // manager determines the decision.
        let has_ended = resolver.is_finished() || (timed_out && resolver.status().is_some());
        if !has_ended {
            let purpose = |request_id| ManagerPurpose::Resolve { id, generation, request_id };
            return self.pending.nest(requests, purpose);
        }

        self.resolvers.remove(&id);
        let event =
            if timed_out { "recovery timed out" } else { "transaction resolved by recovery" };
        self.event = Some(event);

        // A scan lists only one page of orphans. Ask for the next page when this one is done.
        if self.resolvers.is_empty() && self.has_more_orphans {
            self.has_more_orphans = false;
            self.next_scan = Time::ZERO;
        }
        Vec::new()
    }

    /// Starts a resolver for each orphan that a scan has found.
    fn on_orphans(&mut self, orphans: Vec<Decision>, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        if !orphans.is_empty() {
            self.has_more_orphans = true;
        }
        self.last_orphan = orphans.last().map(|decision| (decision.shard, decision.id));

        let mut requests = Vec::new();
        for decision in orphans {
            let resolver = Resolver::for_expired_client(decision);
            requests.extend(self.start_resolver(resolver, by_owner));
        }
        requests
    }

    /// Handles the result of a request, and returns the next requests to send.
    fn on_result(
        &mut self,
        request_id: CallId,
        result: RequestResult,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call> {
        match (self.pending.take(request_id), result) {
            (Some(ManagerPurpose::Resolve { id, generation, request_id }), result) => {
                self.on_resolver_result(id, generation, request_id, result, by_owner)
            }
            (
                Some(ManagerPurpose::OrphanScan),
                RequestResult::Reply(ShardReply::QueryResult(QueryResult::OrphanedTxns(orphans))),
            ) => self.on_orphans(orphans, by_owner),
            _ => Vec::new(),
        }
    }
}
