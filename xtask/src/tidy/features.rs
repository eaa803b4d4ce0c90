//! Checks that all builds of `cargo xtask` give a dependency the same features, and a release none
//! that is meant for tests. `xtask/features/src/lib.rs` says why.

use std::{collections::BTreeSet, path::Path};

use anyhow::Result;

use crate::{
    LAYERS, SHARED_FEATURES, Workspace,
    process::{cargo, stdout},
    programs::packages_with_tests,
    test_layer::judged_crates,
};

/// The features that a release binary must not have.
const TEST_FEATURES: [&str; 2] = ["testing", "test-util"];

/// The crates whose features differ on purpose: they leave out the layers above the tested one.
const PER_LAYER: [&str; 2] = ["layer-simulations ", "layer-suites "];

/// The name and version of each crate in a build, and its features. A crate that macros use too may
/// appear twice.
type Build = BTreeSet<(String, String)>;

pub(super) fn check(workspace: &Workspace) -> Result<BTreeSet<String>> {
    let root = &workspace.root;
    let all = resolve(root, "--workspace")?;
    // Cargo builds xtask before that can select a further package.
    let mut findings =
        differences(&resolve(root, "--edges no-dev --package xtask")?, &all, "xtask");

    let demo = "--edges no-dev --package synod".to_owned();
    for (name, features) in resolve(root, &demo)? {
        if features.split(',').any(|feature| TEST_FEATURES.contains(&feature)) {
            findings.insert(format!("a release binary has a test feature of {name}: {features}"));
        }
    }

    for selection in judged_crates().iter().map(|name| format!("--package {name}")).chain([demo]) {
        let mut build = resolve(root, &format!("{selection} --package {SHARED_FEATURES}"))?;
        build.retain(|(name, _)| !PER_LAYER.iter().any(|tool| name.starts_with(tool)));
        findings.extend(differences(&build, &all, "xtask/features"));
    }

    // `test-all` builds these packages, and then the doctests of the whole workspace.
    let mut above_layers = format!("--package {SHARED_FEATURES}");
    for name in
        packages_with_tests(workspace)?.iter().filter(|name| !LAYERS.contains(&name.as_str()))
    {
        above_layers += &format!(" --package {name}");
    }
    findings.extend(differences(&resolve(root, &above_layers)?, &all, "tests/cross-layer"));
    Ok(findings)
}

fn resolve(root: &Path, selection: &str) -> Result<Build> {
    let mut tree = cargo(root);
    tree.args(["tree", "--color", "never", "--prefix", "none", "--format", "{p}|{f}"])
        .args(selection.split(' '));
    Ok(parse(&stdout(&mut tree)?))
}

fn parse(tree: &str) -> Build {
    let crates = tree.lines().filter_map(|line| line.trim_end_matches(" (*)").split_once('|'));
    crates.map(|(name, features)| (name.to_owned(), features.to_owned())).collect()
}

/// Describes the crates that have other features in `build` than in `all`.
fn differences(build: &Build, all: &Build, folder: &str) -> BTreeSet<String> {
    let describe = |(name, features): &(String, String)| {
        let wanted = all.iter().filter(|(other, _)| other == name).map(|(_, wanted)| &**wanted);
        let wanted = wanted.collect::<Vec<_>>().join("] or [");
        format!(
            "{name} is built twice, with [{features}] and with [{wanted}]; \
             add the missing features to {folder}/Cargo.toml"
        )
    };
    build.difference(all).map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crate_with_fewer_features_than_in_the_workspace_is_found() {
        let all = parse("a v1|x,y\nb v1|x\nc v1|\n");
        let found = differences(&parse("a v1|x\nb v1|x (*)\n\n"), &all, "xtask");
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found.first().unwrap().starts_with("a v1 is built twice, with [x] and with [x,y]"));
    }
}
