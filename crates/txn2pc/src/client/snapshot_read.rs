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
    command::{EarlierRead, Query, QueryResult},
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
    /// A group refuses reads, for this cause.
    Unavailable(String),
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
    pending: PendingCalls<PendingQuery>,
    result: Option<SnapshotReadResult>,
    /// Whether to fail on a changed key instead of continuing with its new value.
    is_validation_only: bool,
    /// Whether to query each shard separately, because a migration has split a group's shards.
    is_per_shard: bool,
}

/// The context needed to handle the result of a query.
#[derive(Debug)]
struct PendingQuery {
    /// The round in which the query was sent. Replies of earlier rounds are ignored.
    round: u32,
    /// The indexes of its keys in [`SnapshotRead::keys`].
    indexes: Vec<usize>,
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

        let mut requests = Vec::new();
        for group_shards in shards_by_group {
            let is_in_group =
                |index: &usize| group_shards.binary_search(&self.key_shards[*index]).is_ok();
            let indexes: Vec<usize> = (0..self.keys.len()).filter(is_in_group).collect();
            let request = ShardRequest::Query(group_shards, self.query_for(&indexes));
            let query = PendingQuery { round: self.round, indexes };
            requests.push(self.pending.issue(query, Duration::ZERO, request));
        }
        requests
    }

    /// Returns the query that reads or validates the keys with these indexes.
    fn query_for(&self, indexes: &[usize]) -> Query {
        if !self.is_validating() {
            return Query::Read(indexes.iter().map(|index| self.keys[*index].clone()).collect());
        }
        let earlier_reads = indexes.iter().map(|index| EarlierRead {
            key: self.keys[*index].clone(),
            exists: self.values[index].value.is_some(),
            version: self.values[index].version,
        });
        Query::Validate(earlier_reads.collect())
    }

    /// Discards all values, and begins a new round that reads every key.
    fn read_again(&mut self, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        self.values.clear();
        self.start(by_owner)
    }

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
        let Some(PendingQuery { round, indexes }) = self.pending.take(request_id) else {
            return Vec::new();
        };
        if round != self.round || self.is_finished() {
            return Vec::new();
        }

        let is_validating = self.is_validating();
        let is_single_group = indexes.len() == self.keys.len();
        match result {
            RequestResult::Reply(ShardReply::QueryResult(QueryResult::Unchanged))
                if is_validating => {}
            RequestResult::Reply(ShardReply::QueryResult(QueryResult::Read(reads)))
                if reads.len() == indexes.len() =>
            {
                self.values.extend(indexes.into_iter().zip(reads));
                // A validation returns values only if it has failed.
                if is_validating {
                    self.has_changed = true;
                }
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
            RequestResult::Unavailable(cause) => {
                return self.finish(SnapshotReadResult::Unavailable(cause));
            }
            _ => return self.finish(SnapshotReadResult::Timeout),
        }

        // The next step needs the replies of all groups.
        if self.pending.any(|query| query.round == round) {
            return Vec::new();
        }
        if self.has_changed {
            return self.start(by_owner);
        }
        // One group reads all its keys at one moment, so its values need no validation.
        if is_validating || is_single_group {
            let values = std::mem::take(&mut self.values);
            return self.finish(SnapshotReadResult::Values(values.into_values().collect()));
        }
        // Every key has been read, so these queries validate.
        self.send_queries(by_owner)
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
