//! The stage `programs`: what follows the docs of the last release works with today's code.
//!
//! The stage applies the changelog's upgrade steps to a copy of the release, as [`breaks`] lists them. Each
//! Rust program of that copy must then compile against today's crates, and each documented session must
//! pass with today's binary. For each step there is a further copy that lacks this step. What the step is
//! for must fail there, so that the changelog asks for no needless work.

mod breaks;
mod compiler;
mod doc_programs;
mod manifest;
mod subjects;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use breaks::Break;
use cargo_metadata::Artifact;
use compiler::Compiler;
use subjects::{Kind, Subject};

use crate::{
    Workspace, metadata,
    parallel::{self, Threads},
    process::{ProcessOutput, catch_interrupt, is_interrupted, run_with_timeout},
    programs::{self, Program, Warnings},
    project_table::MY_PROJECTS,
    tree::{Tree, read_files, read_tree, write_tree},
};

/// The table of the deliberate breaks.
const BREAKS: &str = "tests/programs-0.1/breaks.toml";

/// What the release's `cargo xtask project NAME` has generated, in a folder for each name.
const STARTERS: &str = "tests/programs-0.1/starters";

/// The test program of `synod` that runs the release's sessions.
const SESSIONS: &str = "released-sessions";

/// The environment variable from which that program takes the root of the release's pages.
const RELEASE_VARIABLE: &str = "XTASK_RELEASE";

/// The timeout of one session, or of one run of the compiler.
const TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// The number of sessions that run at once on each core, beside one compiler. They wait most of the time.
const SESSIONS_PER_CORE: usize = 3;

/// How many lines of a failure's output are shown.
const SHOWN_LINES: usize = 60;

/// The release's sources with some upgrade steps applied, in memory and in a folder.
struct Sources {
    tree: Tree,
    folder: PathBuf,
}

/// How a program or a session has fared with today's code.
#[derive(Debug, PartialEq)]
enum Outcome {
    Works,
    /// With the output that says why.
    Fails(String),
}

impl Outcome {
    fn of(output: &ProcessOutput) -> Self {
        if output.succeeded() { Self::Works } else { Self::Fails(output.combined()) }
    }
}

/// One check of a program or a session.
struct Job<'a> {
    subject: Subject,
    sources: &'a Sources,
    /// The break whose step `sources` lack, so that the subject must fail. With `None`, it must work.
    unrepaired: Option<&'a Break>,
}

/// Runs the stage on the sources in `release`. Returns false if it has found something.
pub(crate) fn run(workspace: &Workspace, release: &Path) -> Result<bool> {
    let started = Instant::now();
    let read = |path| fs::read_to_string(workspace.root.join(path)).context(path);
    let breaks = breaks::parse(&read(BREAKS)?, &read("CHANGELOG.md")?).context(BREAKS)?;

    let folder = workspace.target.join("upgrade/programs");
    let released = read_release(workspace, release)?;
    let write = |name: &str, tree| {
        let folder = folder.join(name);
        write_tree(&folder, &tree).map(|()| Sources { tree, folder })
    };
    let upgraded = write("upgraded", breaks::apply_all(&breaks, &released).context(BREAKS)?)?;
    let mut unrepaired = Vec::new();
    for index in 0..breaks.len() {
        let tree = breaks::apply_all_but(&breaks, index, &released);
        unrepaired.push(write(&format!("without-step-{}", index + 1), tree)?);
    }

    let artifacts = build_today(workspace)?;
    let packages = metadata::packages(&workspace.root)?;
    let is_sessions = |artifact: &&Artifact| artifact.target.name == SESSIONS;
    let sessions = artifacts.iter().find(is_sessions);
    let sessions = sessions.and_then(|test| programs::program_of(test, &artifacts, &packages));
    let sessions = sessions.context("cargo has not built the tests of the sessions")?;
    let compiler = Compiler::new(&workspace.root, packages, &artifacts, folder.join("checked"));

    let jobs = list_jobs(&upgraded, &breaks, &unrepaired, &sessions.list(&[])?)?;
    let finding_count = run_jobs(&jobs, &compiler, &sessions)?;

    let seconds = started.elapsed().as_secs();
    if finding_count == 0 {
        println!("programs: ok, in {seconds} s: {}", summary(&jobs));
    } else {
        println!("programs: FAILED, in {seconds} s: {finding_count} of {} checks", jobs.len());
        println!("Undo a break that is an accident. A deliberate one needs an upgrade step in");
        println!("CHANGELOG.md, and an entry in {BREAKS}.");
    }
    Ok(finding_count == 0)
}

/// Reads the release's code and pages, and adds the crates of a reader who has begun all projects.
fn read_release(workspace: &Workspace, release: &Path) -> Result<Tree> {
    let at = |root: PathBuf| Workspace { target: root.join("target"), root };
    let mut paths = at(release.to_owned()).files()?;
    paths.retain(|path| [".rs", ".md", "Cargo.toml"].iter().any(|end| path.ends_with(end)));
    let mut tree = read_files(release, paths);

    for (path, bytes) in read_tree(&at(workspace.root.join(STARTERS)))? {
        // The command copies this file, and generates the others.
        if let Some(name) = path.strip_suffix("/Cargo.toml") {
            let starter = format!("crates/tools/project/starters/{name}.rs");
            let starter = fs::read(release.join(&starter)).context(starter)?;
            tree.insert(format!("{MY_PROJECTS}/{name}/src/lib.rs"), starter);
        }
        tree.insert(format!("{MY_PROJECTS}/{path}"), bytes);
    }
    Ok(tree)
}

