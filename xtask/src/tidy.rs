//! `cargo xtask tidy`: checks of the repository that neither the compiler nor clippy makes.

mod allowed;
mod doc_comments;
mod features;
mod imports;
mod layer_errors;
mod packed_lets;
mod pages;
mod prose;
mod test_builds;

use std::fs;

use allowed::Allowed;
use anyhow::{Context, Result};
use cargo_metadata::{DependencyKind, Package};

use crate::{
    Workspace, crate_folder, exercise, figures, metadata, programs::LONG, project_table::SOLUTIONS,
    rust, test_layer::judged_crates, tree::read_tree,
};

/// The longest Rust file, in lines.
const MAX_LINES: usize = 1200;

/// Machine-specific paths. Written in two parts, so that this file does not contain them.
const MACHINE_PATHS: [&str; 3] =
    [concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/ho", "me/")];

/// The variables in which cargo gives the compiler a path within the tree.
const PATH_VARIABLES: [&str; 3] = ["CARGO_MANIFEST_", "CARGO_BIN_EXE_", "CARGO_TARGET_TMPDIR"];

/// The page with the table of allowed dependencies.
const ARCHITECTURE: &str = "docs/layers/architecture.md";

/// Crates that every crate may use in its tests.
const TEST_TOOLS: [&str; 7] = [
    "simulator",
    "history-checker",
    "virtual-time",
    "virtual-time-macros",
    "group-simulation",
    "layer-simulations",
    "layer-suites",
];

/// The ways to pause tokio's clock. Written in two parts, so that this file does not contain them.
const CLOCK_PAUSES: [&str; 2] = [concat!("start_", "paused"), concat!("time::", "pause")];
/// The runtime of virtual time, and the test of what `net` does for a program that only pauses the clock.
const MAY_PAUSE_CLOCK: [&str; 2] =
    ["crates/tools/virtual-time/src/process.rs", "crates/base/net/tests/it/lagging_clock.rs"];

/// Runs all checks and prints what they find. Returns false if they found anything.
pub(crate) fn run(workspace: &Workspace) -> Result<bool> {
    let mut findings = Vec::new();
    let mut files = Vec::new();
    for path in &workspace.files()? {
        // Binary files are skipped.
        let Ok(text) = fs::read_to_string(workspace.root.join(path)) else { continue };
        findings.extend(check_file(path, &text));
        files.push((path.to_owned(), text));
    }

    findings.extend(check_rust(&files));
    findings.extend(exercise::findings(workspace)?);
    findings.extend(pages::check(&workspace.root, &files));
    findings.extend(figures::findings(&read_tree(workspace)?));
    findings.extend(unreachable_tests(&files));
    findings.extend(long_tests_of_verdicts(&files));
    let page = fs::read_to_string(workspace.root.join(ARCHITECTURE)).context(ARCHITECTURE)?;
    let allowed = allowed::read(&page);
    findings.extend(undeclared_dependencies(&allowed, &metadata::packages(&workspace.root)?));
    findings.extend(test_builds::check(&workspace.root, &allowed)?);
    findings.extend(features::check(workspace)?);

    for finding in &findings {
        println!("{finding}");
    }
    Ok(findings.is_empty())
}

/// Makes the checks that need only one file.
fn check_file(path: &str, text: &str) -> Vec<String> {
    let mut findings = Vec::new();
    if path.ends_with(".rs") && text.lines().count() > MAX_LINES {
        findings.push(format!("{path}: more than {MAX_LINES} lines"));
    }
    for machine in MACHINE_PATHS.iter().filter(|known| mentions_path(text, known)) {
        findings.push(format!("{path}: {machine} is a machine-specific path"));
    }
    if path.ends_with(".rs") && compiles_path_in(text) {
        findings.push(format!(
            "{path}: a copy of the built tree would keep this tree's path from `env!`; \
             use a relative path, or `simulator::binary_path`"
        ));
    }
    if pauses_clock_without_seed(path, text) {
        findings.push(format!(
            "{path}: a test that only pauses tokio's clock does not repeat; use `#[virtual_time::test]`"
        ));
    }
    findings.extend(layer_errors::check(path, text));
    if path.ends_with(".md") {
        findings.extend(packed_lets::check_page(path, text));
    }
    findings
}

/// Makes the checks that need the syntax of the Rust files.
fn check_rust(files: &Files) -> Vec<String> {
    let mut findings = Vec::new();
    let mut sources = Vec::new();
    for (path, text) in files.iter().filter(|(path, _)| path.ends_with(".rs")) {
        match rust::Source::parse(text) {
            Ok(source) => {
                findings.extend(packed_lets::check(path, &source));
                findings.extend(prose::check(path, &source));
                sources.push((path.as_str(), source.syntax));
            }
            Err(error) => findings.push(format!("{path}: {error}")),
        }
    }
    findings.extend(imports::mutual_imports(&sources));
    findings
}

/// The path and the text of each file.
type Files = [(String, String)];

/// Returns the path and the following text for each `marker` in the files that end with `suffix`.
///
/// Skips xtask, whose own source contains the markers.
fn text_after<'a>(files: &'a Files, suffix: &str, marker: &str) -> Vec<(&'a str, &'a str)> {
    let files =
        files.iter().filter(|(path, _)| path.ends_with(suffix) && !path.starts_with("xtask"));
    files
        .flat_map(|(path, text)| text.split(marker).skip(1).map(|rest| (path.as_str(), rest)))
        .collect()
}

