//! Resolves transactions whose coordinator has failed, or that are in a deadlock (`waiting/stuck.rs`). Does no I/O.
//!
//! The [`RecoveryManager`] at a group's leader starts a [`Resolver`] for each transaction that the
//! scheduler reports as stuck. It also cleans up the statuses of expired clients. Votes never
//! change, so any number of resolvers can safely run alongside the coordinator.
//!
//! A resolver queries every participant and applies the first rule that matches:
//!
//! | statuses | result |
//! |---|---|
//! | any `Committed` | commit |
//! | any `Aborted` | abort |
//! | any `Absent` | *force a vote* there (make those shards vote no) if allowed, otherwise undecided |
//! | any reply missing | undecided |
//! | all `Prepared` | commit |
//! | none `Prepared` | forgotten |
//! | some `Prepared`, the rest `ClientExpired` or `Closed` | recheck, then abort |
//!
//! In the last case, a shard without a stored status either never voted or has already forgotten the
//! decision. Statuses are discarded only after every participant has applied the decision. So if a
//! shard is still `Prepared` when it is queried again, nothing was forgotten: the others never
//! voted, and never will.

use std::{collections::BTreeMap, time::Duration};

use protocol::Time;
use shardkv::{
    Gid, SeqNum, ShardId,
    task::{CallId, GroupByOwner, Input, PendingCalls, Task},
};

use super::{
    driver::{Call, GlobalTxnStatus, RequestResult},
    statuses::DecisionKind,
    votes::TxnStatus,
};
use crate::{
    command::{Command, Decision, Query, QueryResult, Response, StuckTxn},
    limits::Limits,
    request::{ShardReply, ShardRequest},
    txn::TxnId,
};

/// The delay before a request that had no effect is sent again.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How often the leader looks for *orphans*: decided transactions whose statuses are still stored
/// because their client has expired.
const ORPHAN_SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// The context needed to handle the result of a resolver's request.
#[derive(Clone, Debug)]
enum Purpose {
    /// A status query or a `ForceVote`. Both return the status of the shard.
    Status(ShardId),
    Decide(Vec<ShardId>),
    Forget(Vec<ShardId>),
}

/// What a [`Resolver`] does about a shard that has not voted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnMissingVote {
    /// Force the shard to vote. That aborts the transaction, unless the shard votes yes first.
    ForceVote,
    /// Leave the transaction undecided, so that its coordinator can still commit it.
    LeaveUndecided,
}

impl OnMissingVote {
    pub(crate) fn force_vote_if(should_force_vote: bool) -> Self {
        if should_force_vote { Self::ForceVote } else { Self::LeaveUndecided }
    }
}

/// Determines one transaction's decision from its participants and delivers it to all of them.
#[derive(Clone, Debug)]
pub struct Resolver {
    id: TxnId,
    participants: Vec<ShardId>,
    /// The participants that need no decision, because they never got the transaction.
    skipped: Vec<ShardId>,
    /// Whether missing votes are forced. That aborts the transaction, unless the shards vote first.
    should_force_vote: bool,
    /// The latest status of each shard that has answered.
    statuses: BTreeMap<ShardId, TxnStatus>,
    /// Whether the prepared shards were queried a second time. See the module documentation.
    has_rechecked: bool,
    /// Whether to discard the statuses after the decision is delivered.
    should_forget: bool,
    /// The conclusion from the `statuses`, or the decision that was known from the start.
    status: Option<GlobalTxnStatus>,
    /// While set, only the first participant is sent the decision.
    is_logging_decision: bool,
    /// Whether the decision was known from the start. A group may then delay the decision to batch it. A
    /// decision that the resolver had to find out is not delayed, because a request may be waiting for it.
    was_decided: bool,
    pending: PendingCalls<Purpose>,
}

