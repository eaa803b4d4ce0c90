//! The linearization search: Wing and Gong's algorithm with Lowe's memoization.
//!
//! The search repeatedly linearizes a *minimal* operation, one that no remaining operation
//! precedes, and backtracks at a dead end. It never visits the same pair of linearized set and
//! value twice. Three optimizations keep it close to one step per operation:
//!
//! - An operation that is valid now and leaves the state unchanged is linearized without branching.
//! - *Unobserved* writes, whose value no operation reads, are linearized just before the next
//!   *overwrite* (a put or delete), which hides them.
//! - A state is pruned if the next read's value cannot be reached from it.
//!
//! Completed operations are *required* in a linearization. Those of unknown outcome are *optional*.
//! A *failed* compare-and-swap is one that completed without swapping.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use crate::problem::{Effect, KeyState, Op, Problem, is_write};

/// Maximum number of memoized states per search, about 100 MB.
const MAX_VISITED_STATES: usize = 2_000_000;

/// Number of choices between reads of the clock.
const CHOICES_PER_DEADLINE_CHECK: u64 = 256;

/// The outcome of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SearchResult {
    /// A linearization was found.
    Linearizable,
    /// No linearization exists.
    NotLinearizable,
    /// The [`SearchBudget`] was exhausted.
    OutOfTime,
    /// [`MAX_VISITED_STATES`] was reached.
    OutOfMemory,
}

/// The limits of one search.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SearchBudget {
    pub(crate) deadline: Instant,
    pub(crate) max_choices: u64,
}

/// A choice point on the backtracking stack.
struct Frame {
    /// Length of the path before this choice.
    path_len: usize,
    /// Start of this frame's untried alternatives in `Search::choices`. The last is tried first.
    first_choice: usize,
    /// Whether operations of unknown outcome were already added to the alternatives.
    has_optional_ops: bool,
}

/// An operation that a choice point may try. The order is that of the attempts, lowest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    rank: u8,
    return_time: u64,
    index: u32,
}

/// The writes that may be linearized next.
#[derive(Clone, Copy)]
enum AllowedWrite {
    /// Any write.
    Any,
    /// Only this append, which an observed value shows directly after the current value.
    Only(u32),
    /// Only the compare-and-swap that expects the current value.
    Swap,
    /// No write, because another operation still needs the current value.
    Blocked,
}

/// The simplifying assumptions of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// Assumes nothing, so both verdicts are reliable.
    Exact,
    /// Linearizes unobserved writes early. A failed compare-and-swap may need such a write to come
    /// later. If the history has a failed compare-and-swap, only `Linearizable` is reliable.
    Eager,
    /// Like `Eager`, and also ignores failed compare-and-swaps. Only `NotLinearizable` is reliable.
    Relaxed,
}

/// Searches for a linearization, trying the faster modes first.
pub(crate) fn search(problem: &Problem<'_>, budget: SearchBudget) -> SearchResult {
    if problem.is_contradictory || has_duplicate_write_version(problem) {
        return SearchResult::NotLinearizable;
    }

    let eager = Search::new(problem, Mode::Eager).run(budget);
    if eager != SearchResult::NotLinearizable || !problem.has_failed_swap {
        return eager;
    }

    match Search::new(problem, Mode::Relaxed).run(budget) {
        SearchResult::NotLinearizable => SearchResult::NotLinearizable,
        _ => Search::new(problem, Mode::Exact).run(budget),
    }
}

/// Returns whether two writes reported the same version, which no order allows.
fn has_duplicate_write_version(problem: &Problem<'_>) -> bool {
    let mut versions = BTreeSet::new();
    let writes = problem.ops.iter().filter(|op| is_write(op.effect));
    writes.filter_map(|op| op.version).any(|version| !versions.insert(version))
}

struct Search<'p, 'a> {
    problem: &'p Problem<'a>,
    mode: Mode,
    current: SearchState<'p, 'a>,
    /// Explored states, as the hash of the linearized set and the key's state.
    visited: BTreeSet<(u128, KeyState)>,
    frames: Vec<Frame>,
    /// The alternatives of all frames.
    choices: Vec<u32>,
}

impl<'p, 'a> Search<'p, 'a> {
    fn new(problem: &'p Problem<'a>, mode: Mode) -> Self {
        Self {
            problem,
            mode,
            current: SearchState::new(problem),
            visited: BTreeSet::new(),
            frames: Vec::new(),
            choices: Vec::new(),
        }
    }

