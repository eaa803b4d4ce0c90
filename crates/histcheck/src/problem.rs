//! The puzzle of one key, prepared: what must be ordered, and what each piece does to the value.

use std::collections::BTreeMap;

use crate::{
    history::{Action, OpResult, Operation, Outcome},
    prefix_tree::{EMPTY_PREFIX, Prefix, PrefixTree},
    write_order::{Inference, WriteOrder, WrittenValue, infer_write_order},
};

/// The value of a key, as far as any answer can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyState {
    /// There is none.
    Missing,
    /// This one, which is a prefix of something somebody saw.
    Prefix(Prefix),
    /// One that nobody ever saw, nor anything that begins with it.
    Unobserved,
}

/// What a piece demands of the value and does to it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Effect<'a> {
    /// It saw this.
    Read(KeyState),
    /// The value is now this.
    Set(KeyState),
    /// These bytes are now at its end.
    Append(&'a [u8]),
    /// It was `expect` and is now `to`.
    Swap { expect: KeyState, to: KeyState },
    /// It was something else than this.
    FailedSwap(KeyState),
    /// If it was `expect` it is now `to`. Nobody heard.
    MaybeSwap { expect: KeyState, to: KeyState },
}

/// One operation as a piece of the puzzle.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Op<'a> {
    /// Which operation it is, among those given.
    pub(crate) entry_index: usize,
    pub(crate) call_time: u64,
    /// The end of time for those that never ended.
    pub(crate) return_time: u64,
    /// Whether it happened; otherwise it may have.
    pub(crate) is_required: bool,
    pub(crate) effect: Effect<'a>,
    pub(crate) version: Option<u64>,
    /// A piece of the same client that ended at the very instant this one began.
    pub(crate) predecessor: Option<u32>,
}

impl Op<'_> {
    /// What the value must be for this piece to come next, if it demands one.
    pub(crate) fn required_state(&self) -> Option<KeyState> {
        match self.effect {
            Effect::Read(required) | Effect::Swap { expect: required, .. } => Some(required),
            _ => None,
        }
    }

    /// What the value becomes, whatever it was, if this piece settles that.
    fn overwrites_with(&self) -> Option<KeyState> {
        match self.effect {
            Effect::Set(to) | Effect::Swap { to, .. } | Effect::MaybeSwap { to, .. } => Some(to),
            _ => None,
        }
    }
}

/// One operation and whether to believe that it happened and what it heard. An operation that is
/// not trusted counts as one of unknown outcome: that only ever makes a history easier to explain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry<'a> {
    pub(crate) operation: &'a Operation,
    pub(crate) is_trusted: bool,
}

impl<'a> Entry<'a> {
    pub(crate) fn new(operation: &'a Operation) -> Self {
        Self { operation, is_trusted: matches!(operation.outcome, Outcome::Ok(_)) }
    }
}

/// Everything about one key, in the order of the calls.
#[derive(Debug)]
pub(crate) struct Problem<'a> {
    pub(crate) ops: Vec<Op<'a>>,
    pub(crate) tree: PrefixTree<'a>,
    /// Pieces that set the value whatever it was, by what they set it to.
    overwrites: BTreeMap<KeyState, Vec<u32>>,
    has_appends: bool,
    /// Some piece demands that the value *differs* from something.
    pub(crate) has_failed_swap: bool,
    /// What the answers prove about neighbours, if written values can be told apart.
    pub(crate) write_order: Option<WriteOrder>,
    /// The answers contradict each other before any search.
    pub(crate) is_contradictory: bool,
}

impl<'a> Problem<'a> {
    /// The puzzle of these operations, which all touch the same key.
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
        let has_appends = ops.iter().any(|op| matches!(op.effect, Effect::Append(_)));
        let has_failed_swap = ops.iter().any(|op| matches!(op.effect, Effect::FailedSwap(_)));
        let (written, observed_values, maybe_observed) = collect_values(&ops, entries);
        let (write_order, is_contradictory) =
            match infer_write_order(&tree, written, observed_values, maybe_observed) {
                Inference::WriteOrder(write_order) => (Some(write_order), false),
                Inference::Ambiguous => (None, false),
                Inference::Contradictory => (None, true),
            };
        Self { ops, tree, overwrites, has_appends, has_failed_swap, write_order, is_contradictory }
    }

    /// Whether `index` makes the value one that nobody sees, whatever it was before.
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

    /// The value after `piece` takes effect on `state`; `None` if it cannot.
    pub(crate) fn apply(&self, op: &Op<'_>, state: KeyState) -> Option<KeyState> {
        Some(match op.effect {
            Effect::Read(required) => (state == required).then_some(state)?,
            Effect::Set(to) => to,
            Effect::Append(suffix) => match state {
                KeyState::Missing => self.state_after_append(EMPTY_PREFIX, suffix),
                KeyState::Prefix(prefix) => self.state_after_append(prefix, suffix),
                KeyState::Unobserved => KeyState::Unobserved,
            },
            Effect::Swap { expect, to } | Effect::MaybeSwap { expect, to } => {
                (state == expect).then_some(to)?
            }
            Effect::FailedSwap(from) => (state != from).then_some(state)?,
        })
    }

    fn state_after_append(&self, from: Prefix, suffix: &[u8]) -> KeyState {
        self.tree.extend(from, suffix).map_or(KeyState::Unobserved, KeyState::Prefix)
    }

    /// Whether appending alone might turn `state` into `required`.
    pub(crate) fn can_reach_by_appends(&self, state: KeyState, required: KeyState) -> bool {
        state == required
            || self.has_appends
                && match (state, required) {
                    (KeyState::Missing, KeyState::Prefix(_)) => true,
                    (KeyState::Prefix(short), KeyState::Prefix(long)) => {
                        self.tree.is_prefix(short, long)
                    }
                    _ => false,
                }
    }

    /// Whether a piece that is still `is_pending` and was called by `latest` could set the value to
    /// something from which appending leads to `required`.
    pub(crate) fn can_reach_by_overwrite(
        &self,
        required: KeyState,
        latest: u64,
        is_pending: impl Fn(u32) -> bool,
    ) -> bool {
        // Pieces of one kind end roughly in the order of their calls: the open ones come last.
        let any_pending = |ops: &Vec<u32>| {
            let called = ops.partition_point(|index| self.ops[*index as usize].call_time <= latest);
            ops[..called].iter().rev().any(|index| is_pending(*index))
        };
        if self.overwrites.get(&required).is_some_and(any_pending) {
            return true;
        }
        let KeyState::Prefix(long) = required else { return false };
        self.has_appends
            && (self.overwrites.get(&KeyState::Missing).is_some_and(any_pending)
                || self.tree.ancestor_ranges(long).any(|(short, long)| {
                    self.overwrites
                        .range(KeyState::Prefix(short)..=KeyState::Prefix(long))
                        .any(|(_, indexes)| any_pending(indexes))
                }))
    }
}

