//! Enumeration and sampling of crash images.

use protocol::Rng;

use super::SimDisk;
use super::state::{Change, DiskState};

/// The recorded changes to a [`SimDisk`], used to simulate a crash after each of them.
#[derive(Clone, Debug)]
pub struct Trace {
    pub(super) base: DiskState,
    pub(super) changes: Vec<Change>,
}

impl Trace {
    /// Returns the number of recorded changes.
    pub(crate) fn len(&self) -> usize {
        self.changes.len()
    }

    /// Calls `visit(n, image)` for up to `max_images` crash images after the first `n` changes, for
    /// each `n >= from`.
    pub fn for_each_crash_image(
        &self,
        from: usize,
        max_images: usize,
        rng: &mut Rng,
        mut visit: impl FnMut(usize, &SimDisk),
    ) {
        let mut state = self.base.clone();
        for point in 0..=self.changes.len() {
            if point > 0 {
                state.apply(&self.changes[point - 1]);
            }
            if point >= from {
                sample_images(&state, max_images, rng, &mut |image| {
                    visit(point, &SimDisk::from_state(image))
                });
            }
        }
    }
}

/// Visits all crash images of `state`, or a sample of `max_images` if there are more.
fn sample_images(
    state: &DiskState,
    max_images: usize,
    rng: &mut Rng,
    visit: &mut dyn FnMut(DiskState),
) {
    // The image in which everything survives involves the most choices, so it bounds the total.
    let mut choice_counts = Vec::new();
    let all_survive = state.crash_image(&mut |n| {
        choice_counts.push(n);
        n.min(2) - 1
    });
    let total = choice_counts.iter().try_fold(1usize, |product, n| product.checked_mul(*n));
    if total.is_some_and(|total| total <= max_images) {
        enumerate_images(state, visit);
        return;
    }
    visit(all_survive);
    visit(state.crash_image(&mut |_| 0));
    // Corner cases come first: a single change is lost, or a single change survives. The remaining
    // samples are random.
    let start = rng.below(choice_counts.len() as u64) as usize;
    for step in 0..max_images.saturating_sub(2) {
        let mut index = 0;
        let outlier = (start + step / 2) % choice_counts.len();
        let is_corner_case = step < choice_counts.len().min(max_images / 4) * 2;
        let survivors_per_mille = 100 + 100 * rng.below(9);
        let image = state.crash_image(&mut |n| {
            let newest = if n > 2 { n - 3 } else { n - 1 };
            let choice = match (is_corner_case, index == outlier) {
                (true, is_outlier) => usize::from(is_outlier == (step % 2 == 0)) * newest,
                (false, _) if !rng.chance(survivors_per_mille) => 0,
                (false, _) if rng.chance(800) => newest,
                (false, _) => rng.below(n as u64) as usize,
            };
            index += 1;
            choice
        });
        visit(image);
    }
}

/// Visits all crash images by depth-first search over the choices.
fn enumerate_images(state: &DiskState, visit: &mut dyn FnMut(DiskState)) {
    // For each choice on the current path: the selected alternative, and how many there are.
    let mut path: Vec<(usize, usize)> = Vec::new();
    loop {
        let mut depth = 0;
        let image = state.crash_image(&mut |n| {
            if depth == path.len() {
                path.push((0, n));
            }
            depth += 1;
            path[depth - 1].0
        });
        visit(image);
        while path.last().is_some_and(|(choice, n)| choice + 1 == *n) {
            path.pop();
        }
        match path.last_mut() {
            Some((choice, _)) => *choice += 1,
            None => return,
        }
    }
}
