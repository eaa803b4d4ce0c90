//! Data from before release 0.1.0: its directories are refused, and its backups are restored.

use std::{
    collections::BTreeMap,
    fs,
    time::{Duration, SystemTime},
};

use super::{folder, site::unpack};
use crate::{
    harness::{EXIT_ENVIRONMENT, json_lines},
    releases::files,
    start::Machines,
};

const COMMIT: &str = "021ec60f";
/// The deadline of the key `t` in the backup.
const DEADLINE: &str = "2027-02-19T07:50:13.393470Z";

#[test]
fn backup_from_before_0_1_is_restored() {
    let path = folder(COMMIT).join("backup");
    let store = Machines::launch(1);
    fs::copy(&path, store.path("backup")).unwrap();
    assert_eq!(json_lines(&store.run_ok("check backup backup -o json"))[0]["keys"], 21);
    store.run_ok("restore backup");

    let before = SystemTime::now();
    let mut entries = json_lines(&store.run_ok("scan -o json"));
    let after = SystemTime::now();

    // A restore keeps the deadline of `t`, so the date decides whether that key is there.
    let deadline = humantime::parse_rfc3339(DEADLINE).unwrap();
    match entries.pop_if(|entry| entry["key"] == "t") {
        Some(entry) => {
            assert_eq!([&entry["value"], &entry["expires_at"]], ["1", DEADLINE]);
            assert!(before < deadline + Duration::from_secs(1), "`t` has not expired");
        }
        None => assert!(after >= deadline, "`t` is lost"),
    }

    let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
    let found: BTreeMap<_, _> =
        entries.iter().map(|entry| (text(&entry["key"]), text(&entry["value"]))).collect();
    assert_eq!(found, (1..=20).map(|n| (format!("k{n}"), format!("v{n}"))).collect());
    assert!(entries.iter().all(|entry| entry.get("expires_at").is_none()), "{entries:?}");
}

#[test]
fn directory_from_before_0_1_is_refused_untouched_with_the_way_in() {
    let host = Machines::unstarted(1);
    let addr = host.addr(1);
    unpack(&folder(COMMIT).join("start.tar.gz"), &host.path(""));

    // A directory of `synod serve` was that of one replica, with the name of its layer. That also
    // held with `--groups`.
    for (layer, replica) in [("lockmgr", "locks"), ("datastore", "group-1")] {
        fs::create_dir(host.path(layer)).unwrap();
        for (path, bytes) in files(&host.path("data-1").join(replica)) {
            fs::write(host.path(layer).join(path.file_name().unwrap()), bytes).unwrap();
        }
        fs::write(host.path(layer).join("service"), format!("{layer}\n")).unwrap();
    }

    let before = files(&host.path(""));
    let replica = format!("--id 1 --peers 1={addr}");
    for line in [
        host.line(1),
        format!("serve lockmgr {replica} --data lockmgr"),
        format!(
            "serve datastore {replica} --data datastore --groups 1 --master 9={}",
            host.addr(9)
        ),
    ] {
        let (code, log) = host.spawn(&line).wait_for_exit();
        let way = "run the binary that wrote it, take a backup with its `synod backup`, and then \
                   `synod restore` that into a new store";
        assert!(code == EXIT_ENVIRONMENT && log.contains(way), "{line}: {code}: {log}");
        assert!(files(&host.path("")) == before, "`{line}` has changed a directory");
    }
}
