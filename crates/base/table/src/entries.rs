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
    packed: OrdSet<Packed>,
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
        self.packed.get(key).map(|packed| packed.clone().unpack(self.large_value(packed).cloned()))
    }

    pub(crate) fn iter_from(&self, start: &[u8]) -> impl Iterator<Item = (Bytes, Entry)> {
        self.packed.range::<_, [u8]>((Included(start), Unbounded)).map(|packed| {
            let entry = packed.clone().unpack(self.large_value(packed).cloned());
            (Bytes::copy_from_slice(packed.key()), entry)
        })
    }

    /// Stores `entry`, and returns the old one. A large value is not copied.
    pub(crate) fn insert(&mut self, key: &[u8], entry: Entry) -> Option<Entry> {
        let packed = Packed::new(key, &entry, self.spare.take());
        let large = packed.is_large().then_some(entry.value);
        self.memory_bytes += packed.memory_bytes(large.as_ref());
        let old = self.packed.insert(packed).map(|old| self.release(old));
        self.large.extend(large.map(|value| (Bytes::copy_from_slice(key), value)));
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
        let large = old.is_large().then(|| self.large.remove(old.key())).flatten();
        self.memory_bytes -= old.memory_bytes(large.as_ref());
        self.spare = Some(old.clone());
        old.unpack(large)
    }

    fn large_value(&self, packed: &Packed) -> Option<&Bytes> {
        packed.is_large().then(|| &self.large[packed.key()])
    }
}

/// An entry that is compared by its key alone.
///
/// ```text
/// u16 bytes after the key | u8 flags | key | u64 version | u64 deadline, if any | value, unless large
/// ```
#[derive(Clone)]
struct Packed(Arc<[u8]>);

const HEADER_BYTES: usize = 3;
const HAS_DEADLINE: u8 = 1;
const IS_LARGE: u8 = 2;

impl Packed {
    fn new(key: &[u8], Entry { value, version, deadline }: &Entry, spare: Option<Self>) -> Self {
        let is_large = value.len() > MAX_PACKED_VALUE;
        let flags = u8::from(deadline.is_some()) * HAS_DEADLINE + u8::from(is_large) * IS_LARGE;
        let version = version.0.to_le_bytes();
        let deadline = deadline.map(|it| it.0.to_le_bytes());
        let deadline = deadline.as_slice().as_flattened();
        let value = if is_large { &[] } else { &value[..] };
        let [low, high] = ((version.len() + deadline.len() + value.len()) as u16).to_le_bytes();
        let bytes = [&[low, high, flags], key, &version, deadline, value].concat();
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

    fn fields(&self) -> (Version, Option<Timestamp>, &[u8]) {
        let mut rest = &self.0[self.key_end()..];
        let version = Version(rest.get_u64_le());
        let deadline = self.has_deadline().then(|| Timestamp(rest.get_u64_le()));
        (version, deadline, rest)
    }

    fn unpack(self, large: Option<Bytes>) -> Entry {
        let (version, deadline, value) = self.fields();
        let start = self.0.len() - value.len();
        let value = large.unwrap_or_else(|| {
            let mut bytes = Bytes::from_owner(self.0);
            bytes.advance(start);
            bytes
        });
        Entry { value, version, deadline }
    }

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
    let large = packed.is_large().then_some(&entry.value);
    let key_copies = usize::from(packed.is_large()) + usize::from(packed.has_deadline());
    let in_snapshot = packed.0.len() + large.map_or(0, Bytes::len) + key_copies * key.len();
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
    match value.len() {
        MIN_SHARED_VALUE_BYTES.. => value.clone(),
        _ => Bytes::copy_from_slice(value),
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
        self.packed.iter().map(|it| &it.0).eq(other.packed.iter().map(|it| &it.0))
            && self.large == other.large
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
        let (packed, large) = <(Vec<Packed>, Vec<(Bytes, Bytes)>)>::deserialize(input)?;
        let mut entries = Self { large: OrdMap::from_iter(large), ..Self::default() };
        for packed in packed {
            let large = entries.large.get(packed.key());
            entries.memory_bytes += packed.memory_bytes(large);
            if large.is_some() != packed.is_large() || entries.packed.insert(packed).is_some() {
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
        let is_valid = bytes.split_first_chunk().is_some_and(|(&[low, high, flags], rest)| {
            let numbers = size_of::<u64>() * if flags & HAS_DEADLINE == 0 { 1 } else { 2 };
            (numbers..=rest.len()).contains(&u16::from_le_bytes([low, high]).into())
        });
        is_valid.then(|| Packed(bytes.into())).ok_or_else(|| E::invalid_length(bytes.len(), &self))
    }
}
