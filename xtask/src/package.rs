//! `cargo xtask package`: builds and checks the registry packages of `paxos`, `paxosrsm` and
//! `cluster`. It publishes nothing.
//!
//! The names of these crates are taken on crates.io, so a copy gives each package a prefix. The
//! libraries keep their names.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};

use crate::{
    Workspace, crate_folder,
    process::{cargo, run_inherited, stdout},
};

/// `cluster` and the crates that it needs.
const PACKAGED: [&str; 13] = [
    "protocol",
    "wal",
    "net",
    "paxos",
    "paxosrsm",
    "table",
    "kvpaxos",
    "shardmaster",
    "lockmgr",
    "shardkv",
    "txn2pc",
    "datastore",
    "cluster",
];

/// The packages whose users run the binary, so that their docs may name its commands.
const OF_THE_STORE: [&str; 2] = ["datastore", "cluster"];

/// What a package takes from its crate's folder. The tests stay, since they need other crates.
const CONTENTS: [&str; 4] = ["Cargo.toml", "README.md", "src/", "examples/"];

/// The packages that the default features of `paxos` must not build.
const EXCLUDED: [&str; 2] = ["tokio", "tarpc"];

/// The checks that cargo runs in the copy, which has the same files as the packages.
const CHECKS: [&str; 7] = [
    "check --quiet --package synod-paxos --examples --no-default-features",
    "check --quiet --package synod-paxos --examples",
    "check --quiet --package synod-paxosrsm --examples",
    "check --quiet --package synod-cluster",
    "check --quiet --workspace --examples --all-features",
    "doc --quiet --workspace --no-deps --all-features",
    // To verify, cargo would build most crates several times. `cargo publish` does that.
    "package --workspace --allow-dirty --no-verify",
];

/// Makes the copy, checks it, and packages it. Fails at the first check that does.
pub(crate) fn run(workspace: &Workspace) -> Result<bool> {
    let copy = workspace.target.join("registry");
    let findings = make_copy(workspace, &copy)?;
    ensure!(findings.is_empty(), "the docs refer outside the packages:\n{}", findings.join("\n"));

    let tree = "tree --package synod-paxos --edges normal,build --prefix none";
    let tree = stdout(cargo(&copy).args(tree.split(' ')))?;
    for name in tree.lines().filter_map(|line| line.split(' ').next()) {
        ensure!(!EXCLUDED.contains(&name), "the default features of paxos build {name}");
    }

    let tree = "tree --package synod-paxos --no-default-features --target wasm32-unknown-unknown";
    let tree = stdout(cargo(&copy).args(tree.split(' ')).args(["--edges", "normal"]))?;
    ensure!(!tree.contains("rustix"), "paxos needs rustix, which does not compile for wasm32");

    for check in CHECKS {
        let mut cargo = cargo(&copy);
        cargo.env("CARGO_TARGET_DIR", copy.join("target")).env("RUSTDOCFLAGS", "-D warnings");
        ensure!(run_inherited(cargo.args(check.split(' ')))?, "`cargo {check}` failed in {copy:?}");
    }
    println!("the packages are in {}", copy.join("target/package").display());
    Ok(true)
}

