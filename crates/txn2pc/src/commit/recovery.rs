//! Resolves a transaction whose coordinator has failed, or that is in a deadlock. Does no I/O.
//!
//! Votes never change, so any number of [`Resolver`]s can safely run alongside the coordinator.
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
    SeqNum, ShardId,
    task::{CallId, GroupByOwner, Input, PendingCalls, Task},
};

use super::{
    driver::{Call, GlobalTxnStatus, RequestResult},
    statuses::DecisionKind,
    votes::TxnStatus,
};
use crate::{
    command::{Command, Decision, Query, QueryResult, Response},
    request::{ShardReply, ShardRequest},
    txn::TxnId,
};

/// The delay before a request that had no effect is sent again.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(20);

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
    pub(super) id: TxnId,
    pub(super) participants: Vec<ShardId>,
    /// The participants that need no decision, because they never got the transaction.
    pub(super) skipped: Vec<ShardId>,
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

    /// Sends no decision to the `skipped` shards from now on.
    pub(crate) fn skip(&mut self, skipped: Vec<ShardId>) {
        self.skipped = skipped;
    }

    /// Returns a resolver whose decision a group neither delays nor ranks below other requests.
    pub(crate) fn urgent(self) -> Self {
        Self { was_decided: false, ..self }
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
    pub(super) fn waits_for_any(&self, shards: &[ShardId]) -> bool {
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
        shards.retain(|shard| !self.skipped.contains(shard));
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
