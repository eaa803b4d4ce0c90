//! Applies the commands of two-phase commit to the shards that a group serves.
//!
//! Shards vote, not groups. A command may name several shards, and each answers for itself by the
//! rules in `votes.rs`. A shard that has migrated answers `WrongGroup`, which is not a vote.

use std::collections::BTreeSet;

use bytes::Bytes;
use lockmgr::StartTimestamp;
use protocol::codec;
use serde::{Deserialize, Serialize};
use shardkv::{Group, SeqNum, ShardId, layer::Shard};
use table::Timestamp;

use super::{
    locks::Intent,
    votes::{ShardTxns, TxnStatus, Vote},
};
use crate::{
    command::{Decision, Response},
    txn::{AbortReason, MAX_BYTES_PER_GROUP, MiniTransaction, Plan, ReadResult, TxnId, plan},
};

/// The maximum encoded size of an [`Intent`], one shard's part of a prepared transaction. It must
/// fit into a single `Install` command when the shard migrates.
const MAX_INTENT_BYTES: u64 = MAX_BYTES_PER_GROUP as u64 + (4 << 10);

/// The state machine of a group that takes part in transactions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Participant {
    pub(crate) group: Group<ShardTxns>,
    /// See [`Limits::max_result_bytes`](crate::Limits::max_result_bytes).
    pub(crate) max_result_bytes: usize,
    /// The bytes by which the bulky results have grown since they were last checked against that limit.
    pub(crate) result_growth: usize,
}

impl Participant {
    /// Phase 1: each shard of `body` votes, or repeats its vote. The vote is yes if no key is locked
    /// by another transaction, and all compares and operations succeed.
    ///
    /// The votes are durable before they are sent: they follow deterministically from the log, and
    /// the `Prepare` entry is committed before it is applied.
    pub(crate) fn prepare(
        &mut self,
        id: TxnId,
        first_incomplete: SeqNum,
        body: &MiniTransaction,
        participants: &[ShardId],
        start_ts: StartTimestamp,
        now: Timestamp,
    ) -> Response {
        let shards = self.group.map().shards_of_keys(body.keys());
        if let Some(refusal) = self.refuse_prepare(id, first_incomplete, &shards, participants) {
            return refusal;
        }

        // A shard that has voted before repeats its vote.
        let is_expired = self.group.is_expired(id.client);
        let mut votes = Vec::with_capacity(shards.len());
        let mut yet_to_vote = Vec::new();
        for shard in shards {
            let vote = match self.group.serving(shard) {
                Some(state) => state.attachment.existing_vote(id, is_expired),
                None => Some(Vote::WrongGroup),
            };
            match vote {
                Some(vote) => votes.push((shard, vote)),
                None => yet_to_vote.push(shard),
            }
        }

        // The remaining shards are evaluated together, so all of them vote the same way. If a shard has
        // voted no before, the transaction cannot commit, and they take no locks for it.
        let any_voted_no = votes.iter().any(|(_, vote)| matches!(vote, Vote::No(_)));
        let planned = if any_voted_no {
            Err(AbortReason::Preempted)
        } else {
            self.plan_part(id, body, &yet_to_vote, now)
        };
        let mut intents = planned
            .and_then(|(body, plan)| {
                self.build_intents(&yet_to_vote, &body, &plan, participants, start_ts)
            })
            .map(Vec::into_iter);

        for shard in yet_to_vote {
            let vote = self.update_served(shard, |state| {
                state.count_operation();
                let voter = &mut state.attachment;
                voter.statuses.close_below(id.client, first_incomplete);
                match &mut intents {
                    Ok(intents) => voter.vote_yes(id, intents.next().expect("one for each shard")),
                    Err(reason) => voter.vote_no(id, reason.clone(), participants),
                }
            });
            // The reply lists the votes in the order of the shards.
            let position = votes.partition_point(|(voter, _)| *voter < shard);
            votes.insert(position, (shard, vote));
        }
        Response::Votes(votes)
    }

