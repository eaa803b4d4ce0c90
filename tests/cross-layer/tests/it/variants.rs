//! The number of each variant of each enum that is stored or sent.
//!
//! The codec writes a variant's position. The golden bytes of a crate have samples of its messages,
//! but not of every enum inside them, so this test reads the declarations.

use std::{collections::BTreeSet, fs, path::Path};

use simulator::Golden;

/// The folders in `crates` whose enums are stored or sent.
const CRATES: &str = "base/protocol base/net wal base/table paxos paxosrsm kvpaxos shardmaster \
                      lockmgr shardkv txn2pc viewservice pbservice store/datastore store/cluster";

/// Adds the enums that derive `Deserialize` in the files below `path`.
fn add_enums(golden: &mut Golden, package: &str, path: &Path) {
    if path.is_dir() {
        let paths: BTreeSet<_> =
            fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()).collect();
        for path in &paths {
            add_enums(golden, package, path);
        }
        return;
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return;
    }

    let module = path.with_extension("");
    let (_, module) = module.to_str().unwrap().split_once("/src/").unwrap();
    for item in fs::read_to_string(path).unwrap().split("\n#[derive(").skip(1) {
        let (traits, item) = item.split_once(")]").unwrap();
        let mut lines = item.lines().skip_while(|line| !line.starts_with(char::is_lowercase));
        let Some((_, name)) = lines.next().unwrap().split_once("enum ") else { continue };
        if !name.ends_with('{') || !traits.contains("Deserialize") {
            continue;
        }

        // Variants that are never encoded come last.
        let lines = lines.take_while(|line| !["}", "    #[serde(skip)]"].contains(line));
        let lines = lines.filter_map(|line| line.strip_prefix("    "));
        let variants = lines.filter(|line| line.starts_with(char::is_uppercase));
        for (number, variant) in (0..).zip(variants) {
            golden.add(
                &format!("{package}/{module} {}.{}", first_word(name), first_word(variant)),
                &[number],
            );
        }
    }
}

fn first_word(text: &str) -> &str {
    text.split(|letter: char| !letter.is_alphanumeric()).next().unwrap()
}

#[test]
fn variants_keep_their_numbers() {
    let mut golden = Golden::new("../data/variants.txt");
    for folder in CRATES.split(' ') {
        let package = folder.rsplit('/').next().unwrap();
        golden.section(package);
        add_enums(&mut golden, package, &Path::new("../../crates").join(folder).join("src"));
    }
    golden.finish();
}