/// Writes a workspace of the renamed crates. Returns where their docs refer to something else.
fn make_copy(workspace: &Workspace, copy: &Path) -> Result<Vec<String>> {
    let read = |path: &str| fs::read_to_string(workspace.root.join(path)).context(path.to_owned());
    let write = |path: &str, text: &str| {
        fs::create_dir_all(copy.join(path).with_file_name(""))?;
        fs::write(copy.join(path), text)
    };

    if copy.join("crates").exists() {
        fs::remove_dir_all(copy.join("crates"))?;
    }
    write("Cargo.toml", &workspace_manifest(&read("Cargo.toml")?)?)?;
    write("Cargo.lock", &read("Cargo.lock")?)?;

    let files = workspace.files()?;
    let mut findings = Vec::new();
    let crates = files.iter().filter_map(|path| path.strip_prefix("crates/"));
    let crates = crates.filter_map(|path| path.strip_suffix("/Cargo.toml")?.rsplit('/').next());
    let others: Vec<_> = crates.filter(|name| !PACKAGED.contains(name)).collect();

    for name in PACKAGED {
        let folder = format!("{}/", crate_folder(name));
        let mut others = others.clone();
        if OF_THE_STORE.contains(&name) {
            others.retain(|other| *other != "synod");
        }
        for license in ["LICENSE-APACHE", "LICENSE-MIT"] {
            write(&format!("{folder}{license}"), &read(license)?)?;
        }
        for path in &files {
            if CONTENTS.iter().any(|part| path.starts_with(&format!("{folder}{part}"))) {
                let mut text = read(path)?;
                findings.extend(outside_references(path, &text, &others));
                if path.ends_with("Cargo.toml") {
                    text = crate_manifest(name, &text, &others);
                }
                write(path, &text.replace(&format!("-p {name} "), &format!("-p synod-{name} ")))?;
            }
        }
    }
    Ok(findings)
}

/// Keeps the shared settings, allows publishing, and gives each dependency its name and version.
fn workspace_manifest(original: &str) -> Result<String> {
    let start = original.find("[workspace.package]").context("no [workspace.package]")?;
    let end = original.find("[profile").context("no [profile]")?;
    let mut shared = original[start..end].replace("publish = false", "publish = true");
    for name in PACKAGED {
        let path = format!("path = \"{}\"", crate_folder(name));
        let version = env!("CARGO_PKG_VERSION");
        let renamed = format!("{path}, package = \"synod-{name}\", version = \"{version}\"");
        shared = shared.replace(&path, &renamed);
    }
    let members = PACKAGED.map(crate_folder);
    Ok(format!("[workspace]\nresolver = \"3\"\nmembers = {members:?}\n\n{shared}"))
}

/// Renames the package, and drops what only its tests use: itself, and the crates in `others`.
fn crate_manifest(name: &str, original: &str, others: &[&str]) -> String {
    let is_for_tests = |key: &str| key == name || others.contains(&key);
    let lines: Vec<_> = original
        .lines()
        .filter(|line| !line.split([' ', '.']).next().is_some_and(is_for_tests))
        .collect();
    let kept = lines.join("\n").replace("[lib]\ntest = false", "");
    let kept = kept.replacen(&format!("name = \"{name}\""), &format!("name = \"synod-{name}\""), 1);
    format!("{kept}\n\n[lib]\nname = \"{name}\"\ntest = false\n")
}

/// Finds documentation that names a file or one of the crates `others`, which no package has.
fn outside_references(path: &str, text: &str, others: &[&str]) -> Vec<String> {
    let mut outside = Vec::new();
    for name in others {
        outside.push(format!("`{name}`"));
        outside.push(format!("`{name} "));
        // A path in Rust has an underscore where the crate's name has a hyphen.
        outside.push(format!("`{}::", name.replace('-', "_")));
    }
    outside.extend(["docs/", "tests/", "crates/", "../", "xtask"].map(str::to_owned));

    let mut findings = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let is_doc = path.ends_with(".md") || line.trim_start().starts_with("//");
        if is_doc && let Some(found) = outside.iter().find(|word| line.contains(*word)) {
            findings.push(format!(
                "{path}:{number}: {found} is not in the package; explain it here, or omit it"
            ));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docs_that_refer_outside_the_package_are_found() {
        let count =
            |path, text| outside_references(path, text, &["simulator", "layer-suites"]).len();
        assert_eq!(
            count("a.rs", "//! See `docs/a.md`.\n  /// As `simulator::run` or\n// `simulator` do."),
            3
        );
        assert_eq!(count("a.rs", "/// As `layer_suites::run` does."), 1);
        assert_eq!(count("README.md", "[a](../a.md)"), 1);
        assert_eq!(count("a.rs", "/// See `simulate`.\nopen(\"tests/a\");"), 0);
    }
}
