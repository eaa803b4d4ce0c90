//! Conformance suites for implementations of [`Log`](protocol::Log) and [`Disk`](crate::Disk).
//!
//! A suite opens the implementation on a [`Medium`], and cuts the power while it runs: between two
//! calls, or at a random disk operation of a write, a truncation or a recovery. It then opens what
//! is left. The old instance is dropped only afterwards, so it cannot clean up.
//!
//! A failure starts with the broken guarantee, and ends with the seed:
//!
//! ```text
//! Durable: record 9 was durable, but the recovered log ends at 7
//! seed 3 failed; repeat it with `SYNOD_SEED=3 cargo test my_log_conforms`
//! ```
//!
//! A seed repeats the calls and the power cuts, but not the timing of an implementation's threads.

mod disk;
mod log;
mod medium;

use std::fmt::Display;
use std::panic::{self, AssertUnwindSafe};

use protocol::Rng;

pub use disk::check_disk;
pub use log::{check_log, check_log_on, check_volatile_log};
pub use medium::{Directory, Medium};

/// The environment variable with the only seed to run.
const SEED: &str = "SYNOD_SEED";

/// The number of power cuts for each seed.
const CUTS: usize = 6;

/// The payload of a panic that names its guarantee.
struct Violation(String);

/// Ends the run, because `guarantee` is broken.
fn broken(guarantee: &str, detail: impl Display) -> ! {
    panic::resume_unwind(Box::new(Violation(format!("{guarantee}: {detail}"))))
}

/// Runs `check`, and returns its failure. A panic that names no guarantee breaks `guarantee`.
fn failure_of(guarantee: &str, check: impl FnOnce()) -> Option<String> {
    let payload = panic::catch_unwind(AssertUnwindSafe(check)).err()?;
    if let Some(Violation(message)) = payload.downcast_ref::<Violation>() {
        return Some(message.clone());
    }

    let text = if let Some(text) = payload.downcast_ref::<String>() {
        text.as_str()
    } else if let Some(text) = payload.downcast_ref::<&str>() {
        text
    } else {
        "a panic"
    };
    Some(format!("{guarantee}: {text}"))
}

/// Runs `check` with `count` seeds, and panics at the first failure.
fn for_seeds(count: u64, guarantee: &str, check: impl Fn(Rng)) {
    let seeds = match std::env::var(SEED) {
        Ok(text) => {
            let seed = text.parse::<u64>().expect("SYNOD_SEED must be a number");
            seed..=seed
        }
        Err(_) => 0..=count - 1,
    };

    for seed in seeds {
        if let Some(failure) = failure_of(guarantee, || check(Rng::new(seed))) {
            // The test harness names each thread after its test.
            let thread = std::thread::current();
            let test = thread.name().filter(|name| *name != "main").unwrap_or_default();
            panic!(
                "{failure}\nseed {seed} failed; repeat it with `{SEED}={seed} cargo test {test}`"
            );
        }
    }
}

fn random_bytes(rng: &mut Rng, len: usize) -> Vec<u8> {
    let start = rng.next_u64().to_le_bytes();
    (0..len).map(|index| start[index % 8] ^ (index % 251) as u8).collect()
}
