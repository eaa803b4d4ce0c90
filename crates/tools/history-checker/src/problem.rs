//! Preprocesses one key's operations for the linearization search.
//!
//! A value is *observed* if a get returned it or a compare-and-swap expected it. Each operation is
//! reduced to its effect on a [`KeyState`], which tracks the value only while it can still become
//! an observed one.
//!
//! If no written value is a prefix of another, each observed value splits into writes in only one
//! way. Those writes must be adjacent in any linearization, so much of the order is known before
//! the search: see [`WriteOrder`].

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    history::{Completion, Invocation, Operation, ReturnValue},
    prefix_tree::{EMPTY_PREFIX, Prefix, PrefixTree},
};

/// A key's value, to the extent that any operation can distinguish it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyState {
    /// The key does not exist.
    Missing,
    /// The value is an observed value or a prefix of one.
    Prefix(Prefix),
    /// The value is not a prefix of any observed value.
    Unobserved,
}

/// An operation's precondition and effect on the key.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Effect<'a> {
    /// Requires this state.
    Read(KeyState),
    /// Overwrites the value.
    Set(KeyState),
    /// Appends these bytes.
    Append(&'a [u8]),
    /// Requires `expect` and replaces it with `to`.
    Swap { expect: KeyState, to: KeyState },
    /// A compare-and-swap that did not swap. Requires any state other than this one.
    FailedSwap(KeyState),
    /// A compare-and-swap of unknown outcome. Acts as `Swap` if it takes effect.
    MaybeSwap { expect: KeyState, to: KeyState },
}

/// An operation in the form that the search uses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Op<'a> {
    /// Index of the [`Entry`] that this was derived from.
    pub(crate) entry_index: usize,
    pub(crate) call_time: u64,
    /// `u64::MAX` if the outcome is unknown.
    pub(crate) return_time: u64,
    /// Whether every linearization must include the operation. `false` if its outcome is unknown.
    pub(crate) is_required: bool,
    pub(crate) effect: Effect<'a>,
    pub(crate) version: Option<u64>,
    /// The same client's previous operation, if it returned exactly at this one's call time.
    pub(crate) predecessor: Option<u32>,
}

impl Op<'_> {
    /// Returns the state that must precede this operation, if it requires a specific one.
    pub(crate) fn expected_state(&self) -> Option<KeyState> {
        match self.effect {
            Effect::Read(expected) | Effect::Swap { expect: expected, .. } => Some(expected),
            _ => None,
        }
    }

    /// Returns whether the operation has a result that depends on the key's value.
    pub(crate) fn is_read(&self) -> bool {
        self.expected_state().is_some() || matches!(self.effect, Effect::FailedSwap(_))
    }

    /// Returns the new state if this operation replaces the whole value.
    fn overwrites_with(&self) -> Option<KeyState> {
        match self.effect {
            Effect::Set(to) | Effect::Swap { to, .. } | Effect::MaybeSwap { to, .. } => Some(to),
            _ => None,
        }
    }
}

/// A recorded operation, and whether its result constrains the search.
///
/// An untrusted entry counts as having an unknown outcome, which never makes a linearizable history
/// illegal. Shrinking relies on this.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry<'a> {
    pub(crate) operation: &'a Operation,
    pub(crate) is_trusted: bool,
}

impl<'a> Entry<'a> {
    pub(crate) fn new(operation: &'a Operation) -> Self {
        Self { operation, is_trusted: matches!(operation.outcome, Completion::Ok(_)) }
    }
}

/// The input of the search for one key.
#[derive(Debug)]
pub(crate) struct Problem<'a> {
    /// Sorted by call time.
    pub(crate) ops: Vec<Op<'a>>,
    pub(crate) tree: PrefixTree<'a>,
    /// Indexes of the operations that replace the whole value, by resulting state.
    overwrites: BTreeMap<KeyState, Vec<u32>>,
    has_appends: bool,
    pub(crate) has_failed_swap: bool,
    /// `None` if the written values are ambiguous.
    pub(crate) write_order: Option<WriteOrder>,
    /// Whether preprocessing already proved the history illegal.
    pub(crate) is_contradictory: bool,
}

