//! `cargo xtask mutants`: checks that the tests catch deliberate bugs.
//!
//! All mutants are applied to one copy of the tree, each behind a run-time switch, so that one build
//! serves them all. `docs/reference/testing.md` describes the entries in `tests/mutants`.

mod entry;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use entry::{LAB_PACKAGE, Mutant};
use serde_json::{Value, json};

use crate::{
    Workspace,
    failure::TestRun,
    parallel::{self, Threads},
    process::{ProcessOutput, run_inherited, run_with_timeout},
    programs::{self, MUTANT_VARIABLE, Program, Warnings},
    tree::{Tree, read_tree, text, write_tree},
};

/// The timeout of one test. A test that hangs has not caught its mutant.
const TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// How many lines of a test's output are shown. The reason is at the end.
const SHOWN_LINES: usize = 60;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Show this mutant as a diff, with the failure that it causes.
    name: Option<String>,
    /// Run only the tests in these packages, such as `wal,paxos`. The other mutants must still compile.
    #[arg(long = "in", value_name = "PACKAGES", value_delimiter = ',', conflicts_with_all = ["name", "list"])]
    packages: Vec<String>,
    /// List the mutants and check that they match the source, without building.
    #[arg(long)]
    list: bool,
    /// Exit with an error if a mutant does not match the source, instead of skipping it.
    #[arg(long)]
    strict: bool,
}

/// Runs the command. Returns false if a mutant was not caught.
pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<bool> {
    let (tree, all) = load(workspace)?;
    let is_required = options.strict || options.name.is_some();
    let mut selected = Vec::new();
    let mut failed = 0;
    for mutant in select(&all, options.name.as_deref())? {
        match mutant.locate(&tree) {
            Ok(_) => selected.push(mutant),
            Err(error) if is_required => {
                println!("FAILED  {}: {error}", mutant.name);
                failed += 1;
            }
            Err(error) => println!("skipped {}: {error}", mutant.name),
        }
    }
    if options.name.is_some() {
        for mutant in &selected {
            println!("{}: {}\n\n{}", mutant.name, mutant.why, mutant.diff(&tree)?);
        }
    }

    let mutated = entry::apply(tree, &all)?;
    // Some mutants must also be caught by a public suite, or by their run in the lab.
    let further: Vec<_> = selected
        .iter()
        .flat_map(|mutant| [mutant.for_suite(), mutant.for_lab(&mutated)])
        .flatten()
        .collect();
    let mut passed = selected.len();
    if options.list {
        for mutant in &selected {
            println!("{:<40}{}", mutant.name, mutant.why);
        }
    } else if !selected.is_empty() {
        selected.extend(&further);
        if !options.packages.is_empty() {
            selected = in_packages(&selected, &options.packages)?;
            check_all_compile(workspace, &mutated)?;
        }
        let programs = build(workspace, &mutated, &selected)?;
        passed = count_caught(&programs, &selected)?;
        if options.name.is_some() && passed == selected.len() {
            print_failure(&programs, selected[0])?;
        }
    }

    failed += selected.len() - passed;
    println!("{passed} passed, {failed} failed");
    Ok(failed == 0)
}

/// Runs the test that catches `mutant`, and explains its failure.
fn print_failure(programs: &[Program], mutant: &Mutant) -> Result<()> {
    let program = find_program(programs, mutant)?;
    let run = TestRun { mutant: Some(&mutant.name), ..TestRun::new(program, &mutant.caught_by) };
    let output = run_with_timeout(&mut run.command(), TIMEOUT)?;
    println!("\n{}", run.explain(&output)?.shortened());
    Ok(())
}

/// Builds the test programs of the package that catches the mutant `name`.
///
/// [`MUTANT_VARIABLE`] enables the mutant.
pub(crate) fn build_one(workspace: &Workspace, name: &str) -> Result<Vec<Program>> {
    let (tree, all) = load(workspace)?;
    let selected = select(&all, Some(name))?;
    selected[0].locate(&tree)?;
    let for_suite = selected[0].for_suite();
    let selected: Vec<_> = selected.into_iter().chain(&for_suite).collect();
    build(workspace, &entry::apply(tree, &all)?, &selected)
}

