//! A breadth-first model checker for small state spaces.

use std::{
    collections::{BTreeSet, VecDeque},
    fmt::Debug,
    hash::{DefaultHasher, Hash, Hasher},
    panic::{self, AssertUnwindSafe},
};

use crate::{begin_run, event, trace::traced, untraced};

/// One state of a model that [`explore`] searches.
pub trait Model: Sized {
    /// A state transition.
    type Action: Clone + Debug;

    /// Returns the actions enabled in this state.
    fn actions(&self) -> Vec<Self::Action>;

    /// Returns the state after `action`.
    fn successor(&self, action: &Self::Action) -> Self;

    /// Returns the identity of this state. Only the first state with each key is checked and
    /// expanded, so the key must cover everything that the check reads.
    fn key(&self) -> impl Hash;

    /// Says what `action` does in this state, for the trace of a failure.
    fn describe(&self, action: &Self::Action) -> String {
        format!("{action:?}")
    }
}

/// Calls `check` on every state within `max_depth` actions of `start`. Returns the number of
/// states.
///
/// # Panics
///
/// At the first error of `check` or panic of the model, after it has printed a shortest sequence of
/// actions that leads there.
pub fn explore<M: Model>(
    start: M,
    max_depth: usize,
    mut check: impl FnMut(&M) -> Result<(), String>,
) -> usize {
    let mut path = Vec::new();
    let search = || search(&start, max_depth, &mut check, &mut path);
    let failure = match panic::catch_unwind(AssertUnwindSafe(|| untraced(search))) {
        Ok(Ok(states)) => return states,
        Ok(Err(error)) => error,
        Err(panic) => crate::panic_text(&*panic),
    };

    // Walk the path to the failure again, and this time print its events.
    traced(|| {
        begin_run();
        let mut state = start;
        for action in &path {
            event!("{}", state.describe(action));
            state = state.successor(action);
        }
    });
    panic!("{failure}")
}

/// Searches breadth-first. `path` always leads to the state that is being built or checked.
fn search<M: Model>(
    start: &M,
    max_depth: usize,
    check: &mut impl FnMut(&M) -> Result<(), String>,
    path: &mut Vec<M::Action>,
) -> Result<usize, String> {
    check(start)?;
    let mut seen = BTreeSet::from([fingerprint(start)]);

    // The queue holds states with their paths. `None` stands for `start`, which is only borrowed.
    let mut queue = VecDeque::from([(None, Vec::new())]);
    while let Some((state, actions)) = queue.pop_front() {
        let state = state.as_ref().unwrap_or(start);
        *path = actions;
        for action in state.actions() {
            let next = state.successor(path.push_mut(action));
            if seen.insert(fingerprint(&next)) {
                check(&next)?;
                if path.len() < max_depth {
                    queue.push_back((Some(next), path.clone()));
                }
            }
            path.pop();
        }
    }
    Ok(seen.len())
}

fn fingerprint(state: &impl Model) -> u64 {
    let mut hasher = DefaultHasher::new();
    state.key().hash(&mut hasher);
    hasher.finish()
}
