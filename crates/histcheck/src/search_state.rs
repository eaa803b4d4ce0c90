//! The state of a search.

use std::collections::BTreeMap;

use crate::{
    dancing_links::DancingLinks,
    problem::{Effect, KeyState, Op, Problem, is_write},
};

/// A partial linearization and the remaining operations, with support for undo.
pub(crate) struct SearchState<'p, 'a> {
    pub(crate) problem: &'p Problem<'a>,
    /// Remaining required operations, by call time.
    pub(crate) required: DancingLinks,
    /// Remaining operations of unknown outcome, by call time.
    pub(crate) optional: DancingLinks,
    /// Remaining reads and successful compare-and-swaps, by return time.
    pub(crate) pending_reads: DancingLinks,
    /// Remaining writes that reported a version, by version.
    pub(crate) versioned_writes: DancingLinks,
    /// Remaining reads that reported a version, by version.
    pub(crate) versioned_reads: DancingLinks,
    pub(crate) is_linearized: Vec<bool>,
    pub(crate) state: KeyState,
    /// Sum of [`op_hash`] over the linearized operations.
    pub(crate) linearized_hash: u128,
    /// Linearized operations in order, each with the state before it.
    pub(crate) path: Vec<(u32, KeyState)>,
    /// Whether each operation has a result or version that depends on the order.
    pub(crate) is_constrained: Vec<bool>,
    /// Number of constrained operations that remain. The search succeeds at zero.
    pub(crate) constrained_left: usize,
    /// The remaining operations that need each state.
    pub(crate) waiters: BTreeMap<KeyState, Waiters>,
}

/// The number of reads and compare-and-swaps that need a given state.
#[derive(Clone, Copy, Default)]
pub(crate) struct Waiters {
    pub(crate) reads: u32,
    pub(crate) swaps: u32,
}

/// Hashes an operation's index to 128 bits, which makes collisions between sums negligible.
fn op_hash(op: u32) -> u128 {
    let mix = |mut z: u64| {
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    };
    let seed = u64::from(op).wrapping_add(1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    u128::from(mix(seed)) << 64 | u128::from(mix(seed ^ 0xD1B5_4A32_D192_ED03))
}

/// Returns the state that a required operation needs, and whether the operation is a swap.
fn awaited_state(op: &Op<'_>) -> Option<(KeyState, bool)> {
    let state = op.required_state().filter(|_| op.is_required)?;
    Some((state, matches!(op.effect, Effect::Swap { .. })))
}

fn adjust_waiters(waiters: &mut Waiters, is_swap: bool, delta: i32) {
    let counter = if is_swap { &mut waiters.swaps } else { &mut waiters.reads };
    *counter = counter.wrapping_add_signed(delta);
}

impl<'p, 'a> SearchState<'p, 'a> {
    /// Creates the initial state, with nothing linearized.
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

    /// Returns the required operations that no remaining operation must precede, by call time.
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

    /// Returns whether program order and version order allow operation `index` next.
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
            // All reads and writes of lower versions must come first.
            write == Some(version)
                && lowest(&self.versioned_reads).is_none_or(|read| read >= version)
        } else {
            write.is_none_or(|write| write > version)
        }
    }

    /// Appends operation `index` to the linearization, with `next` as the resulting state.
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

    /// Undoes the last `linearize`.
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
