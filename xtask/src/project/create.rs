//! Writes the reader's crate for a project.
//!
//! The crate is a workspace of its own, so the reader can add libraries without changing a tracked
//! file. It starts with the repository's versions and profile, and builds in the repository's folder.

use std::fs;

use anyhow::{Context, Result};
use toml::{Table, Value};

use super::Binary;
use crate::{
    Workspace,
    process::{cargo, stdout},
    project_table::{Dependency, MY_PROJECTS, Project},
    tree::{Tree, write_tree},
};

/// The feature of the reader's crate that turns on what only the node needs.
pub(super) const NODE_FEATURE: &str = "node";

/// The path from the reader's crate to the repository.
const TO_ROOT: &str = "../..";

/// Creates the crate. Fails if its folder exists, and leaves no folder behind after another error.
pub(super) fn create(workspace: &Workspace, project: &Project) -> Result<()> {
    let folder = workspace.root.join(project.my_folder());
    fs::create_dir_all(workspace.root.join(MY_PROJECTS))?;
    fs::create_dir(&folder).with_context(|| format!("cannot create {}", folder.display()))?;

    let result = write_crate(workspace, project);
    if result.is_err() {
        fs::remove_dir_all(&folder)?;
    }
    result
}

fn write_crate(workspace: &Workspace, project: &Project) -> Result<()> {
    let folder = workspace.root.join(project.my_folder());
    let read = |path: &str| {
        fs::read_to_string(workspace.root.join(path)).context(format!("cannot read {path}"))
    };
    let root_manifest: Value = toml::from_str(&read("Cargo.toml")?)?;
    let manifest = manifest(project, &root_manifest)?;

    let files = [
        ("Cargo.toml", manifest.clone()),
        ("Cargo.lock", read("Cargo.lock")?),
        (".cargo/config.toml", cargo_config()),
        ("src/lib.rs", read(&project.starter())?),
        ("src/bin/judge.rs", main_file(project, "--test", project.judge_main)),
        ("src/bin/node.rs", main_file(project, "--run", project.node_main)),
    ];
    write_tree(&folder, &Tree::from(files.map(|(path, text)| (path.into(), text.into()))))?;

    // Cargo warns of a profile for a package that the crate does not use. So let it drop those
    // packages from the lock file, and then add the profiles of the others.
    stdout(cargo(&folder).args(["update", "--workspace", "--offline"]))?;
    let lock = fs::read_to_string(folder.join("Cargo.lock"))?;
    Ok(fs::write(folder.join("Cargo.toml"), manifest + &profile(&root_manifest, &lock)?)?)
}

/// Returns the crate's manifest up to its profile.
fn manifest(project: &Project, root_manifest: &Value) -> Result<String> {
    let edition = lookup(root_manifest, &["workspace", "package", "edition"])?;
    let mut text = format!(
        "[package]\nname = {:?}\nedition = {edition}\npublish = false\n\n\
         # This crate is no member of Synod's workspace, so you can add any library.\n[workspace]\n",
        project.my_package()
    );

    // The node's section comes last, so that its required feature can follow.
    for binary in [Binary::Judge, Binary::Node] {
        let name = binary.my_name(project);
        text += &format!("\n[[bin]]\nname = {name:?}\npath = \"src/bin/{}.rs\"\n", binary.word());
    }
    if !project.node_dependencies.is_empty() {
        let enabled = project.node_dependencies.iter().map(|used| format!("dep:{}", used.name));
        let enabled: Vec<_> = enabled.collect();
        text += &format!("required-features = [{NODE_FEATURE:?}]\n");
        text += "\n[features]\n# What only the node needs, so that a verdict does not build it.\n";
        text += &format!("{NODE_FEATURE} = {enabled:?}\n");
    }

    text += "\n[dependencies]\n";
    for dependency in project.crates.iter().chain(project.libraries) {
        text += &format!("{} = {{ {} }}\n", dependency.name, keys(dependency, root_manifest)?);
    }
    for dependency in project.node_dependencies {
        let keys = keys(dependency, root_manifest)?;
        text += &format!("{} = {{ {keys}, optional = true }}\n", dependency.name);
    }
    Ok(text)
}

/// Returns the keys of a dependency's entry, such as `version = "1.0", features = ["derive"]`.
fn keys(dependency: &Dependency, root_manifest: &Value) -> Result<String> {
    let entry = lookup(root_manifest, &["workspace", "dependencies", dependency.name])?;
    let mut keys = match entry.get("path").and_then(Value::as_str) {
        Some(path) => format!("path = \"{TO_ROOT}/{path}\""),
        // An entry is a table with a version, or the version alone.
        None => format!("version = {}", entry.get("version").unwrap_or(entry)),
    };

    let root_choice = entry.get("default-features").and_then(Value::as_bool);
    if !dependency.has_default_features || root_choice == Some(false) {
        keys += ", default-features = false";
    }
    if !dependency.features.is_empty() {
        keys += &format!(", features = {:?}", dependency.features);
    }
    Ok(keys)
}

/// Returns the repository's dev profile, without the exceptions for packages that are not in `lock`.
fn profile(root_manifest: &Value, lock: &str) -> Result<String> {
    let mut settings: Table = lookup(root_manifest, &["profile", "dev"])?.clone().try_into()?;
    let packages = settings.remove("package");

    let mut text =
        "\n# Synod's profile, which is fast enough to simulate.\n[profile.dev]\n".to_owned();
    for (key, value) in &settings {
        text += &format!("{key} = {value}\n");
    }

    text += "\n[profile.dev.package]\n";
    for (package, value) in packages.iter().filter_map(Value::as_table).flatten() {
        if package == "*" || lock.contains(&format!("name = {package:?}")) {
            text += &format!("{package:?} = {value}\n");
        }
    }
    Ok(text)
}

fn lookup<'a>(root_manifest: &'a Value, path: &[&str]) -> Result<&'a Value> {
    let found = path.iter().try_fold(root_manifest, |table, key| table.get(key));
    found.with_context(|| format!("the repository's Cargo.toml lacks {}", path.join(".")))
}

fn cargo_config() -> String {
    format!(
        "# Build in Synod's folder, as `cargo xtask project` does.\n\
         [build]\ntarget-dir = \"{TO_ROOT}/target\"\n\n\
         # Lets `cargo xtask` work in this crate's folder too.\n\
         [alias]\nxtask = \"run --manifest-path {TO_ROOT}/Cargo.toml --package xtask --\"\n"
    )
}

/// Returns the source of the binary that `cargo xtask project` starts for `option`.
fn main_file(project: &Project, option: &str, body: &str) -> String {
    format!(
        "//! The program that `cargo xtask project {} {option}` starts.\n\n\
         use std::process::ExitCode;\n\n\
         fn main() -> ExitCode {{\n    {body}\n}}\n",
        project.name
    )
}