impl<'a> Problem<'a> {
    /// Preprocesses `entries`, which must all access the same key.
    pub(crate) fn new(entries: &[Entry<'a>]) -> Self {
        let tree = PrefixTree::new(entries.iter().filter_map(observed_value).collect());
        let mut ops: Vec<Op<'a>> =
            entries.iter().enumerate().filter_map(|(i, entry)| to_op(&tree, i, entry)).collect();
        ops.sort_by_key(|op| (op.call_time, entries[op.entry_index].operation.id));
        add_program_order(&mut ops, entries);

        let mut overwrites: BTreeMap<KeyState, Vec<u32>> = BTreeMap::new();
        for (index, op) in (0..).zip(&ops) {
            if let Some(to) = op.overwrites_with() {
                overwrites.entry(to).or_default().push(index);
            }
        }

        let inference = infer_write_order(&tree, collect_values(&ops, entries));
        Self {
            has_appends: ops.iter().any(|op| matches!(op.effect, Effect::Append(_))),
            has_failed_swap: ops.iter().any(|op| matches!(op.effect, Effect::FailedSwap(_))),
            is_contradictory: matches!(inference, Inference::Contradictory),
            write_order: match inference {
                Inference::WriteOrder(write_order) => Some(write_order),
                Inference::Ambiguous | Inference::Contradictory => None,
            },
            ops,
            tree,
            overwrites,
        }
    }

    /// Returns whether no operation observes the value that operation `index` writes.
    pub(crate) fn is_unobserved_write(&self, index: u32) -> bool {
        match self.ops[index as usize].effect {
            Effect::Set(to) => to == KeyState::Unobserved,
            Effect::Append(_) => self.write_order.as_ref().is_some_and(|write_order| {
                !write_order.append_base.contains_key(&index)
                    && !write_order.maybe_observed.contains(&index)
            }),
            _ => false,
        }
    }

    /// Returns the state after `op`, or `None` if `state` violates its precondition.
    pub(crate) fn apply(&self, op: &Op<'_>, state: KeyState) -> Option<KeyState> {
        match op.effect {
            Effect::Read(expected) => (state == expected).then_some(state),
            Effect::Set(to) => Some(to),
            Effect::Append(suffix) => Some(match state {
                KeyState::Missing => self.state_after_append(EMPTY_PREFIX, suffix),
                KeyState::Prefix(prefix) => self.state_after_append(prefix, suffix),
                KeyState::Unobserved => KeyState::Unobserved,
            }),
            Effect::Swap { expect, to } | Effect::MaybeSwap { expect, to } => {
                (state == expect).then_some(to)
            }
            Effect::FailedSwap(expect) => (state != expect).then_some(state),
        }
    }

    fn state_after_append(&self, from: Prefix, suffix: &[u8]) -> KeyState {
        self.tree.extend(from, suffix).map_or(KeyState::Unobserved, KeyState::Prefix)
    }

    /// Returns whether appends alone might turn `state` into `expected`.
    pub(crate) fn can_reach_by_appends(&self, state: KeyState, expected: KeyState) -> bool {
        match (state, expected) {
            _ if state == expected => true,
            _ if !self.has_appends => false,
            (KeyState::Missing, KeyState::Prefix(_)) => true,
            (KeyState::Prefix(short), KeyState::Prefix(long)) => self.tree.is_prefix(short, long),
            _ => false,
        }
    }

    /// Returns whether a pending overwrite called no later than `latest`, followed by appends,
    /// might produce `expected`. Here, *pending* means not yet linearized.
    pub(crate) fn can_reach_by_overwrite(
        &self,
        expected: KeyState,
        latest: u64,
        is_pending: impl Fn(u32) -> bool,
    ) -> bool {
        // Search backwards: the most recently called operations are the most likely to be pending.
        let any_pending = |ops: &Vec<u32>| {
            let called = ops.partition_point(|index| self.ops[*index as usize].call_time <= latest);
            ops[..called].iter().rev().any(|index| is_pending(*index))
        };
        if self.overwrites.get(&expected).is_some_and(any_pending) {
            return true;
        }

        // Otherwise appends must complete the value, after a delete or a write of a prefix.
        let KeyState::Prefix(value) = expected else { return false };
        if !self.has_appends {
            return false;
        }
        if self.overwrites.get(&KeyState::Missing).is_some_and(any_pending) {
            return true;
        }
        self.tree.ancestor_ranges(value).any(|(short, long)| {
            self.overwrites
                .range(KeyState::Prefix(short)..=KeyState::Prefix(long))
                .any(|(_, indexes)| any_pending(indexes))
        })
    }
}

/// Returns the value that a get returned or a compare-and-swap expected.
fn observed_value<'a>(entry: &Entry<'a>) -> Option<&'a [u8]> {
    match (&entry.operation.action, &entry.operation.outcome) {
        (Invocation::Cas { expect, .. }, Completion::Ok(_) | Completion::Unknown) => {
            expect.as_deref()
        }
        (Invocation::Get { .. }, Completion::Ok(ReturnValue::Value(observed)))
            if entry.is_trusted =>
        {
            observed.as_deref()
        }
        _ => None,
    }
}