    fn run(mut self, budget: SearchBudget) -> SearchResult {
        let mut tried = 0;
        loop {
            // Take the steps that need no choice.
            while let Some(index) = self.find_neutral_op() {
                self.current.linearize(index, self.current.state);
            }
            if self.current.constrained_left == 0 {
                return SearchResult::Linearizable;
            }
            if self.visited.len() >= MAX_VISITED_STATES {
                return SearchResult::OutOfMemory;
            }

            // A state that is a dead end, or was explored before, gets no choice point. The next
            // choice then comes from an earlier point, so the search backtracks.
            if self.is_feasible()
                && self.visited.insert((self.current.linearized_hash, self.current.state))
            {
                self.push_frame();
            }
            let Some(choice) = self.next_choice() else { return SearchResult::NotLinearizable };
            self.choose(choice);

            tried += 1;
            let is_past_deadline =
                tried % CHOICES_PER_DEADLINE_CHECK == 0 && Instant::now() >= budget.deadline;
            if tried >= budget.max_choices || is_past_deadline {
                return SearchResult::OutOfTime;
            }
        }
    }

    /// Returns a minimal operation that is valid now and changes nothing. Linearizing it cannot
    /// rule out a solution.
    fn find_neutral_op(&self) -> Option<u32> {
        let can_hide_writes =
            self.current.state == KeyState::Unobserved && self.mode != Mode::Exact;
        self.current.minimal_ops().find(|index| match self.problem.ops[*index as usize].effect {
            Effect::Read(expected) => expected == self.current.state,
            Effect::FailedSwap(expect) => {
                expect != self.current.state || self.mode == Mode::Relaxed
            }
            _ => can_hide_writes && self.problem.is_unobserved_write(*index),
        })
    }

    /// Returns the writes that may be linearized next.
    fn allowed_write(&self) -> AllowedWrite {
        let Some(order) = &self.problem.write_order else { return AllowedWrite::Any };
        let KeyState::Prefix(prefix) = self.current.state else { return AllowedWrite::Any };

        // Written values are unique, so a replaced value never recurs.
        let waiters = self.current.waiters.get(&self.current.state).copied().unwrap_or_default();
        let next_write = order
            .next_write
            .get(&prefix)
            .filter(|index| !self.current.is_linearized[**index as usize]);
        match (next_write, waiters.reads, waiters.swaps) {
            (None, 0, 0) => AllowedWrite::Any,
            (Some(index), 0, 0) => AllowedWrite::Only(*index),
            (None, 0, 1) => AllowedWrite::Swap,
            _ => AllowedWrite::Blocked,
        }
    }

    /// Returns the state after operation `index`. Returns `None` if the operation is not allowed
    /// now, or if it is optional and would have no visible effect.
    fn try_apply(&self, allowed: AllowedWrite, index: u32) -> Option<KeyState> {
        let op = &self.problem.ops[index as usize];
        let is_allowed = match allowed {
            AllowedWrite::Any => {
                let base = self
                    .problem
                    .write_order
                    .as_ref()
                    .and_then(|order| order.append_base.get(&index));
                base.is_none_or(|base| *base == self.current.state)
            }
            AllowedWrite::Only(only) => only == index,
            AllowedWrite::Swap => matches!(op.effect, Effect::Swap { .. }),
            AllowedWrite::Blocked => false,
        };
        if !is_allowed {
            return None;
        }

        let after = self.problem.apply(op, self.current.state)?;
        let is_hidden = after == KeyState::Unobserved && self.mode != Mode::Exact;
        let is_visible = !is_hidden && after != self.current.state;
        (op.is_required || is_visible).then_some(after)
    }

    /// Returns whether the pending read with the earliest return time can still get its value.
    fn is_feasible(&self) -> bool {
        if matches!(self.allowed_write(), AllowedWrite::Blocked) {
            return false;
        }

        let Some(next_read) = self.current.pending_reads.first() else { return true };
        let next_read = &self.problem.ops[next_read as usize];
        let Some(expected) = next_read.expected_state() else { return true };
        self.problem.can_reach_by_appends(self.current.state, expected)
            || self.problem.can_reach_by_overwrite(expected, next_read.return_time, |index| {
                !self.current.is_linearized[index as usize]
            })
    }