/// Returns the names of the mutants that do not match `tree`.
pub(crate) fn unmatched(tree: &Tree) -> Result<Vec<String>> {
    let mutants = entry::parse(tree)?.into_iter().filter(|mutant| mutant.locate(tree).is_err());
    Ok(mutants.map(|mutant| mutant.name).collect())
}

fn load(workspace: &Workspace) -> Result<(Tree, Vec<Mutant>)> {
    let tree = read_tree(workspace)?;
    let mutants = entry::parse(&tree)?;
    Ok((tree, mutants))
}

fn select<'a>(all: &'a [Mutant], name: Option<&str>) -> Result<Vec<&'a Mutant>> {
    let selected: Vec<_> =
        all.iter().filter(|mutant| name.is_none_or(|name| mutant.name == name)).collect();
    ensure!(
        !selected.is_empty(),
        "there is no such mutant, or this handout leaves it out; see `cargo xtask mutants --list`"
    );
    Ok(selected)
}

/// Returns the `mutants` whose tests are in one of `packages`. Fails if a package has none.
fn in_packages<'a>(mutants: &[&'a Mutant], packages: &[String]) -> Result<Vec<&'a Mutant>> {
    for package in packages {
        ensure!(
            mutants.iter().any(|mutant| mutant.package == *package),
            "no test in {package} has a mutant to catch; see `in` and the file names in tests/mutants"
        );
    }
    Ok(mutants.iter().copied().filter(|mutant| packages.contains(&mutant.package)).collect())
}

/// Checks that every crate compiles with its mutants, without the cost of building it.
fn check_all_compile(workspace: &Workspace, mutated: &Tree) -> Result<()> {
    let mut check = cargo_in_copy(workspace, mutated, "check")?;
    ensure!(run_inherited(check.args(["--quiet", "--workspace"]))?, "a mutant does not compile");
    Ok(())
}

/// Builds the lab with all mutants. Returns its program, and the mutants that it can enable, as JSON.
pub(crate) fn build_lab(workspace: &Workspace) -> Result<(PathBuf, Value)> {
    let (tree, all) = load(workspace)?;
    let describe = |mutant: &Mutant| {
        let Mutant { name, why, layer, .. } = mutant;
        Some(json!({ "name": name, "layer": layer, "why": why, "diff": mutant.diff(&tree).ok()? }))
    };
    let mutants = all.iter().filter_map(describe).collect();

    let mut build = cargo_in_copy(workspace, &entry::apply(tree, &all)?, "build")?;
    build.args(["--package", LAB_PACKAGE, "--bin", LAB_PACKAGE]);
    ensure!(run_inherited(&mut build)?, "the lab does not compile");
    Ok((workspace.target.join("mutants/target/debug").join(LAB_PACKAGE), mutants))
}

/// Builds the test programs that `mutants` need.
fn build(workspace: &Workspace, tree: &Tree, mutants: &[&Mutant]) -> Result<Vec<Program>> {
    let mut test = cargo_in_copy(workspace, tree, "test")?;
    for package in mutants.iter().map(|mutant| &mutant.package).collect::<BTreeSet<_>>() {
        test.args(["--package", package]);
    }
    programs::build_with(test, Warnings::Shown)
}

/// Writes the mutated tree below `target`, and returns a cargo command that runs there.
fn cargo_in_copy(workspace: &Workspace, tree: &Tree, subcommand: &str) -> Result<Command> {
    let root = workspace.target.join("mutants").join("tree");
    let target = workspace.target.join("mutants").join("target");

    // A mutant may cause any warning.
    let manifest = text(tree, "Cargo.toml")?
        .replace("[workspace.lints.rust]", "[workspace.lints.rust]\nwarnings = 'allow'");
    let mut tree = tree.clone();
    tree.insert("Cargo.toml".to_owned(), manifest.into_bytes());
    write_tree(&root, &tree).with_context(|| format!("cannot write {}", root.display()))?;

    // Both trees keep their intermediate files in one folder, and so share the crates from the
    // registry. Their own crates have the same names, but are not mixed up: cargo hashes the name of
    // a wrapper into their file names, and puts the binaries of the copy into its own `target`. The
    // wrapper `env` only starts the compiler.
    let mut command = Workspace { root, target }.cargo(subcommand);
    command.env("CARGO_BUILD_BUILD_DIR", &workspace.target).env("RUSTC_WORKSPACE_WRAPPER", "env");
    Ok(command)
}

