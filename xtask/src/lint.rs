//! `cargo xtask lint`: the checks that a change must pass beside the tests.
//!
//! They are no part of `test-all`, because a user's compiler may have other lints, or no clippy.

use anyhow::Result;

use crate::{
    Workspace,
    process::{cargo, run_inherited},
    tidy,
};

/// The checks that cargo runs, with its arguments.
const CHECKS: [(&str, &str); 7] = [
    ("fmt", "fmt --all --check"),
    ("fmt-peers", "fmt --check --manifest-path xtask/peers/Cargo.toml"),
    ("fmt-fuzz", "fmt --check --manifest-path tests/fuzz/Cargo.toml"),
    // No test builds these two, so nothing else notices when a crate of ours gets a new dependency.
    ("lock-peers", "update --quiet --workspace --locked --manifest-path xtask/peers/Cargo.toml"),
    ("lock-fuzz", "update --quiet --workspace --locked --manifest-path tests/fuzz/Cargo.toml"),
    ("clippy", "clippy --quiet --workspace --all-targets -- -D warnings"),
    ("rustdoc", "doc --quiet --workspace --no-deps"),
];

/// Runs all checks, even after a failure. Returns false if one has failed.
pub(crate) fn run(workspace: &Workspace) -> Result<bool> {
    let mut has_passed = report("tidy", tidy::run(workspace)?);
    for (name, arguments) in CHECKS {
        let mut command = cargo(&workspace.root);
        command.args(arguments.split(' ')).env("RUSTDOCFLAGS", "-D warnings");
        if !report(name, run_inherited(&mut command)?) {
            has_passed = false;
        }
    }
    Ok(has_passed)
}

fn report(name: &str, has_passed: bool) -> bool {
    println!("{} {name}", if has_passed { "ok    " } else { "FAILED" });
    has_passed
}
