//! The coordinator of one transaction: collects the votes and distributes the decision. Does no
//! I/O.
//!
//! A transaction commits if all its shards vote yes, and aborts if one votes no.
//!
//! The coordinator has no log. Each vote is stored in its group's log with the list of
//! participants, so after a crash any [`Resolver`] reaches the same decision. To *force a vote* is
//! to make a shard log a no vote, unless it has already voted.
//!
//! ```text
//!   one group:       Exec ────────────────▶ reply
//!   several groups:  Prepare ─┬─ all yes ─▶ reply committed ─▶ Decide
//!                             ├─ any no ──▶ reply aborted ───▶ Decide
//!                             └─ timeout ─▶ resolve, forcing the missing votes
//! ```
//!
//! A group that is down gives no vote, and the keys in the other groups would stay locked until it is back.
//! In two cases the coordinator aborts without that vote: if the group [never got](super::reach) the
//! transaction, and if the transaction [writes nothing](Coordinator::abandon_if_read_only).

mod production;

use std::{collections::BTreeMap, time::Duration};

use protocol::Time;
use shardkv::{
    ShardId, ShardMap,
    task::{CallId, GroupByOwner, Input, PendingCalls, Task},
};

use super::{
    driver::{AckAt, Call, ClientExpired, GlobalTxnStatus, RequestResult},
    reach::Reach,
    recovery::{OnMissingVote, Resolver},
    statuses::Outcome,
    votes::Vote,
};
use crate::{
    command::{Command, Response, TxnStart},
    request::{ShardReply, ShardRequest},
    txn::{AbortReason, MiniTransaction, OpResult, TxnId},
};

/// The context needed to handle the result of a pending request.
#[derive(Clone, Debug)]
enum Purpose {
    Exec,
    Prepare(Vec<ShardId>),
    /// A request of the resolver with this generation, under the id that the resolver gave it.
    Resolve {
        generation: u32,
        request_id: CallId,
    },
}

/// Drives one attempt at a transaction to commit or abort.
///
/// The phase follows from whether there is a resolver, and whether there is an outcome:
///
/// | resolver | outcome | phase |
/// |---|---|---|
/// | no | no | collecting the votes, or the results of a commit that a resolver has found |
/// | yes | no | the resolver determines the decision, or delivers a commit whose results are missing |
/// | yes | yes | the resolver delivers the decision |
/// | no | yes | finished |
#[derive(Clone, Debug)]
pub struct Coordinator {
    id: TxnId,
    start: TxnStart,
    ack_at: AckAt,
    /// It is dropped once the outcome is known, because a decision can take long to deliver.
    body: MiniTransaction,
    is_read_only: bool,
    is_large: bool,
    /// The shard of each compare, then of each operation.
    key_shards: Vec<ShardId>,
    participants: Vec<ShardId>,
    /// The results from each shard that voted yes.
    votes: BTreeMap<ShardId, Vec<OpResult>>,
    /// Which shards may have got an `Exec` or a `Prepare`.
    reach: Reach,
    pending: PendingCalls<Purpose>,
    /// Counts the resolvers started, so that late replies to an earlier one are ignored.
    resolver_generation: u32,
    /// Distributes the decision, after determining it if a vote is missing.
    resolver: Option<Resolver>,
    outcome: Option<Result<Outcome, ClientExpired>>,
    /// The reason to report if the transaction is resolved as aborted.
    abort_reason: AbortReason,
    /// Whether a shard reported that the client id has expired.
    is_client_expired: bool,
    /// Whether a shard may have discarded its results.
    is_forgotten: bool,
}

impl Coordinator {
    /// Creates a coordinator for `body`. `id` must be unused, and must stay open until the
    /// coordinator is [finished](Task::is_finished).
    #[must_use]
    pub fn new(
        id: TxnId,
        start: impl Into<TxnStart>,
        body: MiniTransaction,
        map: &ShardMap,
        ack_at: AckAt,
    ) -> Self {
        let key_shards: Vec<ShardId> = body.keys().map(|key| map.shard_of(key)).collect();
        let mut participants = key_shards.clone();
        participants.sort();
        participants.dedup();

        Self {
            id,
            start: start.into(),
            ack_at,
            is_read_only: body.is_read_only(),
            is_large: production::is_large(&body),
            body,
            key_shards,
            reach: Reach::new(&participants),
            participants,
            votes: BTreeMap::new(),
            pending: PendingCalls::default(),
            resolver_generation: 0,
            resolver: None,
            outcome: None,
            abort_reason: AbortReason::Preempted,
            is_client_expired: false,
            is_forgotten: false,
        }
    }

