//! `synod load`.

use std::collections::BTreeMap;

use crate::tool::{Cluster, NODES, objects, ok, refused, stderr};

/// Generates lines in which some keys occur many times.
pub(crate) fn lines(count: u32) -> String {
    (0..count).map(|n| format!("k{}\t{n:080}\n", if n % 10 == 7 { n % 100 } else { n })).collect()
}

/// Asserts that the store holds the last value of each key in `text`, and no other key.
#[track_caller]
pub(crate) fn assert_holds(store: &Cluster, text: &str) {
    fn parse(text: &str) -> BTreeMap<&str, &str> {
        text.lines().filter_map(|line| line.split_once('\t')).collect()
    }
    assert!(parse(&store.ok("scan-all")) == parse(text));
}

#[test]
fn failed_load_names_its_cause_and_can_be_repeated() {
    let mut store = Cluster::kv();
    for (bad, exit, words) in [
        ("no tab".to_owned(), 2, "line 101: there is no tab"),
        ("k".repeat(1025) + "\tv", 4, "line 101: the key exceeds 1024 bytes; 100 lines are loaded"),
        (format!("k\t{}", "v".repeat((1 << 20) + 1)), 4, "line 101: the value exceeds"),
    ] {
        refused(&store.pipe("load -", format!("{}{bad}\nlast\tz\n", lines(100))), exit, words);
        assert_holds(&store, &lines(100));
    }
    refused(&store.run("load /dev/zero"), 4, "line 1: the line exceeds");
    refused(&store.run("load absent.tsv"), 6, "absent.tsv");
    refused(&store.pipe("load - --format json", "a\tb"), 2, "expected an object");

    let text = format!("{}\nlarge\t{}\n\tno key\na\tb\tc", lines(8000), "v".repeat(1 << 20));
    NODES.iter().for_each(|node| store.kill(*node).unwrap());
    refused(&store.pipe("load - --timeout 300", &text), 5, "repeat the load");
    store.start_all().unwrap();
    assert_eq!(objects(&ok(&store.pipe("load - -o json", &text)))[0]["loaded"], 8003);
    assert_holds(&store, &text);
}

#[test]
fn load_reads_what_scan_all_writes() {
    let store = Cluster::kv();
    store.ok("mset 'a\tb' 'one\ntwo' ü -");
    ok(&store.pipe("put raw -", b"\0\xFF\t\x80"));
    assert!(stderr(&store.run("scan-all")).contains("use -o json"));
    let dump = store.ok("scan-all -o json");
    store.ok("mset 'a\tb' x ü x raw x");
    ok(&store.pipe("load - --format json", dump));
    assert_eq!(store.ok("mget 'a\tb' ü"), "a\tb\tone\ntwo\nü\t-");
    assert_eq!(store.run("get raw").stdout, b"\0\xFF\t\x80\n");
}