/// Converts an entry, or returns `None` if it cannot affect the verdict.
fn to_op<'a>(tree: &PrefixTree<'a>, entry_index: usize, entry: &Entry<'a>) -> Option<Op<'a>> {
    let Entry { operation, is_trusted } = *entry;
    if operation.outcome == Completion::Fail {
        return None;
    }

    let value = |bytes: &[u8]| {
        tree.extend(EMPTY_PREFIX, bytes).map_or(KeyState::Unobserved, KeyState::Prefix)
    };
    let optional_value = |bytes: Option<&[u8]>| bytes.map_or(KeyState::Missing, value);
    let effect = match (&operation.action, &operation.outcome) {
        (Invocation::Get { .. }, Completion::Ok(ReturnValue::Value(observed))) if is_trusted => {
            Effect::Read(optional_value(observed.as_deref()))
        }
        (Invocation::Put { value: to, .. }, _) => Effect::Set(value(to)),
        (Invocation::Append { value, .. }, _) => Effect::Append(value),
        (Invocation::Delete { .. }, _) => Effect::Set(KeyState::Missing),
        (Invocation::Cas { expect, value: to, .. }, outcome) => {
            let expect = optional_value(expect.as_deref());
            let to = value(to);
            match outcome {
                Completion::Ok(ReturnValue::Swapped(true)) if is_trusted => {
                    Effect::Swap { expect, to }
                }
                Completion::Ok(ReturnValue::Swapped(false)) if is_trusted => {
                    Effect::FailedSwap(expect)
                }
                _ => Effect::MaybeSwap { expect, to },
            }
        }
        (Invocation::Get { .. } | Invocation::Txn { .. }, _) => return None,
    };

    // Check a version only if it must be that of the latest write. A delete, or a read of a missing
    // key, may report an earlier one.
    let has_exact_version = match effect {
        Effect::Read(observed) => observed != KeyState::Missing,
        Effect::Set(_) => !matches!(operation.action, Invocation::Delete { .. }),
        Effect::Append(_) | Effect::Swap { .. } => true,
        Effect::FailedSwap(_) | Effect::MaybeSwap { .. } => false,
    };
    let return_time = match operation.return_time {
        Some(time) if is_trusted => time.max(operation.call_time),
        _ => u64::MAX,
    };
    Some(Op {
        entry_index,
        call_time: operation.call_time,
        return_time,
        is_required: is_trusted,
        effect,
        version: if is_trusted && has_exact_version { operation.version } else { None },
        predecessor: None,
    })
}

/// The values that occur in one key's operations.
#[derive(Default)]
struct Values<'a> {
    written: Vec<WrittenValue<'a>>,
    /// Observed values that the key certainly had.
    certain: Vec<&'a [u8]>,
    /// Values expected by a compare-and-swap that did not swap or has an unknown outcome.
    uncertain: Vec<&'a [u8]>,
}

fn collect_values<'a>(ops: &[Op<'a>], entries: &[Entry<'a>]) -> Values<'a> {
    let mut values = Values::default();
    for (index, op) in (0..).zip(ops) {
        let entry = &entries[op.entry_index];
        match &entry.operation.action {
            _ if !is_write(op.effect) => {}
            Invocation::Put { value, .. } | Invocation::Cas { value, .. } => {
                values.written.push(WrittenValue { bytes: value, op: index, is_append: false });
            }
            Invocation::Append { value, .. } => {
                values.written.push(WrittenValue { bytes: value, op: index, is_append: true });
            }
            _ => {}
        }

        if let Some(bytes) = observed_value(entry) {
            if op.expected_state().is_some() {
                values.certain.push(bytes);
            } else {
                values.uncertain.push(bytes);
            }
        }
    }
    values
}

/// Returns whether the effect can change the value.
pub(crate) fn is_write(effect: Effect<'_>) -> bool {
    !matches!(effect, Effect::Read(_) | Effect::FailedSwap(_))
}

/// Orders a client's consecutive operations when a coarse clock gives the first's return and the
/// second's call the same timestamp.
fn add_program_order(ops: &mut [Op<'_>], entries: &[Entry<'_>]) {
    let mut last: BTreeMap<u64, u32> = BTreeMap::new();
    for index in 0..ops.len() {
        let operation = entries[ops[index].entry_index].operation;
        if let Some(previous) = last.insert(operation.client, index as u32) {
            let earlier = &ops[previous as usize];
            if earlier.is_required
                && earlier.return_time == ops[index].call_time
                && entries[earlier.entry_index].operation.id < operation.id
            {
                ops[index].predecessor = Some(previous);
            }
        }
    }
}

/// The bytes that one operation writes.
#[derive(Clone, Copy, Debug)]
struct WrittenValue<'a> {
    bytes: &'a [u8],
    op: u32,
    /// Whether the write appends to the value instead of replacing it.
    is_append: bool,
}

