//! Applies the commands of two-phase commit to the shards that a group serves.
//!
//! Shards vote, not groups. A command may name several shards, and each answers for itself by the
//! rules in `votes.rs`. A shard that has migrated answers `WrongGroup`, which is not a vote.

#![deny(clippy::disallowed_methods)]

use bytes::Bytes;
use lockmgr::StartTimestamp;
use paxosrsm::SeqNum;
use protocol::codec;
use shardmaster::ShardId;

use super::{Intent, TxnStatus, Vote};
use crate::{
    AbortReason, MiniTransaction, TxnId,
    command::{Decision, ParticipantCommand, Response},
    group::{Group, OwnedShard},
    txn::{MAX_BYTES_PER_GROUP, Plan, plan},
};

/// The maximum encoded size of an [`Intent`], one shard's part of a prepared transaction. It must
/// fit into a single `Install` command when the shard migrates.
const MAX_INTENT_BYTES: u64 = MAX_BYTES_PER_GROUP as u64 + (4 << 10);

impl Group {
    pub(crate) fn apply_participant(&mut self, command: ParticipantCommand) -> Response {
        match command {
            ParticipantCommand::Prepare {
                leader_time,
                id,
                first_incomplete,
                body,
                participants,
                start,
            } => {
                self.now = leader_time.or(self.now);
                self.prepare(id, first_incomplete, &body, &participants, start.timestamp)
            }
            ParticipantCommand::Decide { decisions, .. } => {
                let shards: Vec<ShardId> =
                    decisions.iter().map(|decision| decision.shard).collect();
                self.reject_if_none_served(&shards).unwrap_or_else(|| {
                    Response::TxnStatus(
                        decisions.iter().map(|decision| self.decide(decision)).collect(),
                    )
                })
            }
            ParticipantCommand::Fence { id, shard, participants } => self
                .reject_if_none_served(&[shard])
                .unwrap_or_else(|| Response::TxnStatus(vec![self.fence(id, shard, &participants)])),
        }
    }

    /// Phase 1: each shard of `body` votes, or repeats its vote. The vote is yes if no key is locked
    /// by another transaction, and all compares and operations succeed.
    ///
    /// The votes are durable before they are sent: they follow deterministically from the log, and
    /// the `Prepare` entry is committed before it is applied.
    fn prepare(
        &mut self,
        id: TxnId,
        first_incomplete: SeqNum,
        body: &MiniTransaction,
        participants: &[ShardId],
        start_ts: StartTimestamp,
    ) -> Response {
        let shards = self.map.shards_of_keys(body.keys());
        if let Some(refusal) = self.refuse_prepare(id, first_incomplete, &shards, participants) {
            return refusal;
        }
        let is_expired = self.expired.contains(id.client);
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
        self.delete_due_keys(body);
        let any_voted_no = votes.iter().any(|(_, vote)| matches!(vote, Vote::No(_)));
        let planned = if any_voted_no {
            Err(AbortReason::Preempted)
        } else {
            self.plan_part(id, body, &yet_to_vote)
        };
        let mut intents = planned.and_then(|(body, plan)| {
            self.build_intents(&yet_to_vote, &body, &plan, participants, start_ts)
                .map(Vec::into_iter)
        });
        for shard in yet_to_vote {
            let state = self.serving_mut(shard).expect("only served shards are yet to vote");
            state.op_count.increment();
            state.sessions.close_below(id.client, first_incomplete);
            let vote = match &mut intents {
                Ok(intents) => state.vote_yes(id, intents.next().expect("one for each shard")),
                Err(reason) => state.vote_no(id, reason.clone(), participants),
            };
            votes.insert(votes.partition_point(|(voter, _)| *voter < shard), (shard, vote));
        }
        Response::Votes(votes)
    }

    /// Phase 2: the shard applies or discards the prepared writes, and releases the locks.
    fn decide(&mut self, decision: &Decision) -> TxnStatus {
        let Decision { id, shard, commit, participants } = decision;
        if *commit
            && let Some(intent) =
                self.owned.get(shard).and_then(|owned| owned.shard.intents.get(id))
        {
            self.count_writes(&intent.writes.clone());
        }
        let is_expired = self.expired.contains(id.client);
        let shard = self.serving_mut(*shard);
        shard.map_or(TxnStatus::WrongGroup, |state| {
            state.decide(*id, *commit, participants, is_expired)
        })
    }

    /// Makes the shard vote no, unless it has voted.
    fn fence(&mut self, id: TxnId, shard: ShardId, participants: &[ShardId]) -> TxnStatus {
        let is_expired = self.expired.contains(id.client);
        self.serving_mut(shard)
            .map_or(TxnStatus::WrongGroup, |state| state.fence(id, participants, is_expired))
    }

    /// Discards the shard's record of a decided transaction, if its client has expired.
    pub(crate) fn forget(&mut self, id: TxnId, shard: ShardId) {
        let is_expired = self.expired.contains(id.client);
        if let Some(state) = self.serving_mut(shard) {
            state.forget(id, is_expired);
        }
    }

    /// Returns the response to a prepare on which no shard may vote. It is not a no vote.
    fn refuse_prepare(
        &self,
        id: TxnId,
        first_incomplete: SeqNum,
        shards: &[ShardId],
        participants: &[ShardId],
    ) -> Option<Response> {
        // Checked first, because a group without a configuration does not know which shards exist.
        if let Some(wrong_group) = self.reject_if_none_served(shards) {
            return Some(wrong_group);
        }
        // A nonexistent participant could never vote, so the transaction could not be resolved.
        let all_exist = participants.iter().all(|shard| self.map.assignment(*shard).is_some());
        if !all_exist || !shards.iter().all(|shard| participants.binary_search(shard).is_ok()) {
            return Some(Response::Refused);
        }
        let is_expired = self.expired.contains(id.client);
        // Repeating an existing vote needs no new record.
        let is_full = |shard: &ShardId| {
            self.owned.get(shard).is_some_and(|OwnedShard { shard, .. }| {
                shard.existing_vote(id, is_expired).is_none()
                    && shard.sessions.is_full(id, first_incomplete)
            })
        };
        shards.iter().any(is_full).then_some(Response::SessionFull)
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
        let plan = plan(&body, self.now.unwrap_or_default(), |key| self.stored(key))?;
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
}
