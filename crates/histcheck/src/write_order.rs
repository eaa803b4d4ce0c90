//! What answers prove about neighbours: which append came directly after which write.
//!
//! Where no written value is the beginning of another (unique values of one shape never are), a
//! value that somebody saw can be cut into the writes that made it in one way only. Then each of
//! its writes came directly after the one before it, with no other change between, and most of the
//! order is no longer a search but a fact.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    prefix_tree::{EMPTY_PREFIX, Prefix, PrefixTree},
    problem::KeyState,
};

/// A write as the tree's values may contain it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WrittenValue<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) op: u32,
    /// Whether it adds to the end; otherwise it replaces all.
    pub(crate) is_append: bool,
}

/// What the answers prove.
#[derive(Debug, Default)]
pub(crate) struct WriteOrder {
    /// The piece that came directly after the value at a place.
    pub(crate) next_write: BTreeMap<Prefix, u32>,
    /// The value to which an append was added, for those that were seen.
    pub(crate) append_base: BTreeMap<u32, KeyState>,
    /// Appends that a doubtful answer might name; others without a home were never seen at all.
    pub(crate) maybe_observed: BTreeSet<u32>,
}

/// What cutting all answers into writes gave.
#[derive(Debug)]
pub(crate) enum Inference {
    /// Facts.
    WriteOrder(WriteOrder),
    /// Some value can be cut in several ways, so nothing is certain.
    Ambiguous,
    /// An answer cannot be made of these writes, or two contradict each other.
    Contradictory,
}

/// Cuts the values that must have been there, and those that only may have, into writes.
pub(crate) fn infer_write_order<'a>(
    tree: &PrefixTree<'a>,
    mut written: Vec<WrittenValue<'a>>,
    observed: Vec<&'a [u8]>,
    maybe_observed: Vec<&'a [u8]>,
) -> Inference {
    written.sort_unstable_by_key(|write| write.bytes);
    let is_ambiguous = written.windows(2).any(|pair| pair[1].bytes.starts_with(pair[0].bytes));
    if is_ambiguous || written.first().is_some_and(|write| write.bytes.is_empty()) {
        return Inference::Ambiguous;
    }
    let mut order = WriteOrder::default();
    let mut boundaries = BTreeSet::new();
    for bytes in maximal_values(observed.clone()) {
        let Some(writes) = split_into_writes(bytes, &written) else {
            return Inference::Contradictory;
        };
        if !order.record_sequence(tree, &writes, &mut boundaries) {
            return Inference::Contradictory;
        }
    }
    let ends_at_boundary = |bytes| {
        bytes == b"" || tree.extend(EMPTY_PREFIX, bytes).is_some_and(|p| boundaries.contains(&p))
    };
    if !observed.into_iter().all(ends_at_boundary) {
        return Inference::Contradictory;
    }
    for bytes in maximal_values(maybe_observed) {
        let writes = split_into_writes(bytes, &written).unwrap_or_default();
        order.maybe_observed.extend(writes.iter().map(|write| write.op));
    }
    Inference::WriteOrder(order)
}

impl WriteOrder {
    /// Notes who follows whom in one value. False if that contradicts what is known.
    fn record_sequence(
        &mut self,
        tree: &PrefixTree<'_>,
        writes: &[WrittenValue<'_>],
        boundaries: &mut BTreeSet<Prefix>,
    ) -> bool {
        let mut prefix = EMPTY_PREFIX;
        for write in writes {
            if prefix != EMPTY_PREFIX
                && *self.next_write.entry(prefix).or_insert(write.op) != write.op
            {
                return false;
            }
            let base =
                if prefix == EMPTY_PREFIX { KeyState::Missing } else { KeyState::Prefix(prefix) };
            let is_consistent = if write.is_append {
                *self.append_base.entry(write.op).or_insert(base) == base
            } else {
                prefix == EMPTY_PREFIX
            };
            let Some(next) = tree.extend(prefix, write.bytes).filter(|_| is_consistent) else {
                return false;
            };
            prefix = next;
            boundaries.insert(prefix);
        }
        true
    }
}

/// Those texts that are not the beginning of another.
fn maximal_values(mut values: Vec<&[u8]>) -> Vec<&[u8]> {
    values.sort_unstable();
    let next = |index: usize| values.get(index + 1).copied();
    (0..values.len())
        .filter(|index| !next(*index).is_some_and(|next| next.starts_with(values[*index])))
        .map(|index| values[index])
        .collect()
}

/// The writes whose texts, one after the other, are `bytes`. There is at most one way, and each
/// write can be used at most once.
fn split_into_writes<'a>(
    mut bytes: &[u8],
    written: &[WrittenValue<'a>],
) -> Option<Vec<WrittenValue<'a>>> {
    let mut writes = Vec::new();
    let mut used = BTreeSet::new();
    while !bytes.is_empty() {
        // Of texts none of which begins another, only the last one not above can begin this one.
        let upper_bound = written.partition_point(|write| write.bytes <= bytes);
        let write = written[..upper_bound].last().filter(|write| bytes.starts_with(write.bytes))?;
        if !used.insert(write.op) {
            return None;
        }
        bytes = &bytes[write.bytes.len()..];
        writes.push(*write);
    }
    Some(writes)
}
