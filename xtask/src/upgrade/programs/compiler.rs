//! Checks the types of the release's programs against the libraries that cargo has built today.
//!
//! It runs rustc itself, because cargo would compile all of today's crates again for another workspace.
//! So a program sees each library with the features and the version that today's tests use. A name that
//! has only moved behind a feature goes unnoticed.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use anyhow::{Context, Result};
use cargo_metadata::{Artifact, Package, camino::Utf8PathBuf};

use super::{Outcome, Sources, TIMEOUT, manifest::Manifest};
use crate::{process::run_with_timeout, tree::text};

/// The edition of the release's code.
const EDITION: &str = "2024";

/// The tests that `docs/guides/swap.md` gives as the model of a user's. The other tests are Synod's own.
const MODEL_TESTS: [&str; 2] = ["tests/swaps/tests/it/raft.rs", "tests/swaps/tests/it/redb_log.rs"];

/// The compiler, and today's libraries.
pub(super) struct Compiler {
    /// The packages of today's workspace, by their folders in the repository.
    packages: BTreeMap<PathBuf, Package>,
    /// The file of each library of the workspace and of each direct dependency, by the name of its crate.
    libraries: BTreeMap<String, Utf8PathBuf>,
    /// The folders in which rustc finds the indirect dependencies.
    search_path: BTreeSet<Utf8PathBuf>,
    /// The folder for what rustc writes.
    output: PathBuf,
    /// The number of folders in `output`, of which each check has its own.
    folder_count: AtomicUsize,
}

impl Compiler {
    /// Takes the libraries from the `artifacts` of a build of the workspace in `root`.
    pub(super) fn new(
        root: &Path,
        packages: Vec<Package>,
        artifacts: &[Artifact],
        output: PathBuf,
    ) -> Self {
        // A crate that build scripts use too is built twice. Theirs is not optimized, and the last one counts.
        let mut artifacts: Vec<_> = artifacts.iter().collect();
        artifacts.sort_by_key(|artifact| &artifact.profile.opt_level);

        let mut libraries = BTreeMap::new();
        let mut search_path = BTreeSet::new();
        for artifact in artifacts {
            let Some(file) = library_file(artifact) else { continue };
            search_path.extend(file.parent().map(ToOwned::to_owned));
            if is_named_by(&packages, artifact) {
                libraries.insert(artifact.target.name.clone(), file.clone());
            }
        }

        let with_folder = |package: Package| {
            let folder = package.manifest_path.parent()?.strip_prefix(root).ok()?;
            Some((folder.into(), package))
        };
        Self {
            packages: packages.into_iter().filter_map(with_folder).collect(),
            libraries,
            search_path,
            output,
            folder_count: AtomicUsize::new(0),
        }
    }

    /// Checks an example, which may use any of today's libraries.
    pub(super) fn check_example(&self, sources: &Sources, path: &str) -> Result<Outcome> {
        let mut rustc = self.rustc(sources, &self.new_folder()?, self.libraries.keys());
        run(rustc.arg(path))
    }

    /// Checks the `code` of a block in the file `path`, which may use any of today's libraries.
    pub(super) fn check_doc_program(
        &self,
        sources: &Sources,
        path: &str,
        code: &str,
    ) -> Result<Outcome> {
        let output = self.new_folder()?;
        let file = output.join("main.rs");
        fs::write(&file, code)?;

        let mut rustc = self.rustc(sources, &output, self.libraries.keys());
        rustc.arg(format!("--remap-path-prefix={}={path}", file.display()));
        run(rustc.arg(file))
    }

