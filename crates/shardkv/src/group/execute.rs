//! The write path: executes a transaction whose keys are all in this group, at most once.

use bytes::Bytes;
use kvpaxos::{Change, Write};
use paxosrsm::{Codec, SeqNum};
use shardmaster::ShardId;

use super::Group;
use crate::{
    Map, MiniTransaction, OpResult, TxnId,
    command::{Command, CommandKind, Response},
    session::{RequestOutcome, RequestRecord},
    txn::{MAX_PARTICIPANTS, Plan, StoredValue, plan},
};

impl Group {
    /// Executes `body` atomically and records the outcome in every shard that it touches.
    pub(crate) fn exec(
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
        self.delete_due_keys(body);
        let planned = plan(body, self.now.unwrap_or_default(), |key| self.stored(key));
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
    pub(crate) fn recorded_outcome(&self, command: &Bytes) -> Option<Response> {
        if command.len() <= net::limits::LARGE_FRAME
            || Command::peek(command) != Some(CommandKind::Exec)
        {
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
    pub(crate) fn conflict(
        &self,
        id: TxnId,
        body: &MiniTransaction,
        shards: &[ShardId],
    ) -> Option<TxnId> {
        if shards.iter().all(|shard| self.owned[shard].shard.intents.is_empty()) {
            return None;
        }
        body.accesses().find_map(|(key, is_write)| {
            self.shard_for_key(key)?.locks.conflicting_txn(key, is_write, id)
        })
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

    pub(crate) fn stored(&self, key: &Bytes) -> StoredValue<'_> {
        self.shard_for_key(key).map(|shard| shard.get(key)).unwrap_or_default()
    }

    /// Returns whether any served shard that `body` touches has a record of request `id`.
    #[must_use]
    pub fn has_record(&self, id: TxnId, body: &MiniTransaction) -> bool {
        let is_recorded = |key: &Bytes| {
            self.shard_for_key(key).is_some_and(|shard| shard.sessions.record(id).is_some())
        };
        body.keys().any(is_recorded)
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

    /// Counts the bytes that `writes` are about to free, and to add to the histories.
    pub(crate) fn count_writes(&mut self, writes: &[(Bytes, Write)]) {
        let deletes = writes.iter().filter(|(_, write)| matches!(write, Write::Delete));
        let size = |key: &Bytes| Some(key.len() + self.stored(key).value?.len());
        self.freed_bytes += deletes.filter_map(|(key, _)| size(key)).sum::<usize>() as u64;
        if let Some(budget) = &mut self.history_budget {
            budget.growth +=
                writes.iter().map(|(key, write)| Change::size_of(key, write)).sum::<usize>();
        }
    }

    pub(super) fn apply_writes(&mut self, writes: &[(Bytes, Write)]) {
        self.count_writes(writes);
        for (key, write) in writes {
            if let Some(shard) = self.serving_mut(self.map.shard_of(key)) {
                shard.write(key, write);
            }
        }
    }

    /// Applies the planned writes, and returns the results with the keys' new versions filled in.
    fn apply_plan(&mut self, body: &MiniTransaction, plan: Plan) -> Vec<OpResult> {
        let Plan { writes, mut results } = plan;
        self.apply_writes(&writes);
        for (result, (key, _)) in results.iter_mut().zip(&body.ops) {
            if let (OpResult::Written(version), Some(shard)) = (result, self.shard_for_key(key)) {
                *version = shard.get(key).version;
            }
        }
        results
    }
}
