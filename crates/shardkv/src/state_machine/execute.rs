//! The write path: executes single-group transactions, and prepares and decides cross-group ones.

use bytes::Bytes;
use kvpaxos::Version;
use lockmgr::StartTimestamp;
use paxosrsm::{Codec, SeqNum};
use protocol::codec;
use shardmaster::ShardId;

use super::{Group, OwnedShard};
use crate::{
    AbortReason, Map, MiniTransaction, OpResult, TxnId,
    command::{Command, Decision, Response},
    session::{RequestOutcome, RequestRecord},
    shard::Intent,
    txn::{MAX_BYTES_PER_GROUP, MAX_PARTICIPANTS, Plan, StoredValue, Write, plan},
    votes::{TxnStatus, Vote},
};

/// The maximum encoded size of an [`Intent`], one shard's part of a prepared transaction. It must
/// fit into a single `Install` command when the shard migrates.
const MAX_INTENT_BYTES: u64 = MAX_BYTES_PER_GROUP as u64 + (4 << 10);

impl Group {
    /// Executes `body` atomically and records the outcome in every shard that it touches.
    pub(super) fn exec(
        &mut self,
        id: TxnId,
        first_incomplete: SeqNum,
        body: &MiniTransaction,
    ) -> Response {
        let shards = self.map.shards_of_keys(body.keys());
        if shards.len() > MAX_PARTICIPANTS {
            return Response::Refused;
        }
        if let Some(wrong_group) = self.wrong_group(&shards) {
            return Response::WrongGroup(wrong_group);
        }
        if self.expired.contains(id.client) {
            return Response::ClientExpired;
        }
        if let Some(response) = self.recorded_response(id, body, &shards) {
            return response;
        }
        if shards.iter().any(|shard| self.owned[shard].shard.sessions.is_full(id, first_incomplete))
        {
            return Response::SessionFull;
        }
        if let Some(blocker) = self.conflict(id, body, &shards) {
            return Response::Blocked(blocker);
        }
        let planned = plan(body, |key| self.stored(key));
        let outcome = match planned {
            Ok(plan) => RequestOutcome::Committed(self.apply_plan(body, plan)),
            Err(reason) => RequestOutcome::Aborted(reason),
        };
        for shard in &shards {
            let outcome = self.outcome_for_shard(&outcome, body, *shard, shards.len() == 1);
            if let Some(shard) = self.serving_mut(*shard) {
                shard.op_count.increment();
                shard.sessions.close_below(id.client, first_incomplete);
                shard.sessions.set(id, RequestRecord::finished(outcome, Vec::new()));
            }
        }
        Response::Outcome(outcome)
    }

    /// Returns the outcome of a large `Exec` that was already applied, so that a retry does not
    /// fill the log again. Small commands are not looked up: logging their rare retries costs less
    /// than decoding every request twice.
    pub(super) fn recorded_outcome(&self, command: &Bytes) -> Option<Response> {
        if command.len() <= net::limits::LARGE_FRAME || !Command::is_exec(command) {
            return None;
        }
        let Command::Exec { id, body, .. } = Command::decode(command)? else { return None };
        let shards = self.map.shards_of_keys(body.keys());
        if self.wrong_group(&shards).is_some() || self.expired.contains(id.client) {
            return None;
        }
        let response = self.recorded_response(id, &body, &shards)?;
        matches!(response, Response::Outcome(_)).then_some(response)
    }

    /// Returns a prepared transaction whose locks conflict with `body`. `shards` are the shards of
    /// `body`.
    fn conflict(&self, id: TxnId, body: &MiniTransaction, shards: &[ShardId]) -> Option<TxnId> {
        if shards.iter().all(|shard| self.owned[shard].shard.intents.is_empty()) {
            return None;
        }
        body.accesses()
            .find_map(|(key, is_write)| self.shard_for_key(key)?.conflicting_txn(key, is_write, id))
    }

    /// Returns the part of an outcome that `shard` records: the results of its own operations.
    fn outcome_for_shard(
        &self,
        outcome: &RequestOutcome,
        body: &MiniTransaction,
        shard: ShardId,
        is_only_shard: bool,
    ) -> RequestOutcome {
        match outcome {
            RequestOutcome::Committed(results) if !is_only_shard => {
                let local = body.ops.iter().zip(results);
                let local = local.filter(|((key, _), _)| self.map.shard_of(key) == shard);
                RequestOutcome::Committed(local.map(|(_, result)| result.clone()).collect())
            }
            outcome => outcome.clone(),
        }
    }