/// Finds unit tests in crates with `test = false`.
fn unreachable_tests(files: &Files) -> Vec<String> {
    let manifests = text_after(files, "Cargo.toml", "\ntest = false");
    let sources: Vec<_> =
        manifests.iter().map(|(path, _)| path.replace("Cargo.toml", "src")).collect();
    let tests = text_after(files, ".rs", "#[cfg(test)]").into_iter();
    let unreachable = tests.filter(|(path, _)| sources.iter().any(|src| path.starts_with(src)));
    unreachable
        .map(|(path, _)| format!("{path}: unit tests never run here; move them to tests/it"))
        .collect()
}

/// Finds long tests in the packages that `cargo xtask test LAYER` runs, which would leave them out.
fn long_tests_of_verdicts(files: &Files) -> Vec<String> {
    let folders = judged_crates().into_iter().map(|name| format!("{}/", crate_folder(name)));
    let folders: Vec<_> = folders.chain(["tests/".to_owned()]).collect();
    let long = text_after(files, ".rs", &format!("#[ignore = {LONG:?}]")).into_iter();
    // No layer's verdict runs the solutions of the projects.
    long.filter(|(path, _)| !path.starts_with(SOLUTIONS))
        .filter(|(path, _)| folders.iter().any(|folder| path.starts_with(folder)))
        .map(|(path, _)| {
            format!("{path}: a layer's verdict would skip a long test; use virtual time")
        })
        .collect()
}

/// Whether `source` reads a path within the tree when it is compiled.
fn compiles_path_in(source: &str) -> bool {
    PATH_VARIABLES.iter().any(|variable| source.contains(&format!("env!(\"{variable}")))
}

/// Whether a file pauses tokio's clock by itself.
fn pauses_clock_without_seed(path: &str, source: &str) -> bool {
    path.ends_with(".rs")
        && !MAY_PAUSE_CLOCK.contains(&path)
        && CLOCK_PAUSES.iter().any(|pause| source.contains(pause))
}

/// Whether a text names an absolute path below `folder`. Addresses on the web do not count.
fn mentions_path(text: &str, folder: &str) -> bool {
    text.match_indices(folder).any(|(start, _)| {
        !text[..start].ends_with(|c: char| c.is_alphanumeric() || ".-_".contains(c))
    })
}

