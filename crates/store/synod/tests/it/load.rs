//! `synod load`: invalid input, repeated loads, and round trips with `synod scan`.

use std::collections::BTreeMap;

use crate::harness::{
    EXIT_ENVIRONMENT, EXIT_REFUSED, EXIT_UNKNOWN, EXIT_USAGE, NODES, TestCluster, assert_fails,
    assert_ok, json_lines, stderr,
};

/// Generates lines in which some keys occur many times.
pub(crate) fn tsv_lines(count: u32) -> String {
    (0..count).map(|n| format!("k{}\t{n:080}\n", if n % 10 == 7 { n % 100 } else { n })).collect()
}

/// Asserts that the store holds the last value of each key in `text`, and no other key.
#[track_caller]
pub(crate) fn assert_store_matches(store: &TestCluster, text: &str) {
    fn parse(text: &str) -> BTreeMap<&str, &str> {
        text.lines().filter_map(|line| line.split_once('\t')).collect()
    }
    assert!(parse(&store.run_ok("scan")) == parse(text));
}

#[test]
fn failed_load_reports_cause_and_can_be_repeated() {
    let mut store = TestCluster::kv();
    for (bad, exit, message) in [
        ("no tab".to_owned(), EXIT_USAGE, "line 101: there is no tab"),
        (
            "k".repeat(1025) + "\tv",
            EXIT_REFUSED,
            "line 101: the key exceeds 1024 bytes; 100 lines are loaded",
        ),
        (format!("k\t{}", "v".repeat((1 << 20) + 1)), EXIT_REFUSED, "line 101: the value exceeds"),
    ] {
        assert_fails(
            &store.run_with_stdin("load -", format!("{}{bad}\nlast\tz\n", tsv_lines(100))),
            exit,
            message,
        );
        assert_store_matches(&store, &tsv_lines(100));
    }
    assert_fails(&store.run("load /dev/zero"), EXIT_REFUSED, "line 1: the line exceeds");
    assert_fails(&store.run("load absent.tsv"), EXIT_ENVIRONMENT, "absent.tsv");
    assert_fails(
        &store.run_with_stdin("load - --format json", "a\tb"),
        EXIT_USAGE,
        "expected an object",
    );

    let text = format!("{}\nlarge\t{}\n\tno key\na\tb\tc", tsv_lines(8000), "v".repeat(1 << 20));
    for node in &NODES[1..] {
        store.kill(*node).unwrap();
    }
    assert_fails(
        &store.run_with_stdin("load - --timeout 300ms", &text),
        EXIT_UNKNOWN,
        "repeat the load",
    );
    for node in &NODES[1..] {
        store.start(*node).unwrap();
    }
    assert_eq!(
        json_lines(&assert_ok(&store.run_with_stdin("load - -o json", &text)))[0]["loaded"],
        8003
    );
    assert_store_matches(&store, &text);
}

#[test]
fn scan_output_round_trips_through_load() {
    let store = TestCluster::one_node();
    store.run_ok("mset 'a\tb' 'one\ntwo' ü -");
    assert_ok(&store.run_with_stdin("put raw -", b"\0\xFF\t\x80"));
    assert!(stderr(&store.run("scan")).contains("use -o json"));
    // An exported variable must not narrow the export.
    let dump =
        assert_ok(&store.command("scan -o json").env("SYNOD_PREFIX", "/opt").output().unwrap());
    assert_eq!(dump.lines().count(), 3);
    store.run_ok("mset 'a\tb' x ü x raw x");
    assert_ok(&store.run_with_stdin("load - --format json", dump));
    assert_eq!(store.run_ok("mget 'a\tb' ü"), "a\tb\tone\ntwo\nü\t-");
    assert_eq!(store.run("get raw").stdout, b"\0\xFF\t\x80\n");
}

#[test]
fn byte_order_mark_and_uniform_carriage_returns_are_removed() {
    let store = TestCluster::one_node();
    let loaded = store.run_with_stdin("load -", "\u{FEFF}a\t1\r\n\r\nb\t2\r\nc\t3");
    assert_ok(&loaded);
    assert!(
        ["byte order mark", "carriage return"].iter().all(|note| stderr(&loaded).contains(note))
    );
    assert_eq!(store.run_ok("mget a b c"), "a\t1\nb\t2\nc\t3");
    // One line without a carriage return makes the others part of their values.
    assert_eq!(stderr(&store.run_with_stdin("load -", "a\t4\r\nb\t5\r\nc\t6\n")), "");
    assert_eq!(store.run_ok("mget a b c"), "a\t4\r\nb\t5\r\nc\t6");
}
