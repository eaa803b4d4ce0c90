//! Moves a shard's votes with it. The new owner takes the locks again from the intents.

use serde::{Deserialize, Serialize};
use shardkv::{
    ClientId,
    layer::{Attachment, ClosedRequests, SessionItem},
};
use shardmaster::ExpiredClients;

use super::{locks::Intent, statuses::StoredStatus, votes::ShardTxns};
use crate::txn::TxnId;

/// A part of the [`ShardTxns`] of a migrating shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardTxnsItem {
    /// A prepared transaction.
    Intent(TxnId, Intent),
    /// A part of a client's session.
    Session(SessionItem<StoredStatus>),
}

impl Attachment for ShardTxns {
    type Item = ShardTxnsItem;

    fn items(&self, skip: usize) -> impl Iterator<Item = ShardTxnsItem> {
        // The intents come first, so the sessions skip only what the intents have left of `skip`.
        let intents = self.intents.iter().skip(skip);
        let sessions = self.statuses.sessions().items(skip.saturating_sub(self.intents.len()));
        intents
            .map(|(id, intent)| ShardTxnsItem::Intent(*id, intent.clone()))
            .chain(sessions.map(ShardTxnsItem::Session))
    }

    fn is_valid(item: &ShardTxnsItem, owns_key: &dyn Fn(&[u8]) -> bool) -> bool {
        let ShardTxnsItem::Intent(_, Intent { participants, writes, reads, .. }) = item else {
            return true;
        };
        !participants.is_empty()
            && writes.iter().map(|(key, _)| key).chain(reads).all(|key| owns_key(key))
    }

    fn install(&mut self, item: ShardTxnsItem) {
        match item {
            ShardTxnsItem::Intent(id, intent) => {
                self.locks.acquire(id, &intent);
                self.intents.insert(id, intent);
            }
            ShardTxnsItem::Session(item) => self.statuses.install(item),
        }
    }

    fn close_requests(&mut self, client: ClientId, closed: &ClosedRequests) {
        if self.statuses.sessions().get(client).is_some() {
            self.statuses.close(client, closed);
        }
    }

    fn expire_clients(&mut self, expired: ExpiredClients) {
        self.statuses.expire(expired);
    }
}
