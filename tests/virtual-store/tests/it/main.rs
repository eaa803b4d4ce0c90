//! Starts `virtual-store` once for each run, since it overrides the clock of its whole process.

use std::{
    collections::BTreeSet,
    env,
    io::{Read, Seek},
    process::{Child, Command},
};

/// A running seed. Dropping it ends the process.
struct Run {
    process: Child,
    output: std::fs::File,
}

fn start(seed: u64, configure: impl FnOnce(&mut Command)) -> Run {
    let mut command = Command::new(simulator::binary_path("virtual-store"));
    let file = tempfile::tempfile().unwrap();
    configure(command.args(["--seed", &seed.to_string()]));
    command.stdout(file.try_clone().unwrap()).stderr(file.try_clone().unwrap());
    Run { process: command.spawn().expect("the program starts"), output: file }
}

impl Run {
    /// Waits for the run to pass, and returns its last line: `seed N hash H`, then counts with their names.
    fn summary(mut self) -> String {
        let status = self.process.wait().unwrap();
        let mut printed = String::new();
        self.output.rewind().unwrap();
        self.output.read_to_string(&mut printed).unwrap();
        if simulator::is_tracing() || !status.success() {
            print!("{printed}");
        }
        let last = printed.lines().next_back().unwrap_or_default().to_owned();
        assert!(status.success(), "{last} ({status})");
        last
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if self.process.kill().is_ok() {
            let _ = self.process.wait();
        }
    }
}

#[test]
fn store_tells_the_truth_and_gets_healthy_again() {
    // Each seed begins with another act of the operator, and takes several seconds. The third is the
    // first with a long outage.
    let count = if simulator::is_shallow() { 3 } else { 12 };
    let end = simulator::seed_range(count).end;
    let mut ahead = None;
    let summaries = simulator::seeds(count, |seed| {
        let begin = |seed| {
            start(seed, |command| {
                if simulator::is_tracing() {
                    command.arg("--trace");
                }
            })
        };
        // The next seed runs at the same time.
        let this = ahead.take().unwrap_or_else(|| begin(seed));
        if seed + 1 < end {
            ahead = Some(begin(seed + 1));
        }
        this.summary()
    });

    let hashes: BTreeSet<_> = summaries.iter().map(|line| line.split(' ').nth(3)).collect();
    assert_eq!(hashes.len(), summaries.len(), "the hash must depend on the run");

    let of_faults =
        ["acknowledged", "unknown", "gateway_commits", "interrupted_syncs", "long_outages"];
    let rare: &[&str] = if simulator::is_shallow() {
        &[]
    } else {
        &["mending_steps", "zone_losses", "double_losses"]
    };
    for name in of_faults.iter().chain(rare) {
        let is_reached = summaries.iter().any(|line| !line.contains(&format!("{name} 0")));
        assert!(is_reached || simulator::is_replay(), "no run had any {name}: {summaries:?}");
    }
}

#[test]
fn slow_disks_make_a_slow_store_and_not_a_dead_one() {
    simulator::seeds(2, |seed| {
        let runs = ["700", "2000"].map(|sync_millis| {
            start(seed, |command| {
                command.args(["--slow-disks", sync_millis]);
                if simulator::is_tracing() {
                    command.arg("--trace");
                }
            })
        });
        runs.map(Run::summary)
    });
}

#[test]
fn same_seed_gives_same_hash_when_traced_in_another_environment() {
    simulator::seeds(1, |seed| {
        let traced = start(seed, |command| {
            command.arg("--trace").current_dir(env::temp_dir());
            command.env("TZ", "Pacific/Chatham").env("PADDING", "x".repeat(20_000));
        });
        assert_eq!(start(seed, |_| {}).summary(), traced.summary());
    });
}
