//! What `cargo metadata` says of a workspace.

use std::path::Path;

use anyhow::Result;
use cargo_metadata::{MetadataCommand, Package};

/// Returns the packages of the workspace in `root`, without those from the registry.
pub(crate) fn packages(root: &Path) -> Result<Vec<Package>> {
    Ok(MetadataCommand::new().current_dir(root).no_deps().exec()?.packages)
}

/// Returns a package in `crates` with one dependency, whose `kind` may be `dev`.
#[cfg(test)]
pub(crate) fn example(name: &str, dependency: &str, kind: Option<&str>) -> Package {
    let package = serde_json::json!({
        "name": name,
        "version": "0.1.0",
        "id": name,
        "manifest_path": format!("/x/crates/{name}/Cargo.toml"),
        "targets": [],
        "features": {},
        "dependencies": [{
            "name": dependency,
            "kind": kind,
            "req": "*",
            "optional": false,
            "uses_default_features": true,
            "features": [],
        }],
    });
    serde_json::from_value(package).expect("the package has all required fields")
}