    /// Pushes a choice point over the minimal required operations, the most promising last.
    fn push_frame(&mut self) {
        let mut candidates = self.rank_minimal_ops();
        self.remove_equivalent_choices(&mut candidates);
        candidates.sort_unstable();

        self.frames.push(Frame {
            path_len: self.current.path.len(),
            first_choice: self.choices.len(),
            has_optional_ops: false,
        });
        self.choices.extend(candidates.iter().rev().map(|candidate| candidate.index));
    }

    /// Returns the minimal required operations that are valid now, ranked by how well they serve
    /// the pending read with the earliest return time.
    fn rank_minimal_ops(&self) -> Vec<Candidate> {
        let allowed = self.allowed_write();
        let ops = &self.problem.ops;
        let next_read = self.current.pending_reads.first().map(|index| &ops[index as usize]);
        let expected = next_read.and_then(Op::expected_state);
        let is_reachable_now = expected
            .is_none_or(|expected| self.problem.can_reach_by_appends(self.current.state, expected));

        let mut candidates = Vec::new();
        for index in self.current.minimal_ops() {
            let op = &ops[index as usize];
            let Some(next) = self.try_apply(allowed, index) else { continue };
            let is_reachable_after =
                expected.is_none_or(|expected| self.problem.can_reach_by_appends(next, expected));
            let must_precede = next_read.is_some_and(|read| op.return_time < read.call_time);

            // If the next read needs an overwrite anyway, first try the writes that must precede
            // the read. Then try those that keep its value reachable.
            let rank = if is_reachable_after {
                1
            } else if must_precede && !is_reachable_now {
                0
            } else {
                2
            };
            candidates.push(Candidate { rank, return_time: op.return_time, index });
        }
        candidates
    }

    /// Among overwrites with the same effect, keeps the one that returns first. In any
    /// linearization that picks another, the two can be swapped.
    fn remove_equivalent_choices(&self, candidates: &mut Vec<Candidate>) {
        let mut first: BTreeMap<KeyState, u64> = BTreeMap::new();
        for candidate in candidates.iter() {
            if let Some(to) = self.unversioned_overwrite(candidate.index) {
                let earliest = first.entry(to).or_insert(candidate.return_time);
                *earliest = (*earliest).min(candidate.return_time);
            }
        }

        // Keep all ties: any of them may be the `predecessor` of an operation called at that
        // instant.
        candidates.retain(|candidate| {
            self.unversioned_overwrite(candidate.index)
                .is_none_or(|to| first[&to] == candidate.return_time)
        });
    }

    /// Returns the state that operation `index` sets, if it is an overwrite without a version.
    fn unversioned_overwrite(&self, index: u32) -> Option<KeyState> {
        let op = &self.problem.ops[index as usize];
        match op.effect {
            Effect::Set(to) if op.version.is_none() => Some(to),
            _ => None,
        }
    }

    /// Backtracks to the latest choice point with an untried alternative, and returns that
    /// alternative.
    fn next_choice(&mut self) -> Option<u32> {
        loop {
            let &Frame { path_len, first_choice, has_optional_ops } = self.frames.last()?;
            while self.current.path.len() > path_len {
                self.current.undo();
            }
            if self.choices.len() > first_choice {
                return self.choices.pop();
            }
            if has_optional_ops {
                self.frames.pop();
                continue;
            }
            self.add_optional_choices();
        }
    }

    /// Adds operations of unknown outcome to the current choice point. They are tried last, since
    /// most never matter.
    fn add_optional_choices(&mut self) {
        let ops = &self.problem.ops;
        let allowed = self.allowed_write();

        // An operation that is called after this time must follow a remaining required one.
        let mut earliest_return = u64::MAX;
        let mut next = self.current.required.first();
        while let Some(index) = next
            && ops[index as usize].call_time <= earliest_return
        {
            earliest_return = earliest_return.min(ops[index as usize].return_time);
            next = self.current.required.successor(index);
        }

        // Among overwrites with the same effect, trying the earliest called is enough.
        let mut offered = BTreeSet::new();
        let mut next = self.current.optional.first();
        while let Some(index) = next
            && ops[index as usize].call_time <= earliest_return
        {
            let is_unblocked = ops[index as usize]
                .predecessor
                .is_none_or(|predecessor| self.current.is_linearized[predecessor as usize]);
            if is_unblocked
                && self.try_apply(allowed, index).is_some()
                && self.unversioned_overwrite(index).is_none_or(|to| offered.insert(to))
            {
                self.choices.push(index);
            }
            next = self.current.optional.successor(index);
        }

        if let Some(frame) = self.frames.last_mut() {
            frame.has_optional_ops = true;
        }
    }

