//! The test programs of the workspace, and the commands that run them with other seeds.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::OnceLock,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, Result, ensure};
use cargo_metadata::{Artifact, Message, Package, PackageId, Target, diagnostic::DiagnosticLevel};

use crate::{
    Workspace,
    depth::Depth,
    metadata, outline,
    process::{isolated, run_with_timeout, stdout},
};

/// Marks the names of tests that measure real time. They run alone.
pub(crate) const TIMING_PREFIX: &str = "timing_";

/// The reason in `#[ignore = "long"]`, which leaves a test to `test-all --long`.
pub(crate) const LONG: &str = "long";

/// The environment variable that names the enabled mutant. It lacks the prefix `SYNOD_`, because
/// tests hide such variables from the processes that they start.
pub(crate) const MUTANT_VARIABLE: &str = "XTASK_MUTANT";

/// The timeout of one test program in `soak`.
const TIMEOUT: Duration = Duration::from_secs(4 * 60 * 60);

/// What a build does with the compiler's warnings.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Warnings {
    Shown,
    Hidden,
}

/// The test program of one package.
#[derive(Debug)]
pub(crate) struct Program {
    /// The name of the package's folder.
    pub(crate) name: String,
    pub(crate) package: String,
    pub(crate) path: PathBuf,
    pub(crate) folder: PathBuf,
    /// Whether the program has the unit tests of a library.
    pub(crate) is_library: bool,
    /// The binaries of the package by their names, which its tests may start.
    pub(crate) binaries: BTreeMap<String, PathBuf>,
    /// Read at its first use, and kept because each failed test needs it again.
    outline: OnceLock<Vec<outline::Function>>,
}

impl Program {
    /// Returns a program whose tests are the shell scripts in `folder`.
    #[cfg(test)]
    pub(crate) fn of_scripts(folder: &Path) -> Self {
        Self {
            name: "wal".to_owned(),
            package: "wal".to_owned(),
            path: "sh".into(),
            folder: folder.to_owned(),
            is_library: false,
            binaries: BTreeMap::new(),
            outline: OnceLock::new(),
        }
    }

    /// Returns a command that runs the program as cargo would.
    pub(crate) fn command(&self) -> Command {
        let mut command = isolated(&self.path);
        command.current_dir(&self.folder).env("CARGO_MANIFEST_DIR", &self.folder);
        command.env("CARGO_PKG_NAME", &self.package);
        for (name, path) in &self.binaries {
            command.env(format!("CARGO_BIN_EXE_{name}"), path);
        }
        command
    }

    /// Returns a command that runs one test, and shows its output.
    pub(crate) fn test_command(&self, test: &str) -> Command {
        let mut command = self.command();
        command.args([test, "--exact", "--include-ignored", "--nocapture"]);
        command.env("RUST_BACKTRACE", "0");
        command
    }

    pub(crate) fn has_test(&self, test: &str) -> Result<bool> {
        Ok(!self.list(&[test, "--exact", "--include-ignored"])?.is_empty())
    }

    /// Returns the repository, or the copy of it, from which the program was built.
    pub(crate) fn root(&self) -> &Path {
        self.folder
            .ancestors()
            .find(|folder| folder.join("Cargo.lock").exists())
            .unwrap_or(&self.folder)
    }

    /// Returns the functions of the package's integration tests, in source order.
    pub(crate) fn outline(&self) -> Result<&[outline::Function]> {
        if let Some(functions) = self.outline.get() {
            return Ok(functions);
        }
        let folder = self.folder.strip_prefix(self.root()).unwrap_or(&self.folder);
        let functions = outline::read(self.root(), &folder.join("tests/it"))?;
        Ok(self.outline.get_or_init(|| functions))
    }

