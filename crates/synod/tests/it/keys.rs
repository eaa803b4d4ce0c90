//! Which store and which keys a command affects, and how their bytes are printed.

use std::{ffi::OsStr, fs, os::unix::ffi::OsStrExt};

use crate::harness::{
    BackgroundProcess, EXIT_ENVIRONMENT, EXIT_UNKNOWN, EXIT_USAGE, TestCluster, assert_fails,
    assert_ok,
};

#[test]
fn typed_address_selects_store() {
    let store = TestCluster::kv();
    store.run_ok("put k v");
    // The exported variables name `store`. Nothing listens at the typed addresses.
    for (line, exit, message) in [
        ("delete k --master 1=127.0.0.1:1", EXIT_ENVIRONMENT, "not applied"),
        ("delete k --view 127.0.0.1:1", EXIT_ENVIRONMENT, "not applied"),
        ("--store kv delete k --master 1=h:1", EXIT_USAGE, "--store and --master name different"),
        ("status --peers 1=h:1 --view h:1", EXIT_USAGE, "--peers and --view name different"),
        ("txn --peers 1=h:1 run 'delete k'", EXIT_USAGE, "only a sharded store"),
    ] {
        assert_fails(&store.run(&format!("{line} --timeout 50")), exit, message);
    }
    fs::write(store.dir.path().join("other.toml"), "store = 'shard'\nmaster = '1=h:1'").unwrap();
    let mut get = store.command(&format!("get k --config other.toml --peers {}", store.peers));
    assert_eq!(assert_ok(&get.env_remove("SYNOD_STORE").output().unwrap()), "v");
}

#[test]
fn every_key_can_be_read_and_deleted() {
    let store = TestCluster::kv();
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
    let store = TestCluster::kv();
    // A soak run needs more than one batch of deletions.
    let count = if sim::is_soak() { 110_000 } else { 100 };
    let lines: String = (0..count).rev().map(|n| format!("user/{n:06}\t{n}\n")).collect();
    assert_ok(&store.run_with_stdin("load -", lines + "user\tkept\n"));
    assert_eq!(store.run_json("scan --prefix user/ --count-only")["count"], count);
    assert_eq!(
        store.run_ok("scan --sorted --limit 3"),
        "user\tkept\nuser/000000\t0\nuser/000001\t1"
    );
    assert_fails(&store.run("delete --prefix ''"), EXIT_USAGE, "every key");
    assert_eq!(store.run_ok("delete --prefix user/"), count.to_string());
    assert_eq!(store.run_ok("delete --prefix user/"), "0");
    assert_eq!(store.run_ok("scan"), "user\tkept");
}

#[test]
fn values_are_exact_in_files_and_escaped_on_terminals() {
    let store = TestCluster::kv();
    let value = b"a\tb\n\x1b[2J\xFF";
    assert_ok(&store.run_with_stdin("put k -", value));
    assert_eq!(store.run("get k --to -").stdout, value);
    assert_eq!(store.run_ok("get k --to copy"), "");
    assert_eq!(fs::read(store.dir.path().join("copy")).unwrap(), value);
    for line in ["get k", "mget k -o plain", "scan -o plain"] {
        let line = format!("{line} --peers {}", store.peers);
        let Some(terminal) = BackgroundProcess::start_on_terminal(&line, &[]) else { return };
        let (_, output) = terminal.wait_for_exit();
        assert!(output.contains("a\tb\r\n\\u{1b}[2J"), "{output:?}");
    }
}

#[test]
fn unwritable_output_does_not_report_write_as_not_applied() {
    let store = TestCluster::kv();
    let full = fs::File::options().write(true).open("/dev/full").unwrap();
    let output = store.command("append k v").stdout(full).output().unwrap();
    assert_fails(&output, EXIT_UNKNOWN, "cannot write to standard output");
    assert_eq!(store.run_ok("get k"), "v");
}
