//! How a table's entries lie in memory: one allocation holds a key, its version, its deadline and its
//! value.
//!
//! A large value lies in a second map. It can grow there in place, and the inner nodes of the tree,
//! which keep copies of former entries, do not keep it alive.
//!
//! A snapshot has the same layout, so a restart copies each entry and parses none.

use std::{
    borrow::Borrow,
    cmp::Ordering,
    fmt,
    ops::Bound::{Included, Unbounded},
    sync::Arc,
};

use bytes::{Buf, Bytes, BytesMut};
use imbl::{OrdMap, OrdSet};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{Error, Visitor},
};

use crate::{Entry, Timestamp, Version};

/// The size of the largest value that is packed with its key, in bytes.
const MAX_PACKED_VALUE: usize = 1 << 10;
/// Values of at least this size share the buffer of their log batch instead of being copied.
/// Batches are limited to about 1 MiB, so such a value makes up most of its batch.
const MIN_SHARED_VALUE_BYTES: usize = 512 << 10;

/// The bytes of tree nodes, if these are half full, for each key, each large value and each deadline.
const KEY_NODE_BYTES: usize = 48;
const LARGE_NODE_BYTES: usize = 208;
const DEADLINE_NODE_BYTES: usize = 112;
/// The bytes of an `Arc`'s counters.
const ARC_BYTES: usize = 16;

/// A map from keys to entries.
#[derive(Clone, Default, Serialize)]
pub(crate) struct Entries {
    /// One element for each key.
    packed: OrdSet<Packed>,
    /// The values above [`MAX_PACKED_VALUE`], by key.
    large: OrdMap<Bytes, Bytes>,
    #[serde(skip)]
    memory_bytes: usize,
    /// The entry that was replaced last, whose allocation the next one may reuse. In a large table,
    /// freeing a block in a full page and finding another one are the allocator's slow paths.
    #[serde(skip)]
    spare: Option<Packed>,
}

impl Entries {
    pub(crate) fn get(&self, key: &[u8]) -> Option<Entry> {
        self.packed.get(key).map(|packed| self.entry(packed))
    }

    pub(crate) fn iter_from(&self, start: &[u8]) -> impl Iterator<Item = (Bytes, Entry)> {
        self.packed
            .range::<_, [u8]>((Included(start), Unbounded))
            .map(|packed| (Bytes::copy_from_slice(packed.key()), self.entry(packed)))
    }

    /// Stores `entry`, and returns the old one. A large value is not copied.
    pub(crate) fn insert(&mut self, key: &[u8], entry: Entry) -> Option<Entry> {
        let packed = Packed::new(key, &entry, self.spare.take());
        let large = if packed.is_large() { Some(entry.value) } else { None };
        self.memory_bytes += packed.memory_bytes(large.as_ref());

        // The old entry's large value must leave the map before the new one enters.
        let old = self.packed.insert(packed).map(|old| self.release(old));
        if let Some(value) = large {
            self.large.insert(Bytes::copy_from_slice(key), value);
        }
        old
    }

    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Entry> {
        self.packed.remove(key).map(|old| self.release(old))
    }

