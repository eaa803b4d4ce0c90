//! A breadth-first model checker for small state spaces.

use std::{
    collections::{BTreeSet, VecDeque},
    fmt::Debug,
    hash::{DefaultHasher, Hash, Hasher},
};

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
}

/// Calls `check` on every state within `max_depth` actions of `start`. Returns the number of
/// states.
///
/// # Errors
///
/// The first error of `check`, followed by a shortest sequence of actions that leads to it.
pub fn explore<M: Model>(
    start: M,
    max_depth: usize,
    mut check: impl FnMut(&M) -> Result<(), String>,
) -> Result<usize, String> {
    let fingerprint = |state: &M| {
        let mut hasher = DefaultHasher::new();
        state.key().hash(&mut hasher);
        hasher.finish()
    };
    check(&start)?;
    let mut seen = BTreeSet::from([fingerprint(&start)]);
    let mut queue = VecDeque::from([(start, Vec::new())]);
    while let Some((state, path)) = queue.pop_front() {
        for action in state.actions() {
            let next = state.successor(&action);
            if seen.insert(fingerprint(&next)) {
                let path = [path.as_slice(), &[action]].concat();
                check(&next).map_err(|error| format!("{error}\nafter {path:?}"))?;
                if path.len() < max_depth {
                    queue.push_back((next, path));
                }
            }
        }
    }
    Ok(seen.len())
}
