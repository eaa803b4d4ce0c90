//! Verdicts on tiny workspaces, which the real cargo builds.

use std::fs;

use tempfile::TempDir;

use super::*;

/// Creates a workspace from the name and the source of each crate.
fn workspace(crates: &[(&str, &str)]) -> Result<(TempDir, Workspace)> {
    let folder = tempfile::tempdir()?;
    let root = folder.path().to_owned();
    fs::write(root.join("Cargo.toml"), "workspace = { resolver = '3', members = ['crates/*'] }")?;
    for (name, source) in crates.iter().chain(&[(crate::SHARED_FEATURES, "")]) {
        let folder = root.join("crates").join(name);
        let has_tests = !source.is_empty();
        let manifest = format!(
            "package = {{ name = '{name}', edition = '2024' }}
             lib = {{ path = 'lib.rs', test = {has_tests} }}"
        );
        fs::create_dir_all(&folder)?;
        fs::write(folder.join("Cargo.toml"), manifest)?;
        fs::write(folder.join("lib.rs"), source)?;
    }
    Ok((folder, Workspace { target: root.join("target"), root }))
}

/// Returns the passed, failed and skipped tests of each row.
fn counts(workspace: &Workspace, options: &Options) -> Result<Vec<String>> {
    let rows = test_workspace(workspace, options)?;
    Ok(rows.iter().map(|row| format!("{} {:?}", row.name, row.counts())).collect())
}

#[test]
fn layers_run_before_the_store_is_built_and_although_a_crate_does_not_compile() -> Result<()> {
    let mends =
        r##"#[test] fn a() { std::fs::write("../cluster/lib.rs", "#[test] fn b() {}").unwrap() }"##;
    let (_folder, workspace) =
        workspace(&[("wal", mends), ("paxos", "?"), ("cluster", "?"), ("gateway", "?")])?;
    assert_eq!(
        counts(&workspace, &Options::default())?[..4],
        ["wal [1, 0, 0]", "paxos [0, 1, 0]", "cluster [1, 0, 0]", "gateway [0, 1, 0]"]
    );
    Ok(())
}

#[test]
fn long_run_adds_the_long_tests_and_no_other_ignored_one() -> Result<()> {
    let tests = r#"
        #[test] fn quick() {}
        #[test] #[ignore = "long"] fn fails() { panic!() }
        #[test] #[ignore = "long"] fn timing_passes() {}
        #[test] #[ignore = "runs in soak"] fn deep() {}"#;
    let (_folder, workspace) = workspace(&[("wal", "#[test] fn a() {}"), ("synod", tests)])?;
    assert_eq!(counts(&workspace, &Options::default())?[1], "synod [1, 0, 3]");
    assert_eq!(counts(&workspace, &Options { long: true, changed: false })?[1], "synod [2, 1, 1]");
    Ok(())
}

#[test]
fn plain_run_is_shallow_and_long_run_has_full_depth() -> Result<()> {
    let test = r#"#[test] fn a() { std::fs::write("depth", std::env::var("SYNOD_DEPTH").unwrap()).unwrap() }"#;
    let (_folder, workspace) = workspace(&[("wal", test), ("synod", "#[test] fn b() {}")])?;
    for (long, expected) in [(false, "shallow"), (true, "full")] {
        test_workspace(&workspace, &Options { long, changed: false })?;
        assert_eq!(fs::read_to_string(workspace.root.join("crates/wal/depth"))?, expected);
    }
    Ok(())
}

#[test]
fn long_run_of_unchanged_tests_adds_only_what_the_plain_run_has_left() -> Result<()> {
    let tests = r#"
        use std::io::Write;
        #[test] fn same_at_each_depth() {}
        #[test] fn has_seeds() { std::fs::write(std::env::var("SYNOD_DEPTH_MATTERS").unwrap(), "").unwrap() }
        #[test] fn needs_root() { writeln!(std::io::stderr(), "skipped: needs_root: no root").unwrap() }
        #[test] #[ignore = "long"] fn long() {}"#;
    let (_folder, workspace) = workspace(&[("wal", tests), ("synod", "#[test] fn a() {}")])?;
    fs::write(workspace.root.join("README.md"), "")?;
    fs::create_dir(workspace.root.join("docs"))?;
    let long_changed = Options { long: true, changed: true };

    assert_eq!(counts(&workspace, &Options::default())?[0], "wal [2, 0, 2]");
    assert_eq!(counts(&workspace, &long_changed)?[..2], ["wal [2, 0, 2]", "synod [0, 0, 1]"]);
    assert_eq!(counts(&workspace, &long_changed)?[0], "wal [0, 0, 4]");

    fs::write(workspace.root.join("crates/wal/lib.rs"), format!("{tests}\n"))?;
    assert_eq!(counts(&workspace, &long_changed)?[0], "wal [3, 0, 1]");
    Ok(())
}
