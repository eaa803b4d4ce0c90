//! `cargo xtask COMMAND`: the project's development commands.
//!
//! Only `exercise`, `fix`, `golden`, `lab --export-broken` and `bench ... --write` change tracked files.

mod bench;
mod book;
mod depth;
mod exercise;
mod failure;
mod figures;
mod lab;
mod lint;
mod markdown;
mod metadata;
mod mutants;
mod outline;
mod package;
mod parallel;
mod process;
mod programs;
mod project;
mod project_table;
mod quotes;
mod replay;
mod rust;
mod test_all;
mod test_layer;
mod tidy;
mod tree;
mod upgrade;

use std::{
    fs,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use process::{cargo, run_inherited};

/// The layers in the order of study, which is that of the book.
const LAYERS: [&str; 10] = [
    "viewservice",
    "pbservice",
    "wal",
    "paxos",
    "paxosrsm",
    "kvpaxos",
    "shardmaster",
    "shardkv",
    "lockmgr",
    "txn2pc",
];

/// The crates in `crates/base`, below the layers.
const BASE: [&str; 3] = ["protocol", "net", "table"];

/// The crates in `crates/store`, above the layers.
const STORE: [&str; 4] = ["datastore", "cluster", "gateway", "synod"];

/// The crates in `crates/tools`.
const TOOLS: [&str; 12] = [
    "simulator",
    "history-checker",
    "group-simulation",
    "consensus-suite",
    "layer-simulations",
    "layer-suites",
    "process-cluster",
    "lab",
    "virtual-time",
    "virtual-hardware",
    "project",
    "project-suites",
];

/// Returns the folder of a package in `crates` or in `tests/projects`, as a path in the repository.
fn crate_folder(package: &str) -> String {
    if BASE.contains(&package) {
        format!("crates/base/{package}")
    } else if STORE.contains(&package) {
        format!("crates/store/{package}")
    } else if TOOLS.contains(&package) {
        format!("crates/tools/{package}")
    } else if let Some(name) = package.strip_prefix("project-") {
        format!("{}/{name}", project_table::SOLUTIONS)
    } else {
        format!("crates/{package}")
    }
}

/// The package in `xtask/features`, which says what it is for.
const SHARED_FEATURES: &str = "shared-features";

/// Development commands of Synod.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
enum Command {
    /// Run `synod demo`, from a build that the tests use too.
    #[command(disable_help_flag = true)]
    Demo(Arguments),
    /// Write a layer yourself: list the exercises, or set one up.
    Exercise(exercise::Options),
    /// Build a layer of your own design: list the projects, begin one, get its verdict, or run it.
    Project(project::Options),
    /// Run the tests of one layer, simplest first, then those above. The last line is the verdict.
    Test(test_layer::Options),
    /// Run the tests of the layers, then those of all other crates. Ends with the verdict.
    TestAll(test_all::Options),
    /// Check the formatting, and run `tidy`, clippy and rustdoc.
    Lint,
    /// Check crate dependencies, file lengths, imports, packed lets, links, quotes, figures, exercises and doc comments.
    Tidy,
    /// Build the book with the API docs and the lab into `target/book`. Needs `mdbook`.
    Book,
    /// Rewrite the figures of the book from their runs and scripts.
    Figures,
    /// Build and check the registry packages of `cluster` and the crates below it. Publish nothing.
    Package,
    /// Check against the last release, from git: upgrade its running nodes, and build its programs.
    Upgrade(upgrade::Options),
    /// Format the code and apply clippy's suggestions.
    Fix,
    /// Rewrite golden files with the current output of the tests. Review each changed line.
    Golden {
        /// Run only tests whose name contains this.
        name: Option<String>,
    },
    /// Search for failures with many more seeds and deeper searches than `test-all`.
    Soak {
        /// Start no new round after this many hours; 0 runs one round.
        #[arg(long, default_value_t = 4)]
        hours: u64,
        /// Run only the crates in these folders.
        crates: Vec<String>,
    },
    /// Run one test, and explain its failure with all events.
    Replay(replay::Options),
    /// Show a layer at work in the browser: step back, cause faults, break a rule.
    #[command(disable_help_flag = true)]
    Lab(Arguments),
    /// Check that a test catches each mutant (a deliberate bug), or show one mutant.
    Mutants(mutants::Options),
    /// Run the whole store in virtual time: `--seeds A..B`, or `--seed N --trace`.
    Virtual(Arguments),
    /// Measure tables of docs/reference/performance.md, such as `peers` or `all`, or run `synod bench`.
    Bench(Arguments),
    /// Kill real processes at random under load: `--duration 60s`, `--seed N`.
    Chaos(Arguments),
}

/// Arguments that are passed on unchanged.
#[derive(Debug, clap::Args)]
struct Arguments {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

/// The repository and its build folder.
#[derive(Debug)]
struct Workspace {
    root: PathBuf,
    target: PathBuf,
}

impl Workspace {
    /// Finds the repository that contains `folder`.
    ///
    /// The path must not be compiled in. Cargo builds nothing again for a copy of a built tree, so
    /// the commands of the copy would change the files of the original.
    fn containing(folder: &Path) -> Result<Self> {
        let root = folder.ancestors().find(|root| root.join("xtask/Cargo.toml").is_file());
        let root = root.context("this folder is not in a copy of Synod; run xtask inside one")?;
        let target = match std::env::var_os("CARGO_TARGET_DIR") {
            Some(folder) => root.join(folder),
            None => root.join("target"),
        };
        Ok(Self { root: root.to_owned(), target })
    }

    /// Lists the files outside the build folder and the folders that `.gitignore` names. It does not
    /// ask git, which knows nothing of a source archive.
    fn files(&self) -> Result<Vec<String>> {
        let gitignore = fs::read_to_string(self.root.join(".gitignore")).unwrap_or_default();
        let ignored: Vec<_> =
            gitignore.lines().filter_map(|line| line.strip_suffix('/')).chain([".git"]).collect();

        let mut files = Vec::new();
        let mut folders = vec![self.root.clone()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(&folder).context(format!("cannot list {folder:?}"))? {
                let entry = entry?;
                let kind = entry.file_type()?;
                let path = entry.path();
                if path == self.target || ignored.iter().any(|name| path.ends_with(name)) {
                    continue;
                }
                if kind.is_dir() {
                    folders.push(path);
                } else if kind.is_file() {
                    files.push(path.strip_prefix(&self.root)?.to_string_lossy().into_owned());
                }
            }
        }
        files.sort();
        Ok(files)
    }

    /// Returns a cargo command that shares the builds of its dependencies with all others from here.
    fn cargo(&self, subcommand: &str) -> std::process::Command {
        let mut command = cargo(&self.root);
        command.args([subcommand, "--package", SHARED_FEATURES, "--target-dir"]).arg(&self.target);
        command
    }

    /// Builds the binary `name` as the tests do, and replaces this process with it.
    fn exec(&self, name: &str, arguments: &[String]) -> Result<bool> {
        let mut build = self.cargo("build");
        build.args(["--package", name, "--bin", name]);
        ensure!(run_inherited(&mut build)?, "{name} does not compile");
        let path = self.target.join("debug").join(name);
        let error = std::process::Command::new(&path).args(arguments).exec();
        Err(error).context(format!("cannot run {}", path.display()))
    }

    /// Runs a command of the optimized binary.
    fn synod(&self, command: &str, arguments: &[String]) -> Result<bool> {
        let mut run = cargo(&self.root);
        run.args(["run", "--quiet", "--release", "--package", "synod", "--", command]);
        run_inherited(run.args(arguments))
    }
}

fn main() -> ExitCode {
    match run(Command::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs one command. Returns false if a check failed.
fn run(command: Command) -> Result<bool> {
    let workspace = Workspace::containing(&std::env::current_dir()?)?;
    process::raise_open_file_limit();

    match command {
        Command::Demo(rest) => {
            workspace.exec("synod", &[vec!["demo".into()], rest.arguments].concat())
        }
        Command::Exercise(options) => exercise::run(&workspace, &options).map(|()| true),
        Command::Project(options) => project::run(&workspace, &options),
        Command::Test(options) => test_layer::run(&workspace, &options),
        Command::TestAll(options) => test_all::run(&workspace, &options),
        Command::Lint => lint::run(&workspace),
        Command::Tidy => tidy::run(&workspace),
        Command::Book => book::run(&workspace).map(|()| true),
        Command::Figures => figures::run(&workspace),
        Command::Package => package::run(&workspace),
        Command::Upgrade(options) => upgrade::run(&workspace, &options),
        Command::Fix => fix(&workspace),
        Command::Golden { name } => golden(&workspace, name),
        Command::Soak { hours, crates } => {
            let exercises_pass = test_layer::check_exercises(&workspace, &crates)?;
            let tests_pass = programs::soak(&workspace, hours, &crates)?;
            Ok(exercises_pass && tests_pass)
        }
        Command::Replay(options) => replay::run(&workspace, &options),
        Command::Lab(rest) => lab::run(&workspace, &rest.arguments),
        Command::Mutants(options) => mutants::run(&workspace, &options),
        Command::Virtual(rest) => workspace.exec("virtual-store", &rest.arguments),
        Command::Bench(rest) => bench::run(&workspace, &rest.arguments),
        Command::Chaos(rest) => workspace.synod("chaos", &rest.arguments),
    }
}

fn fix(workspace: &Workspace) -> Result<bool> {
    let mut clippy = cargo(&workspace.root);
    clippy.args(["clippy", "--workspace", "--all-targets", "--fix"]);
    let fixed = run_inherited(clippy.args(["--allow-dirty", "--allow-staged"]))?;
    // Format last, since clippy's fixes may need formatting.
    let formatted = run_inherited(cargo(&workspace.root).args(["fmt", "--all"]))?;
    Ok(fixed && formatted)
}

fn golden(workspace: &Workspace, name: Option<String>) -> Result<bool> {
    let mut test = cargo(&workspace.root);
    test.args(["test", "--workspace", "--tests", "--no-fail-fast", "--"]).args(name);
    run_inherited(test.env("UPDATE_GOLDENFILES", "1"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workspace_is_the_innermost_tree_around_the_folder() -> Result<()> {
        let folder = tempfile::tempdir()?;
        let original = folder.path().join("original");
        let copy = original.join("target/copy");
        for root in [&original, &copy] {
            fs::create_dir_all(root.join("xtask"))?;
            fs::write(root.join("xtask/Cargo.toml"), "")?;
        }

        assert_eq!(Workspace::containing(&original)?.root, original);
        assert_eq!(Workspace::containing(&copy.join("crates/wal"))?.root, copy);
        assert!(Workspace::containing(folder.path()).is_err());
        Ok(())
    }
}
