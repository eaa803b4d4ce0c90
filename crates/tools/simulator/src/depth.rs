//! How thoroughly the tests search: how many seeds they run, and how far a model check goes.
//!
//! The environment variable `SYNOD_DEPTH` chooses the [`Depth`] of all tests. `SYNOD_SEED` replaces
//! the seeds of a test with a single one.

use std::{env, fs::File, ops::Range, sync::Once};

/// The variable that names the depth: `shallow`, `full`, `soak`, or `soak:ROUND`.
const DEPTH: &str = "SYNOD_DEPTH";
/// The variable that names a file, which a test creates if it would do more at another depth. All other
/// tests need not run again at the full depth once they have passed a shallow run.
const DEPTH_MATTERS: &str = "SYNOD_DEPTH_MATTERS";
/// The variable that names the only seed to run.
const SEED: &str = "SYNOD_SEED";

/// The number by which a shallow run divides the number of seeds.
const SHALLOW_DIVISOR: u64 = 10;
/// The fewest seeds that a shallow run leaves to a test. Many tests choose among up to four cases
/// by the seed's remainder, and each case should still run.
const MIN_SHALLOW_SEEDS: u64 = 4;
/// The factor by which a soak round multiplies the number of seeds.
const SOAK_FACTOR: u64 = 20;

/// How thoroughly the tests search. At each depth, a test checks the same rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// Shows that a checkout works on this machine: a tenth of the seeds, and small models.
    Shallow,
    /// Shows that a change is right: enough seeds and states to catch every mutant. The default.
    Full,
    /// Searches for rare bugs: twenty times the seeds, and the largest models.
    Soak {
        /// Selects the seeds. No two rounds share one.
        round: u64,
    },
}

impl Depth {
    /// Returns the seeds of a test that runs `count` of them at full depth.
    ///
    /// For a count of 200, they are `0..20` in a shallow run, and `4000..8000` in soak round 1.
    #[must_use]
    pub fn seeds(self, count: u64) -> Range<u64> {
        match self {
            Self::Shallow => 0..(count / SHALLOW_DIVISOR).max(MIN_SHALLOW_SEEDS).min(count),
            Self::Full => 0..count,
            Self::Soak { round } => {
                let per_round = count * SOAK_FACTOR;
                round * per_round..(round + 1) * per_round
            }
        }
    }

    fn parse(text: &str) -> Option<Self> {
        match text {
            "shallow" => Some(Self::Shallow),
            "full" => Some(Self::Full),
            "soak" => Some(Self::Soak { round: 0 }),
            _ => Some(Self::Soak { round: text.strip_prefix("soak:")?.parse().ok()? }),
        }
    }
}

/// Returns the depth of the running test.
///
/// # Panics
///
/// If `SYNOD_DEPTH` names no depth.
#[must_use]
pub fn depth() -> Depth {
    note_that_depth_matters();
    chosen_depth()
}

fn note_that_depth_matters() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        if let Some(path) = env::var_os(DEPTH_MATTERS) {
            File::create(path).expect("the test's runner has made room for this file");
        }
    });
}

fn chosen_depth() -> Depth {
    let Ok(text) = env::var(DEPTH) else { return Depth::Full };
    Depth::parse(&text).unwrap_or_else(|| {
        panic!("{DEPTH} must be shallow, full, soak or soak:ROUND, not {text:?}")
    })
}

/// Returns whether the [`depth`] is shallow.
#[must_use]
pub fn is_shallow() -> bool {
    depth() == Depth::Shallow
}

/// Returns whether the [`depth`] is that of a soak round.
#[must_use]
pub fn is_soak() -> bool {
    matches!(chosen_depth(), Depth::Soak { .. })
}

/// Returns the only seed to run, if a single one is being replayed.
fn replayed_seed() -> Option<u64> {
    let text = env::var(SEED).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{SEED} must be a number, not {text:?}")))
}

/// Returns whether a single seed is being replayed.
#[must_use]
pub fn is_replay() -> bool {
    replayed_seed().is_some()
}

/// Returns whether the test runs only some of its seeds, in a replay or a shallow run. It then
/// cannot require that some seed reaches a rare state.
#[must_use]
pub fn has_few_seeds() -> bool {
    is_replay() || is_shallow()
}

/// Returns the seeds of the running test, which has `count` of them at full depth.
#[must_use]
pub fn seed_range(count: u64) -> Range<u64> {
    if let Some(seed) = replayed_seed() {
        return seed..seed + 1;
    }

    let seeds = chosen_depth().seeds(count);
    if seeds != Depth::Full.seeds(count) {
        note_that_depth_matters();
    }
    seeds
}
