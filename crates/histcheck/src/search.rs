//! The linearization search: Wing and Gong's algorithm with Lowe's memoization.
//!
//! The search repeatedly linearizes a *minimal* operation, one that no remaining operation
//! precedes, and backtracks at a dead end. It never visits the same pair of linearized set and
//! value twice. Three optimizations keep it close to one step per operation:
//!
//! - An operation that is valid now and leaves the state unchanged is linearized without branching.
//! - Unobserved writes are linearized just before the next overwrite, which hides them.
//! - A state is pruned if the next read's value cannot be reached from it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use crate::{
    problem::{Effect, KeyState, Problem, is_write},
    search_state::SearchState,
};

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
    /// The [`Budget`] was exhausted.
    OutOfTime,
    /// [`MAX_VISITED_STATES`] was reached.
    OutOfMemory,
}

/// The limits of one search.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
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
    /// Linearizes unobserved writes early. A failed compare-and-swap may need such a write later,
    /// so if there is one, only `Linearizable` is reliable.
    Eager,
    /// Like `Eager`, and also ignores failed compare-and-swaps. Only `NotLinearizable` is reliable.
    Relaxed,
}

/// Searches for a linearization, trying the faster modes first.
pub(crate) fn search(problem: &Problem<'_>, budget: Budget) -> SearchResult {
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

    fn run(mut self, budget: Budget) -> SearchResult {
        let mut tried = 0;
        loop {
            while let Some(index) = self.find_neutral_op() {
                self.current.linearize(index, self.current.state);
            }
            if self.current.constrained_left == 0 {
                return SearchResult::Linearizable;
            }
            if self.visited.len() >= MAX_VISITED_STATES {
                return SearchResult::OutOfMemory;
            }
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
            Effect::Read(required) => required == self.current.state,
            Effect::FailedSwap(expect) => {
                expect != self.current.state || self.mode == Mode::Relaxed
            }
            _ => can_hide_writes && self.problem.is_unobserved_write(*index),
        })
    }

    /// Returns the writes that may be linearized next.
    fn allowed_write(&self) -> AllowedWrite {
        let (Some(order), KeyState::Prefix(prefix)) =
            (&self.problem.write_order, self.current.state)
        else {
            return AllowedWrite::Any;
        };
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

    /// Returns the state after operation `index`, or `None` if it is not allowed now, or is
    /// optional and has no visible effect.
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
        let after = self.problem.apply(op, self.current.state).filter(|_| is_allowed)?;
        let is_hidden = after == KeyState::Unobserved && self.mode != Mode::Exact;
        (op.is_required || !(is_hidden || after == self.current.state)).then_some(after)
    }

    /// Returns whether the pending read with the earliest return time can still get its value.
    fn is_feasible(&self) -> bool {
        if matches!(self.allowed_write(), AllowedWrite::Blocked) {
            return false;
        }
        let Some(due) = self.current.pending_reads.first() else { return true };
        let due = &self.problem.ops[due as usize];
        let Some(required) = due.required_state() else { return true };
        self.problem.can_reach_by_appends(self.current.state, required)
            || self.problem.can_reach_by_overwrite(required, due.return_time, |index| {
                !self.current.is_linearized[index as usize]
            })
    }

    /// Pushes a choice point over the minimal required operations, the most promising last.
    fn push_frame(&mut self) {
        let (first_choice, allowed) = (self.choices.len(), self.allowed_write());
        let ops = &self.problem.ops;
        let due = self.current.pending_reads.first().map(|index| &ops[index as usize]);
        let required =
            due.and_then(|due| due.required_state().map(|required| (required, due.call_time)));
        let is_reachable_now = required.is_none_or(|(required, _)| {
            self.problem.can_reach_by_appends(self.current.state, required)
        });
        let mut ranked: Vec<(u8, u64, u32)> = self
            .current
            .minimal_ops()
            .filter_map(|index| {
                let op = &ops[index as usize];
                let next = self.try_apply(allowed, index)?;
                let is_reachable_after = required
                    .is_none_or(|(required, _)| self.problem.can_reach_by_appends(next, required));
                let must_precede =
                    required.is_some_and(|(_, call_time)| op.return_time < call_time);
                // If the next read needs an overwrite anyway, first try the writes that must
                // precede it.
                let rank = match (is_reachable_now, is_reachable_after, must_precede) {
                    (false, false, true) => 0,
                    (_, true, _) => 1,
                    _ => 2,
                };
                Some((rank, op.return_time, index))
            })
            .collect();
        self.remove_equivalent_choices(&mut ranked);
        ranked.sort_unstable_by(|a, b| b.cmp(a));
        self.choices.extend(ranked.into_iter().map(|(_, _, index)| index));
        self.frames.push(Frame {
            path_len: self.current.path.len(),
            first_choice,
            has_optional_ops: false,
        });
    }

    /// Among overwrites with the same effect, keeps the one that returns first. In any
    /// linearization that picks another, the two can be swapped.
    fn remove_equivalent_choices(&self, ranked: &mut Vec<(u8, u64, u32)>) {
        let mut first: BTreeMap<KeyState, u64> = BTreeMap::new();
        for (_, return_time, index) in ranked.iter() {
            if let Some(to) = self.unversioned_overwrite(*index) {
                let earliest = first.entry(to).or_insert(*return_time);
                *earliest = (*earliest).min(*return_time);
            }
        }
        // Keep all ties: any of them may be the `predecessor` of an operation called at that
        // instant.
        ranked.retain(|(_, return_time, index)| {
            self.unversioned_overwrite(*index).is_none_or(|to| first.get(&to) == Some(return_time))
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
            let frame = self.frames.last()?;
            let (path_len, first_choice, has_optional_ops) =
                (frame.path_len, frame.first_choice, frame.has_optional_ops);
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
        let mut earliest_return = u64::MAX;
        let mut next = self.current.required.first();
        while let Some(index) =
            next.filter(|index| ops[*index as usize].call_time <= earliest_return)
        {
            earliest_return = earliest_return.min(ops[index as usize].return_time);
            next = self.current.required.successor(index);
        }
        // Among overwrites with the same effect, trying the earliest called is enough.
        let mut offered = BTreeSet::new();
        let mut next = self.current.optional.first();
        while let Some(index) =
            next.filter(|index| ops[*index as usize].call_time <= earliest_return)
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
            let next_unobserved = |search: &Self| {
                search
                    .current
                    .minimal_ops()
                    .find(|other| *other != index && search.problem.is_unobserved_write(*other))
            };
            while let Some(other) = next_unobserved(self) {
                self.current.linearize(other, KeyState::Unobserved);
            }
        }
        let next = self.problem.apply(op, self.current.state);
        self.current.linearize(index, next.expect("only applicable operations are offered"));
    }
}
