//! `synod scan`: order, ranges and cursors, in one group and in a sharded store.

use crate::harness::{TestCluster, assert_ok};

fn check_listing(store: &TestCluster) {
    // More keys than one page has, written out of order.
    let count = 2 * datastore::MAX_PAGE_KEYS + 10;
    let keys: Vec<_> = (0..count).map(|n| format!("k/{n:04}")).collect();
    let lines: String = keys.iter().rev().map(|key| format!("{key}\tv\n")).collect();
    assert_ok(&store.run_with_stdin("load -", lines + "a\t1\nk\t2\nk0\t3\n"));
    let list = |flags: &str| store.run_ok(&format!("scan --keys-only {flags}"));
    assert_eq!(list(""), format!("a\nk\n{}\nk0", keys.join("\n")));
    assert_eq!(store.run_ok("scan --limit 3"), "a\t1\nk\t2\nk/0000\tv");
    for (flags, expected) in [
        ("--start k/0007 --end k/0009", &keys[7..9]),
        ("--after k/0007 --limit 2", &keys[8..10]),
        ("--start k/0003 --after k/0001 --limit 1", &keys[3..4]),
        ("--prefix k/001 --start a --end z", &keys[10..20]),
        ("--prefix k/001 --after k/0011 --end k/0015", &keys[12..15]),
        ("--prefix k/ --limit 1500", &keys[..1500]),
        ("--prefix k/ --start z", &[]),
        ("--start k/0009 --end k/0007", &[]),
        ("--limit 0", &[]),
    ] {
        assert_eq!(list(flags), expected.join("\n"), "{flags}");
        assert_eq!(list(&format!("{flags} --count-only")), expected.len().to_string(), "{flags}");
    }

    // The cursor holds although its key is deleted.
    let mut listed = Vec::new();
    let mut after = String::new();
    loop {
        let page = list(&format!("--prefix k/ --limit 700 --after '{after}'"));
        let Some(last) = page.lines().last() else { break };
        store.run_ok(&format!("delete {last}"));
        after = last.to_owned();
        listed.extend(page.lines().map(str::to_owned));
    }
    assert_eq!(listed, keys);
    store.run_ok("delete --prefix k/");
    assert_eq!(list(""), "a\nk\nk0");
}

#[test]
fn one_group_lists_ranges_in_byte_order() {
    check_listing(&TestCluster::kv());
}

#[test]
fn cluster_lists_ranges_in_byte_order() {
    check_listing(&TestCluster::store());
}