/// Runs each test once without a mutant and once with each of its mutants, and prints the verdicts.
fn count_caught(programs: &[Program], mutants: &[&Mutant]) -> Result<usize> {
    let mut by_test = BTreeMap::<_, Vec<&Mutant>>::new();
    for mutant in mutants {
        by_test.entry((&mutant.package, &mutant.caught_by)).or_default().push(mutant);
    }
    let groups: Vec<_> = by_test.into_values().collect();

    let mut total = 0;
    parallel::in_order(
        &groups,
        Threads::from_front(parallel::cores()),
        |group| count_caught_by_one_test(programs, group),
        |_, caught| {
            total += caught;
            Ok(())
        },
    )?;
    Ok(total)
}

/// Like [`count_caught`], for `mutants` that all name the same test.
fn count_caught_by_one_test(programs: &[Program], mutants: &[&Mutant]) -> usize {
    if let Err(error) = check_passes(programs, mutants[0]) {
        let names: Vec<_> = mutants.iter().map(|mutant| &*mutant.name).collect();
        println!("FAILED  {}: {error:#}", names.join(", "));
        return 0;
    }

    let mut caught = 0;
    for mutant in mutants {
        match check_fails(programs, mutant) {
            Ok(output) => {
                print_catch(mutant, &output);
                caught += 1;
            }
            Err(error) => println!("FAILED  {}: {error:#}", mutant.name),
        }
    }
    caught
}

fn find_program<'a>(programs: &'a [Program], mutant: &Mutant) -> Result<&'a Program> {
    for program in programs.iter().filter(|program| program.package == mutant.package) {
        if program.has_test(&mutant.caught_by)? {
            return Ok(program);
        }
    }
    anyhow::bail!("{} has no test {}", mutant.package, mutant.caught_by)
}

fn test_command(programs: &[Program], mutant: &Mutant) -> Result<Command> {
    Ok(find_program(programs, mutant)?.test_command(&mutant.caught_by))
}

fn check_passes(programs: &[Program], mutant: &Mutant) -> Result<()> {
    let output =
        run_with_timeout(test_command(programs, mutant)?.env_remove(MUTANT_VARIABLE), TIMEOUT)?;
    ensure!(output.succeeded(), "{} fails without a mutant:\n{}", mutant.caught_by, tail(&output));
    Ok(())
}

fn check_fails(programs: &[Program], mutant: &Mutant) -> Result<ProcessOutput> {
    let mut command = test_command(programs, mutant)?;
    let output = run_with_timeout(command.env(MUTANT_VARIABLE, &mutant.name), TIMEOUT)?;
    ensure!(output.status.is_some(), "{} ran longer than {TIMEOUT:?}", mutant.caught_by);
    ensure!(!output.succeeded(), "{} does not catch it", mutant.caught_by);
    Ok(output)
}

fn print_catch(mutant: &Mutant, output: &ProcessOutput) {
    let lines = || output.stderr.lines();
    let reason = lines().skip_while(|line| !line.contains("panicked at")).nth(1).unwrap_or("");
    let seed = lines().rev().find_map(|line| Some(&line[line.find(" --seed ")?..])).unwrap_or("");
    println!("caught  {}: {}{seed}: {reason:.120}", mutant.name, mutant.caught_by);
}

/// Returns the ends of standard output and of standard error.
fn tail(output: &ProcessOutput) -> String {
    let tails = [&output.stdout, &output.stderr].map(|text| {
        let lines: Vec<_> = text.trim().lines().collect();
        lines[lines.len().saturating_sub(SHOWN_LINES)..].join("\n")
    });
    tails.join("\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_has_the_mutants_that_its_packages_must_catch() -> Result<()> {
        let entry = "why = ''\nfile = ''\nfind = ''\nreplace = 'MUTANT'\ncaught_by = ''";
        let entries = format!("[own]\n{entry}\n[above]\n{entry}\nin = 'kvpaxos'");
        let all = entry::parse(&[("tests/mutants/wal.toml".into(), entries.into())].into())?;
        let all = select(&all, None)?;

        let part = in_packages(&all, &["kvpaxos".to_owned()])?;
        let names: Vec<&str> = part.iter().map(|mutant| &*mutant.name).collect();
        assert_eq!(names, ["above"]);
        assert!(in_packages(&all, &["wal".to_owned(), "misspelled".to_owned()]).is_err());
        Ok(())
    }
}
