//! Infers the order of writes from observed values.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    prefix_tree::{EMPTY_PREFIX, Prefix, PrefixTree},
    problem::KeyState,
};

/// The bytes that one operation writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WrittenValue<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) op: u32,
    /// Whether the write appends to the value instead of replacing it.
    pub(crate) is_append: bool,
}

/// Constraints on the order of writes, inferred from observed values.
#[derive(Debug, Default)]
pub(crate) struct WriteOrder {
    /// For each observed prefix, the write that directly followed it.
    pub(crate) next_write: BTreeMap<Prefix, u32>,
    /// For each observed append, the state that it was applied to.
    pub(crate) append_base: BTreeMap<u32, KeyState>,
    /// Writes contained in the expected value of a failed or unknown compare-and-swap.
    pub(crate) maybe_observed: BTreeSet<u32>,
}

/// The result of [`infer_write_order`].
#[derive(Debug)]
pub(crate) enum Inference {
    /// Every observed value splits into writes in exactly one way.
    WriteOrder(WriteOrder),
    /// A written value is empty or a prefix of another, so nothing can be inferred.
    Ambiguous,
    /// An observed value cannot be built from the writes, or two values imply different orders.
    Contradictory,
}

/// Splits the observed values into the writes that produced them.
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
    /// Records that `writes` were consecutive. Returns `false` if this contradicts an earlier
    /// sequence.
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

/// Returns the values that are not a prefix of another.
fn maximal_values(mut values: Vec<&[u8]>) -> Vec<&[u8]> {
    values.sort_unstable();
    let next = |index: usize| values.get(index + 1).copied();
    (0..values.len())
        .filter(|index| !next(*index).is_some_and(|next| next.starts_with(values[*index])))
        .map(|index| values[index])
        .collect()
}

/// Splits `bytes` into distinct writes, if possible. `written` must be sorted and prefix-free.
fn split_into_writes<'a>(
    mut bytes: &[u8],
    written: &[WrittenValue<'a>],
) -> Option<Vec<WrittenValue<'a>>> {
    let mut writes = Vec::new();
    let mut used = BTreeSet::new();
    while !bytes.is_empty() {
        // In a sorted prefix-free set, only the greatest value `<= bytes` can be a prefix of
        // `bytes`.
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