    pub(crate) fn len(&self) -> usize {
        self.packed.len()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Completes the removal of `old`.
    fn release(&mut self, old: Packed) -> Entry {
        let large = if old.is_large() { self.large.remove(old.key()) } else { None };
        self.memory_bytes -= old.memory_bytes(large.as_ref());
        self.spare = Some(old.clone());
        old.unpack(large)
    }

    /// Returns the entry that `packed` stands for, with its value.
    fn entry(&self, packed: &Packed) -> Entry {
        let large = if packed.is_large() { Some(self.large[packed.key()].clone()) } else { None };
        packed.clone().unpack(large)
    }
}

/// An entry that is compared by its key alone.
///
/// ```text
/// u16 bytes after the key | u8 flags | key | u64 version | u64 deadline, if any | value, unless large
/// ```
#[derive(Clone)]
struct Packed(Arc<[u8]>);

/// The bytes before the key: the length of what follows the key, and the flags.
const HEADER_BYTES: usize = 3;
/// The flag of an entry that has a deadline.
const HAS_DEADLINE: u8 = 1;
/// The flag of an entry whose value is in [`Entries::large`].
const IS_LARGE: u8 = 2;

impl Packed {
    /// Packs `key` and `entry`, in the allocation of `spare` if that has the right size.
    fn new(key: &[u8], entry: &Entry, spare: Option<Self>) -> Self {
        let mut flags = 0;
        let mut after_key = size_of::<u64>();
        if entry.deadline.is_some() {
            flags |= HAS_DEADLINE;
            after_key += size_of::<u64>();
        }
        let is_large = entry.value.len() > MAX_PACKED_VALUE;
        if is_large {
            flags |= IS_LARGE;
        } else {
            after_key += entry.value.len();
        }

        let mut bytes = Vec::with_capacity(HEADER_BYTES + key.len() + after_key);
        bytes.extend_from_slice(&(after_key as u16).to_le_bytes());
        bytes.push(flags);
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(&entry.version.0.to_le_bytes());
        if let Some(deadline) = entry.deadline {
            bytes.extend_from_slice(&deadline.0.to_le_bytes());
        }
        if !is_large {
            bytes.extend_from_slice(&entry.value);
        }

        match spare {
            Some(mut spare) if spare.0.len() == bytes.len() => {
                Arc::make_mut(&mut spare.0).copy_from_slice(&bytes);
                spare
            }
            _ => Self(bytes.into()),
        }
    }

    #[inline]
    fn key_end(&self) -> usize {
        self.0.len() - usize::from(u16::from_le_bytes([self.0[0], self.0[1]]))
    }

    #[inline]
    fn key(&self) -> &[u8] {
        &self.0[HEADER_BYTES..self.key_end()]
    }

    fn has_deadline(&self) -> bool {
        self.0[2] & HAS_DEADLINE != 0
    }

    fn is_large(&self) -> bool {
        self.0[2] & IS_LARGE != 0
    }

    /// Returns the entry. `large` is its value if that is not packed. A packed value is not
    /// copied: it shares this allocation.
    fn unpack(self, large: Option<Bytes>) -> Entry {
        let mut rest = &self.0[self.key_end()..];
        let version = Version(rest.get_u64_le());
        let deadline = if self.has_deadline() { Some(Timestamp(rest.get_u64_le())) } else { None };

        let value_start = self.0.len() - rest.len();
        let value = large.unwrap_or_else(|| {
            let mut bytes = Bytes::from_owner(self.0);
            bytes.advance(value_start);
            bytes
        });
        Entry { value, version, deadline }
    }

