//! The search for an order that explains every answer.
//!
//! The method is Wing and Gong's with Lowe's memory: take any piece that nothing unfinished
//! precedes, if the value allows it; on a dead end take back the last free choice; never enter the
//! same situation (set of pieces taken, value) twice. Three observations keep it near one step per
//! piece. A piece that fits and changes nothing may be taken at once. A value that nobody saw may
//! be set just before the next one is. And the answer that must be explained next tells which
//! values are worth having: one that can neither grow into it nor be replaced is a dead end.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use crate::{
    problem::{Effect, KeyState, Problem, is_write},
    search_state::SearchState,
};

/// Situations one search remembers before it gives up: about 100 MB.
const MAX_VISITED_STATES: usize = 2_000_000;

/// Choices between two looks at the clock.
const CHOICES_PER_DEADLINE_CHECK: u64 = 256;

/// How a search ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SearchResult {
    /// An order.
    Linearizable,
    /// That there is none.
    NotLinearizable,
    /// Nothing yet, when its time or its steps were used up.
    OutOfTime,
    /// Nothing yet, when its memory was full.
    OutOfMemory,
}

/// How long to search.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    /// Not longer than this.
    pub(crate) deadline: Instant,
    /// Not more choices than this.
    pub(crate) max_choices: u64,
}

/// A free choice that can be taken back.
struct Frame {
    /// How much of the path was settled before it.
    path_len: usize,
    /// Its alternatives still untried: `choices[from..]` up to the next frame, last one first.
    first_choice: usize,
    /// Whether the pieces that need not happen are among them already.
    has_optional_ops: bool,
}

/// Which pieces may change the value now.
#[derive(Clone, Copy)]
enum AllowedWrite {
    /// Any.
    Any,
    /// This one: some answer saw its text directly after the present value.
    Only(u32),
    /// The one that demands the present value and replaces it.
    Swap,
    /// None: somebody has yet to see the present value, and cannot.
    Blocked,
}

/// What a search takes for granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// Nothing: its answer is exact.
    Exact,
    /// That a value nobody sees can be set early. Exact where no piece demands that the value
    /// differs from something; elsewhere only an order that it finds counts.
    Eager,
    /// The same, and no piece demands that: then *no order* counts.
    Relaxed,
}

/// Searches for an order of `problem`.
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

/// Versions rise with every write: no order explains two writes of the same one.
fn has_duplicate_write_version(problem: &Problem<'_>) -> bool {
    let mut versions = BTreeSet::new();
    let writes = problem.ops.iter().filter(|op| is_write(op.effect));
    writes.filter_map(|op| op.version).any(|version| !versions.insert(version))
}

struct Search<'p, 'a> {
    problem: &'p Problem<'a>,
    mode: Mode,
    current: SearchState<'p, 'a>,
    /// Situations in which no order was found.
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

    /// A piece that may be taken at once without losing an order: it can come next, fits, and
    /// changes nothing.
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

    /// Which pieces may change the value now.
    fn allowed_write(&self) -> AllowedWrite {
        let (Some(order), KeyState::Prefix(prefix)) =
            (&self.problem.write_order, self.current.state)
        else {
            return AllowedWrite::Any;
        };
        // Where values can be told apart, a value that has gone never comes back.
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

    /// The value after `index`, if the piece may change it now and that serves a purpose.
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

    /// Whether the answer that is due next can still come about.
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

    /// Opens a choice between the certain pieces that can come next, the most promising last.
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
                // What is overwritten anyway goes first, while there is nothing to lose.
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

    /// Of several pieces that do the same, keeps the one that must end first: in any order that
    /// takes another one now, the two can change places.
    fn remove_equivalent_choices(&self, ranked: &mut Vec<(u8, u64, u32)>) {
        let mut first: BTreeMap<KeyState, u64> = BTreeMap::new();
        for (_, return_time, index) in ranked.iter() {
            if let Some(to) = self.unversioned_overwrite(*index) {
                let earliest = first.entry(to).or_insert(*return_time);
                *earliest = (*earliest).min(*return_time);
            }
        }
        // Of those that end at one instant all stay: some client may go on right then.
        ranked.retain(|(_, return_time, index)| {
            self.unversioned_overwrite(*index).is_none_or(|to| first.get(&to) == Some(return_time))
        });
    }

    /// What a piece makes of the value, if that is all one can tell of it.
    fn unversioned_overwrite(&self, index: u32) -> Option<KeyState> {
        let op = &self.problem.ops[index as usize];
        match op.effect {
            Effect::Set(to) if op.version.is_none() => Some(to),
            _ => None,
        }
    }

    /// Goes back to the last choice that has an alternative, and names it.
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

    /// Adds the pieces that need not happen to the choice: last resort, since most never matter.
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
        // Of several that do the same, the first called can stand in for all.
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

    /// Takes a piece of the current choice.
    fn choose(&mut self, index: u32) {
        let op = &self.problem.ops[index as usize];
        if matches!(op.effect, Effect::Set(_)) && self.mode != Mode::Exact {
            // Values that nobody sees are set just before this one hides them.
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
        self.current
            .linearize(index, next.expect("a choice is offered only where it can be taken"));
    }
}