impl Resolver {
    /// Creates a resolver for transaction `id`.
    #[must_use]
    pub fn new(id: TxnId, participants: Vec<ShardId>, on_missing_vote: OnMissingVote) -> Self {
        Self {
            id,
            participants,
            skipped: Vec::new(),
            should_force_vote: on_missing_vote == OnMissingVote::ForceVote,
            statuses: BTreeMap::new(),
            has_rechecked: false,
            should_forget: false,
            status: None,
            is_logging_decision: false,
            was_decided: false,
            pending: PendingCalls::default(),
        }
    }

    /// Creates a resolver that delivers the decision of an expired client's transaction, then tells
    /// the participants to forget it.
    #[must_use]
    pub fn for_expired_client(decision: Decision) -> Self {
        let kind = decision.kind();
        Self { should_forget: true, ..Self::decided(decision.id, decision.participants, kind) }
    }

    /// Creates a resolver that only distributes a known decision.
    pub(crate) fn decided(id: TxnId, participants: Vec<ShardId>, decision: DecisionKind) -> Self {
        let status = match decision {
            DecisionKind::Commit => GlobalTxnStatus::Committed,
            DecisionKind::Abort => GlobalTxnStatus::Aborted,
        };
        Self {
            status: Some(status),
            was_decided: true,
            ..Self::new(id, participants, OnMissingVote::LeaveUndecided)
        }
    }

    /// Returns a resolver that lets the first participant log the decision before the others get it.
    pub(crate) fn logging_first(self) -> Self {
        Self { is_logging_decision: true, ..self }
    }

    /// Returns a resolver that sends no decision to the `skipped` shards.
    pub(crate) fn skipping(self, skipped: Vec<ShardId>) -> Self {
        Self { skipped, ..self }
    }

    pub(crate) fn is_logging_decision(&self) -> bool {
        self.is_logging_decision
    }

    /// Returns the transaction's status once it has been determined.
    #[must_use]
    pub fn status(&self) -> Option<GlobalTxnStatus> {
        self.status
    }

    /// Returns whether every participant has reported its status.
    pub(crate) fn has_all_statuses(&self) -> bool {
        self.statuses.len() == self.participants.len()
    }

    /// Returns whether a participant has reported a yes vote that awaits the decision.
    pub(crate) fn is_prepared_anywhere(&self) -> bool {
        self.statuses.values().any(|status| *status == TxnStatus::Prepared)
    }

    /// Returns whether a request to any of the sorted `shards` is unanswered.
    fn waits_for_any(&self, shards: &[ShardId]) -> bool {
        let is_listed = |shard: &ShardId| shards.binary_search(shard).is_ok();
        self.pending.any(|purpose| match purpose {
            Purpose::Status(shard) => is_listed(shard),
            Purpose::Decide(asked) | Purpose::Forget(asked) => asked.iter().any(is_listed),
        })
    }

    /// Asks `shards` for their statuses. Their earlier replies no longer count.
    fn query_statuses(&mut self, shards: &[ShardId]) -> Vec<Call> {
        let mut requests = Vec::new();
        for &shard in shards {
            self.statuses.remove(&shard);
            let request = ShardRequest::Query(vec![shard], Query::TxnStatus(self.id, shard));
            requests.push(self.pending.issue(Purpose::Status(shard), Duration::ZERO, request));
        }
        requests
    }

    /// Asks `shards` to record a no vote unless they have voted meanwhile.
    fn force_vote(&mut self, shards: &[ShardId]) -> Vec<Call> {
        let mut requests = Vec::new();
        for &shard in shards {
            self.statuses.remove(&shard);
            let command = Command::ForceVote {
                id: self.id,
                first_incomplete: SeqNum(0),
                shard,
                participants: self.participants.clone(),
            };
            let request = ShardRequest::Command(vec![shard], command);
            requests.push(self.pending.issue(Purpose::Status(shard), Duration::ZERO, request));
        }
        requests
    }

