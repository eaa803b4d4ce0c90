//! Breadth-first search of all states of a small model.

use std::{
    collections::{BTreeSet, VecDeque},
    fmt::Debug,
    hash::{DefaultHasher, Hash, Hasher},
};

/// One state of a model that [`explore`] searches.
pub trait Model: Sized {
    /// One thing that can happen.
    type Action: Clone + Debug;

    /// What can happen in this state.
    fn actions(&self) -> Vec<Self::Action>;

    /// The state after `action`.
    fn successor(&self, action: &Self::Action) -> Self;

    /// What identifies this state. Of states with equal keys only the first is checked and
    /// searched, so it must cover everything that the check reads.
    fn key(&self) -> impl Hash;
}

/// Calls `check` for every state within `max_depth` actions of `start`. Returns how many there are.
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
