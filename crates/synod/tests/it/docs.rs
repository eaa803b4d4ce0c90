//! Runs the shell sessions in `README.md` and `docs/operations.md`.
//!
//! A session is the code block after a `<!-- session: NAME -->` comment.

use std::{collections::BTreeSet, path::Path};

use crate::harness::{SYNOD, assert_ok, program, tempdir};

/// Runs a session in an empty directory with free ports, and checks that it prints `expected`.
#[track_caller]
fn assert_prints(session: &str, expected: &str) -> String {
    let pages = concat!(
        include_str!("../../../../README.md"),
        include_str!("../../../../docs/operations.md")
    );
    let (_, rest) = pages.split_once(&format!("<!-- session: {session} -->\n```text")).unwrap();
    let (block, _) = rest.split_once("```").unwrap();
    // Stub out `cargo`, since the binary is already built, and stop the nodes when the shell exits.
    let mut script = format!("cargo() {{ :; }}; trap 'kill $(jobs -p); wait' EXIT; set -e{block}");
    let words = block.split([' ', '\n', '=', ',']);
    let addrs = BTreeSet::from_iter(words.filter(|word| word.starts_with("127.0.0.1:")));
    let free = synod::testbed::processes::free_addresses(0..addrs.len() as u16).unwrap();
    for (addr, free) in addrs.iter().zip(free.0.values()) {
        script = script.replace(addr, free.as_str());
    }
    let dir = tempdir();
    let bin = Path::new(SYNOD).parent().unwrap();
    let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
    let output = program("bash").args(["-c", &script]).current_dir(&dir).env("PATH", path).output();
    let printed = assert_ok(&output.unwrap());
    assert!(printed.contains(expected), "{printed}");
    printed
}

#[test]
fn one_group_starts_as_documented() {
    assert_prints("cluster", "\ngood morning\nhealthy");
}

#[test]
fn sharded_store_starts_as_documented() {
    assert_prints("shards", "\ngood morning\ndegraded");
}

#[test]
fn primary_and_backup_start_as_documented() {
    let printed = assert_prints("pb", "data/view\ngood morning, all\n");
    assert!(printed.contains(" is primary"), "{printed}");
}

#[test]
fn lock_service_starts_as_documented() {
    assert_prints("locks", "printing with token 1\nthe printer is busy\nlocks: 1,");
}