    /// Estimates the entry's memory. The map of large values and the table's set of deadlines each
    /// hold a further copy of the key.
    fn memory_bytes(&self, large: Option<&Bytes>) -> usize {
        let key_copy = allocated(self.key().len());
        let large = large.map_or(0, |value| LARGE_NODE_BYTES + key_copy + allocated(value.len()));
        let deadline = if self.has_deadline() { DEADLINE_NODE_BYTES + key_copy } else { 0 };
        KEY_NODE_BYTES + allocated(ARC_BYTES + self.0.len()) + large + deadline
    }
}

/// Returns what a table's [memory](crate::Table::memory_bytes) and its snapshot grow by, in bytes, when it
/// gets a new key. The size in a snapshot is a lower bound.
#[must_use]
pub fn entry_bytes(key: &[u8], entry: &Entry) -> (usize, usize) {
    let packed = Packed::new(key, entry, None);
    let mut large = None;
    let mut in_snapshot = packed.0.len();
    if packed.is_large() {
        large = Some(&entry.value);
        in_snapshot += key.len() + entry.value.len();
    }
    if packed.has_deadline() {
        in_snapshot += key.len();
    }
    (packed.memory_bytes(large), in_snapshot)
}

/// Returns the size of the block in which an allocator puts `bytes`. mimalloc and jemalloc have four
/// sizes between two powers of two.
fn allocated(bytes: usize) -> usize {
    bytes.next_multiple_of((bytes.next_power_of_two() / 8).max(16))
}

/// Appends `tail`, in place unless a snapshot or a reader shares the value. The buffer grows by at least
/// a seventh at a time, so many appends take linear time.
#[must_use]
pub fn append(value: Bytes, tail: &[u8]) -> Bytes {
    let len = value.len() + tail.len();
    let copy = |value: &[u8]| {
        let mut buffer = BytesMut::with_capacity(allocated(len));
        buffer.extend_from_slice(value);
        buffer
    };

    let mut buffer = match value.try_into_mut() {
        Ok(buffer) if buffer.capacity() >= len => buffer,
        Ok(full) => copy(&full),
        Err(shared) => copy(&shared),
    };
    buffer.extend_from_slice(tail);
    buffer.freeze()
}

/// Returns `value` in a form that can be kept. It is a slice of a log batch and would keep the whole
/// batch alive, so all but the largest values are copied.
pub(crate) fn detach(value: &Bytes) -> Bytes {
    if value.len() >= MIN_SHARED_VALUE_BYTES {
        value.clone()
    } else {
        Bytes::copy_from_slice(value)
    }
}

/// Like [`detach`], for [`Entries::insert`], which copies a small value itself.
pub(crate) fn detach_if_large(value: &Bytes) -> Bytes {
    if value.len() > MAX_PACKED_VALUE { detach(value) } else { value.clone() }
}

impl Borrow<[u8]> for Packed {
    fn borrow(&self) -> &[u8] {
        self.key()
    }
}

impl Ord for Packed {
    fn cmp(&self, other: &Self) -> Ordering {
        self.key().cmp(other.key())
    }
}

impl PartialOrd for Packed {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Packed {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Packed {}

impl PartialEq for Entries {
    fn eq(&self, other: &Self) -> bool {
        // `Packed` compares only keys, so compare all of its bytes here.
        let ours = self.packed.iter().map(|packed| &packed.0);
        let theirs = other.packed.iter().map(|packed| &packed.0);
        ours.eq(theirs) && self.large == other.large
    }
}

impl Eq for Entries {}

impl fmt::Debug for Entries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter_from(&[])).finish()
    }
}

impl<'de> Deserialize<'de> for Entries {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let (packed_entries, large_values) =
            <(Vec<Packed>, Vec<(Bytes, Bytes)>)>::deserialize(input)?;

        let mut entries = Self { large: large_values.into_iter().collect(), ..Self::default() };
        for packed in packed_entries {
            let large = entries.large.get(packed.key());
            entries.memory_bytes += packed.memory_bytes(large);

            let matches_flag = large.is_some() == packed.is_large();
            let is_duplicate = entries.packed.insert(packed).is_some();
            if !matches_flag || is_duplicate {
                return Err(D::Error::custom("a key does not have exactly one value"));
            }
        }
        Ok(entries)
    }
}

impl Serialize for Packed {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Packed {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_bytes(PackedVisitor)
    }
}

struct PackedVisitor;

impl Visitor<'_> for PackedVisitor {
    type Value = Packed;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a packed entry")
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Packed, E> {
        let Some((&[low, high, flags], rest)) = bytes.split_first_chunk() else {
            return Err(E::invalid_length(bytes.len(), &self));
        };

        // The part after the key must lie within the entry, and hold the version and any deadline.
        let after_key = usize::from(u16::from_le_bytes([low, high]));
        let numbers = if flags & HAS_DEADLINE == 0 { 1 } else { 2 };
        if after_key > rest.len() || after_key < numbers * size_of::<u64>() {
            return Err(E::invalid_length(bytes.len(), &self));
        }
        Ok(Packed(bytes.into()))
    }
}