    /// Phase 2: each shard applies or discards the prepared writes, and releases the locks.
    ///
    /// An abort is recorded even if the client's session is full. The abort may have overtaken its
    /// prepare. Without the record, that prepare would take locks, and keep them for as long as another
    /// participant is down.
    pub(crate) fn decide(&mut self, decisions: Vec<Decision>) -> Response {
        let shards: Vec<_> = decisions.iter().map(|decision| decision.shard).collect();
        if let Some(hints) = self.group.wrong_group_for_all(&shards) {
            return Response::WrongGroup(hints);
        }

        let statuses = decisions.iter().map(|decision| self.apply_decision(decision)).collect();
        Response::TxnStatus(statuses)
    }

    /// Applies a decision to its shard, and returns the transaction's status there.
    fn apply_decision(&mut self, decision: &Decision) -> TxnStatus {
        if !self.group.is_serving(decision.shard) {
            return TxnStatus::WrongGroup;
        }

        let Decision { id, participants, .. } = decision;
        let is_expired = self.group.is_expired(id.client);
        self.update_served(decision.shard, |shard| {
            let (status, writes) =
                shard.attachment.decide(*id, decision.kind(), participants, is_expired);
            for (key, write) in &writes {
                shard.write(key, write);
            }
            status
        })
    }

    /// Makes the shard vote no, unless it has voted.
    ///
    /// A recovery manager can force a vote even if the client's session is full. That adds only one
    /// status for each transaction that the client has got prepared in another shard. The transaction's
    /// own client gets `SessionFull` instead, because that client can make room by closing requests.
    /// Only that client sends a `first_incomplete` above 0.
    pub(crate) fn force_vote(
        &mut self,
        id: TxnId,
        first_incomplete: SeqNum,
        shard: ShardId,
        participants: &[ShardId],
    ) -> Response {
        let is_from_own_client = first_incomplete > SeqNum(0);
        if is_from_own_client && self.lacks_room(shard, id, first_incomplete) {
            return Response::SessionFull;
        }

        let is_expired = self.group.is_expired(id.client);
        let force_vote = |shard: &mut Shard<ShardTxns>| {
            // Discard the statuses of the client's closed requests, as a prepare does. A group that is
            // out of space logs no prepares, so its forced votes would otherwise pile up.
            if !is_expired {
                shard.attachment.statuses.close_below(id.client, first_incomplete);
            }
            shard.attachment.force_vote(id, participants, is_expired)
        };
        match self.group.update_if_serving(shard, force_vote) {
            Ok(status) => Response::TxnStatus(vec![status]),
            Err(hints) => Response::WrongGroup(hints),
        }
    }

    /// Discards the served shards' statuses of decided transactions whose clients have expired.
    pub(crate) fn forget(&mut self, txns: Vec<(TxnId, ShardId)>) -> Response {
        for (id, shard) in txns {
            let is_expired = self.group.is_expired(id.client);
            let _ = self
                .group
                .update_if_serving(shard, |shard| shard.attachment.forget(id, is_expired));
        }
        Response::Ok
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
        if let Some(hints) = self.group.wrong_group_for_all(shards) {
            return Some(Response::WrongGroup(hints));
        }

        // A nonexistent participant could never vote, so the transaction could not be resolved.
        let all_exist =
            participants.iter().all(|shard| self.group.map().assignment(*shard).is_some());
        if !all_exist || !shards.iter().all(|shard| participants.binary_search(shard).is_ok()) {
            return Some(Response::Refused);
        }

        if shards.iter().any(|shard| self.lacks_room(*shard, id, first_incomplete)) {
            return Some(Response::SessionFull);
        }
        None
    }

    /// Returns whether `shard` would need a new status for `id`, and the client's session there is
    /// full.
    pub(super) fn lacks_room(&self, shard: ShardId, id: TxnId, first_incomplete: SeqNum) -> bool {
        let Some(Shard { attachment: txns, .. }) = self.group.serving(shard) else { return false };
        let Some(session) = txns.statuses.sessions().get(id.client) else { return false };
        session.is_full(id.seq, first_incomplete, self.group.max_responses())
            && txns.status(id, self.group.is_expired(id.client)) == TxnStatus::Absent
    }

