//! Starts `synod-virtual` once for each run, since it overrides the clock of its whole process.

use std::{env, process::Command};

/// Runs a seed and returns its last line: `seed N hash H`, then counts with their names.
fn run(seed: u64, configure: fn(&mut Command)) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_synod-virtual"));
    configure(command.args(["--seed", &seed.to_string()]));
    let output = command.output().expect("the program starts");
    let (printed, errors) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if sim::is_tracing() {
        print!("{printed}");
    }
    assert!(output.status.success(), "{}", errors.replacen('\n', " ", 1));
    printed.lines().next_back().expect("a summary").to_owned()
}

#[test]
fn servers_and_clients_survive_faults() {
    let summaries = sim::seeds(4, |seed| {
        run(seed, |command| {
            command.args(sim::is_tracing().then_some("--trace"));
        })
    });
    for name in ["interrupted_syncs", "unknown", "snapshots"] {
        let is_reached = summaries.iter().any(|line| !line.contains(&format!("{name} 0")));
        assert!(is_reached || sim::is_replay(), "no run had any {name}: {summaries:?}");
    }
}

#[test]
fn same_seed_gives_same_hash_when_traced_in_another_environment() {
    let hashes = sim::seeds(2, |seed| {
        let summary = run(seed, |command| {
            command.arg("--trace").current_dir(env::temp_dir());
            command.env("TZ", "Pacific/Chatham").env("PADDING", "x".repeat(20_000));
        });
        assert_eq!(summary, run(seed, |_| {}));
        summary.split(' ').nth(3).map(str::to_owned)
    });
    assert_ne!(hashes.first(), hashes.get(1), "the hash must depend on the run");
}
