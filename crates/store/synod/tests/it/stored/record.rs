//! No fixture, golden byte or variant number of a release changes or disappears.
//!
//! `cargo xtask golden` rewrites the golden files, so each folder in `tests/data` has its own record of
//! them, which nothing rewrites. A line of the record is `SCOPE | NAME: VALUE`:
//!
//! ```text
//! fixture | kvpaxos.jsonl: 2311 bytes, CRC-32C 8f1e22a0
//! kvpaxos | formats.txt delete: 02010000006b
//! variants of net | role Role.Admin: 01
//! ```

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
};

use super::{ROOT, folder};

/// Each folder in `tests/data`, with the CRC-32C of its record. A record that is written again fails too.
const FOLDERS: [(&str, u32); 2] = [("021ec60f", 0x4dbe_de78), ("0.1", 0x6708_90af)];
const RECORD: &str = "record.txt";
const FIXTURE: &str = "fixture";
const VARIANTS: &str = "variants of ";
/// The magic of a handshake in hex. The range of versions follows it, in 8 digits.
const HANDSHAKE: &str = "53594e4f446e6574";
/// What follows that range in the refusal `WrongVersion`, which then repeats the range.
const WRONG_VERSION: &str = "00040101";

/// What a line of a record is about. A name may change, but only within its scope.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Item {
    scope: String,
    name: String,
}

type Record = BTreeMap<Item, String>;

fn item(scope: &str, name: &str) -> Item {
    Item { scope: scope.to_owned(), name: name.to_owned() }
}

