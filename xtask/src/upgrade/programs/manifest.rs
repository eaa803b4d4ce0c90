//! What a `Cargo.toml` of the release, or a block of one in a page, asks of today's crates.

use anyhow::{Context, Result};
use toml::{Table, Value};

/// The parts of a manifest that decide whether its package compiles.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Manifest {
    /// The package's name. A block in a page has none.
    pub(super) name: Option<String>,
    /// The package's own features.
    pub(super) features: Vec<String>,
    /// The ordinary dependencies, and those of the tests.
    pub(super) dependencies: Vec<Dependency>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Dependency {
    pub(super) name: String,
    /// Its folder in Synod's repository, or `None` for a library from the registry.
    pub(super) folder: Option<String>,
    pub(super) features: Vec<String>,
}

impl Manifest {
    /// Parses a manifest. An entry with `workspace = true` has the path that `root_manifest` gives it.
    pub(super) fn parse(text: &str, root_manifest: &str) -> Result<Self> {
        let manifest: Table = toml::from_str(text)?;
        let root: Value = toml::from_str(root_manifest)?;
        let section = |name| manifest.get(name).and_then(Value::as_table).into_iter().flatten();

        let mut dependencies = Vec::new();
        for (name, entry) in section("dependencies").chain(section("dev-dependencies")) {
            let source = if entry.get("workspace").is_some() {
                let shared =
                    root.get("workspace").and_then(|table| table.get("dependencies")?.get(name));
                shared.with_context(|| {
                    format!("the release's workspace has no {name}; give a path")
                })?
            } else {
                entry
            };
            let features = entry.get("features").and_then(Value::as_array).into_iter().flatten();
            dependencies.push(Dependency {
                name: name.clone(),
                folder: source.get("path").and_then(Value::as_str).map(folder_in_repository),
                features: features.filter_map(Value::as_str).map(str::to_owned).collect(),
            });
        }

        let name = manifest.get("package").and_then(|package| package.get("name")?.as_str());
        Ok(Self {
            name: name.map(str::to_owned),
            features: section("features").map(|(name, _)| name.clone()).collect(),
            dependencies,
        })
    }
}

/// Drops the way to the repository from a path, such as the start of `../synod/crates/wal`.
fn folder_in_repository(path: &str) -> String {
    path[path.find("crates/").unwrap_or(0)..].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependency_has_its_folder_from_its_own_entry_or_from_the_workspace() -> Result<()> {
        let root = "[workspace.dependencies]\na = { path = 'crates/base/a' }";
        let text = "[dependencies]\na = { workspace = true, features = ['x'] }\nb = '1'\n\
                    [dev-dependencies]\nc = { path = '../synod/crates/c' }";
        let dependencies = Manifest::parse(text, root)?.dependencies;

        let folders: Vec<_> = dependencies.iter().map(|used| used.folder.as_deref()).collect();
        assert_eq!(folders, [Some("crates/base/a"), None, Some("crates/c")]);
        assert_eq!(dependencies[0].features, ["x"]);
        assert!(Manifest::parse("[dependencies]\nd.workspace = true", root).is_err());
        Ok(())
    }
}