    /// Linearizes the chosen operation.
    fn choose(&mut self, index: u32) {
        let op = &self.problem.ops[index as usize];
        if matches!(op.effect, Effect::Set(_)) && self.mode != Mode::Exact {
            // Linearize unobserved writes first, so that this overwrite hides them.
            while let Some(other) = self.find_unobserved_write(index) {
                self.current.linearize(other, KeyState::Unobserved);
            }
        }

        let next = self.problem.apply(op, self.current.state);
        self.current.linearize(index, next.expect("only applicable operations are offered"));
    }

    /// Returns a minimal operation, other than `except`, whose value no operation observes.
    fn find_unobserved_write(&self, except: u32) -> Option<u32> {
        self.current
            .minimal_ops()
            .find(|index| *index != except && self.problem.is_unobserved_write(*index))
    }
}

/// An operation of a partial linearization.
struct Linearized {
    index: u32,
    /// The key's state before the operation, which an undo restores.
    before: KeyState,
}

/// A partial linearization and the remaining operations, with support for undo.
struct SearchState<'p, 'a> {
    problem: &'p Problem<'a>,
    /// Remaining required operations, by call time.
    required: DancingLinks,
    /// Remaining operations of unknown outcome, by call time.
    optional: DancingLinks,
    /// Remaining reads and successful compare-and-swaps, by return time.
    pending_reads: DancingLinks,
    /// Remaining writes that reported a version, by version.
    versioned_writes: DancingLinks,
    /// Remaining reads that reported a version, by version.
    versioned_reads: DancingLinks,
    is_linearized: Vec<bool>,
    state: KeyState,
    /// Sum of [`op_hash`] over the linearized operations.
    linearized_hash: u128,
    /// The linearized operations, in order.
    path: Vec<Linearized>,
    /// Whether each operation has a result or version that depends on the order.
    is_constrained: Vec<bool>,
    /// Number of constrained operations that remain. The search succeeds at zero.
    constrained_left: usize,
    /// The remaining operations that need each state.
    waiters: BTreeMap<KeyState, Waiters>,
}

/// The number of reads and compare-and-swaps that need a given state.
#[derive(Clone, Copy, Default)]
struct Waiters {
    reads: u32,
    swaps: u32,
}