    /// Sends the prepares, or a single `Exec` if one group serves all shards.
    pub fn start(&mut self, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        if by_owner(&self.participants).len() > 1 {
            return self.prepare(&self.participants.clone(), by_owner);
        }

        let exec = Command::Exec {
            leader_time: self.body.time_placeholder(),
            id: self.id,
            first_incomplete: self.id.seq,
            body: self.body.clone(),
            start: self.start,
        };
        self.reach.on_request(&self.participants);
        let request = ShardRequest::Command(self.participants.clone(), exec);
        vec![self.pending.issue(Purpose::Exec, Duration::ZERO, request)]
    }

    /// Phase 1: asks `shards` for their votes, in one request for each group.
    fn prepare(&mut self, shards: &[ShardId], by_owner: GroupByOwner<'_>) -> Vec<Call> {
        self.reach.on_request(shards);

        let mut requests = Vec::new();
        for group_shards in by_owner(shards) {
            let body = self.body_for(&group_shards);
            let command = Command::Prepare {
                leader_time: body.time_placeholder(),
                id: self.id,
                // The clerk lowers this to the oldest open request of the client.
                first_incomplete: self.id.seq,
                body,
                participants: self.participants.clone(),
                start: self.start,
            };
            let purpose = Purpose::Prepare(group_shards.clone());
            let request = ShardRequest::Command(group_shards, command);
            requests.push(self.pending.issue(purpose, Duration::ZERO, request));
        }
        requests
    }

