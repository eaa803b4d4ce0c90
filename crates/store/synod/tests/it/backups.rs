//! `synod backup`, `synod restore` and `synod check backup`.

use std::{fs, process::Stdio};

use datastore::{MAX_KEY, MAX_VALUE, Put};
use process_cluster::Topology;
use protocol::NodeId;
use serde_json::Value;

use crate::{
    harness::{
        EXIT_CHECK_FAILED, EXIT_ENVIRONMENT, EXIT_NOT_FOUND, EXIT_REFUSED, EXIT_STORAGE, TIMEOUT,
        TestCluster, assert_fails, assert_not_serving, assert_ok, exit_code, json_lines,
        synod_path, wait_until,
    },
    sharded::start_two_groups,
};

/// Returns the keys, values and deadlines of a store, and apart from them the versions.
fn contents(store: &TestCluster) -> (Vec<Value>, Vec<u64>) {
    let mut entries = json_lines(&store.run_ok("scan -o json"));
    let version = |entry: &mut Value| entry["version"].take().as_str().unwrap().parse().unwrap();
    let versions = entries.iter_mut().map(version).collect();
    (entries, versions)
}

/// Writes keys that reach the limits of a restore's requests, and returns their number.
fn fill(store: &TestCluster) -> usize {
    let expires = r#""2999-01-01T00:00:00.123456Z""#;
    let never = "null";
    let line = |key: String, value: &str, deadline: &str| {
        format!(r#"{{"key": "{key}", "value": "{value}", "expires_at": {deadline}}}"#)
    };
    let mut lines = vec![line("k".repeat(MAX_KEY), &"v".repeat(MAX_VALUE), expires)];
    lines.push(line(String::new(), "", never));
    for n in 0..1000 {
        let deadline = if n % 2 == 0 { expires } else { never };
        lines.push(line(format!("spread/{n}"), "\\u0000\\n", deadline));
    }
    lines.extend((0..600).map(|n| line(format!("{{one shard}}{n:01000}"), "v", expires)));

    assert_ok(&store.run_with_stdin("load - --format json", lines.join("\n")));
    lines.len()
}

#[test]
fn backup_is_restored_into_stores_of_other_kinds_and_sizes() {
    let mut old = start_two_groups();
    let count = fill(&old);
    let (expected, _) = contents(&old);
    for start in [TestCluster::store, TestCluster::one_node, start_two_groups] {
        assert_eq!(old.run_json("backup saved")["keys"], count);
        let lost_version: u64 = old.run_ok("put later 1").parse().unwrap();
        let new = start();
        let restore = format!("restore {:?} --clients 1", old.dir.path().join("saved"));
        assert_eq!(new.run_json(&restore)["keys"], count);
        let (entries, versions) = contents(&new);
        assert!(entries == expected, "{} of {count} keys, or other ones", entries.len());
        assert!(versions.iter().all(|version| *version > lost_version));
        old = new;
    }
}

#[test]
fn fencing_tokens_rise_across_restores() {
    // The job fails if the key holds a higher token than its own.
    let job = |store: &TestCluster| -> u64 {
        let script =
            r#""$0" txn run "token guard $SYNOD_LOCK_TOKEN" >&2 && echo $SYNOD_LOCK_TOKEN"#;
        store
            .run_ok(&format!("lock with k -- sh -c '{script}' {:?}", synod_path()))
            .parse()
            .unwrap()
    };
    let old = TestCluster::one_node();
    let restored = |name: &str| {
        let new = TestCluster::one_node();
        new.run_ok(&format!("restore {:?}", old.dir.path().join(name)));
        new
    };

    let mut tokens = vec![job(&old), job(&old)];
    old.run_ok("backup first");
    tokens.push(job(&old));
    tokens.push(job(&restored("first")));
    let again = restored("first");
    tokens.push(job(&again));
    again.run_ok(&format!("backup {:?}", old.dir.path().join("second")));
    tokens.push(job(&restored("second")));
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
    assert!(tokens[5] < 1 << 53, "{tokens:?}");

    // The clock alone would raise the tokens, so the file must show that it has the highest one.
    let file = fs::File::open(old.dir.path().join("second")).unwrap();
    let (_, header) = cluster::backup::Reader::open(file).unwrap();
    assert_eq!(header.last_token.0, tokens[4]);
}

#[test]
fn existing_file_or_keys_need_force() {
    let store = TestCluster::one_node();
    store.run_ok("put k old");
    let saved = store.run_json("backup saved");
    assert_eq!(store.run_json("check backup saved"), saved);
    assert_eq!(saved["bytes"], fs::metadata(store.dir.path().join("saved")).unwrap().len());
    store.run_ok("mset k new other kept");
    assert_fails(&store.run("backup saved"), EXIT_REFUSED, "--force");
    assert_fails(&store.run("restore saved"), EXIT_REFUSED, "--force");
    assert_eq!(store.run_ok("get k"), "new");
    store.run_ok("restore saved --force");
    assert_eq!(store.run_ok("scan"), "k\told\nother\tkept");
    assert_eq!(store.run_json("backup saved --force")["keys"], 2);
}

/// Leaves what a restore leaves that is killed after its first key, `part`.
fn interrupt_a_restore(store: &TestCluster) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let client = cluster::Client::connect(store.addr(NodeId(1)).as_str()).await.unwrap();
        let restore = client.with_timeout(TIMEOUT).store().begin_restore().await.unwrap();
        let put = Put { key: "part".into(), value: "v".into(), deadline: None };
        restore.write(&[put]).await.unwrap();
    });
}

