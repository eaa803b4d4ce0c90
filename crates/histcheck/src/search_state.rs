//! Where a search stands: what is taken, what is left, and the value so far.

use std::collections::BTreeMap;

use crate::{
    dancing_links::DancingLinks,
    problem::{Effect, KeyState, Op, Problem, is_write},
};

/// Everything that taking a piece changes, and taking it back restores.
pub(crate) struct SearchState<'p, 'a> {
    pub(crate) problem: &'p Problem<'a>,
    /// Certain pieces not taken, by call.
    pub(crate) required: DancingLinks,
    /// Those that need not happen, by call.
    pub(crate) optional: DancingLinks,
    /// Certain pieces not taken that demand a value, by finish.
    pub(crate) pending_reads: DancingLinks,
    /// Certain writes not taken, and certain reads, by the version they named.
    pub(crate) versioned_writes: DancingLinks,
    pub(crate) versioned_reads: DancingLinks,
    pub(crate) is_linearized: Vec<bool>,
    pub(crate) state: KeyState,
    /// The set of pieces taken, as the sum of their random names.
    pub(crate) linearized_hash: u128,
    /// Pieces taken, and the value before each.
    pub(crate) path: Vec<(u32, KeyState)>,
    /// Which pieces an order could contradict, and how many of them are not taken.
    pub(crate) is_constrained: Vec<bool>,
    pub(crate) constrained_left: usize,
    /// How many certain pieces not taken want each value: to see it, and to swap it.
    pub(crate) waiters: BTreeMap<KeyState, Waiters>,
}

/// How many pieces want a value.
#[derive(Clone, Copy, Default)]
pub(crate) struct Waiters {
    pub(crate) reads: u32,
    pub(crate) swaps: u32,
}

/// The random name of a piece: 128 bits, so that two sets never share a sum by accident.
fn op_hash(op: u32) -> u128 {
    let mix = |mut z: u64| {
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    };
    let seed = u64::from(op).wrapping_add(1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    u128::from(mix(seed)) << 64 | u128::from(mix(seed ^ 0xD1B5_4A32_D192_ED03))
}

/// The value a certain piece demands, and whether it replaces it.
fn awaited_state(op: &Op<'_>) -> Option<(KeyState, bool)> {
    let state = op.required_state().filter(|_| op.is_required)?;
    Some((state, matches!(op.effect, Effect::Swap { .. })))
}

fn adjust_waiters(waiters: &mut Waiters, is_swap: bool, delta: i32) {
    let counter = if is_swap { &mut waiters.swaps } else { &mut waiters.reads };
    *counter = counter.wrapping_add_signed(delta);
}

impl<'p, 'a> SearchState<'p, 'a> {
    /// Nothing taken.
    pub(crate) fn new(problem: &'p Problem<'a>) -> Self {
        let ops = &problem.ops;
        let sorted = |key: &dyn Fn(u32) -> Option<u64>| {
            let mut members: Vec<(u64, u32)> =
                (0..ops.len() as u32).filter_map(|index| Some((key(index)?, index))).collect();
            members.sort_unstable();
            DancingLinks::new(ops.len(), members.into_iter().map(|(_, index)| index))
        };
        let op = |index: u32| &ops[index as usize];
        let is_constrained: Vec<bool> = ops
            .iter()
            .map(|op| {
                let is_read =
                    op.required_state().is_some() || matches!(op.effect, Effect::FailedSwap(_));
                op.is_required && (is_read || op.version.is_some())
            })
            .collect();
        let mut waiters: BTreeMap<KeyState, Waiters> = BTreeMap::new();
        for (state, is_swap) in ops.iter().filter_map(awaited_state) {
            adjust_waiters(waiters.entry(state).or_default(), is_swap, 1);
        }
        Self {
            problem,
            required: sorted(&|index| op(index).is_required.then_some(u64::from(index))),
            optional: sorted(&|index| (!op(index).is_required).then_some(u64::from(index))),
            pending_reads: sorted(&|index| {
                op(index)
                    .required_state()
                    .filter(|_| op(index).is_required)
                    .map(|_| op(index).return_time)
            }),
            versioned_writes: sorted(&|index| {
                op(index).version.filter(|_| is_write(op(index).effect))
            }),
            versioned_reads: sorted(&|index| {
                op(index).version.filter(|_| !is_write(op(index).effect))
            }),
            is_linearized: vec![false; ops.len()],
            state: KeyState::Missing,
            linearized_hash: 0,
            path: Vec::new(),
            constrained_left: is_constrained.iter().filter(|flag| **flag).count(),
            is_constrained,
            waiters,
        }
    }

    /// Certain pieces that nothing unfinished precedes, by call.
    pub(crate) fn minimal_ops(&self) -> impl Iterator<Item = u32> + '_ {
        let mut next = self.required.first();
        let mut earliest_return = u64::MAX;
        std::iter::from_fn(move || {
            loop {
                let index = next?;
                let op = &self.problem.ops[index as usize];
                if op.call_time > earliest_return {
                    return None;
                }
                earliest_return = earliest_return.min(op.return_time);
                next = self.required.successor(index);
                if self.is_unblocked(index) {
                    return Some(index);
                }
            }
        })
    }

    /// Whether neither its own client nor a version holds this piece back.
    fn is_unblocked(&self, index: u32) -> bool {
        let op = &self.problem.ops[index as usize];
        if op.predecessor.is_some_and(|predecessor| !self.is_linearized[predecessor as usize]) {
            return false;
        }
        let Some(version) = op.version else { return true };
        let lowest = |links: &DancingLinks| {
            links.first().and_then(|first| self.problem.ops[first as usize].version)
        };
        let write = lowest(&self.versioned_writes);
        if is_write(op.effect) {
            // A read of a lower version has to come first, as has a lower write.
            write == Some(version)
                && lowest(&self.versioned_reads).is_none_or(|read| read >= version)
        } else {
            write.is_none_or(|write| write > version)
        }
    }

    /// Takes the piece `index`, after which the value is `next`.
    pub(crate) fn linearize(&mut self, index: u32, next: KeyState) {
        self.path.push((index, self.state));
        self.state = next;
        self.is_linearized[index as usize] = true;
        self.linearized_hash = self.linearized_hash.wrapping_add(op_hash(index));
        self.constrained_left -= usize::from(self.is_constrained[index as usize]);
        if let Some((state, is_swap)) = awaited_state(&self.problem.ops[index as usize]) {
            adjust_waiters(self.waiters.entry(state).or_default(), is_swap, -1);
        }
        for links in self.lists() {
            links.remove(index);
        }
    }

    /// Takes back what was taken last.
    pub(crate) fn undo(&mut self) {
        let Some((index, before)) = self.path.pop() else { return };
        self.state = before;
        self.is_linearized[index as usize] = false;
        self.linearized_hash = self.linearized_hash.wrapping_sub(op_hash(index));
        self.constrained_left += usize::from(self.is_constrained[index as usize]);
        if let Some((state, is_swap)) = awaited_state(&self.problem.ops[index as usize]) {
            adjust_waiters(self.waiters.entry(state).or_default(), is_swap, 1);
        }
        for links in self.lists() {
            links.restore(index);
        }
    }

    fn lists(&mut self) -> [&mut DancingLinks; 5] {
        [
            &mut self.required,
            &mut self.optional,
            &mut self.pending_reads,
            &mut self.versioned_writes,
            &mut self.versioned_reads,
        ]
    }
}
