//! `cargo xtask replay TEST`: runs one test, and explains its failure.

use anyhow::{Result, ensure};

use crate::{
    Workspace,
    depth::Depth,
    failure::TestRun,
    lab, mutants,
    process::{catch_interrupt, run_inherited, run_until},
    programs::{self, Warnings},
};

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Run the test with this full name.
    test: String,
    /// Build only this package, which has the test.
    #[arg(short, long)]
    package: Option<String>,
    /// Use this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Run at this depth. A failure may need the bounds or sizes of the run that found it.
    #[arg(long, value_enum, default_value_t)]
    depth: Depth,
    /// Print every event at once, also the routine ones and those of a test that passes.
    #[arg(long)]
    trace: bool,
    /// Show the failure in the lab, with the events before it.
    #[arg(long)]
    lab: bool,
    /// Enable this mutant.
    #[arg(long)]
    mutant: Option<String>,
}

/// Runs the command. Returns false if the test fails.
pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<bool> {
    let Options { test, package, seed, depth, mutant, .. } = options;
    let programs = match (mutant, package) {
        (Some(name), _) => mutants::build_one(workspace, name)?,
        (None, Some(package)) => programs::build_packages(workspace, &[package], Warnings::Hidden)?,
        (None, None) => programs::build(workspace)?,
    };

    let mut results = Vec::new();
    for program in programs.iter().filter(|program| program.has_test(test).unwrap_or(false)) {
        let run =
            TestRun { program, name: test, seed: *seed, depth: *depth, mutant: mutant.as_deref() };
        let has_passed = if options.lab {
            lab::replay(workspace, &run)?
        } else if options.trace {
            run_inherited(run.command().env("SYNOD_TRACE", "1"))?
        } else {
            explain(&run)?
        };
        results.push(has_passed);
    }
    ensure!(!results.is_empty(), "there is no test {test}; give its full name, as MODULE::NAME");
    Ok(!results.contains(&false))
}

fn explain(run: &TestRun<'_>) -> Result<bool> {
    catch_interrupt()?;
    let output = run_until(&mut run.command(), |_| false)?;
    if output.succeeded() {
        print!("{}", output.combined());
    } else {
        // A random run prints the fewest faults that cause its failure.
        print!("{}{}", output.stdout, run.explain(&output)?);
    }
    Ok(output.succeeded())
}
