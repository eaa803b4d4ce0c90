//! Runs a test with many seeds.

use crate::{
    runner::{is_soak, replay_command, seed_range},
    world::try_seed,
};

/// Calls `run` with `count` seeds, or twenty times as many in a soak round, and returns its
/// results.
///
/// # Panics
///
/// If `run` panics. The message contains the command that replays the seed. A soak round runs all
/// its seeds and lists every failure.
pub fn seeds<T>(count: u64, mut run: impl FnMut(u64) -> T) -> Vec<T> {
    let (mut results, mut failures) = (Vec::new(), Vec::new());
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