    /// Returns the full names of the tests that `filter` selects.
    pub(crate) fn list(&self, filter: &[&str]) -> Result<Vec<String>> {
        let list = stdout(self.command().arg("--list").args(filter))?;
        Ok(list.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
    }
}

/// Returns the packages that have a test program with their default features.
pub(crate) fn packages_with_tests(workspace: &Workspace) -> Result<Vec<String>> {
    let is_tested = |target: &Target| target.test && target.required_features.is_empty();
    let packages = metadata::packages(&workspace.root)?.into_iter();
    let tested = packages.filter(|package| package.targets.iter().any(is_tested));
    Ok(tested.map(|package| package.name.into_inner()).collect())
}

/// Builds all test programs. Cargo's progress goes to standard error.
pub(crate) fn build(workspace: &Workspace) -> Result<Vec<Program>> {
    let mut build = workspace.cargo("test");
    build.arg("--workspace");
    build_with(build, Warnings::Shown)
}

/// Builds the test programs of `packages`.
pub(crate) fn build_packages(
    workspace: &Workspace,
    packages: &[&str],
    warnings: Warnings,
) -> Result<Vec<Program>> {
    let mut build = workspace.cargo("test");
    build.args(packages.iter().flat_map(|package| ["--package", package]));
    build_with(build, warnings)
}

/// Builds the test programs of the packages that a `cargo test` command selects.
pub(crate) fn build_with(mut build: Command, warnings: Warnings) -> Result<Vec<Program>> {
    build.args(["--tests", "--no-run"]);
    let artifacts = compile(&mut build, warnings)?.context("the tests could not be built")?;
    let packages = metadata::packages(build.get_current_dir().unwrap_or(Path::new(".")))?;

    let tests = artifacts.iter().filter(|artifact| artifact.profile.test);
    Ok(tests.filter_map(|test| program_of(test, &artifacts, &packages)).collect())
}

/// Builds the one binary that a `cargo build` command selects. Returns `None` if it does not compile.
pub(crate) fn build_binary(mut build: Command, warnings: Warnings) -> Result<Option<PathBuf>> {
    let Some(artifacts) = compile(&mut build, warnings)? else { return Ok(None) };
    let path = artifacts.into_iter().find_map(|artifact| artifact.executable);
    Ok(Some(path.context("cargo has built no binary")?.into()))
}

/// Runs a build, and prints its diagnostics. Returns what cargo has built, or `None` if the build has failed.
pub(crate) fn compile(build: &mut Command, warnings: Warnings) -> Result<Option<Vec<Artifact>>> {
    build.args(["--message-format", "json"]).stderr(Stdio::inherit());
    let output = build.output().context("cannot run cargo")?;

    let mut artifacts = Vec::new();
    // A library is compiled once more for its unit tests, so a diagnostic may come twice.
    let mut shown = BTreeSet::new();
    for message in Message::parse_stream(&*output.stdout) {
        match message.context("cannot read cargo's messages")? {
            Message::CompilerArtifact(artifact) => artifacts.push(artifact),
            Message::CompilerMessage(compiler) => {
                let is_warning = compiler.message.level == DiagnosticLevel::Warning;
                if (warnings == Warnings::Shown || !is_warning)
                    && let Some(text) = compiler.message.rendered
                    && shown.insert(text.clone())
                {
                    eprint!("{text}");
                }
            }
            _ => {}
        }
    }
    Ok(output.status.success().then_some(artifacts))
}

/// Returns the program of `test`, which is one of the `artifacts` of a build.
pub(crate) fn program_of(
    test: &Artifact,
    artifacts: &[Artifact],
    packages: &[Package],
) -> Option<Program> {
    let package = packages.iter().find(|package| package.id == test.package_id)?;
    let folder = package.manifest_path.parent()?;
    Some(Program {
        name: folder.file_name()?.to_owned(),
        package: package.name.to_string(),
        path: test.executable.as_ref()?.into(),
        folder: folder.into(),
        is_library: test.target.is_lib(),
        binaries: binaries_of(&package.id, artifacts),
        outline: OnceLock::new(),
    })
}

/// Finds the binaries of one package among the artifacts of a build.
fn binaries_of(package: &PackageId, artifacts: &[Artifact]) -> BTreeMap<String, PathBuf> {
    let mut binaries = BTreeMap::new();
    for artifact in artifacts {
        if artifact.package_id == *package
            && !artifact.profile.test
            && let Some(path) = &artifact.executable
        {
            binaries.insert(artifact.target.name.clone(), path.into());
        }
    }
    binaries
}

/// Runs rounds of all tests until `hours` have passed, and keeps the output of each failure.
pub(crate) fn soak(workspace: &Workspace, hours: u64, only: &[String]) -> Result<bool> {
    let mut programs = build(workspace)?;
    programs.retain(|program| only.is_empty() || only.contains(&program.name));
    ensure!(!programs.is_empty(), "no crate is called {}; name its folder", only.join(" or "));
    let logs = workspace.target.join("soak");
    fs::create_dir_all(&logs)?;

    let started = Instant::now();
    let mut failures = 0;
    // The round number selects the seeds. Starting at the current minute gives each soak new seeds.
    for round in SystemTime::UNIX_EPOCH.elapsed()?.as_secs() / 60.. {
        for program in &programs {
            let failure_output = soak_once(program, round)?;
            let verdict = if failure_output.is_empty() { "ok    " } else { "FAILED" };
            println!(
                "{verdict} {:>6} s  round {round}  {}",
                started.elapsed().as_secs(),
                program.name
            );
            if !failure_output.is_empty() {
                failures += 1;
                let log = logs.join(format!("{}-{round}.log", program.name));
                fs::write(&log, &failure_output)?;
                print_lines(&failure_output, "replay: ");
                println!("the output is kept in {}", log.display());
            }
        }
        if started.elapsed().as_secs() / 3600 >= hours {
            break;
        }
    }

    println!("{failures} failed");
    Ok(failures == 0)
}

/// Runs all tests of `program` with the seeds of `round`. Returns the output of the failed runs.
fn soak_once(program: &Program, round: u64) -> Result<String> {
    let mut failure_output = String::new();
    for filter in [["--skip", TIMING_PREFIX], [TIMING_PREFIX, "--test-threads=1"]] {
        let mut command = program.command();
        command.arg("--include-ignored").args(filter);
        Depth::apply_soak_round(round, &mut command);
        let result = run_with_timeout(&mut command, TIMEOUT)?;
        if !result.succeeded() {
            failure_output += &result.combined();
        }
    }
    Ok(failure_output)
}

/// Prints the lines that begin with `prefix`.
fn print_lines(text: &str, prefix: &str) {
    for line in text.lines().filter(|line| line.starts_with(prefix)) {
        println!("{line}");
    }
}