/// The value an operation names as having been there.
fn observed_value<'a>(entry: &Entry<'a>) -> Option<&'a [u8]> {
    match (&entry.operation.action, &entry.operation.outcome) {
        (Action::Cas { expect, .. }, Outcome::Ok(_) | Outcome::Unknown) => expect.as_deref(),
        (Action::Get { .. }, Outcome::Ok(OpResult::Value(observed))) if entry.is_trusted => {
            observed.as_deref()
        }
        _ => None,
    }
}

/// The piece an operation is, or `None` if it can be left out without changing anything.
fn to_op<'a>(tree: &PrefixTree<'a>, entry_index: usize, entry: &Entry<'a>) -> Option<Op<'a>> {
    let Entry { operation, is_trusted } = *entry;
    if operation.outcome == Outcome::Fail {
        return None;
    }
    let value = |bytes: &[u8]| {
        tree.extend(EMPTY_PREFIX, bytes).map_or(KeyState::Unobserved, KeyState::Prefix)
    };
    let optional_value = |bytes: Option<&[u8]>| bytes.map_or(KeyState::Missing, value);
    let effect = match (&operation.action, &operation.outcome) {
        (Action::Get { .. }, Outcome::Ok(OpResult::Value(observed))) if is_trusted => {
            Effect::Read(optional_value(observed.as_deref()))
        }
        (Action::Put { value: to, .. }, _) => Effect::Set(value(to)),
        (Action::Append { value, .. }, _) => Effect::Append(value),
        (Action::Delete { .. }, _) => Effect::Set(KeyState::Missing),
        (Action::Cas { expect, value: to, .. }, outcome) => {
            let (expect, to) = (optional_value(expect.as_deref()), value(to));
            match outcome {
                Outcome::Ok(OpResult::Swapped(true)) if is_trusted => Effect::Swap { expect, to },
                Outcome::Ok(OpResult::Swapped(false)) if is_trusted => Effect::FailedSwap(expect),
                _ => Effect::MaybeSwap { expect, to },
            }
        }
        (Action::Get { .. } | Action::Txn { .. }, _) => return None,
    };
    // A version is checked where it certainly names the newest write: a missing key or a delete
    // may name the one before.
    let has_exact_version = match effect {
        Effect::Read(observed) => observed != KeyState::Missing,
        Effect::Set(_) => !matches!(operation.action, Action::Delete { .. }),
        Effect::Append(_) | Effect::Swap { .. } => true,
        Effect::FailedSwap(_) | Effect::MaybeSwap { .. } => false,
    };
    Some(Op {
        entry_index,
        call_time: operation.call_time,
        return_time: operation
            .return_time
            .filter(|_| is_trusted)
            .unwrap_or(u64::MAX)
            .max(operation.call_time),
        is_required: is_trusted,
        effect,
        version: operation.version.filter(|_| is_trusted && has_exact_version),
        predecessor: None,
    })
}

/// What pieces write, what certain answers name as having been there, and what others name.
type Values<'a> = (Vec<WrittenValue<'a>>, Vec<&'a [u8]>, Vec<&'a [u8]>);

fn collect_values<'a>(ops: &[Op<'a>], entries: &[Entry<'a>]) -> Values<'a> {
    let (mut written, mut observed_values, mut maybe_observed) =
        (Vec::new(), Vec::new(), Vec::new());
    for (index, op) in (0..).zip(ops) {
        let write = match &entries[op.entry_index].operation.action {
            Action::Put { value, .. } | Action::Cas { value, .. } => Some((value, false)),
            Action::Append { value, .. } => Some((value, true)),
            _ => None,
        };
        if let Some((bytes, is_append)) = write.filter(|_| is_write(op.effect)) {
            written.push(WrittenValue { bytes, op: index, is_append });
        }
        if let Some(bytes) = observed_value(&entries[op.entry_index]) {
            let into = if op.required_state().is_some() {
                &mut observed_values
            } else {
                &mut maybe_observed
            };
            into.push(bytes);
        }
    }
    (written, observed_values, maybe_observed)
}

/// Whether a piece can change the value.
pub(crate) fn is_write(effect: Effect<'_>) -> bool {
    !matches!(effect, Effect::Read(_) | Effect::FailedSwap(_))
}

/// Two operations of one client never overlap, even where a coarse clock shows one instant for the
/// end of the first and the start of the second.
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
