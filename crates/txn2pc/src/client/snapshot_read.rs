//! Consistent reads across groups, without locks or log entries. Does no I/O.
//!
//! ```text
//!   read all keys ─▶ validate ─┬─ unchanged ─▶ done
//!                       ▲      └─ changed: keep the new values ─┐
//!                       └───────────────────────────────────────┘ (`Contended` after MAX_ROUNDS)
//! ```
//!
//! If validation succeeds, the values were all current at a point between the read and the
//! validation, and no transaction is seen in part:
//!
//! - One that committed before that point is seen completely. If a write were still pending, its
//!   lock would have blocked validation; had it followed the read, validation would have failed.
//! - One that committed after that point is not seen at all, because it wrote after the read.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use protocol::Time;
use shardkv::{
    ShardId, ShardMap,
    task::{CallId, GroupByOwner, Input, PendingCalls, Task},
};

use crate::{
    command::{Query, QueryResult},
    commit::driver::{Call, RequestResult},
    request::{ShardReply, ShardRequest},
    txn::ReadResult,
};

/// The number of failed validations after which the read gives up.
const MAX_ROUNDS: u32 = 2;

/// The result of a [`SnapshotRead`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotReadResult {
    /// The values of all keys at one point in time, in request order.
    Values(Vec<ReadResult>),
    /// The keys kept changing or stayed locked. Read them in a transaction instead.
    Contended,
    /// The values of one group do not fit into a reply.
    TooLarge,
    /// A group did not answer in time.
    Timeout,
}

/// Drives a consistent read of keys in any groups.
#[derive(Debug, Default)]
pub struct SnapshotRead {
    keys: Vec<Bytes>,
    key_shards: Vec<ShardId>,
    /// The values read so far, by index in `keys`.
    values: BTreeMap<usize, ReadResult>,
    round: u32,
    /// Whether a key has changed in this round.
    has_changed: bool,
    /// The round of each request, and the indexes of its keys.
    pending: PendingCalls<(u32, Vec<usize>)>,
    result: Option<SnapshotReadResult>,
    /// Whether to fail on a changed key instead of continuing with its new value.
    is_validation_only: bool,
    /// Whether to query each shard separately, because a migration has split a group's shards.
    is_per_shard: bool,
}

impl SnapshotRead {
    /// Creates a read of `keys`.
    #[must_use]
    pub fn new(keys: Vec<Bytes>, map: &ShardMap) -> Self {
        let key_shards = keys.iter().map(|key| map.shard_of(key)).collect();
        Self { keys, key_shards, ..Self::default() }
    }

    /// Creates a read that only checks that earlier `reads` are still current.
    #[must_use]
    pub fn validate(reads: BTreeMap<Bytes, ReadResult>, map: &ShardMap) -> Self {
        let (keys, reads): (Vec<_>, Vec<_>) = reads.into_iter().unzip();
        let values = reads.into_iter().enumerate().collect();
        Self { values, is_validation_only: true, ..Self::new(keys, map) }
    }

    /// Returns the result once the read has finished.
    #[must_use]
    pub fn result(&self) -> Option<&SnapshotReadResult> {
        self.result.as_ref()
    }

    fn finish(&mut self, result: SnapshotReadResult) -> Vec<Call> {
        self.result = Some(result);
        Vec::new()
    }

    /// Returns whether every key has been read, so that further requests only validate.
    fn is_validating(&self) -> bool {
        self.values.len() == self.keys.len()
    }

    /// Asks each group for its keys, or whether they are unchanged.
    fn send_queries(&mut self, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        let max_rounds = if self.is_validation_only { 1 } else { MAX_ROUNDS };
        if self.round > max_rounds {
            return self.finish(SnapshotReadResult::Contended);
        }
        self.has_changed = false;
        let mut shards = self.key_shards.clone();
        shards.sort();
        shards.dedup();
        let shards_by_group = if self.is_per_shard {
            shards.iter().map(|shard| vec![*shard]).collect()
        } else {
            by_owner(&shards)
        };
        let send = |group_shards: Vec<ShardId>| {
            let is_in_group =
                |index: &usize| group_shards.binary_search(&self.key_shards[*index]).is_ok();
            let indexes: Vec<usize> = (0..self.keys.len()).filter(is_in_group).collect();
            let key = |index: &usize| self.keys[*index].clone();
            let expected = |index| {
                (key(index), self.values[index].value.is_some(), self.values[index].version)
            };
            let query = if self.is_validating() {
                Query::Validate(indexes.iter().map(expected).collect())
            } else {
                Query::Read(indexes.iter().map(key).collect())
            };
            self.pending.issue(
                (self.round, indexes),
                Duration::ZERO,
                ShardRequest::Query(group_shards, query),
            )
        };
        shards_by_group.into_iter().map(send).collect()
    }

    fn read_again(&mut self, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        self.values.clear();
        self.start(by_owner)
    }
}

impl SnapshotRead {
    /// Begins the next round.
    pub fn start(&mut self, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        self.round += 1;
        self.send_queries(by_owner)
    }

    /// Handles the result of a request, and returns the next requests to send.
    pub fn on_result(
        &mut self,
        request_id: CallId,
        result: RequestResult,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call> {
        let current = self
            .pending
            .take(request_id)
            .filter(|(sent_in, _)| *sent_in == self.round && !self.is_finished());
        let Some((round, indexes)) = current else { return Vec::new() };
        let is_validating = self.is_validating();
        let is_single_group = indexes.len() == self.keys.len();
        match result {
            RequestResult::Reply(ShardReply::QueryResult(QueryResult::Unchanged))
                if is_validating => {}
            RequestResult::Reply(ShardReply::QueryResult(QueryResult::Read(reads)))
                if reads.len() == indexes.len() =>
            {
                self.values.extend(indexes.into_iter().zip(reads));
                self.has_changed |= is_validating;
            }
            // Validation failed, and the new values do not fit into the reply.
            RequestResult::Reply(ShardReply::QueryResult(QueryResult::TooLarge))
                if is_validating =>
            {
                return self.read_again(by_owner);
            }
            RequestResult::Reply(ShardReply::QueryResult(QueryResult::TooLarge)) => {
                return self.finish(SnapshotReadResult::TooLarge);
            }
            RequestResult::Reply(ShardReply::QueryResult(QueryResult::Blocked(_))) => {
                return self.finish(SnapshotReadResult::Contended);
            }
            RequestResult::Reply(ShardReply::Split) => {
                self.is_per_shard = true;
                return self.read_again(by_owner);
            }
            _ => return self.finish(SnapshotReadResult::Timeout),
        }
        if self.pending.any(|(sent_in, _)| *sent_in == round) {
            Vec::new()
        } else if self.has_changed {
            self.start(by_owner)
        } else if is_validating || is_single_group {
            let values = std::mem::take(&mut self.values);
            self.finish(SnapshotReadResult::Values(values.into_values().collect()))
        } else {
            self.send_queries(by_owner)
        }
    }
}

impl Task for SnapshotRead {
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
        self.result.is_some()
    }
}
