//! Enumerates the crashes that could have happened during a recorded run of a [`SimDisk`].

use protocol::Rng;

use super::SimDisk;
use super::state::{Change, DiskState, newest_outcome};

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

    /// Describes each recorded change, such as `sync wal-000000000002`.
    #[must_use]
    pub fn describe(&self) -> Vec<String> {
        let mut state = self.base.clone();
        let mut descriptions = Vec::new();
        for change in &self.changes {
            state.apply(change);
            let name = |inode| {
                let entry = state.names.iter().find(|(_, named)| *named == inode);
                entry.map_or("a removed file", |(name, _)| name)
            };
            descriptions.push(match change {
                Change::Create { name } => format!("create {name}"),
                Change::Write { inode, offset, data } => {
                    format!("write bytes {offset}..{} of {}", offset + data.len(), name(inode))
                }
                Change::Sync { inode } => format!("sync {}", name(inode)),
                Change::FailedSync { inode } => format!("fail to sync {}", name(inode)),
                Change::Halve { inode } => format!("free half of {}", name(inode)),
                Change::Rename { from, to } => format!("rename {from} to {to}"),
                Change::Remove { name } => format!("remove {name}"),
                Change::SyncDir => "sync the directory".to_owned(),
            });
        }
        descriptions
    }

    /// For each `n >= from`, simulates a crash after the first `n` changes. Calls `visit(n, image)`
    /// for up to `max_images` images of each crash.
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
                    visit(point, &SimDisk::from_state(image));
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
    // Build one image that loses no change, to learn the number of outcomes of each choice. Their
    // product bounds the number of images.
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

    // Corner cases come first: only one change, the outlier, is lost or survives. The remaining
    // samples are random.
    let start = rng.below(choice_counts.len() as u64) as usize;
    for step in 0..max_images.saturating_sub(2) {
        let mut index = 0;
        let outlier = (start + step / 2) % choice_counts.len();
        let is_corner_case = step < choice_counts.len().min(max_images / 4) * 2;
        let survivors_per_mille = 100 + 100 * rng.below(9);
        let image = state.crash_image(&mut |outcomes| {
            let newest = newest_outcome(outcomes);
            let choice = if is_corner_case {
                // Even steps keep only the outlier, and odd steps lose only the outlier.
                let survives = if step % 2 == 0 { index == outlier } else { index != outlier };
                if survives { newest } else { 0 }
            } else if !rng.chance(survivors_per_mille) {
                0
            } else if rng.chance(800) {
                newest
            } else {
                rng.below(outcomes as u64) as usize
            };
            index += 1;
            choice
        });
        visit(image);
    }
}

/// One choice on the way to a crash image.
struct Choice {
    selected: usize,
    outcomes: usize,
}

/// Visits all crash images by depth-first search over the choices.
fn enumerate_images(state: &DiskState, visit: &mut dyn FnMut(DiskState)) {
    let mut path: Vec<Choice> = Vec::new();
    loop {
        // Follow the path, and select the first outcome of each choice beyond its end.
        let mut depth = 0;
        let image = state.crash_image(&mut |outcomes| {
            if depth == path.len() {
                path.push(Choice { selected: 0, outcomes });
            }
            let selected = path[depth].selected;
            depth += 1;
            selected
        });
        visit(image);

        // Go back to the last choice that has an outcome left, and select that outcome.
        while path.last().is_some_and(|choice| choice.selected + 1 == choice.outcomes) {
            path.pop();
        }
        match path.last_mut() {
            Some(choice) => choice.selected += 1,
            None => return,
        }
    }
}