#[test]
fn unfinished_restore_refuses_clients_until_it_is_given_up_or_repeated() {
    let store = TestCluster::one_node();
    store.run_ok("put k saved");
    store.run_ok("backup saved");
    assert_eq!(store.run_json("restore --abort")["restored_keys"], "none");
    store.run_ok("delete k");

    interrupt_a_restore(&store);
    for line in ["get part", "put k v", "mset a 1 b 2", "scan", "backup other", "watch"] {
        assert_fails(&store.run(line), EXIT_REFUSED, "a restore has not finished");
    }
    assert_not_serving(&store.run("status"), "synod restore --abort");
    assert_eq!(store.run_json("restore --abort")["restored_keys"], "deleted");
    assert_eq!(store.run_ok("scan --count-only"), "0");

    for repeat in ["restore saved", "restore saved --force"] {
        interrupt_a_restore(&store);
        store.run_ok(repeat);
        assert_eq!(store.run_ok("scan"), "k\tsaved");
        store.run_ok("delete k");
    }
    store.run_ok("status");
}

#[test]
fn restore_refuses_what_cannot_fit_and_finishes_in_a_store_that_it_fills() {
    let start = |quota: &str| {
        let mut store = TestCluster::unstarted(Topology::Start(1));
        store.variables.push(("SYNOD_QUOTA", quota.into()));
        store.started()
    };
    let lines = |prefix: &str, count| {
        (0..count)
            .map(|key| format!("{prefix}{key}\t{}\n", "v".repeat(100_000)))
            .collect::<String>()
    };
    let old = start("1GiB");
    let new = start("4MB");
    let restore = |flags| new.run(&format!("restore {:?} {flags}", old.dir.path().join("saved")));
    assert_ok(&old.run_with_stdin("load -", lines("k", 50)));
    old.run_ok("backup saved");
    assert_fails(&restore(""), EXIT_REFUSED, "needs 4.8 MiB of quota, and has 3.8 MiB");
    assert_eq!(new.run_ok("scan --count-only"), "0");

    // The remaining keys exceed the quota by a tenth.
    for key in 44..50 {
        old.run_ok(&format!("delete k{key}"));
    }
    old.run_ok("backup saved --force");
    assert_ok(&new.run_with_stdin("load -", lines("other", 5)));
    assert_fails(&restore("--force"), EXIT_REFUSED, "the store's other keys");
    new.run_ok("delete --prefix other");
    assert_ok(&restore("--clients 1"));
    new.wait_for_status("out of space");
    assert_ok(&restore("--force"));
    assert_eq!(new.run_ok("scan --count-only"), "44");
}

#[test]
fn backup_is_piped_into_restore() {
    let old = TestCluster::one_node();
    let new = TestCluster::one_node();
    fill(&old);
    let mut backup = old.command("backup -").stdout(Stdio::piped()).spawn().unwrap();
    assert_ok(&new.command("restore -").stdin(backup.stdout.take().unwrap()).output().unwrap());
    assert!(backup.wait().unwrap().success());
    assert!(contents(&new).0 == contents(&old).0);
}

#[test]
fn key_that_expires_after_the_backup_is_not_restored() {
    for start in [start_two_groups, TestCluster::store] {
        let store = start();
        wait_until("a backup has the key", || {
            store.run_ok("put brief v --ttl 1s");
            store.run_json("backup saved --force")["keys"] == 1
        });
        wait_until("the key expires", || exit_code(&store.run("get brief")) == EXIT_NOT_FOUND);
        store.run_ok("restore saved");
        assert_eq!(store.run_ok("scan"), "");
    }
}

#[test]
fn cut_damaged_or_foreign_file_is_refused_before_anything_is_written() {
    let store = TestCluster::one_node();
    fill(&store);
    let intact = store.run("backup -").stdout;
    let end = intact.len();

    let flipped = |offset: usize| {
        let mut bytes = intact.clone();
        bytes[offset] ^= 4;
        bytes
    };
    // The trailer has 16 bytes, and the version is at byte 8.
    let cut = [0, 5, 10, 20, end / 2, end - 16, end - 12, end - 1]
        .map(|length| (intact[..length].to_vec(), EXIT_STORAGE, "its end is missing"));
    let damaged = [20, end / 2, end - 12, end - 1]
        .map(|offset| (flipped(offset), EXIT_STORAGE, "is damaged"));
    let others = [
        (flipped(15), EXIT_STORAGE, "a record is invalid"),
        ([&intact[..], b"\n"].concat(), EXIT_STORAGE, "other data follows"),
        (flipped(8), EXIT_ENVIRONMENT, "format version 5"),
        (flipped(0), EXIT_ENVIRONMENT, "is not a backup"),
        (b"k\tv\n".to_vec(), EXIT_ENVIRONMENT, "is not a backup"),
    ];

    let new = TestCluster::one_node();
    let version: u64 = new.run_ok("put k v").parse().unwrap();
    for (bytes, exit, message) in cut.into_iter().chain(damaged).chain(others) {
        fs::write(new.dir.path().join("bad"), &bytes).unwrap();
        assert_fails(&new.run("restore bad --force"), exit, message);
        let check_exit = if exit == EXIT_STORAGE { EXIT_CHECK_FAILED } else { exit };
        assert_fails(&new.run_with_stdin("check backup -", bytes), check_exit, message);
    }
    assert_eq!(new.run_ok("put k v"), (version + 1).to_string());
}

#[test]
fn load_refuses_a_backup() {
    let store = TestCluster::one_node();
    store.run_ok("backup saved");
    assert_fails(&store.run("load saved"), crate::harness::EXIT_USAGE, "synod restore");
}
