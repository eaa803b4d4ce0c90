//! The test programs of the workspace, and the commands that run them with other seeds or mutants.
//!
//! A *mutant* is a deliberate bug that a test must catch.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{
    Workspace,
    process::{cargo, isolated, run_inherited, run_with_timeout, stdout},
};

/// Marks the names of tests that measure real time. They run alone, after all others.
pub(crate) const TIMING_PREFIX: &str = "timing_";

/// The module of the tests that catch mutants; see `sim::mutants`.
pub(crate) const MUTATION_TESTS: &str = "mutants::";

/// The timeout of one test program in `soak` and `mutants`.
const TIMEOUT: Duration = Duration::from_secs(4 * 60 * 60);

/// The test program of one package.
#[derive(Debug)]
pub(crate) struct Program {
    /// The name of the package's folder.
    pub(crate) name: String,
    pub(crate) path: PathBuf,
    pub(crate) folder: PathBuf,
}

impl Program {
    /// Returns a command that runs the program as cargo would.
    pub(crate) fn command(&self) -> Command {
        let mut command = isolated(&self.path);
        command.current_dir(&self.folder).env("CARGO_MANIFEST_DIR", &self.folder);
        command
    }

    /// Counts the tests that `filter` selects.
    pub(crate) fn count(&self, filter: &[&str]) -> Result<usize> {
        Ok(stdout(self.command().arg("--list").args(filter))?.matches(": test\n").count())
    }
}

/// Builds all test programs. Cargo's progress goes to standard error.
pub(crate) fn build(workspace: &Workspace) -> Result<Vec<Program>> {
    let mut build = cargo(&workspace.root);
    build.args(["test", "--workspace", "--tests", "--no-run"]);
    build.args(["--message-format", "json-render-diagnostics"]).stderr(Stdio::inherit());
    let messages = stdout(&mut build).context("the tests could not be built")?;
    let messages = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let tests = messages.filter(|message| message["profile"]["test"] == true);
    let program = |message: Value| {
        let path = PathBuf::from(message["executable"].as_str()?);
        let folder = Path::new(message["manifest_path"].as_str()?).parent()?.to_owned();
        Some(Program { name: folder.file_name()?.to_str()?.to_owned(), path, folder })
    };
    Ok(tests.filter_map(program).collect())
}

/// Runs rounds of all tests until `hours` have passed, and keeps the output of each failure.
pub(crate) fn soak(workspace: &Workspace, hours: u64, only: &[String]) -> Result<bool> {
    let mut programs = build(workspace)?;
    programs.retain(|program| only.is_empty() || only.contains(&program.name));
    ensure!(!programs.is_empty(), "no crate is called {}; name its folder", only.join(" or "));
    let logs = workspace.target.join("soak");
    fs::create_dir_all(&logs)?;
    let (started, mut failures) = (Instant::now(), 0);
    // The round number selects the seeds. Starting at the current minute gives each soak new seeds.
    for round in SystemTime::UNIX_EPOCH.elapsed()?.as_secs() / 60.. {
        for program in &programs {
            let mut failure_output = String::new();
            for filter in [["--skip", TIMING_PREFIX], [TIMING_PREFIX, "--test-threads=1"]] {
                let mut command = program.command();
                command.arg("--include-ignored").args(filter).env("SYNOD_SOAK", round.to_string());
                let result = run_with_timeout(&mut command, TIMEOUT)?;
                failure_output.extend((!result.succeeded()).then(|| result.combined()));
            }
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

/// Runs one test with one seed.
pub(crate) fn replay(workspace: &Workspace, test: &str, seed: u64, trace: bool) -> Result<bool> {
    let (filter, mut results) = ([test, "--exact", "--include-ignored"], Vec::new());
    for program in build(workspace)? {
        if program.count(&filter)? > 0 {
            let mut command = program.command();
            // Pass these on: a failure may reproduce only in soak mode or with a mutant enabled.
            for name in ["SYNOD_SOAK", "SYNOD_MUTANT"] {
                command.envs(std::env::var_os(name).map(|value| (name, value)));
            }
            command.args(filter).arg("--nocapture").env("SYNOD_SEED", seed.to_string());
            results.push(run_inherited(command.envs(trace.then_some(("SYNOD_TRACE", "1"))))?);
        }
    }
    ensure!(!results.is_empty(), "there is no test {test}; give the name that the failure printed");
    Ok(!results.contains(&false))
}

/// Runs only the mutation tests, and prints how each mutant was caught.
pub(crate) fn mutants(workspace: &Workspace) -> Result<bool> {
    let (mut caught, mut mutation_tests) = (0, 0);
    for program in build(workspace)? {
        let result =
            run_with_timeout(program.command().args([MUTATION_TESTS, "--show-output"]), TIMEOUT)?;
        mutation_tests += program.count(&[MUTATION_TESTS])?;
        caught += print_lines(&result.stdout, "caught ");
        if !result.succeeded() {
            eprintln!("{}", result.combined());
        }
    }
    println!("{caught} of {mutation_tests} mutation tests caught their mutant");
    Ok(caught == mutation_tests)
}

/// Prints the lines that begin with `prefix`, and counts them.
fn print_lines(text: &str, prefix: &str) -> usize {
    text.lines().filter(|line| line.starts_with(prefix)).inspect(|line| println!("{line}")).count()
}
