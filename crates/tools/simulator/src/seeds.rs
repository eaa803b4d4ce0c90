//! Runs a test with many seeds.

use crate::{
    depth::{is_soak, seed_range},
    runner::replay_command,
    world::try_seed,
};

/// Calls `run` with `count` seeds, and returns its results. At another [`Depth`](crate::Depth) than
/// the full one, there are fewer or more seeds.
///
/// # Panics
///
/// If `run` panics. The message contains the command that replays the seed. A soak round runs all
/// its seeds and lists every failure.
pub fn seeds<T>(count: u64, mut run: impl FnMut(u64) -> T) -> Vec<T> {
    let mut results = Vec::new();
    let mut failures = Vec::new();
    for seed in seed_range(count) {
        match try_seed(seed, &mut run) {
            Ok(result) => results.push(result),
            Err(_) => {
                let replay = replay_command(Some(seed)).unwrap_or(format!("seed {seed}"));
                failures.push(format!("replay: {replay}"));
                if !is_soak() {
                    break;
                }
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    results
}