/// Constraints on the order of writes, inferred from observed values.
#[derive(Debug, Default)]
pub(crate) struct WriteOrder {
    /// For each observed prefix, the write that directly followed it.
    pub(crate) next_write: BTreeMap<Prefix, u32>,
    /// For each observed append, the state that it was applied to.
    pub(crate) append_base: BTreeMap<u32, KeyState>,
    /// Writes contained in the expected value of a failed or unknown compare-and-swap.
    maybe_observed: BTreeSet<u32>,
}

/// The result of [`infer_write_order`].
#[derive(Debug)]
enum Inference {
    /// Every observed value splits into writes in exactly one way.
    WriteOrder(WriteOrder),
    /// A written value is empty or a prefix of another, so nothing can be inferred.
    Ambiguous,
    /// An observed value cannot be built from the writes, or two values imply different orders.
    Contradictory,
}

/// Splits the observed values into the writes that produced them.
fn infer_write_order<'a>(tree: &PrefixTree<'a>, values: Values<'a>) -> Inference {
    let Values { mut written, certain, uncertain } = values;
    written.sort_unstable_by_key(|write| write.bytes);
    let is_ambiguous = written.windows(2).any(|pair| pair[1].bytes.starts_with(pair[0].bytes));
    if is_ambiguous || written.first().is_some_and(|write| write.bytes.is_empty()) {
        return Inference::Ambiguous;
    }

    let mut order = WriteOrder::default();
    let mut boundaries = BTreeSet::new();
    for bytes in maximal_values(certain.clone()) {
        let (writes, rest) = split_into_writes(bytes, &written);
        if !rest.is_empty() || !order.record_sequence(tree, &writes, &mut boundaries) {
            return Inference::Contradictory;
        }
    }

    // An observed value cannot end in the middle of a write.
    let ends_at_boundary = |bytes| {
        bytes == b"" || tree.extend(EMPTY_PREFIX, bytes).is_some_and(|p| boundaries.contains(&p))
    };
    if !certain.into_iter().all(ends_at_boundary) {
        return Inference::Contradictory;
    }

    for bytes in maximal_values(uncertain) {
        // Even if the key never had this value, another operation may expect a prefix of it.
        let (writes, _) = split_into_writes(bytes, &written);
        order.maybe_observed.extend(writes.iter().map(|write| write.op));
    }
    Inference::WriteOrder(order)
}

impl WriteOrder {
    /// Records that `writes` were consecutive, and adds the value after each to `boundaries`.
    /// Returns `false` if this contradicts an earlier sequence.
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

            // An append has only one base, and an overwrite can only be the first write of a value.
            let base =
                if prefix == EMPTY_PREFIX { KeyState::Missing } else { KeyState::Prefix(prefix) };
            let is_consistent = if write.is_append {
                *self.append_base.entry(write.op).or_insert(base) == base
            } else {
                prefix == EMPTY_PREFIX
            };
            if !is_consistent {
                return false;
            }

            let Some(next) = tree.extend(prefix, write.bytes) else { return false };
            prefix = next;
            boundaries.insert(prefix);
        }
        true
    }
}

/// Returns the values that are not a prefix of another.
fn maximal_values(mut values: Vec<&[u8]>) -> Vec<&[u8]> {
    // In sorted order, a value that is a prefix of any other value is a prefix of the next one.
    values.sort_unstable();
    let mut maximal = Vec::new();
    for (index, value) in values.iter().enumerate() {
        if !values.get(index + 1).is_some_and(|next| next.starts_with(value)) {
            maximal.push(*value);
        }
    }
    maximal
}

/// Splits `bytes` into distinct writes as far as possible, and also returns the remaining bytes.
/// `written` must be sorted and prefix-free.
fn split_into_writes<'a>(
    mut bytes: &'a [u8],
    written: &[WrittenValue<'a>],
) -> (Vec<WrittenValue<'a>>, &'a [u8]) {
    let mut writes = Vec::new();
    let mut used = BTreeSet::new();
    // In a sorted prefix-free set, only the greatest value `<= bytes` can be a prefix of `bytes`.
    while let Some(write) = written[..written.partition_point(|write| write.bytes <= bytes)].last()
        && bytes.starts_with(write.bytes)
        && used.insert(write.op)
    {
        bytes = &bytes[write.bytes.len()..];
        writes.push(*write);
    }
    (writes, bytes)
}