/// Finds dependencies between crates that the table in the documentation does not allow.
fn undeclared_dependencies(table: &Allowed, packages: &[Package]) -> Vec<String> {
    let mut findings = Vec::new();
    let workspace_crates: Vec<&str> =
        packages.iter().map(|package| package.name.as_str()).collect();

    for package in packages {
        let name = package.name.as_str();
        if !package.manifest_path.as_str().contains("/crates/") {
            continue;
        }
        let Some(allowed) = table.get(name) else {
            findings.push(format!("{ARCHITECTURE}: no row says what {name} may depend on"));
            continue;
        };

        for dependency in &package.dependencies {
            let used = dependency.name.as_str();
            // A crate lists itself to turn on its feature `testing` for its own tests.
            let for_tests = dependency.kind == DependencyKind::Development
                && (used == name || TEST_TOOLS.contains(&used));
            if workspace_crates.contains(&used)
                && !for_tests
                && !allowed.contains(&dependency.name)
                && *allowed != ["all"]
            {
                findings.push(format!("{name} may not depend on {used}: see {ARCHITECTURE}"));
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "| crate | may depend on |\n|---|---|\n| `a`, `b`, `simulator` | nothing |\n\
                         | `c` | `a` |\n| `d` | all |\n";

    #[test]
    fn long_test_is_found_only_where_a_verdict_would_skip_it() {
        let count = |path: &str| {
            long_tests_of_verdicts(&[(path.into(), "#[ignore = \"long\"]".into())]).len()
        };
        assert_eq!(
            ["crates/wal/a.rs", "tests/a.rs", "crates/store/synod/a.rs", "tests/projects/a.rs"]
                .map(count),
            [1, 1, 0, 0]
        );
    }

    #[test]
    fn undeclared_dependency_is_found() {
        let package = metadata::example;
        let found =
            |packages: Vec<Package>| undeclared_dependencies(&allowed::read(TABLE), &packages);
        let valid = [
            package("a", "simulator", Some("dev")),
            package("c", "a", None),
            package("d", "b", None),
            package("simulator", "serde", None),
        ];
        assert!(found(valid.to_vec()).is_empty());
        assert_eq!(found([valid.to_vec(), vec![package("b", "a", None)]].concat()).len(), 1);
        assert_eq!(found(vec![package("new", "serde", None)]).len(), 1);
    }

    #[test]
    fn unreachable_tests_are_found() {
        let files = [
            ("a/Cargo.toml", "[lib]\ntest = false"),
            ("a/src/lib.rs", "#[cfg(test)]"),
            ("a/tests/it.rs", "#[cfg(test)]"),
        ];
        let files = files.map(|(path, text)| (path.to_owned(), text.to_owned()));
        assert_eq!(unreachable_tests(&files).len(), 1);
    }

    #[test]
    fn path_is_found_only_if_it_is_read_at_compile_time() {
        assert!(compiles_path_in("Path::new(env!(\"CARGO_MANIFEST_DIR\"))"));
        assert!(compiles_path_in("option_env!(\"CARGO_BIN_EXE_synod\")"));
        assert!(!compiles_path_in("env::var(\"CARGO_MANIFEST_DIR\")"));
        assert!(!compiles_path_in("env!(\"CARGO_PKG_VERSION\")"));
    }

    #[test]
    fn paused_clock_is_found_outside_of_virtual_time() {
        let source = format!("#[tokio::test({} = true)]", CLOCK_PAUSES[0]);
        assert_eq!(check_file("crates/a/tests/it/main.rs", &source).len(), 1);
        assert_eq!(check_file(MAY_PAUSE_CLOCK[0], &source).len(), 0);
    }

    #[test]
    fn url_does_not_count_as_path() {
        assert!(mentions_path("see /srv/x", "/srv/"));
        assert!(!mentions_path("https://example.org/srv/x", "/srv/"));
    }
}
