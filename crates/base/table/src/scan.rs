//! Listing a range of keys in byte order, one page at a time.
//!
//! The cursor is a key, so it holds in every copy of the table, and in a merge of several. Keys ascend and
//! none comes twice. One page is read at one moment; several pages are not a snapshot.

use bytes::Bytes;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::{Entry, MAX_KEY, Table};

/// The maximum number of keys in a page from one group.
pub const MAX_PAGE_KEYS: usize = 1024;
/// The total size of keys and values at which a page from one group ends.
pub const MAX_PAGE_BYTES: usize = 256 << 10;

/// The keys from `start` up to, but not including, `end`. The default is all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    /// The lowest key.
    pub start: Bytes,
    /// The lowest key above the range, or `None` if there is none.
    pub end: Option<Bytes>,
}

impl KeyRange {
    /// Returns the range of the keys that begin with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start: Bytes = prefix.into();

        // The end is the prefix with its last byte increased: "ab" ends at "ac". Bytes of 255 cannot
        // be increased and are dropped first. If no byte is left, the range has no end.
        let Some(last) = start.iter().rposition(|byte| *byte < u8::MAX) else {
            return Self { start, end: None };
        };
        let mut end = start[..=last].to_vec();
        end[last] += 1;
        Self { start, end: Some(end.into()) }
    }

    /// Returns the range that holds only `key`.
    pub fn single(key: impl Into<Bytes>) -> Self {
        let start: Bytes = key.into();
        // The next key in byte order is the same key followed by a zero.
        let end = [&start[..], &[0]].concat();
        Self { start, end: Some(end.into()) }
    }

    /// Returns whether `key` is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.end.as_ref().is_none_or(|end| *key < **end)
    }

    /// Returns whether the bounds of `other` lie within those of this range.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        let covers_end = match (&self.end, &other.end) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(end), Some(other_end)) => other_end <= end,
        };
        self.start <= other.start && covers_end
    }

    /// Returns whether each bound is at most one byte longer than a key can be.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let max_len = MAX_KEY + 1;
        self.start.len() <= max_len && self.end.as_ref().is_none_or(|end| end.len() <= max_len)
    }
}

/// The fields that a scan returns for each key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Projection {
    /// Versions and deadlines. The values are left empty.
    Keys,
    /// Versions, deadlines and values.
    Values,
}

/// A request for the first keys of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scan {
    /// The keys to list. For the next page, set its start to [`Page::next`].
    pub range: KeyRange,
    /// The maximum number of keys, at least 1. A page may end earlier.
    pub limit: usize,
    /// The fields to return.
    pub projection: Projection,
}

/// The first keys of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The keys in byte order. May be empty even if more pages follow.
    pub entries: Vec<(Bytes, Entry)>,
    /// The key at which the next page starts, or `None` if the range is complete.
    pub next: Option<Bytes>,
}

impl Scan {
    /// Creates a request for as many keys of `range` as fit a page, with their values.
    #[must_use]
    pub fn new(range: KeyRange) -> Self {
        Self { range, limit: usize::MAX, projection: Projection::Values }
    }

    /// Reads one page from `tables`, which have no key in common.
    pub fn read<'a>(&self, tables: impl IntoIterator<Item = &'a Table>) -> Page {
        let from_start = tables.into_iter().map(|table| table.iter_from(&self.range.start));
        let merged = from_start.kmerge_by(|(a, _), (b, _)| a < b);

        let max_keys = self.limit.clamp(1, MAX_PAGE_KEYS);
        let mut entries = Vec::new();
        let mut bytes = 0;
        for (key, entry) in merged.take_while(|(key, _)| self.range.contains(key)) {
            if entries.len() == max_keys || bytes >= MAX_PAGE_BYTES {
                return Page { entries, next: Some(key) };
            }

            let value = match self.projection {
                Projection::Keys => Bytes::new(),
                Projection::Values => entry.value,
            };
            bytes += key.len() + value.len();
            entries.push((key, Entry { value, ..entry }));
        }
        Page { entries, next: None }
    }

    /// Combines the pages that several groups have read for this request. A key is handed out only
    /// if every group has been read that far.
    #[must_use]
    pub fn merge(&self, pages: Vec<Page>) -> Page {
        // From this key on, some group may have keys that its page does not list.
        let first_unread = pages.iter().filter_map(|page| page.next.clone()).min();
        let merged = pages.into_iter().map(|page| page.entries).kmerge_by(|(a, _), (b, _)| a < b);

        let mut entries = Vec::new();
        for (key, entry) in merged {
            let is_read_by_all = first_unread.as_ref().is_none_or(|next| key < next);
            if !is_read_by_all {
                break;
            }
            if entries.len() == self.limit.max(1) {
                let next = Some(key);
                return Page { entries, next };
            }
            entries.push((key, entry));
        }
        Page { entries, next: first_unread }
    }
}
