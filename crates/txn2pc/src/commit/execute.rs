//! Executes a transaction whose keys are all in one group: in one command, and at most once.
//!
//! The group's log makes such an `Exec` atomic, so it needs no votes and leaves no key locked. It must
//! only respect the locks of prepared transactions: if a key is locked, the answer is `Blocked`, and
//! nothing changes.
//!
//! Each shard that the transaction touches stores the outcome, with the results of its own operations.
//! Suppose that an `Exec` changes shards 1 and 2, the reply is lost, and shard 2 migrates. Both shards
//! still know the transaction, so neither group applies the retry a second time.

use bytes::Bytes;
use shardkv::{SeqNum, ShardId, layer::Map};
use table::Timestamp;

use super::{
    participant::Participant,
    statuses::{Ending, Outcome, StoredStatus},
};
use crate::{
    command::Response,
    txn::{MAX_PARTICIPANTS, MiniTransaction, OpResult, Plan, TxnId, plan},
};

impl Participant {
    /// Executes `body` atomically and records the outcome in every shard that it touches.
    pub(crate) fn exec(
        &mut self,
        id: TxnId,
        first_incomplete: SeqNum,
        body: &MiniTransaction,
        now: Timestamp,
    ) -> Response {
        let shards = self.group.map().shards_of_keys(body.keys());
        if shards.len() > MAX_PARTICIPANTS {
            return Response::Refused;
        }
        if let Some(wrong_group) = self.group.wrong_group(&shards) {
            return Response::WrongGroup(wrong_group);
        }
        if self.group.is_expired(id.client) {
            return Response::ClientExpired;
        }

        // A retry gets the stored response, even if its keys are locked by now.
        if let Some(response) = self.response_to_duplicate(id, body, &shards) {
            return response;
        }
        if shards.iter().any(|shard| self.lacks_room(*shard, id, first_incomplete)) {
            return Response::SessionFull;
        }
        if let Some(blocker) = self.conflict(id, body, &shards) {
            return Response::Blocked(blocker);
        }

        // Nothing is written unless every compare and every operation succeeds.
        let planned = plan(body, now, |key| self.stored(key));
        let outcome = match planned {
            Ok(plan) => Outcome::Committed(self.apply_plan(body, plan)),
            Err(reason) => Outcome::Aborted(reason),
        };

        // Each shard keeps its own status, because the shards may migrate to different groups.
        for (shard, outcome) in shards.iter().zip(self.split_outcome(&outcome, body, &shards)) {
            self.update_served(*shard, |shard| {
                shard.count_operation();
                shard.attachment.statuses.close_below(id.client, first_incomplete);
                shard
                    .attachment
                    .statuses
                    .set(id, StoredStatus::finished(outcome, Ending::Executed));
            });
        }
        Response::Outcome(outcome)
    }

    /// Returns the outcome of a large `Exec` that was already applied, so that a retry does not
    /// fill the log again. Small commands are not looked up: logging their rare retries costs less
    /// than a second search for every request.
    pub(crate) fn stored_outcome(&self, id: TxnId, body: &MiniTransaction) -> Option<Response> {
        if protocol::codec::size(body) <= net::limits::LARGE_FRAME as u64 {
            return None;
        }

        let shards = self.group.map().shards_of_keys(body.keys());
        if self.group.wrong_group(&shards).is_some() || self.group.is_expired(id.client) {
            return None;
        }

        let response = self.response_to_duplicate(id, body, &shards)?;
        if matches!(response, Response::Outcome(_)) { Some(response) } else { None }
    }

    /// Returns the part of an outcome that each of `shards` records: the results of its own operations.
    fn split_outcome(
        &self,
        outcome: &Outcome,
        body: &MiniTransaction,
        shards: &[ShardId],
    ) -> Vec<Outcome> {
        match outcome {
            Outcome::Committed(results) if shards.len() > 1 => {
                let mut parts = vec![Vec::new(); shards.len()];
                for ((key, _), result) in body.ops.iter().zip(results) {
                    parts[self.shard_index(shards, key)].push(result.clone());
                }
                parts.into_iter().map(Outcome::Committed).collect()
            }
            outcome => vec![outcome.clone(); shards.len()],
        }
    }

    /// Returns whether any served shard that `body` touches stores a status for request `id`.
    pub(crate) fn has_status(&self, id: TxnId, body: &MiniTransaction) -> bool {
        let is_stored = |key: &Bytes| {
            self.group
                .shard_for_key(key)
                .is_some_and(|shard| shard.attachment.statuses.get(id).is_some())
        };
        body.keys().any(is_stored)
    }

    /// Returns the stored response if the request is a duplicate. Statuses migrate with their
    /// shards, so this also finds requests that a previous owner executed.
    fn response_to_duplicate(
        &self,
        id: TxnId,
        body: &MiniTransaction,
        shards: &[ShardId],
    ) -> Option<Response> {
        let mut results_by_shard = Map::default();
        let mut aborted = None;
        let mut is_closed = false;
        for shard in shards {
            let statuses = &self.shard(*shard).attachment.statuses;
            match statuses.get(id) {
                Some(StoredStatus::Prepared) => return Some(Response::Undecided),
                Some(StoredStatus::Finished { outcome: Outcome::Committed(results), .. }) => {
                    results_by_shard.insert(*shard, results.iter());
                }
                Some(StoredStatus::Finished { outcome, .. }) => aborted = Some(outcome.clone()),
                None if statuses.is_closed(id) => is_closed = true,
                None => {}
            }
        }

        if let Some(outcome) = aborted {
            return Some(Response::Outcome(outcome));
        }
        if results_by_shard.is_empty() {
            return if is_closed { Some(Response::Closed) } else { None };
        }

        // Merge the per-shard results back into operation order.
        let mut results = Vec::with_capacity(body.ops.len());
        for (key, _) in &body.ops {
            let Some(of_shard) = results_by_shard.get_mut(&self.group.map().shard_of(key)) else {
                return Some(Response::Undecided);
            };
            results.push(of_shard.next().cloned().unwrap_or(OpResult::Discarded));
        }
        Some(Response::Outcome(Outcome::Committed(results)))
    }

    /// Applies the planned writes, and returns the results with the keys' new versions filled in.
    fn apply_plan(&mut self, body: &MiniTransaction, plan: Plan) -> Vec<OpResult> {
        let Plan { writes, mut results } = plan;
        for (key, write) in &writes {
            self.update_served(self.group.map().shard_of(key), |shard| shard.write(key, write));
        }

        for (result, (key, _)) in results.iter_mut().zip(&body.ops) {
            if let OpResult::Written(version) = result {
                *version = self.stored(key).version;
            }
        }
        results
    }
}
