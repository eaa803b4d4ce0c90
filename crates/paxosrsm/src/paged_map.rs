//! A copy-on-write hash map, for snapshots without a pause.
//!
//! The entries form an array, as in an `IndexMap`. Their order depends only on the insertions and
//! removals, so it is the same on all replicas. The array and the hash index are split into small
//! reference-counted pieces. A clone shares them, and a write copies only the pieces that it
//! changes. The index grows by splitting one bucket at a time (linear hashing), so no insertion
//! rehashes the whole map.

use std::{
    fmt,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

use bytes::Bytes;
use hashbrown::HashTable;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::SeqAccess, ser::SerializeSeq};

/// The number of entries in a page.
const PAGE_LEN: usize = 8;
/// The number of pages in a directory. The array has two levels: directories point to pages, and
/// pages hold the entries.
const DIRECTORY_LEN: usize = 256;
/// The average number of entries in a bucket of the index.
const BUCKET_LEN: usize = 1024;

type Page<V> = Arc<[(Bytes, V); PAGE_LEN]>;
/// The hash of a key and the position of its entry.
type Link = (u32, u32);

/// A map from byte strings to `V`. A clone copies three pointers for every 2,048 entries.
#[derive(Clone)]
pub struct PagedMap<V> {
    directories: Vec<Arc<Vec<Page<V>>>>,
    len: usize,
    index: Vec<Arc<HashTable<Link>>>,
}

fn hash(key: &[u8]) -> u32 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key) as u32
}

/// Remixes a hash for use within a bucket, in which all hashes have the same low bits.
fn remix(hash: u32) -> u64 {
    let spread = u64::from(hash).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    spread ^ (spread >> 32)
}

/// Returns the bucket of a hash, in an index with this many buckets.
fn bucket(hash: u32, buckets: usize) -> usize {
    let mask = buckets.next_power_of_two() - 1;
    let bucket = hash as usize & mask;
    if bucket < buckets { bucket } else { bucket & (mask >> 1) }
}

impl<V: Clone + Default> PagedMap<V> {
    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the map has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    fn entry(&self, position: usize) -> &(Bytes, V) {
        &self.directories[position / PAGE_LEN / DIRECTORY_LEN][position / PAGE_LEN % DIRECTORY_LEN]
            [position % PAGE_LEN]
    }

    fn entry_mut(&mut self, position: usize) -> &mut (Bytes, V) {
        let directory = Arc::make_mut(&mut self.directories[position / PAGE_LEN / DIRECTORY_LEN]);
        &mut Arc::make_mut(&mut directory[position / PAGE_LEN % DIRECTORY_LEN])[position % PAGE_LEN]
    }

    fn find(&self, hash: u32, key: &[u8]) -> Option<usize> {
        let bucket = self.index.get(bucket(hash, self.index.len().max(1)))?;
        let found = bucket.find(remix(hash), |(other, position)| {
            *other == hash && self.entry(*position as usize).0 == key
        });
        found.map(|(_, position)| *position as usize)
    }

    fn bucket_mut(&mut self, hash: u32) -> &mut HashTable<Link> {
        let buckets = self.index.len();
        Arc::make_mut(&mut self.index[bucket(hash, buckets)])
    }

