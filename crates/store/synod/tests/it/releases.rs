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
pub(crate) fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| {
        if path.is_dir() { files(&path) } else { [(path.clone(), fs::read(path).unwrap())].into() }
    };
    paths.flat_map(read).collect()
}

/// Returns three stopped machines with the directories and the backup of a release.
fn machines_of(release: &str) -> Machines {
    let machines = Machines::unstarted(3);
    let folder = Path::new("../../../tests/data").join(release);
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
        let nodes = machines.list().nodes.into_iter();
        nodes.filter(|node| json!([node["version"], node["wire_versions"]]) == build).count() == 3
    });
}

#[test]
fn backup_of_0_1_is_restored_and_a_newer_one_is_refused() {
    let store = Machines::launch(1);
    let mut backup = fs::read("../../../tests/data/0.1/backup").unwrap();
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

/// Sets the byte at `offset` to 99 in the first file below `dir` whose path starts with `prefix`, as a
/// later release would.
fn raise_version(dir: &Path, prefix: &str, offset: usize) {
    let (path, mut bytes) = files(dir).split_off(&dir.join(prefix)).pop_first().unwrap();
    bytes[offset] = 99;
    // The other files are refused before their checksum is read.
    if prefix.ends_with("snap-") {
        let (body, trailer) = bytes.split_last_chunk_mut::<12>().unwrap();
        trailer[8..].copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
    } else if prefix.ends_with("wal-") {
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[16..4096]);
        bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
    } else if prefix.ends_with("cluster") {
        let (checksum, body) = bytes.split_first_chunk_mut().unwrap();
        *checksum = crc32c::crc32c(body).to_le_bytes();
    }
    fs::write(path, bytes).unwrap();
}

#[test]
fn directory_with_a_newer_file_is_refused_untouched() {
    // The locks are the last replica that a node opens.
    for (kind, newest) in
        [("node", 2), ("locks/identity", 5), ("locks/wal-", 2), ("locks/snap-", 5)]
    {
        let machines = machines_of("0.1");
        let dir = machines.path("data-1");
        raise_version(&dir, kind, VERSION_OFFSET);
        let before = files(&dir);
        for line in [&machines.line(1), "node recover --data data-1 --yes", "wal verify data-1"] {
            let (code, log) = machines.spawn(line).wait_for_exit();
            let message = format!("format version 99 and this program reads version {newest}");
            assert!(code == EXIT_ENVIRONMENT && log.contains(&message), "{line}: {code}: {log}");
            assert!(files(&dir) == before, "`{line}` has changed a directory with a newer {kind}");
        }
    }
}

#[test]
fn newer_state_or_record_is_not_called_damage() {
    for (kind, offset) in [("locks/snap-", 32), ("locks/cluster", 4)] {
        let machines = machines_of("0.1");
        raise_version(&machines.path("data-1"), kind, offset);
        let (code, log) = machines.spawn(&machines.line(1)).wait_for_exit();
        assert!(log.trim_end().ends_with("run the version that wrote it"), "{log}");
        assert_eq!(code, EXIT_ENVIRONMENT, "{log}");
    }
}
