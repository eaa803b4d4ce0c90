//! The state that a [higher layer](crate::layer) keeps in each shard.

use std::fmt::Debug;

use paxosrsm::ClientId;
use serde::{Serialize, de::DeserializeOwned};
use shardmaster::ExpiredClients;

use crate::{production::accounted::Accounted, session::ClosedRequests};

/// State of a higher layer that belongs to a shard and moves with it. `()` has none.
pub trait Attachment:
    Clone + Debug + Default + Eq + Serialize + DeserializeOwned + Send + Accounted + 'static
{
    /// A part of the state, which fits into one command.
    type Item: Serialize + DeserializeOwned;

    /// Returns the state of a frozen shard in a fixed order, without the first `skip` items.
    fn items(&self, skip: usize) -> impl Iterator<Item = Self::Item>;

    /// Returns whether an item from another group can be installed in a shard with these keys.
    fn is_valid(item: &Self::Item, owns_key: &dyn Fn(&[u8]) -> bool) -> bool;

    /// Adds a valid item to the copy at the new owner.
    fn install(&mut self, item: Self::Item);

    /// Discards what only these requests of `client` needed.
    fn close_requests(&mut self, client: ClientId, closed: &ClosedRequests);

    /// Discards what only these clients needed. The group refuses them from now on.
    fn expire_clients(&mut self, expired: ExpiredClients);
}

impl Attachment for () {
    type Item = ();

    fn items(&self, _: usize) -> impl Iterator<Item = ()> {
        std::iter::empty()
    }

    fn is_valid((): &(), _: &dyn Fn(&[u8]) -> bool) -> bool {
        false
    }

    fn install(&mut self, (): ()) {}

    fn close_requests(&mut self, _: ClientId, _: &ClosedRequests) {}

    fn expire_clients(&mut self, _: ExpiredClients) {}
}