fn parse(text: &str) -> Record {
    let parse_line = |line: &str| {
        let (scope, rest) = line.split_once(" | ").unwrap();
        let (name, value) = rest.rsplit_once(": ").unwrap();
        (item(scope, name), value.to_owned())
    };
    text.lines().map(parse_line).collect()
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// Describes the fixtures in `folder`, and the golden bytes and the variant numbers of a source tree.
fn describe(folder: &Path, tree: &Path) -> Record {
    let mut record = Record::new();
    for path in files_below(folder) {
        let name = path.strip_prefix(folder).unwrap().to_str().unwrap();
        if name != RECORD {
            let bytes = fs::read(&path).unwrap();
            let value = format!("{} bytes, CRC-32C {:08x}", bytes.len(), crc32c::crc32c(&bytes));
            record.insert(item(FIXTURE, name), value);
        }
    }

    for path in files_below(&tree.join("crates")) {
        let Some((dir, file)) = path.to_str().unwrap().rsplit_once("/tests/golden/") else {
            continue;
        };
        let (_, package) = dir.rsplit_once('/').unwrap();
        for (name, bytes) in samples(&path) {
            record.insert(item(package, &format!("{file} {name}")), bytes);
        }
    }

    for (name, number) in samples(&tree.join("tests/data/variants.txt")) {
        let (package, name) = name.split_once('/').unwrap();
        record.insert(item(&format!("{VARIANTS}{package}"), name), number);
    }
    record
}

/// Returns the name and the bytes of each sample in a golden file.
fn samples(path: &Path) -> Vec<(String, String)> {
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let samples = lines.filter_map(|line| line.rsplit_once(": "));
    samples.map(|(name, bytes)| (name.to_owned(), bytes.to_owned())).collect()
}

/// Writes the record of the release whose source is in `tree`.
pub(super) fn write(folder: &Path, tree: &Path) {
    let record = describe(folder, tree);
    let mut file = File::create_new(folder.join(RECORD)).expect("a record is never replaced");
    for (Item { scope, name }, value) in record {
        writeln!(file, "{scope} | {name}: {value}").unwrap();
    }
}

/// Returns whether two values are equal, apart from the range of versions in a handshake.
fn is_same(released: &str, present: &str) -> bool {
    let [Some(released), Some(present)] =
        [released, present].map(|bytes| bytes.strip_prefix(HANDSHAKE)?.get(8..))
    else {
        return released == present;
    };
    released == present || [released, present].iter().all(|rest| rest.starts_with(WRONG_VERSION))
}

/// Returns whether `new` may be what was called `old`, if their values are equal.
fn may_be_renamed(old: &Item, new: &Item) -> bool {
    if old.scope.starts_with(VARIANTS) {
        // Many variants have the same number, so `Enum.Variant` must stay. Its file and crate may change.
        let variant = |item: &Item| item.name.rsplit(' ').next().map(str::to_owned);
        return new.scope.starts_with(VARIANTS) && variant(old) == variant(new);
    }
    old.scope == new.scope && old.scope != FIXTURE
}

/// Describes each item of `released` that has changed or disappeared.
fn differences(released: &Record, present: &Record) -> Vec<String> {
    let mut added: Vec<_> = present.iter().filter(|(new, _)| !released.contains_key(new)).collect();
    let mut differences = Vec::new();
    for (old, value) in released {
        let Item { scope, name } = old;
        if let Some(now) = present.get(old) {
            if !is_same(value, now) {
                differences.push(format!("{scope}: `{name}` was {value}, and is now {now}"));
            }
            continue;
        }

        match added.iter().position(|(new, now)| is_same(value, now) && may_be_renamed(old, new)) {
            Some(position) => _ = added.swap_remove(position),
            None => differences.push(format!("{scope}: `{name}` was {value}, and is gone")),
        }
    }
    differences
}

#[test]
fn released_fixtures_golden_bytes_and_variant_numbers_are_unchanged() {
    for (name, checksum) in FOLDERS {
        let text = fs::read_to_string(folder(name).join(RECORD)).unwrap();
        let found = crc32c::crc32c(text.as_bytes());
        assert!(found == checksum, "the record of {name} has changed: its CRC-32C is {found:#x}");

        let differences = differences(&parse(&text), &describe(&folder(name), Path::new(ROOT)));
        assert!(
            differences.is_empty(),
            "what {name} has stored or sent must not change; undo this, and add a variant at the end \
             instead:\n{}",
            differences.join("\n")
        );
    }

    for entry in fs::read_dir(folder("")).unwrap() {
        let path = entry.unwrap().path();
        let is_listed = FOLDERS.iter().any(|(name, _)| path.ends_with(name));
        assert!(is_listed || !path.is_dir(), "add {path:?} to `FOLDERS` and to `RELEASES`");
    }
}

#[test]
fn items_may_be_added_renamed_and_moved_but_not_changed() {
    let released = "fixture | a: 1\nnet | busy: 01\nnet | gone: 02\nvariants of net | a E.X: 00";
    let count = |old: &str, new: &str| {
        differences(&parse(released), &parse(&released.replace(old, new))).len()
    };

    assert_eq!(count("gone: 02", "gone: 02\nnet | new: 03"), 0);
    assert_eq!(count("busy: 01", "occupied: 01"), 0);
    assert_eq!(count("net | a E.X", "wal | b E.X"), 0);

    assert_eq!(count("busy: 01", "busy: 0100"), 1);
    assert_eq!(count("busy: 01", "occupied: 0100"), 1);
    assert_eq!(count("busy: 01\nnet | gone: 02", "busy: 02\nnet | gone: 01"), 2);
    assert_eq!(count("net | busy", "wal | busy"), 1);
    assert_eq!(count("a E.X: 00", "b E.X: 01\nvariants of net | b E.Y: 00"), 1);
    assert_eq!(count("fixture | a", "fixture | b"), 1);
}

#[test]
fn only_the_range_of_a_handshake_may_change() {
    let is_same = |old, new| is_same(&format!("{HANDSHAKE}{old}"), &format!("{HANDSHAKE}{new}"));
    assert!(is_same("0001000100020102", "0001000200020102"));
    assert!(is_same("00010001000401010101", "00010002000401010102"));
    assert!(!is_same("0001000100020102", "0001000100020103"));
}
