//! What a group reports about transactions to resolvers, to its scheduler and to operators.

#![deny(clippy::disallowed_methods)]

use std::collections::BTreeSet;

use paxosrsm::ClientId;
use shardmaster::ShardId;

use super::Intent;
use crate::{
    MAX_OPERATIONS, TxnId,
    command::{Decision, PreparedTxn, QueryResult},
    group::{Group, MAX_LISTED},
    session::RequestRecord,
};

impl Group {
    pub(crate) fn txn_status(&self, id: TxnId, shard: ShardId) -> QueryResult {
        match self.wrong_group(&[shard]) {
            Some(wrong_group) => QueryResult::WrongGroup(wrong_group),
            None => {
                let is_expired = self.expired.contains(id.client);
                QueryResult::TxnStatus(self.owned[&shard].shard.txn_status(id, is_expired))
            }
        }
    }

    pub(crate) fn participants(&self, id: TxnId) -> Option<Vec<ShardId>> {
        self.served_shards().find_map(|(shard_id, shard)| match shard.sessions.record(id)? {
            RequestRecord::Prepared => Some(shard.intents.get(&id)?.participants.clone()),
            RequestRecord::Finished { participants, .. } if participants.is_empty() => {
                Some(vec![shard_id])
            }
            RequestRecord::Finished { participants, .. } => Some(participants.clone()),
        })
    }

    /// Returns the decisions still stored for expired clients. They can be discarded once every
    /// participant has applied them.
    pub(crate) fn orphaned_txns(&self, after: Option<(ShardId, TxnId)>) -> Vec<Decision> {
        let is_expired = |client: &ClientId| self.expired.contains(*client);
        let shards =
            self.served_shards().skip_while(|(id, _)| after.is_some_and(|(first, _)| *id < first));
        let orphaned = shards.flat_map(|(shard_id, shard)| {
            let clients = shard
                .sessions
                .iter_from(ClientId::lowest(0))
                .take_while(move |(client, _)| is_expired(client));
            clients.flat_map(move |(client, session)| {
                session.records.iter().filter_map(move |(seq, record)| match record {
                    RequestRecord::Finished { outcome, participants, .. }
                        if !participants.is_empty() =>
                    {
                        let id = TxnId { client, seq: *seq };
                        let (commit, participants) = (outcome.is_committed(), participants.clone());
                        Some(Decision { id, shard: shard_id, commit, participants })
                    }
                    _ => None,
                })
            })
        });
        orphaned
            .filter(|decision| Some((decision.shard, decision.id)) > after)
            .take(MAX_LISTED)
            .collect()
    }

    pub(crate) fn prepared_txns(&self) -> Vec<PreparedTxn> {
        let ids = self.prepared().into_iter().take(MAX_OPERATIONS);
        let pending = ids.filter_map(|id| {
            let intents: Vec<&Intent> = self.intents(id).collect();
            let first = intents.first()?;
            let writes =
                intents.iter().flat_map(|intent| intent.writes.iter().map(|(key, _)| key.clone()));
            let reads = intents.iter().flat_map(|intent| intent.reads.iter().cloned());
            Some(PreparedTxn {
                id,
                start_ts: first.start_ts,
                participants: first.participants.clone(),
                writes: writes.take(MAX_LISTED).collect(),
                reads: reads.take(MAX_LISTED).collect(),
                // The queues are not replicated. The `TxnScheduler` fills this in.
                waiters: Vec::new(),
            })
        });
        pending.collect()
    }

    /// Returns the transaction's intents (pending writes and locks) in the served shards.
    pub fn intents(&self, id: TxnId) -> impl Iterator<Item = &Intent> {
        self.served_shards().filter_map(move |(_, shard)| shard.intents.get(&id))
    }

    /// Returns whether this group serves `shard` and the transaction is prepared in that shard.
    pub(crate) fn is_prepared_in(&self, id: TxnId, shard: ShardId) -> bool {
        self.is_serving(shard) && self.owned[&shard].shard.intents.contains_key(&id)
    }

    /// Returns all transactions that are prepared in a served shard.
    #[must_use]
    pub fn prepared(&self) -> BTreeSet<TxnId> {
        self.served_shards().flat_map(|(_, shard)| shard.intents.keys().copied()).collect()
    }
}
