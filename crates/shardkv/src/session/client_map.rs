//! A hash map from client ids whose order is never visible, so that replicas stay equal.
//!
//! A group has a session for each client and shard, too many for the processor's cache. A tree would
//! miss the cache at every level. This map stores its values in its buckets.

use std::{fmt, sync::Arc};

use foldhash::fast::FixedState;
use paxosrsm::ClientId;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A clone, as for a snapshot, shares the entries until either side changes one.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct ClientMap<V>(Arc<hashbrown::HashMap<ClientId, V, FixedState>>);

impl<V> ClientMap<V> {
    pub(super) fn new() -> Self {
        Self(Arc::default())
    }

    pub(super) fn get(&self, client: ClientId) -> Option<&V> {
        self.0.get(&client)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the entries of the selected clients, in order.
    pub(super) fn sorted(&self, is_selected: impl Fn(ClientId) -> bool) -> Vec<(ClientId, &V)> {
        let entries = self.0.iter().map(|(client, value)| (*client, value));
        let mut entries: Vec<_> = entries.filter(|(client, _)| is_selected(*client)).collect();
        entries.sort_unstable_by_key(|(client, _)| *client);
        entries
    }
}

impl<V: Clone> ClientMap<V> {
    pub(super) fn get_or_insert_with(&mut self, client: ClientId, new: fn() -> V) -> &mut V {
        Arc::make_mut(&mut self.0).entry(client).or_insert_with(new)
    }

    pub(super) fn remove(&mut self, client: ClientId) {
        let map = Arc::make_mut(&mut self.0);
        map.remove(&client);
        // The spare half keeps clients that come and go from resizing the map each time.
        map.shrink_to(2 * map.len());
    }
}

impl<V: fmt::Debug> fmt::Debug for ClientMap<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.sorted(|_| true).fmt(f)
    }
}

impl<V: Serialize> Serialize for ClientMap<V> {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        self.sorted(|_| true).serialize(output)
    }
}

impl<'de, V: Deserialize<'de>> Deserialize<'de> for ClientMap<V> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Ok(Self(Arc::new(table::read_collection::<_, (ClientId, V), _>(input)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map_of(clients: u64) -> ClientMap<u64> {
        let mut map = ClientMap::new();
        for number in 0..clients {
            *map.get_or_insert_with(ClientId::lowest(number), || 0) = number;
        }
        map
    }

    #[test]
    fn removed_clients_free_their_memory() {
        let mut map = map_of(10_000);
        for number in 10..10_000 {
            map.remove(ClientId::lowest(number));
        }
        assert_eq!(map, map_of(10));
        let bytes = map.0.allocation_size();
        assert!(bytes <= map_of(20).0.allocation_size(), "10 clients take {bytes} bytes");
    }
}