    /// Checks a package's library, binaries and model tests, with all its features and only its dependencies.
    pub(super) fn check_package(&self, sources: &Sources, folder: &str) -> Result<Outcome> {
        let tree = &sources.tree;
        let manifest = text(tree, &format!("{folder}/Cargo.toml"))?;
        let manifest = Manifest::parse(manifest, text(tree, "Cargo.toml")?)?;
        if let failure @ Outcome::Fails(_) = self.check_dependencies(&manifest) {
            return Ok(failure);
        }

        let name = crate_name(manifest.name.as_deref().context("the package has no name")?);
        let used: Vec<_> =
            manifest.dependencies.iter().map(|used| crate_name(&used.name)).collect();
        let output = self.new_folder()?;
        let rustc = |path: &str| {
            let mut rustc = self.rustc(sources, &output, &used);
            rustc.args(manifest.features.iter().map(|name| format!("--cfg=feature={name:?}")));
            rustc.arg(path);
            rustc
        };

        let mut library = rustc(&format!("{folder}/src/lib.rs"));
        library.args(["--crate-type=lib", "--crate-name", &name]);
        let mut commands = vec![library];
        for path in tree.keys().filter(|path| path.starts_with(&format!("{folder}/"))) {
            let is_test = MODEL_TESTS.contains(&path.as_str());
            if is_test || path.contains("/src/bin/") {
                let mut program = rustc(path);
                program.arg(if is_test { "--test" } else { "--crate-type=bin" });
                program.arg(format!("--extern={name}={}/lib{name}.rmeta", output.display()));
                commands.push(program);
            }
        }

        for mut command in commands {
            if let failure @ Outcome::Fails(_) = run(&mut command)? {
                return Ok(failure);
            }
        }
        Ok(Outcome::Works)
    }

    /// Checks that each of Synod's crates in a manifest is still in its folder, with the features it names.
    pub(super) fn check_dependencies(&self, manifest: &Manifest) -> Outcome {
        for used in &manifest.dependencies {
            let name = &used.name;
            let Some(folder) = &used.folder else { continue };
            let package = self.packages.get(Path::new(folder));
            let Some(package) = package.filter(|package| package.name == *name) else {
                return Outcome::Fails(format!("there is no package {name} in {folder}"));
            };
            if let Some(feature) =
                used.features.iter().find(|name| !package.features.contains_key(*name))
            {
                return Outcome::Fails(format!("{name} has no feature {feature}"));
            }
        }
        Outcome::Works
    }

    /// Returns a command that checks a crate which may use those of today's libraries that have these names.
    fn rustc<'a>(
        &self,
        sources: &Sources,
        output: &Path,
        names: impl IntoIterator<Item = &'a String>,
    ) -> Command {
        let mut rustc = Command::new(env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
        rustc.current_dir(&sources.folder).arg("--out-dir").arg(output);
        // A new warning, such as a deprecation, breaks no program.
        rustc.args(["--edition", EDITION, "--emit=metadata", "--cap-lints=allow"]);
        rustc.args(self.search_path.iter().map(|folder| format!("-Ldependency={folder}")));

        // If the workspace no longer builds a library, rustc says so where the program uses it.
        for (name, file) in names.into_iter().filter_map(|name| self.libraries.get_key_value(name))
        {
            rustc.arg(format!("--extern={name}={file}"));
        }
        rustc
    }

    fn new_folder(&self) -> Result<PathBuf> {
        let folder = self.output.join(self.folder_count.fetch_add(1, Relaxed).to_string());
        fs::create_dir_all(&folder)?;
        Ok(folder)
    }
}

fn run(rustc: &mut Command) -> Result<Outcome> {
    Ok(Outcome::of(&run_with_timeout(rustc, TIMEOUT)?))
}

fn crate_name(package: &str) -> String {
    package.replace('-', "_")
}

/// Returns the file that rustc needs to check a user of `artifact`, or `None` if that is no library.
fn library_file(artifact: &Artifact) -> Option<&Utf8PathBuf> {
    if artifact.target.is_proc_macro() {
        artifact.filenames.first()
    } else if artifact.target.is_lib() {
        artifact.filenames.iter().find(|file| file.extension() == Some("rmeta"))
    } else {
        None
    }
}

/// Returns whether `artifact` is of one of `packages`, or of the version of a library that one of them names.
fn is_named_by(packages: &[Package], artifact: &Artifact) -> bool {
    // The id of a package from the registry ends with `#NAME@VERSION`.
    let id = artifact.package_id.repr.rsplit_once('#').and_then(|(_, end)| end.split_once('@'));
    let is_dependency = id.is_some_and(|(name, version)| {
        let mut dependencies = packages.iter().flat_map(|package| &package.dependencies);
        version.parse().is_ok_and(|version| {
            dependencies.any(|used| used.name == name && used.req.matches(&version))
        })
    });
    is_dependency || packages.iter().any(|package| package.id == artifact.package_id)
}