/// Builds today's libraries, the binary and the tests of the sessions.
///
/// With a test among its targets, cargo gives each crate the features that it has in `test-all`, and so
/// reuses that build. The features of `swaps` add the libraries raft-rs and redb.
fn build_today(workspace: &Workspace) -> Result<Vec<Artifact>> {
    let mut build = workspace.cargo("build");
    build.args(["--workspace", "--features", "swaps/raft,swaps/redb", "--lib", "--test", SESSIONS]);
    programs::compile(&mut build, Warnings::Hidden)?.context("today's crates do not compile")
}

/// Lists a job for each subject of the upgraded sources, and one for each subject that a break names.
fn list_jobs<'a>(
    upgraded: &'a Sources,
    breaks: &'a [Break],
    unrepaired: &'a [Sources],
    sessions: &[String],
) -> Result<Vec<Job<'a>>> {
    let mut jobs = Vec::new();
    for subject in subjects::find(&upgraded.tree, sessions)? {
        jobs.push(Job { subject, sources: upgraded, unrepaired: None });
    }

    for (listed, sources) in breaks.iter().zip(unrepaired) {
        let subjects = subjects::find(&sources.tree, sessions)?;
        for name in &listed.fails {
            let subject = subjects.iter().find(|subject| subject.name == *name).cloned();
            let subject =
                subject.with_context(|| format!("{BREAKS}: the release has no {name:?}"))?;
            jobs.push(Job { subject, sources, unrepaired: Some(listed) });
        }
    }

    jobs.sort_by_key(|job| matches!(job.subject.kind, Kind::Session { .. }));
    Ok(jobs)
}

/// Runs the jobs, whose sessions come last, and prints the findings. Returns their number.
fn run_jobs(jobs: &[Job<'_>], compiler: &Compiler, sessions: &Program) -> Result<usize> {
    catch_interrupt()?;
    let cores = parallel::cores();
    let threads = Threads { from_front: cores, from_back: SESSIONS_PER_CORE * cores };

    let mut finding_count = 0;
    let work = |job: &Job<'_>| check(job, compiler, sessions);
    parallel::in_order(jobs, threads, work, |job, outcome| {
        ensure!(!is_interrupted(), "interrupted");
        let outcome = outcome.with_context(|| format!("cannot check {}", job.subject.name))?;
        if let Some(finding) = finding(&job.subject.name, job.unrepaired, &outcome) {
            println!("FAILED {finding}");
            finding_count += 1;
        }
        Ok(())
    })?;
    Ok(finding_count)
}

fn check(job: &Job<'_>, compiler: &Compiler, sessions: &Program) -> Result<Outcome> {
    let sources = job.sources;
    match &job.subject.kind {
        Kind::Example { path } => compiler.check_example(sources, path),
        Kind::DocProgram { path, code } => compiler.check_doc_program(sources, path, code),
        Kind::Package { folder } => compiler.check_package(sources, folder),
        Kind::DocManifest { manifest } => Ok(compiler.check_dependencies(manifest)),
        Kind::Session { test } => {
            let mut command = sessions.test_command(test);
            command.env(RELEASE_VARIABLE, &sources.folder);
            Ok(Outcome::of(&run_with_timeout(&mut command, TIMEOUT)?))
        }
    }
}

/// Says what is wrong with an outcome, or returns `None` if it is the expected one.
fn finding(name: &str, unrepaired: Option<&Break>, outcome: &Outcome) -> Option<String> {
    match (unrepaired, outcome) {
        (None, Outcome::Works) | (Some(_), Outcome::Fails(_)) => None,
        (None, Outcome::Fails(output)) => {
            let lines: Vec<_> = output.trim().lines().take(SHOWN_LINES).collect();
            Some(format!("{name}\n    {}", lines.join("\n    ")))
        }
        (Some(listed), Outcome::Works) => Some(format!(
            "{name}\n    It works without this upgrade step, so {BREAKS} must not list it:\n    {}",
            listed.step
        )),
    }
}

/// Counts what has been checked.
fn summary(jobs: &[Job<'_>]) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    for job in jobs.iter().filter(|job| job.unrepaired.is_none()) {
        *counts.entry(job.subject.kind.plural()).or_default() += 1;
    }
    let counts: Vec<_> = counts.iter().map(|(kind, count)| format!("{count} {kind}")).collect();

    let mut broken: Vec<_> = jobs.iter().filter(|job| job.unrepaired.is_some()).collect();
    broken.sort_by_key(|job| &job.subject.name);
    broken.dedup_by_key(|job| &job.subject.name);
    format!("{}; {} of them need an upgrade step", counts.join(", "), broken.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subject_must_work_with_all_steps_and_fail_without_its_own() {
        let listed = Break { step: "Rename it.".into(), fails: Vec::new(), edits: Vec::new() };
        let fails = Outcome::Fails("no such name".into());

        assert_eq!(finding("a.rs", None, &Outcome::Works), None);
        assert_eq!(finding("a.rs", Some(&listed), &fails), None);
        assert_eq!(finding("a.rs", None, &fails).unwrap(), "a.rs\n    no such name");
        assert!(finding("a.rs", Some(&listed), &Outcome::Works).unwrap().ends_with("Rename it."));
    }
}