    /// Returns the value of `key`.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&V> {
        self.find(hash(key), key).map(|position| &self.entry(position).1)
    }

    /// Returns the value of `key`, after copying its page if a clone shares it.
    pub fn get_mut(&mut self, key: &[u8]) -> Option<&mut V> {
        self.find(hash(key), key).map(|position| &mut self.entry_mut(position).1)
    }

    /// Returns the entry at a position.
    #[must_use]
    pub fn get_index(&self, position: usize) -> Option<(&Bytes, &V)> {
        (position < self.len).then(|| self.entry(position)).map(|(key, value)| (key, value))
    }

    /// Returns the entries in order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &V)> {
        let pages = self.directories.iter().flat_map(|directory| directory.iter());
        pages.flat_map(|page| page.iter()).take(self.len).map(|(key, value)| (key, value))
    }

    /// Sets the value of `key` and returns the old one. A new key becomes the last entry.
    ///
    /// # Panics
    ///
    /// If there are 2^32 entries.
    pub fn insert(&mut self, key: Bytes, value: V) -> Option<V> {
        let hash = hash(&key);
        if let Some(position) = self.find(hash, &key) {
            return Some(std::mem::replace(&mut self.entry_mut(position).1, value));
        }
        if self.len >= self.index.len() * BUCKET_LEN {
            self.grow();
        }
        let position = self.len;
        let link = (hash, u32::try_from(position).expect("fewer than 2^32 entries"));
        self.bucket_mut(hash).insert_unique(remix(hash), link, |(hash, _)| remix(*hash));
        if position / PAGE_LEN / DIRECTORY_LEN == self.directories.len() {
            self.directories.push(Arc::default());
        }
        let directory = Arc::make_mut(&mut self.directories[position / PAGE_LEN / DIRECTORY_LEN]);
        if position / PAGE_LEN % DIRECTORY_LEN == directory.len() {
            directory.push(Arc::default());
        }
        self.len += 1;
        *self.entry_mut(position) = (key, value);
        None
    }

    /// Adds a bucket to the index by splitting an existing one.
    fn grow(&mut self) {
        let new = self.index.len();
        self.index.push(Arc::default());
        if new == 0 {
            return;
        }
        let old = new - (1 << new.ilog2());
        let (mut kept, mut moved) = (HashTable::new(), HashTable::new());
        for link in self.index[old].iter() {
            let is_moved = bucket(link.0, new + 1) == new;
            let to = if is_moved { &mut moved } else { &mut kept };
            to.insert_unique(remix(link.0), *link, |(hash, _)| remix(*hash));
        }
        (self.index[old], self.index[new]) = (Arc::new(kept), Arc::new(moved));
    }

    /// Removes a key; the last entry moves to its position.
    pub fn swap_remove(&mut self, key: &[u8]) -> Option<V> {
        let position = self.find(hash(key), key)?;
        let last = self.pop()?;
        if position == self.len {
            return Some(last.1);
        }
        let (removed, moved) = (hash(key), hash(&last.0));
        self.unindex(removed, position);
        let link = (moved, position as u32);
        self.bucket_mut(moved).insert_unique(remix(moved), link, |(hash, _)| remix(*hash));
        Some(std::mem::replace(self.entry_mut(position), last).1)
    }

    fn unindex(&mut self, hash: u32, position: usize) {
        let found =
            self.bucket_mut(hash).find_entry(remix(hash), |link| link.1 as usize == position);
        found.expect("every entry is in the index").remove();
    }

    /// Removes the last entry.
    pub fn pop(&mut self) -> Option<(Bytes, V)> {
        let position = self.len.checked_sub(1)?;
        let last = std::mem::take(self.entry_mut(position));
        self.unindex(hash(&last.0), position);
        self.len = position;
        if position.is_multiple_of(PAGE_LEN) {
            let directory =
                Arc::make_mut(&mut self.directories[position / PAGE_LEN / DIRECTORY_LEN]);
            directory.pop();
            if directory.is_empty() {
                self.directories.pop();
            }
        }
        Some(last)
    }
}

impl<V> Default for PagedMap<V> {
    fn default() -> Self {
        Self { directories: Vec::new(), len: 0, index: Vec::new() }
    }
}

impl<V: Clone + Default + PartialEq> PartialEq for PagedMap<V> {
    /// Ignores the order of the entries.
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().all(|(key, value)| other.get(key) == Some(value))
    }
}

impl<V: Clone + Default + Eq> Eq for PagedMap<V> {}

impl<V: Clone + Default + fmt::Debug> fmt::Debug for PagedMap<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<V: Clone + Default + Serialize> Serialize for PagedMap<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut seq = serializer.serialize_seq(Some(self.len))?;
        self.iter().try_for_each(|entry| seq.serialize_element(&entry))?;
        seq.end()
    }
}

impl<'de, V: Clone + Default + Deserialize<'de>> Deserialize<'de> for PagedMap<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor<V>(std::marker::PhantomData<V>);
        impl<'de, V: Clone + Default + Deserialize<'de>> serde::de::Visitor<'de> for Visitor<V> {
            type Value = PagedMap<V>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("entries")
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<PagedMap<V>, A::Error> {
                let mut map = PagedMap::default();
                while let Some((key, value)) = seq.next_element()? {
                    map.insert(key, value);
                }
                Ok(map)
            }
        }
        deserializer.deserialize_seq(Visitor(std::marker::PhantomData))
    }
}
