//! Every crash image, up to a bound: the forks of [`DiskState::image`](super::state::DiskState) walked
//! like a tree when it is small, sampled with its corners first when it is large.

use protocol::Rng;

use super::SimDisk;
use super::state::{Change, DiskState};

/// A recording of everything that was done to a [`SimDisk`], to be crashed at any point.
#[derive(Clone, Debug)]
pub struct Trace {
    pub(super) base: DiskState,
    pub(super) changes: Vec<Change>,
}

impl Trace {
    /// How many changes were recorded.
    pub(crate) fn len(&self) -> usize {
        self.changes.len()
    }

    /// For every point after `from` changes or more, visits the disks that a power cut at that
    /// point may leave, at most `max_images` of them each.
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

/// Visits at most `max_images` images of `state`: all of them where they are few enough.
fn sample_images(
    state: &DiskState,
    max_images: usize,
    rng: &mut Rng,
    visit: &mut dyn FnMut(DiskState),
) {
    // Everything survives: the path with the most forks, so it bounds the size of the tree.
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
    // Each sector and name alone against all others, both ways, in a random order.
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

/// All images, depth first: the path is an odometer whose wheels are the forks met on the way.
fn enumerate_images(state: &DiskState, visit: &mut dyn FnMut(DiskState)) {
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
