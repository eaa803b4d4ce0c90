//! Bulk loads: whole, in order, from where they stopped, and each bad line by its number.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    io::Write as _,
    process::{Command, Stdio},
};

use synod::processes::Processes;

use crate::tool::{SYNOD, ask, stderr, store, told};

/// `count` lines with about a hundred bytes each, some of which are about the same key.
fn lines(count: u32) -> String {
    let mut text = String::new();
    for number in 0..count {
        let key = if number % 100 == 7 { number % 1000 } else { number };
        writeln!(text, "key/{key:07}\t{number:07}-{}", "v".repeat(80)).expect("room");
    }
    text
}

/// What a map holds after all lines, in order.
fn expected(text: &str) -> BTreeMap<String, String> {
    let pairs = text.lines().filter_map(|line| line.split_once('\t'));
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// What the store holds.
fn held(store: &Processes) -> BTreeMap<String, String> {
    expected(&told(store, &["scan-all", "--prefix", "key/"]))
}

#[track_caller]
fn whole(store: &Processes, text: &str) {
    let (held, expected) = (held(store), expected(text));
    assert_eq!(held.len(), expected.len());
    for (key, value) in &expected {
        assert_eq!(held.get(key), Some(value), "{key}");
    }
}

#[test]
fn last_line_for_a_key_wins() {
    let dir = tempfile::tempdir().expect("a directory");
    let (store, file) = (store(dir.path()), dir.path().join("pairs.tsv"));
    fs::write(&file, lines(10_000)).expect("written");
    told(&store, &["load", file.to_str().expect("a name")]);
    whole(&store, &lines(10_000));
}

#[test]
fn what_scan_all_writes_load_reads() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = store(dir.path());
    told(&store, &["mset", "key/a\tb", "one\ntwo", "key/c", "-", "key/ü", "ö", "other", "x"]);
    let mut put = Command::new(SYNOD);
    put.args(["put", "key/raw", "-", "--peers", &store.peers.to_string()]);
    let mut put = put.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("started");
    let mut stdin = put.stdin.take().expect("piped");
    stdin.write_all(&[0, 0xFF, b'\t', 0x80]).expect("written");
    drop(stdin);
    assert!(put.wait().expect("it ends").success());
    let scan = ["scan-all", "--prefix", "key/", "-o", "json"];
    let mut dump: Vec<String> = told(&store, &scan).lines().map(str::to_owned).collect();
    dump.sort();
    assert_eq!(dump.len(), 4);
    let output = ask(&store, &["scan-all", "--prefix", "key/"]);
    assert!(stderr(&output).contains("-o json keeps them apart"), "{}", stderr(&output));
    for key in ["key/a\tb", "key/c", "key/ü", "key/raw"] {
        told(&store, &["delete", key]);
    }
    assert_eq!(told(&store, &scan), "");
    // From standard input: without a journal, unless one is named.
    let mut load = Command::new(SYNOD);
    load.args(["load", "-", "--format", "json", "--peers", &store.peers.to_string()]);
    let mut load = load.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("started");
    let mut stdin = load.stdin.take().expect("piped");
    stdin.write_all(dump.join("\n").as_bytes()).expect("written");
    drop(stdin);
    assert!(load.wait().expect("it ends").success());
    let without_version = |line: &String| line.split(",\"version\"").next().map(str::to_owned);
    let mut again: Vec<String> = told(&store, &scan).lines().map(str::to_owned).collect();
    again.sort();
    assert_eq!(
        again.iter().map(without_version).collect::<Vec<_>>(),
        dump.iter().map(without_version).collect::<Vec<_>>()
    );
    let limited = told(&store, &["scan-all", "--prefix", "key/", "--limit", "2", "--keys-only"]);
    assert_eq!(limited.lines().count(), 2);
}