    fn stored(&self, key: &Bytes) -> StoredValue<'_> {
        self.shard_for_key(key).map_or((None, Version(0)), |shard| shard.get(key))
    }

    /// Returns the recorded response if the request is a duplicate. Records migrate with their
    /// shards, so this also finds requests that a previous owner executed.
    fn recorded_response(
        &self,
        id: TxnId,
        body: &MiniTransaction,
        shards: &[ShardId],
    ) -> Option<Response> {
        let mut results_by_shard = Map::default();
        let mut aborted = None;
        let mut is_closed = false;
        for shard in shards {
            let sessions = &self.owned[shard].shard.sessions;
            match sessions.record(id) {
                Some(RequestRecord::Prepared) => return Some(Response::Undecided),
                Some(RequestRecord::Finished {
                    outcome: RequestOutcome::Committed(results),
                    ..
                }) => {
                    results_by_shard.insert(*shard, results.iter());
                }
                Some(RequestRecord::Finished { outcome, .. }) => aborted = Some(outcome.clone()),
                None => is_closed |= sessions.is_closed(id),
            }
        }
        if let Some(outcome) = aborted {
            return Some(Response::Outcome(outcome));
        }
        if results_by_shard.is_empty() {
            return is_closed.then_some(Response::Closed);
        }
        // Merge the per-shard results back into operation order.
        let results = body.ops.iter().map(|(key, _)| {
            results_by_shard.get_mut(&self.map.shard_of(key)).and_then(Iterator::next).cloned()
        });
        let merged: Option<Vec<OpResult>> = results.collect();
        Some(merged.map_or(Response::Undecided, |results| {
            Response::Outcome(RequestOutcome::Committed(results))
        }))
    }

    /// Returns the size of the keys and values that `writes` would delete.
    fn deleted_bytes(&self, writes: &[(Bytes, Write)]) -> u64 {
        let deletes = writes.iter().filter(|(_, write)| matches!(write, Write::Delete));
        let size = |key: &Bytes| Some(key.len() + self.shard_for_key(key)?.get(key).0?.len());
        deletes.filter_map(|(key, _)| size(key)).sum::<usize>() as u64
    }

    /// Applies the planned writes, and returns the results with the keys' new versions filled in.
    fn apply_plan(&mut self, body: &MiniTransaction, plan: Plan) -> Vec<OpResult> {
        let Plan { writes, mut results } = plan;
        self.freed_bytes += self.deleted_bytes(&writes);
        for (key, write) in writes {
            let shard = self.map.shard_of(&key);
            if let Some(shard) = self.serving_mut(shard) {
                shard.write(&key, write);
            }
        }
        for (result, (key, _)) in results.iter_mut().zip(&body.ops) {
            if let (OpResult::Written(version), Some(shard)) = (result, self.shard_for_key(key)) {
                *version = shard.get(key).1;
            }
        }
        results
    }

    /// Casts one vote for each shard of `body`.
    ///
    /// The votes are durable before they are sent: they follow deterministically from the log, and
    /// the `Prepare` entry is committed before it is applied.
    pub(super) fn prepare(
        &mut self,
        id: TxnId,
        first_incomplete: SeqNum,
        body: &MiniTransaction,
        participants: &[ShardId],
        start_ts: StartTimestamp,
    ) -> Response {
        let shards = self.map.shards_of_keys(body.keys());
        // Checked first, because a group without a configuration does not know which shards exist.
        if let Some(wrong_group) = self.reject_if_none_served(&shards) {
            return wrong_group;
        }
        // A nonexistent participant could never vote, so the transaction could not be resolved.
        let all_exist = participants.iter().all(|shard| self.map.assignment(*shard).is_some());
        if !all_exist || !shards.iter().all(|shard| participants.binary_search(shard).is_ok()) {
            return Response::Refused;
        }
        let is_expired = self.expired.contains(id.client);
        // Repeating an existing vote needs no new record.
        let is_full = |shard: &ShardId| {
            self.owned.get(shard).is_some_and(|OwnedShard { shard, .. }| {
                shard.existing_vote(id, is_expired).is_none()
                    && shard.sessions.is_full(id, first_incomplete)
            })
        };
        if shards.iter().any(is_full) {
            return Response::SessionFull;
        }
        let mut votes = Vec::with_capacity(shards.len());
        let mut yet_to_vote = Vec::new();
        for shard in shards {
            let vote = match self.serving_mut(shard) {
                Some(state) => state.existing_vote(id, is_expired),
                None => Some(Vote::WrongGroup),
            };
            match vote {
                Some(vote) => votes.push((shard, vote)),
                None => yet_to_vote.push(shard),
            }
        }
        let any_voted_no = votes.iter().any(|(_, vote)| matches!(vote, Vote::No(_)));
        let planned = if any_voted_no {
            Err(AbortReason::Preempted)
        } else {
            self.plan_part(id, body, &yet_to_vote)
        };
        let intents = planned.and_then(|(body, plan)| {
            self.build_intents(&yet_to_vote, &body, &plan, participants, start_ts)
        });
        for (index, shard) in yet_to_vote.into_iter().enumerate() {
            let Some(state) = self.serving_mut(shard) else { continue };
            state.op_count.increment();
            state.sessions.close_below(id.client, first_incomplete);
            let vote = match &intents {
                Ok(intents) => state.vote_yes(id, intents[index].clone()),
                Err(reason) => state.vote_no(id, reason.clone(), participants),
            };
            votes.insert(votes.partition_point(|(voter, _)| *voter < shard), (shard, vote));
        }
        Response::Votes(votes)
    }

    /// Extracts and evaluates the part of `body` that belongs to `shards`.
    fn plan_part(
        &self,
        id: TxnId,
        body: &MiniTransaction,
        shards: &[ShardId],
    ) -> Result<(MiniTransaction, Plan), AbortReason> {
        let is_local = |key: &Bytes| shards.binary_search(&self.map.shard_of(key)).is_ok();
        let compares = body.compares.iter().filter(|(key, _)| is_local(key)).cloned().collect();
        let ops = body.ops.iter().filter(|(key, _)| is_local(key)).cloned().collect();
        let body = MiniTransaction { compares, ops };
        if let Some(blocker) = self.conflict(id, &body, shards) {
            return Err(AbortReason::Conflict(blocker));
        }
        let plan = plan(&body, |key| self.stored(key))?;
        Ok((body, plan))
    }

    /// Splits a plan into one intent per shard.
    fn build_intents(
        &self,
        shards: &[ShardId],
        body: &MiniTransaction,
        plan: &Plan,
        participants: &[ShardId],
        start_ts: StartTimestamp,
    ) -> Result<Vec<Intent>, AbortReason> {
        let intent = |shard: &ShardId| {
            let is_local = |key: &Bytes| self.map.shard_of(key) == *shard;
            let writes: Vec<_> =
                plan.writes.iter().filter(|(key, _)| is_local(key)).cloned().collect();
            let reads = body.keys().filter(|key| is_local(key)).cloned();
            let reads = reads.filter(|key| writes.iter().all(|(written, _)| written != key));
            let results = body.ops.iter().zip(&plan.results).filter(|((key, _), _)| is_local(key));
            Intent {
                participants: participants.to_vec(),
                start_ts,
                reads: reads.collect(),
                results: results.map(|(_, result)| result.clone()).collect(),
                writes,
            }
        };
        let intents: Vec<Intent> = shards.iter().map(intent).collect();
        let is_within_limit = intents.iter().all(|intent| codec::size(intent) <= MAX_INTENT_BYTES);
        if is_within_limit { Ok(intents) } else { Err(AbortReason::TooLarge) }
    }

    pub(super) fn decide(&mut self, decision: &Decision) -> TxnStatus {
        let Decision { id, shard, commit, participants } = decision;
        if *commit
            && let Some(intent) =
                self.owned.get(shard).and_then(|owned| owned.shard.intents.get(id))
        {
            self.freed_bytes += self.deleted_bytes(&intent.writes);
        }
        let is_expired = self.expired.contains(id.client);
        let shard = self.serving_mut(*shard);
        shard.map_or(TxnStatus::WrongGroup, |state| {
            state.decide(*id, *commit, participants, is_expired)
        })
    }

    pub(super) fn fence(
        &mut self,
        id: TxnId,
        shard: ShardId,
        participants: &[ShardId],
    ) -> TxnStatus {
        let is_expired = self.expired.contains(id.client);
        self.serving_mut(shard)
            .map_or(TxnStatus::WrongGroup, |state| state.fence(id, participants, is_expired))
    }

    pub(super) fn forget(&mut self, id: TxnId, shard: ShardId) {
        let is_expired = self.expired.contains(id.client);
        if let Some(state) = self.serving_mut(shard) {
            state.forget(id, is_expired);
        }
    }
}