    /// Notes a shard's reply to a query or a `ForceVote`, and applies the rules unless they have
    /// concluded.
    fn on_status(
        &mut self,
        shard: ShardId,
        result: RequestResult,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call> {
        let status = match result {
            RequestResult::Reply(ShardReply::QueryResult(QueryResult::TxnStatus(status))) => {
                Some(status)
            }
            RequestResult::Reply(ShardReply::Response(Response::TxnStatus(statuses))) => {
                statuses.first().copied()
            }
            _ => None,
        };
        // `WrongGroup` says nothing about the transaction, so it counts as a missing reply.
        if let Some(status) = status
            && status != TxnStatus::WrongGroup
        {
            self.statuses.insert(shard, status);
        }

        if self.status.is_some() {
            return Vec::new();
        }
        self.evaluate(by_owner).unwrap_or_else(|| self.evaluate_discarded(by_owner))
    }

    fn shards_where(&self, predicate: impl Fn(TxnStatus) -> bool) -> Vec<ShardId> {
        let matching = self.statuses.iter().filter(|(_, status)| predicate(**status));
        matching.map(|(shard, _)| *shard).collect()
    }

    /// Applies the first five rules in the module documentation to the statuses received so far.
    /// Returns the next requests to send, or `None` if none of these rules matches.
    ///
    /// A `Committed` or `Aborted` [concludes](Self::conclude) at once, because another shard may be
    /// unreachable. No other rule applies while a query or `ForceVote` is `pending`. The resolver then
    /// waits, so the result is `Some` without any requests.
    fn evaluate(&mut self, by_owner: GroupByOwner<'_>) -> Option<Vec<Call>> {
        let any_is = |wanted: TxnStatus| self.statuses.values().any(|status| *status == wanted);
        if any_is(TxnStatus::Committed) {
            return Some(self.conclude(GlobalTxnStatus::Committed, by_owner));
        }
        if any_is(TxnStatus::Aborted) {
            return Some(self.conclude(GlobalTxnStatus::Aborted, by_owner));
        }

        if self.pending.any(|purpose| matches!(purpose, Purpose::Status(_))) {
            return Some(Vec::new());
        }

        // A shard without a vote may still get its prepare, so `Absent` is not a no.
        let absent = self.shards_where(|status| status == TxnStatus::Absent);
        if !absent.is_empty() && self.should_force_vote {
            return Some(self.force_vote(&absent));
        }
        if !absent.is_empty() || !self.has_all_statuses() {
            return Some(self.conclude(GlobalTxnStatus::Undecided, by_owner));
        }

        let prepared = self.shards_where(|status| status == TxnStatus::Prepared);
        if prepared.len() == self.participants.len() {
            return Some(self.conclude(GlobalTxnStatus::Committed, by_owner));
        }
        None
    }

    /// Applies the last two rules: some shards store no status and refuse a prepare, and all others
    /// are prepared.
    fn evaluate_discarded(&mut self, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        let prepared = self.shards_where(|status| status == TxnStatus::Prepared);
        if prepared.is_empty() {
            return self.conclude(GlobalTxnStatus::Forgotten, by_owner);
        }

        // The shards without a status may have forgotten a commit after the prepared shards answered,
        // so the prepared shards are asked again.
        if !self.has_rechecked {
            self.has_rechecked = true;
            return self.query_statuses(&prepared);
        }
        self.conclude(GlobalTxnStatus::Aborted, by_owner)
    }

    /// Records the status, and starts delivering it if it is a commit or an abort.
    fn conclude(&mut self, status: GlobalTxnStatus, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        self.status = Some(status);
        if matches!(status, GlobalTxnStatus::Undecided | GlobalTxnStatus::Forgotten) {
            return Vec::new();
        }

        let mut shards = self.participants.clone();
        shards.retain(|shard| !self.skipped.contains(shard));
        if self.is_logging_decision {
            shards.truncate(1);
        }
        self.send_decision(&shards, Duration::ZERO, by_owner)
    }

    /// Sends the decision to `shards`, in one request for each group.
    fn send_decision(
        &mut self,
        shards: &[ShardId],
        delay: Duration,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call> {
        let id = self.id;
        let commit = self.status == Some(GlobalTxnStatus::Committed);
        let can_wait = self.was_decided && !self.is_logging_decision;

        let mut requests = Vec::new();
        for group_shards in by_owner(shards) {
            let decisions = group_shards
                .iter()
                .map(|&shard| Decision {
                    id,
                    shard,
                    commit,
                    participants: self.participants.clone(),
                })
                .collect();
            let purpose = Purpose::Decide(group_shards.clone());
            let request =
                ShardRequest::Command(group_shards, Command::Decide { decisions, can_wait });
            requests.push(self.pending.issue(purpose, delay, request));
        }
        requests
    }

    /// Sends the decision again to each of `shards` that has not confirmed it.
    fn on_decision_result(
        &mut self,
        mut shards: Vec<ShardId>,
        result: RequestResult,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call> {
        let delay = if matches!(result, RequestResult::Reply(ShardReply::Split)) {
            Duration::ZERO
        } else {
            RETRY_DELAY
        };
        if let RequestResult::Reply(ShardReply::Response(Response::TxnStatus(statuses))) = result {
            // The reply has one status per shard, in order. Keep the unconfirmed shards.
            let mut statuses = statuses.into_iter();
            shards.retain(|_| !statuses.next().is_some_and(confirms_decision));
        }
        if !shards.is_empty() {
            return self.send_decision(&shards, delay, by_owner);
        }

        // The first participant has logged the decision, so the others may now get it.
        if self.is_logging_decision {
            self.is_logging_decision = false;
            let others = self.participants[1..].to_vec();
            return self.send_decision(&others, Duration::ZERO, by_owner);
        }

        // No shard may forget the decision before all shards have confirmed it.
        if self.should_forget && self.is_finished() {
            return self.send_forget(by_owner);
        }
        Vec::new()
    }

    /// Tells all participants to discard their statuses.
    ///
    /// A group that has not learned of the client's expiry keeps its status until a later orphan
    /// scan.
    fn send_forget(&mut self, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        let mut requests = Vec::new();
        for group_shards in by_owner(&self.participants) {
            let txns = group_shards.iter().map(|shard| (self.id, *shard)).collect();
            let purpose = Purpose::Forget(group_shards.clone());
            let request = ShardRequest::Command(group_shards, Command::Forget(txns));
            requests.push(self.pending.issue(purpose, Duration::ZERO, request));
        }
        requests
    }

    /// Returns the first requests to send.
    pub fn start(&mut self, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        match self.status {
            Some(status) => self.conclude(status, by_owner),
            None => self.query_statuses(&self.participants.clone()),
        }
    }

    /// Handles the result of a request, and returns the next requests to send.
    pub fn on_result(
        &mut self,
        request_id: CallId,
        result: RequestResult,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call> {
        match self.pending.take(request_id) {
            Some(Purpose::Status(shard)) => self.on_status(shard, result, by_owner),
            Some(Purpose::Decide(shards)) => self.on_decision_result(shards, result, by_owner),
            Some(Purpose::Forget(_)) | None => Vec::new(),
        }
    }
}

/// Returns whether a shard that answers a decision with `status` needs that decision no more.
fn confirms_decision(status: TxnStatus) -> bool {
    match status {
        TxnStatus::Committed | TxnStatus::Aborted => true,
        TxnStatus::ClientExpired | TxnStatus::Closed => true,
        // A shard answers a commit with `Absent` if it has lost its yes vote with its group's disks.
        // Repeating the commit would not help.
        TxnStatus::Absent => true,
        TxnStatus::Prepared | TxnStatus::WrongGroup => false,
    }
}

impl Task for Resolver {
    type Request = ShardRequest;
    type Reply = RequestResult;

    fn step(
        &mut self,
        _: Time,
        input: Input<RequestResult>,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call> {
        match input {
            Input::Wake => self.start(by_owner),
            Input::Reply(id, result) => self.on_result(id, result, by_owner),
        }
    }

    fn is_finished(&self) -> bool {
        // Once the status is known, an unanswered query or `ForceVote` no longer matters.
        let is_delivering =
            self.pending.any(|purpose| matches!(purpose, Purpose::Decide(_) | Purpose::Forget(_)));
        self.status.is_some() && !is_delivering
    }
}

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
