//! Which store and which keys a command affects, and how their bytes are printed.

use std::{ffi::OsStr, fs, os::unix::ffi::OsStrExt};

use crate::harness::{
    BackgroundProcess, EXIT_UNKNOWN, EXIT_USAGE, TestCluster, assert_fails, assert_ok, lacks_linux,
};

#[test]
fn set_and_del_are_put_and_delete() {
    let store = TestCluster::one_node();
    store.run_ok("set a 1");
    assert_ok(&store.run_with_stdin("shell", "set b 2\nset c 3\ndel a\n"));
    store.run_ok("del b");
    assert_eq!(store.run_ok("scan"), "c\t3");
}

#[test]
fn every_key_can_be_read_and_deleted() {
    let store = TestCluster::one_node();
    // The keys are the byte 255, the bytes 0 and 255, the empty key, and `-x`.
    let lines = ["/w==", "AP8=", "", "LXg="]
        .map(|key| format!(r#"{{"key": {{"b64": "{key}"}}, "value": "v"}}"#));
    assert_ok(&store.run_with_stdin("load - --format json", lines.join("\n")));
    for (flags, key) in [("", &b"\xFF"[..]), ("--base64", b"AP8="), ("", b""), ("--", b"-x")] {
        for (verb, expected) in [("get", "v"), ("delete", "")] {
            let mut command = store.command(&format!("{verb} {flags}"));
            assert_eq!(assert_ok(&command.arg(OsStr::from_bytes(key)).output().unwrap()), expected);
        }
    }
    assert_eq!(store.run_ok("scan --count-only"), "0");
    assert_fails(&store.run("get --base64 !"), EXIT_USAGE, "is not base64");
}

#[test]
fn keys_are_counted_sorted_and_deleted_by_prefix() {
    let store = TestCluster::one_node();
    // A soak run needs more than one batch of deletions.
    let count = if simulator::is_soak() { 110_000 } else { 100 };
    let lines: String = (0..count).rev().map(|n| format!("user/{n:06}\t{n}\n")).collect();
    assert_ok(&store.run_with_stdin("load -", lines + "user\tkept\n"));
    assert_eq!(store.run_json("scan --prefix user/ --count-only")["count"], count);
    assert_eq!(store.run_ok("scan --limit 3"), "user\tkept\nuser/000000\t0\nuser/000001\t1");
    assert_fails(&store.run("delete --prefix ''"), EXIT_USAGE, "every key");
    assert_eq!(store.run_ok("delete --prefix user/"), count.to_string());
    assert_eq!(store.run_ok("delete --prefix user/"), "0");
    assert_eq!(store.run_ok("scan"), "user\tkept");
}

#[test]
fn values_are_exact_in_files_and_escaped_on_terminals() {
    let store = TestCluster::one_node();
    let value = b"a\tb\n\x1b[2J\xFF";
    assert_ok(&store.run_with_stdin("put k -", value));
    assert_eq!(store.run("get k --to -").stdout, value);
    assert_eq!(store.run_ok("get k --to copy"), "");
    assert_eq!(fs::read(store.dir.path().join("copy")).unwrap(), value);
    for line in ["get k", "mget k -o plain", "scan -o plain"] {
        let line = format!("{line} --addr {}", store.client_addr());
        let Some(terminal) = BackgroundProcess::start_on_terminal(&line, &[]) else { return };
        let (_, output) = terminal.wait_for_exit();
        assert!(output.contains("a\tb\r\n\\u{1b}[2J"), "{output:?}");
    }
}

#[test]
fn unwritable_output_does_not_report_write_as_not_applied() {
    if lacks_linux("/dev/full") {
        return;
    }
    let store = TestCluster::one_node();
    let full = fs::File::options().write(true).open("/dev/full").unwrap();
    let output = store.command("append k v").stdout(full).output().unwrap();
    assert_fails(&output, EXIT_UNKNOWN, "cannot write to standard output");
    assert_eq!(store.run_ok("get k"), "v");
}
