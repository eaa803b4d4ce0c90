//! `cargo xtask standalone`: checks that a program outside the workspace can use `paxos` alone.

use std::fs;

use anyhow::{Result, ensure};

use crate::{
    Workspace,
    process::{cargo, run_inherited, stdout},
};

/// The examples that need no other dependency and only the default features.
const EXAMPLES: [&str; 3] = ["counter", "counter_tcp", "instances"];

/// The packages that must not be built with the default features.
const EXCLUDED: [&str; 2] = ["tokio", "tarpc"];

/// The empty `[workspace]` separates the package from this repository. The profile is the same as
/// here, so that cargo can reuse its work.
const MANIFEST: &str = r#"[workspace]
[package]
name = "standalone"
edition = "2024"
[profile.dev]
opt-level = 1
debug = false
[dependencies.paxos]
"#;

/// Compiles the examples as a package whose only dependency is `paxos`.
pub(crate) fn run(workspace: &Workspace) -> Result<bool> {
    let (package, paxos) =
        (workspace.target.join("standalone"), workspace.root.join("crates/paxos"));
    let mut manifest = format!("{MANIFEST}path = {paxos:?}\n");
    for name in EXAMPLES {
        let path = paxos.join(format!("examples/{name}.rs"));
        manifest += &format!("[[bin]]\nname = {name:?}\npath = {path:?}\n");
    }
    fs::create_dir_all(&package)?;
    fs::write(package.join("Cargo.toml"), manifest)?;
    fs::copy(workspace.root.join("Cargo.lock"), package.join("Cargo.lock"))?;

    let tree = stdout(cargo(&package).args(["tree", "--prefix", "none"]))?;
    for name in tree.lines().filter_map(|line| line.split(' ').next()) {
        ensure!(!EXCLUDED.contains(&name), "paxos builds {name} without its feature `net`");
    }
    run_inherited(cargo(&package).args(["check", "--quiet", "--target-dir"]).arg(&workspace.target))
}