/// Hashes an operation's index with SplitMix64. At 128 bits, collisions between sums are
/// negligible.
fn op_hash(op: u32) -> u128 {
    let mix = |mut z: u64| {
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    };
    let seed = u64::from(op).wrapping_add(1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    u128::from(mix(seed)) << 64 | u128::from(mix(seed ^ 0xD1B5_4A32_D192_ED03))
}

/// Returns the state that `op` needs, if the operation is required.
fn awaited_state(op: &Op<'_>) -> Option<KeyState> {
    if op.is_required { op.expected_state() } else { None }
}

/// Adds `delta` to the count of waiters that includes `op`, if `op` waits for a state.
fn adjust_waiters(waiters: &mut BTreeMap<KeyState, Waiters>, op: &Op<'_>, delta: i32) {
    let Some(state) = awaited_state(op) else { return };
    let Waiters { reads, swaps } = waiters.entry(state).or_default();
    let counter = if matches!(op.effect, Effect::Swap { .. }) { swaps } else { reads };
    *counter = counter.wrapping_add_signed(delta);
}

/// Returns the list of those `ops` that have a `sort_key`, ordered by that key and then by index.
fn sorted_list(ops: &[Op<'_>], sort_key: impl Fn(&Op<'_>) -> Option<u64>) -> DancingLinks {
    let mut members: Vec<(u64, u32)> =
        (0..).zip(ops).filter_map(|(index, op)| Some((sort_key(op)?, index))).collect();
    members.sort_unstable();
    DancingLinks::new(ops.len(), members.into_iter().map(|(_, index)| index))
}

impl<'p, 'a> SearchState<'p, 'a> {
    /// Creates the initial state, with nothing linearized.
    fn new(problem: &'p Problem<'a>) -> Self {
        let ops = &problem.ops;
        let is_constrained: Vec<bool> =
            ops.iter().map(|op| op.is_required && (op.is_read() || op.version.is_some())).collect();

        let mut waiters = BTreeMap::new();
        for op in ops {
            adjust_waiters(&mut waiters, op, 1);
        }

        Self {
            problem,
            required: sorted_list(ops, |op| op.is_required.then_some(op.call_time)),
            optional: sorted_list(ops, |op| (!op.is_required).then_some(op.call_time)),
            pending_reads: sorted_list(ops, |op| awaited_state(op).map(|_| op.return_time)),
            versioned_writes: sorted_list(
                ops,
                |op| if is_write(op.effect) { op.version } else { None },
            ),
            versioned_reads: sorted_list(
                ops,
                |op| if is_write(op.effect) { None } else { op.version },
            ),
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
    fn minimal_ops(&self) -> impl Iterator<Item = u32> + '_ {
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
    fn linearize(&mut self, index: u32, next: KeyState) {
        self.path.push(Linearized { index, before: self.state });
        self.state = next;
        self.is_linearized[index as usize] = true;
        self.linearized_hash = self.linearized_hash.wrapping_add(op_hash(index));

        if self.is_constrained[index as usize] {
            self.constrained_left -= 1;
        }
        adjust_waiters(&mut self.waiters, &self.problem.ops[index as usize], -1);
        for links in self.lists() {
            links.remove(index);
        }
    }

    /// Undoes the last `linearize`.
    fn undo(&mut self) {
        let Some(Linearized { index, before }) = self.path.pop() else { return };
        self.state = before;
        self.is_linearized[index as usize] = false;
        self.linearized_hash = self.linearized_hash.wrapping_sub(op_hash(index));

        if self.is_constrained[index as usize] {
            self.constrained_left += 1;
        }
        adjust_waiters(&mut self.waiters, &self.problem.ops[index as usize], 1);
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

/// The end of a list.
const NONE: u32 = u32::MAX;

/// A doubly linked list over a subset of `0..n`, with constant-time undo (Knuth's dancing links).
/// Removals must be undone in reverse order.
#[derive(Clone, Debug)]
pub(crate) struct DancingLinks {
    /// Index `n` is the sentinel before the first and after the last member.
    next: Vec<u32>,
    prev: Vec<u32>,
    is_member: Vec<bool>,
}

impl DancingLinks {
    /// Creates a list of `members`, in order. Each must be less than `n`.
    pub(crate) fn new(n: usize, members: impl IntoIterator<Item = u32>) -> Self {
        let head = n as u32;
        let mut links =
            Self { next: vec![head; n + 1], prev: vec![head; n + 1], is_member: vec![false; n] };
        let mut last = head;
        for member in members {
            links.link(last, member);
            links.is_member[member as usize] = true;
            last = member;
        }
        links.link(last, NONE);
        links
    }

    /// Returns the first member.
    pub(crate) fn first(&self) -> Option<u32> {
        self.successor(self.is_member.len() as u32)
    }

    /// Returns the member after `index`.
    pub(crate) fn successor(&self, index: u32) -> Option<u32> {
        let next = self.next[index as usize];
        (next != NONE).then_some(next)
    }

    /// Removes `index`. Does nothing if it was never a member.
    pub(crate) fn remove(&mut self, index: u32) {
        if self.is_member[index as usize] {
            self.link(self.prev[index as usize], self.next[index as usize]);
        }
    }

    /// Undoes the most recent removal, which must be that of `index`.
    pub(crate) fn restore(&mut self, index: u32) {
        if self.is_member[index as usize] {
            self.link(self.prev[index as usize], index);
            self.link(index, self.next[index as usize]);
        }
    }

    /// Makes `next` the successor of `prev`.
    fn link(&mut self, prev: u32, next: u32) {
        self.next[prev as usize] = next;
        let next = if next == NONE { self.is_member.len() } else { next as usize };
        self.prev[next] = prev;
    }
}

#[cfg(test)]
mod tests {
    use super::DancingLinks;

    fn members(links: &DancingLinks) -> Vec<u32> {
        std::iter::successors(links.first(), |index| links.successor(*index)).collect()
    }

    #[test]
    fn restore_undoes_removals_in_reverse_order() {
        let mut links = DancingLinks::new(6, [4, 1, 0, 5]);
        for index in [1, 4, 5, 2, 0] {
            links.remove(index);
        }
        assert!(members(&links).is_empty());
        for index in [0, 2, 5] {
            links.restore(index);
        }
        assert_eq!(members(&links), vec![0, 5]);
        links.restore(4);
        links.restore(1);
        assert_eq!(members(&links), vec![4, 1, 0, 5]);
    }
}
