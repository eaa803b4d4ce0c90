//! The binary reads the files of each release, and refuses those of a later one untouched.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use serde_json::json;

use crate::{
    harness::{EXIT_ENVIRONMENT, assert_fails, json_lines, wait_until},
    start::Machines,
};

/// The offset of the format version in each kind of file.
const VERSION_OFFSET: usize = 8;

/// Returns the contents of all files below `dir`.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| match path.is_dir() {
        true => files(&path),
        false => [(path.clone(), fs::read(path).unwrap())].into(),
    };
    paths.flat_map(read).collect()
}

/// Returns three stopped machines with the directories and the backup of a release.
fn machines_of(release: &str) -> Machines {
    let (machines, folder) = (Machines::unstarted(3), Path::new("../../tests/data").join(release));
    for (path, bytes) in files(&folder) {
        let copy = machines.path("").join(path.strip_prefix(&folder).unwrap());
        fs::create_dir_all(copy.parent().unwrap()).and_then(|()| fs::write(copy, bytes)).unwrap();
    }
    machines
}

#[test]
fn nodes_start_from_directories_of_0_1_and_report_their_versions() {
    let mut machines = machines_of("0.1");
    machines.start(1..=3);
    for key in ["snapshot/ada", "log/bob"] {
        assert_eq!(machines.run_ok(&format!("get {key} --timeout 60s")), "committed");
    }
    let build = json!([env!("CARGO_PKG_VERSION"), net::handshake::VERSIONS]);
    wait_until("all nodes have reported this build", || {
        let nodes = machines.list().0.into_iter();
        nodes.filter(|node| json!([node["version"], node["wire_versions"]]) == build).count() == 3
    });
}

#[test]
fn backup_of_0_1_is_restored_and_a_newer_one_is_refused() {
    let store = Machines::launch(1);
    let mut backup = fs::read("../../tests/data/0.1/backup").unwrap();
    fs::write(store.path("old"), &backup).unwrap();
    backup[VERSION_OFFSET] = 99;
    fs::write(store.path("new"), backup).unwrap();
    let message = "format version 99 and this program reads version 1";
    assert_fails(&store.run("restore new"), EXIT_ENVIRONMENT, message);
    assert_eq!(store.run_ok("scan --count-only"), "0");

    store.run_ok("restore old");
    assert_eq!(store.run_ok("get snapshot/appended"), "once");
    let late = json_lines(&store.run_ok("scan --prefix snapshot/late -o json"));
    assert!(late[0]["expires_at"].as_str().unwrap().starts_with("2200-01-01"), "{late:?}");
    assert_eq!(store.run_ok("scan --prefix snapshot/soon --count-only"), "0");
}

#[test]
fn directory_with_any_newer_file_is_refused_untouched() {
    // The locks are the last replica that a node opens.
    for kind in ["node", "locks/identity", "locks/wal-", "locks/snap-"] {
        let machines = machines_of("0.1");
        let (dir, prefix) = (machines.path("data-1"), format!("data-1/{kind}"));
        let mut all = files(&dir).into_iter();
        let (path, mut bytes) = all.find(|(it, _)| it.to_str().unwrap().contains(&prefix)).unwrap();
        let own = std::mem::replace(&mut bytes[VERSION_OFFSET], 99);
        if kind.ends_with("snap-") {
            let (body, trailer) = bytes.split_last_chunk_mut::<12>().unwrap();
            trailer[8..].copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
        }
        fs::write(path, bytes).unwrap();

        let before = files(&dir);
        for line in [&machines.line(1), "node recover --data data-1 --yes"] {
            let (code, log) = machines.spawn(line).wait_for_exit();
            let message = format!("format version 99 and this program reads version {own}");
            assert!(code == EXIT_ENVIRONMENT && log.contains(&message), "{kind}: {code}: {log}");
            assert!(files(&dir) == before, "`{line}` has changed a directory with a newer {kind}");
        }
    }
}