    /// Handles the result of a request, and returns the next requests to send.
    pub fn on_result(
        &mut self,
        request_id: CallId,
        result: RequestResult,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call> {
        match self.pending.take(request_id) {
            Some(Purpose::Exec) => {
                let result = self.note_result(&self.participants.clone(), result);
                if !self.is_voting() {
                    return self.on_late_result(by_owner);
                }
                self.on_exec_result(result, by_owner)
            }
            Some(Purpose::Prepare(shards)) => {
                let result = self.note_result(&shards, result);
                if !self.is_voting() {
                    return self.on_late_result(by_owner);
                }
                self.note_refusals(&result);
                self.count_votes(shards, result, by_owner)
            }
            Some(Purpose::Resolve { generation, request_id })
                if generation == self.resolver_generation =>
            {
                self.on_resolver_result(request_id, result, by_owner)
            }
            Some(Purpose::Resolve { .. }) | None => Vec::new(),
        }
    }

    /// Counts the votes of `shards`, and [decides](Self::decide): commit once all participants have
    /// voted yes, abort at the first no. `Committed` counts as a yes.
    ///
    /// A shard is [asked again](Self::prepare) if it has moved, if the votes omit it, or if the request
    /// must be split. After any other vote or result, the transaction is [resolved](Self::resolve). That
    /// is not a no vote, because another copy of the prepare may get, or have got, a yes.
    fn on_prepare_result(
        &mut self,
        shards: Vec<ShardId>,
        result: RequestResult,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call> {
        let votes = match result {
            RequestResult::Reply(ShardReply::Response(Response::Votes(votes))) => votes,
            RequestResult::Reply(ShardReply::Split) => return self.prepare(&shards, by_owner),
            _ => return self.resolve(by_owner),
        };

        // A shard that the reply omits is asked again, like a shard that has moved.
        let has_replied = |shard: &ShardId| votes.iter().any(|(voter, _)| voter == shard);
        let mut moved: Vec<ShardId> =
            shards.into_iter().filter(|shard| !has_replied(shard)).collect();
        let mut is_vote_lost = false;
        for (shard, vote) in votes {
            match vote {
                Vote::Yes(results) | Vote::Committed(results) => {
                    self.votes.insert(shard, results);
                }
                Vote::No(reason) => return self.decide(Outcome::Aborted(reason), by_owner),
                Vote::WrongGroup => moved.push(shard),
                Vote::ClientExpired | Vote::Closed => is_vote_lost = true,
            }
        }

        if is_vote_lost {
            return self.resolve(by_owner);
        }
        if !moved.is_empty() {
            return self.prepare(&moved, by_owner);
        }

        let has_all_votes = self.votes.len() == self.participants.len();
        if has_all_votes {
            return self.decide(Outcome::Committed(self.results()), by_owner);
        }
        Vec::new()
    }

    /// Records the outcome and starts phase 2.
    fn decide(&mut self, outcome: Outcome, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        let mut resolver =
            Resolver::decided(self.id, self.participants.clone(), outcome.decision());
        // Only a commit needs to be logged first. An abort is already logged as a no vote.
        if outcome.is_committed() && self.ack_at == AckAt::DecisionLogged {
            resolver = resolver.logging_first();
        }

        resolver.skip(self.reach.unreached());
        self.set_outcome(Ok(outcome));
        self.start_resolver(resolver, by_owner)
    }

    fn set_outcome(&mut self, outcome: Result<Outcome, ClientExpired>) {
        self.outcome = Some(outcome);
        self.body = MiniTransaction::default();
    }

    /// Determines the decision from the participants' statuses, and forces the missing votes.
    fn resolve(&mut self, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        if !self.reach.unreached().is_empty() {
            return self.abort_without_vote(by_owner);
        }

        // From now on a prepare is sent only to fetch the results of a commit, so no leader should
        // refuse its timestamp.
        self.start.should_check = false;
        let resolver = Resolver::new(self.id, self.participants.clone(), OnMissingVote::ForceVote);
        self.start_resolver(resolver, by_owner)
    }

    /// Notes the shards' reasons for not voting, which decide what the caller is told in the end.
    fn note_refusals(&mut self, result: &RequestResult) {
        let RequestResult::Reply(ShardReply::Response(Response::Votes(votes))) = result else {
            return;
        };
        for (_, vote) in votes {
            match vote {
                Vote::ClientExpired => {
                    self.is_client_expired = true;
                    self.is_forgotten = true;
                }
                Vote::Closed => self.is_forgotten = true,
                _ => {}
            }
        }
    }

    /// Notes what a finished `Exec` or `Prepare` shows about `shards`, even if its votes come too late.
    /// Returns the result with a plain `Reply` in place of `OnlyReply`, since nothing else tells them apart.
    fn note_result(&mut self, shards: &[ShardId], result: RequestResult) -> RequestResult {
        self.note_abort_reason(shards, &result);
        self.note_reach(shards, &result);
        match result {
            RequestResult::OnlyReply(reply) => RequestResult::Reply(reply),
            result => result,
        }
    }

    /// Keeps the cause of a failed request, for the caller of a transaction that then aborts.
    fn note_abort_reason(&mut self, shards: &[ShardId], result: &RequestResult) {
        match result {
            // The other prepares were only awaited after that refusal.
            _ if matches!(self.abort_reason, AbortReason::NoSpace(_)) => {}
            RequestResult::TooLarge => self.abort_reason = AbortReason::TooLarge,
            RequestResult::NoSpace(node) => self.abort_reason = AbortReason::NoSpace(*node),
            RequestResult::Unreachable => self.abort_reason = AbortReason::Unreachable(shards[0]),
            RequestResult::Unavailable(cause) => {
                self.abort_reason = AbortReason::Unavailable(cause.clone());
            }
            _ => {}
        }
    }

    /// Notes which of `shards` the request has certainly not reached.
    fn note_reach(&mut self, shards: &[ShardId], result: &RequestResult) {
        match result {
            RequestResult::Unreachable
            | RequestResult::Busy
            | RequestResult::TooLarge
            | RequestResult::NoSpace(_)
            | RequestResult::Unavailable(_)
            | RequestResult::OnlyReply(ShardReply::Split) => self.reach.on_not_applied(shards),
            RequestResult::OnlyReply(ShardReply::Response(Response::Votes(votes))) => {
                let mut moved = shards.to_vec();
                moved.retain(|shard| votes.contains(&(*shard, Vote::WrongGroup)));
                self.reach.on_not_applied(&moved);
            }
            RequestResult::OnlyReply(_) | RequestResult::Reply(_) | RequestResult::Timeout => {}
        }
    }

    /// Aborts a transaction that some shard has never got. No prepare is sent after this.
    fn abort_without_vote(&mut self, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        let requests = self.decide(Outcome::Aborted(self.abort_reason.clone()), by_owner);
        // The shards still get the abort, but the caller must learn that it needs a new client id.
        if self.is_client_expired {
            self.outcome = Some(Err(ClientExpired { is_forgotten: false }));
        }
        requests
    }

    /// Aborts a transaction that writes nothing, if its caller would otherwise get no outcome.
    ///
    /// A resolver may find all votes at the same time, and commit. That does no harm: both decisions only
    /// release the locks, and the caller never gets the values that were read. A participant could not do
    /// the same, because the caller might still use those values.
    pub fn abandon_if_read_only(&mut self, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        if self.outcome().is_some() || !self.is_read_only {
            return Vec::new();
        }

        let without_vote = self.participants.iter().find(|shard| !self.votes.contains_key(shard));
        let silent = *without_vote.unwrap_or(&self.participants[0]);
        self.decide(Outcome::Aborted(AbortReason::Unreachable(silent)), by_owner)
    }

    /// Stops waiting for votes and resolves the transaction, which aborts unless every shard has
    /// voted yes.
    pub fn on_deadline(&mut self, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        if self.is_voting() { self.resolve(by_owner) } else { Vec::new() }
    }

    /// Returns the transaction's id.
    #[must_use]
    pub fn id(&self) -> TxnId {
        self.id
    }

    /// Returns all shards of the transaction, sorted.
    #[must_use]
    pub fn participants(&self) -> &[ShardId] {
        &self.participants
    }

    /// Returns the shards that can never vote yes, and so need no abort.
    pub(super) fn unreached(&self) -> Vec<ShardId> {
        self.reach.unreached()
    }

    /// Returns the outcome once it may be reported to the client.
    #[must_use]
    pub fn outcome(&self) -> Option<&Result<Outcome, ClientExpired>> {
        // With `AckAt::DecisionLogged`, the client must wait until a participant has logged the commit.
        if self.resolver.as_ref().is_some_and(Resolver::is_logging_decision) {
            return None;
        }
        self.outcome.as_ref()
    }

    /// Returns whether votes still count, because neither a decision nor a resolver has ended phase 1.
    fn is_voting(&self) -> bool {
        self.resolver.is_none() && self.outcome.is_none()
    }

    /// Returns the compares and operations that belong to `shards`.
    fn body_for(&self, shards: &[ShardId]) -> MiniTransaction {
        let (compare_shards, op_shards) = self.key_shards.split_at(self.body.compares.len());
        let is_included = |shard: &ShardId| shards.binary_search(shard).is_ok();

        let mut body = MiniTransaction::default();
        for (compare, shard) in self.body.compares.iter().zip(compare_shards) {
            if is_included(shard) {
                body.compares.push(compare.clone());
            }
        }
        for (op, shard) in self.body.ops.iter().zip(op_shards) {
            if is_included(shard) {
                body.ops.push(op.clone());
            }
        }
        body
    }

    /// Takes the outcome from the reply to an `Exec`, which needs no second phase.
    fn on_exec_result(&mut self, result: RequestResult, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        self.outcome = Some(match result {
            RequestResult::Reply(ShardReply::Response(Response::Outcome(outcome))) => Ok(outcome),
            RequestResult::Reply(ShardReply::Response(Response::ClientExpired)) => {
                Err(ClientExpired { is_forgotten: false })
            }
            // A migration split the shards. If the `Exec` was applied first, the votes will report
            // that.
            RequestResult::Reply(ShardReply::Split) => {
                return self.prepare(&self.participants.clone(), by_owner);
            }
            _ => return self.resolve(by_owner),
        });
        Vec::new()
    }

    /// Merges the per-shard results into operation order.
    fn results(&self) -> Vec<OpResult> {
        let mut by_shard: BTreeMap<_, _> =
            self.votes.iter().map(|(shard, results)| (*shard, results.iter())).collect();
        let op_shards = &self.key_shards[self.body.compares.len()..];

        let mut results = Vec::with_capacity(op_shards.len());
        for shard in op_shards {
            // A shard that repeats its vote after the commit may have discarded its last results.
            let result = by_shard.get_mut(shard).and_then(Iterator::next);
            results.push(result.cloned().unwrap_or(OpResult::Discarded));
        }
        results
    }

    /// Starts `resolver` in place of any earlier one.
    fn start_resolver(&mut self, resolver: Resolver, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        self.resolver_generation += 1;
        let resolver = self.resolver.insert(resolver);
        let requests = resolver.start(by_owner);
        // A decision that concerns no shard is delivered already.
        if resolver.is_finished() {
            self.resolver = None;
        }
        self.send_for_resolver(requests)
    }

    /// Makes the resolver's requests the coordinator's own, so that their results find the way back.
    fn send_for_resolver(&mut self, requests: Vec<Call>) -> Vec<Call> {
        let generation = self.resolver_generation;
        self.pending.nest(requests, |request_id| Purpose::Resolve { generation, request_id })
    }

    /// Passes a result to the resolver, and goes on from what the resolver has found.
    fn on_resolver_result(
        &mut self,
        request_id: CallId,
        result: RequestResult,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call> {
        let Some(resolver) = &mut self.resolver else { return Vec::new() };
        let requests = resolver.on_result(request_id, result, by_owner);
        let status = resolver.status();
        let is_finished = resolver.is_finished();

        // The caller can have the outcome while the resolver is still delivering the decision.
        if self.outcome.is_none()
            && let Some(outcome) = status.and_then(|status| self.outcome_from(status, is_finished))
        {
            self.set_outcome(outcome);
        }
        if !is_finished {
            return self.send_for_resolver(requests);
        }

        self.resolver = None;
        if self.outcome.is_some() {
            return Vec::new();
        }
        if status == Some(GlobalTxnStatus::Committed) {
            // Committed, but some results were lost. A repeated prepare returns the recorded ones.
            let mut missing = self.participants.clone();
            missing.retain(|shard| !self.votes.contains_key(shard));
            return self.prepare(&missing, by_owner);
        }
        // A participant still does not answer.
        self.resolve(by_owner)
    }

    /// Returns what the caller is told when the resolver has found `status`, or `None` if the caller
    /// must wait. A commit is reported only with the results of all shards.
    fn outcome_from(
        &self,
        status: GlobalTxnStatus,
        is_resolver_finished: bool,
    ) -> Option<Result<Outcome, ClientExpired>> {
        match status {
            GlobalTxnStatus::Committed if self.votes.len() == self.participants.len() => {
                Some(Ok(Outcome::Committed(self.results())))
            }
            // Results are missing, and a shard may have discarded them.
            GlobalTxnStatus::Committed if is_resolver_finished && self.is_forgotten => {
                Some(Err(ClientExpired { is_forgotten: true }))
            }
            GlobalTxnStatus::Aborted if self.is_client_expired => {
                Some(Err(ClientExpired { is_forgotten: false }))
            }
            GlobalTxnStatus::Aborted => Some(Ok(Outcome::Aborted(self.abort_reason.clone()))),
            GlobalTxnStatus::Forgotten => Some(Err(ClientExpired { is_forgotten: true })),
            GlobalTxnStatus::Committed | GlobalTxnStatus::Undecided => None,
        }
    }

    /// Handles the end of an `Exec` or `Prepare` after the voting has stopped. Its votes no longer count,
    /// but it may have shown that a shard will never vote.
    fn on_late_result(&mut self, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        if self.outcome.is_none() && !self.reach.unreached().is_empty() {
            return self.abort_without_vote(by_owner);
        }
        if let Some(resolver) = &mut self.resolver {
            resolver.skip(self.reach.unreached());
        }
        Vec::new()
    }
}

impl Task for Coordinator {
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
        self.resolver.is_none() && self.outcome().is_some()
    }
}