    /// Extracts and evaluates the part of `body` that belongs to `shards`.
    fn plan_part(
        &self,
        id: TxnId,
        body: &MiniTransaction,
        shards: &[ShardId],
        now: Timestamp,
    ) -> Result<(MiniTransaction, Plan), AbortReason> {
        let is_local = |key: &Bytes| shards.binary_search(&self.group.map().shard_of(key)).is_ok();
        let compares = body.compares.iter().filter(|(key, _)| is_local(key)).cloned().collect();
        let ops = body.ops.iter().filter(|(key, _)| is_local(key)).cloned().collect();
        let body = MiniTransaction { compares, ops };

        if let Some(blocker) = self.conflict(id, &body, shards) {
            return Err(AbortReason::Conflict(blocker));
        }
        let plan = plan(&body, now, |key| self.stored(key))?;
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
        let empty = Intent {
            participants: participants.to_vec(),
            start_ts,
            writes: Vec::new(),
            reads: Vec::new(),
            results: Vec::new(),
        };
        let mut intents = vec![empty; shards.len()];

        for (key, write) in &plan.writes {
            intents[self.shard_index(shards, key)].writes.push((key.clone(), write.clone()));
        }

        // Every key that is not written was read or compared, and needs a shared lock.
        let written: BTreeSet<_> = plan.writes.iter().map(|(key, _)| key).collect();
        for key in body.keys() {
            if !written.contains(key) {
                intents[self.shard_index(shards, key)].reads.push(key.clone());
            }
        }

        for ((key, _), result) in body.ops.iter().zip(&plan.results) {
            intents[self.shard_index(shards, key)].results.push(result.clone());
        }

        if intents.iter().any(|intent| codec::size(intent) > MAX_INTENT_BYTES) {
            return Err(AbortReason::TooLarge);
        }
        Ok(intents)
    }

    /// Returns the position of the key's shard in the sorted `shards`.
    pub(super) fn shard_index(&self, shards: &[ShardId], key: &[u8]) -> usize {
        shards.binary_search(&self.group.map().shard_of(key)).expect("the key's shard is listed")
    }

    /// Returns a prepared transaction whose locks conflict with `body`. `shards` are the shards of
    /// `body`.
    pub(super) fn conflict(
        &self,
        id: TxnId,
        body: &MiniTransaction,
        shards: &[ShardId],
    ) -> Option<TxnId> {
        // Without a prepared transaction there is no lock, so no key needs to be looked up.
        if shards.iter().all(|shard| self.shard(*shard).attachment.intents.is_empty()) {
            return None;
        }

        body.accesses().find_map(|(key, access)| {
            self.group.shard_for_key(key)?.attachment.locks.conflicting_txn(key, access, Some(id))
        })
    }

    /// Returns what is stored under `key`, ignoring locks.
    pub(crate) fn stored(&self, key: &Bytes) -> ReadResult {
        self.group
            .shard_for_key(key)
            .map(|shard| ReadResult::of(shard.table(), key))
            .unwrap_or_default()
    }

    /// Returns a shard that the caller has found to be served.
    pub(super) fn shard(&self, shard: ShardId) -> &Shard<ShardTxns> {
        self.group.serving(shard).expect("the shard is served")
    }

    /// Changes a shard that the caller has found to be served, and counts the growth of its bulky results.
    pub(crate) fn update_served<T>(
        &mut self,
        shard: ShardId,
        update: impl FnOnce(&mut Shard<ShardTxns>) -> T,
    ) -> T {
        let updated = self.group.update_if_serving(shard, |shard| {
            let before = shard.attachment.statuses.result_bytes();
            let result = update(shard);
            self.result_growth += shard.attachment.statuses.result_bytes().saturating_sub(before);
            result
        });
        updated.expect("the shard is served")
    }
}
