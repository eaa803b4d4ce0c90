//! Checks that the keys of a backup fit into the nodes of a cluster, before the first is written.

use std::{
    collections::BTreeMap,
    fs::File,
    io::Seek,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use cluster::{
    Admin,
    backup::{Put, ReadError, Reader, Totals},
    room::Room,
};
use datastore::{Entry, KeyRange, Scan, Timestamp};
use shardkv::{Gid, ShardMap};

use crate::{
    error::{CliError, Exit},
    progress::Progress,
    security,
    store::{Client, StoreAddr},
};

/// The size of a [`KeyFilter`] for each key, in bytes. The filter then mistakes 3 % of the other keys.
const FILTER_BYTES_PER_KEY: u64 = 4;
/// The largest size of a [`KeyFilter`], in bytes.
const MAX_FILTER_BYTES: u64 = 32 << 20;

/// Connects to the nodes of a cluster. Returns `None` for `synod serve`, which reports no room.
pub(super) async fn admin(store: &StoreAddr, timeout: Duration) -> Result<Option<Admin>, CliError> {
    let StoreAddr::Cluster { location } = store else { return Ok(None) };
    let addrs = location.first_set().values().cloned().collect::<Vec<_>>();
    let cluster = location.cluster();
    Ok(Some(Admin::connect_to(&security::network(), &addrs, Some(cluster), timeout).await?))
}

/// The room that each group needs after a restore.
pub(super) struct Needs {
    map: ShardMap,
    groups: BTreeMap<Gid, Room>,
    /// The keys of the backup, if the store has keys too.
    replaced: Option<KeyFilter>,
}

impl Needs {
    /// Measures the keys of a verified backup that have not expired, and rewinds `file`.
    pub(super) fn of_backup(
        mut file: &File,
        totals: Totals,
        map: ShardMap,
        has_store_keys: bool,
    ) -> Result<Self, ReadError> {
        let replaced = has_store_keys.then(|| KeyFilter::new(totals.keys));
        let mut needs = Self { map, groups: BTreeMap::new(), replaced };

        let (mut reader, _) = Reader::open(file)?;
        let mut progress = Progress::new("measuring", totals.keys);
        let now = Timestamp::from(SystemTime::now());
        while let Some(put) = reader.next_key()? {
            if let Some(filter) = &mut needs.replaced {
                filter.insert(&put.key);
            }
            if put.deadline.is_none_or(|deadline| deadline > now) {
                needs.add(&put);
            }
            progress.update(reader.totals());
        }
        file.rewind()?;
        Ok(needs)
    }

    fn add(&mut self, put: &Put) {
        let gid = self.map.owner(self.map.shard_of(&put.key));
        *self.groups.entry(gid).or_default() += Room::for_key(put);
    }

    /// Adds the keys of the store that the backup lacks, and fails if a node is clearly too small.
    pub(super) async fn check(
        mut self,
        client: &mut Client,
        admin: &mut Admin,
    ) -> Result<(), CliError> {
        let mut subject = "the backup does";
        if let Some(replaced) = self.replaced.take() {
            let mut add_kept = |page: Vec<(Bytes, Entry)>| {
                for (key, entry) in page {
                    if !replaced.may_contain(&key) {
                        subject = "the backup and the store's other keys do";
                        self.add(&Put { key, value: entry.value, deadline: entry.deadline });
                    }
                }
                Ok(())
            };
            client.scan(Scan::new(KeyRange::default()), &mut add_kept).await?;
        }

        let view = admin.overview().await;
        let other_way = if view.spares().count() >= view.registry.replicas {
            "repeat the command once the spares have formed a group"
        } else {
            "add a group"
        };
        for (gid, needed) in self.groups {
            for node in view.registry.staying(gid) {
                let Some(shortage) = view.room(node).shortage(needed) else { continue };
                let id = node.0;
                let remedy = shortage.resource.remedy();
                let message = format!(
                    "not applied: {subject} not fit into {gid}: node {id} {shortage}; restart the nodes \
                     with {remedy}, or {other_way}"
                );
                return Err(CliError::new(Exit::Refused, message));
            }
        }
        Ok(())
    }
}

/// A set of keys in bounded memory: a Bloom filter with one hash function.
struct KeyFilter(Vec<u8>);

impl KeyFilter {
    fn new(keys: u64) -> Self {
        Self(vec![0; (keys * FILTER_BYTES_PER_KEY).clamp(1, MAX_FILTER_BYTES) as usize])
    }

    fn insert(&mut self, key: &[u8]) {
        let (index, bit) = self.position(key);
        self.0[index] |= bit;
    }

    fn may_contain(&self, key: &[u8]) -> bool {
        let (index, bit) = self.position(key);
        self.0[index] & bit != 0
    }

    fn position(&self, key: &[u8]) -> (usize, u8) {
        let hash = crc32c::crc32c(key) as usize;
        (hash / 8 % self.0.len(), 1 << (hash % 8))
    }
}
