//! `cargo xtask project`: creates a crate for a layer of the reader's own design, judges it and runs it.
//!
//! The crate is in `my-projects`, which git ignores. It has two binaries of a few lines. The *judge*
//! makes one run of one test in virtual time, and the *node* runs the design as real processes.

mod create;
mod judge;
mod verdict;

use std::{fs, os::unix::process::CommandExt, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use judge::Judge;

use crate::{
    Workspace, exercise, metadata,
    process::{cargo, catch_interrupt},
    programs::{self, Warnings},
    project_table::{PROJECTS, Project},
    test_layer::report::{Format, Report, Verdict},
};

/// The environment variable from which the binaries of the solutions take their design.
const DESIGN_VARIABLE: &str = "DESIGN";

/// The arguments of `cargo xtask project`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Create a crate for this project in `my-projects`. Without a name, list all projects.
    #[arg(value_parser = PROJECTS.map(|project| project.name))]
    name: Option<String>,
    /// Run the stages in order, up to the first failure. The last line is the verdict.
    #[arg(long, group = "action", requires = "name")]
    test: bool,
    /// Run only this stage. The first has the number 1.
    #[arg(long, value_name = "N", requires = "test", conflicts_with_all = ["replay", "run"])]
    stage: Option<usize>,
    /// Print the verdict as JSON, and the progress to standard error.
    #[arg(long, requires = "test", conflicts_with_all = ["replay", "run"])]
    json: bool,
    /// Make one run of this test, and explain its failure.
    #[arg(long, value_name = "TEST", group = "action", requires_all = ["name", "seed"])]
    replay: Option<String>,
    /// Use this seed for that run.
    #[arg(long, value_name = "N", requires = "replay", conflicts_with_all = ["test", "run"])]
    seed: Option<u64>,
    /// Print all events of that run, and all that the design prints.
    #[arg(long, requires = "replay", conflicts_with_all = ["test", "run"])]
    trace: bool,
    /// Run the design as real processes.
    #[arg(long, group = "action", requires = "name")]
    run: bool,
    /// Use one of Synod's designs instead of yours: `solution` or `synod`.
    #[arg(long, requires = "action")]
    design: Option<String>,
    /// Kill a run after this much CPU time, and count it as wrong.
    #[arg(long, default_value = "20s", value_parser = humantime::parse_duration)]
    cpu_limit: Duration,
    /// Kill a run after this long, and leave the verdict incomplete.
    #[arg(long, default_value = "2m", value_parser = humantime::parse_duration)]
    timeout: Duration,
    /// Pass these arguments to the program of `--run`.
    #[arg(last = true, requires = "run", conflicts_with_all = ["test", "replay"])]
    arguments: Vec<String>,
}

/// One of the two binaries of a design.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Binary {
    Judge,
    Node,
}

impl Binary {
    fn word(self) -> &'static str {
        match self {
            Self::Judge => "judge",
            Self::Node => "node",
        }
    }

    /// Returns the binary's name in the reader's crate. All crates share one build folder, so it is unique.
    fn my_name(self, project: &Project) -> String {
        format!("{}-{}", self.word(), project.my_package())
    }
}

/// Runs the command. Returns false if a run has failed, or if a verdict is not *correct*.
pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<bool> {
    let Some(name) = &options.name else {
        list(workspace);
        return Ok(true);
    };
    let project = PROJECTS.iter().find(|project| project.name == name);
    let project = project.expect("clap accepts only the names of projects");

    if options.test {
        let report = test(workspace, project, options)?;
        if options.json {
            println!("{}", serde_json::to_string_pretty(&report)?);
        } else {
            if report.verdict == Verdict::Correct {
                println!("\nRun it as real processes: {} --run", invocation(project, options));
            }
            println!("Verdict: {}: {}", report.verdict, report.reason);
        }
        Ok(report.verdict == Verdict::Correct)
    } else if let (Some(test), Some(seed)) = (&options.replay, options.seed) {
        replay(workspace, project, options, test, seed)
    } else if options.run {
        run_node(workspace, project, options)
    } else {
        begin(workspace, project).map(|()| true)
    }
}

fn list(workspace: &Workspace) {
    for project @ Project { name, chapter, summary, .. } in &PROJECTS {
        let folder = project.my_folder();
        let is_begun = workspace.root.join(&folder).exists();
        let state = if is_begun { format!("begun in {folder}") } else { "not begun".to_owned() };
        println!("{name:18}{summary}");
        println!("{:18}after chapter {chapter}; {}; {state}\n", "", project.page());
    }
    println!("Begin one with `cargo xtask project NAME`. docs/projects/README.md says more.");
}

/// Creates the reader's crate unless it exists, and says what to do next.
fn begin(workspace: &Workspace, project: &Project) -> Result<()> {
    let name = project.name;
    let folder = project.my_folder();
    if workspace.root.join(&folder).exists() {
        println!("{folder} exists already, so no file has changed.");
    } else {
        create::create(workspace, project)?;
        println!("Created {folder}. The crate is yours, and git ignores it.");
    }

    println!("\nRead the task:      {}", project.page());
    println!("Write your design:  {folder}/src/lib.rs");
    println!("Get a verdict:      cargo xtask project {name} --test");
    println!("Run it for real:    cargo xtask project {name} --run");
    if let Some(advice) = verdict::write_first(&unwritten_layers(workspace, project)?) {
        println!("\nBut {advice}.");
    }
    Ok(())
}

/// Builds the judge, and runs the stages.
fn test(workspace: &Workspace, project: &Project, options: &Options) -> Result<Report> {
    let format = if options.json { Format::Json } else { Format::Text };
    let mut report = Report::new(project.name, format);
    let unwritten = unwritten_layers(workspace, project)?;

    if let Some(judge) = build_judge(workspace, project, options)? {
        catch_interrupt()?;
        verdict::run_stages(&judge, options.stage, &unwritten, &mut report)?;
    } else {
        report.uncompiled = vec![package(project, options)];
        report.conclude(&[], &unwritten);
    }
    Ok(report)
}

/// Repeats one run. Returns whether it has passed.
fn replay(
    workspace: &Workspace,
    project: &Project,
    options: &Options,
    test: &str,
    seed: u64,
) -> Result<bool> {
    let judge = build_judge(workspace, project, options)?;
    let judge = judge.with_context(|| format!("{} does not compile", package(project, options)))?;
    ensure!(
        judge.list()?.iter().flat_map(|stage| &stage.tests).any(|known| known.name == test),
        "{} has no test {test}; copy the command that a failed `--test` prints",
        project.name
    );

    if options.trace { judge.trace(test, seed) } else { judge.replay(test, seed) }
}

/// Builds the node, and replaces this process with it.
fn run_node(workspace: &Workspace, project: &Project, options: &Options) -> Result<bool> {
    if let Some(advice) = verdict::write_first(&unwritten_layers(workspace, project)?) {
        eprintln!("This may fail, because {advice}.");
    }
    let path = build(workspace, project, options, Binary::Node)?;
    let path = path.with_context(|| format!("{} does not compile", package(project, options)))?;

    let mut node = Command::new(&path);
    if let Some(design) = &options.design {
        node.env(DESIGN_VARIABLE, design);
    }
    if options.arguments.is_empty() {
        node.args(project.node_arguments);
    } else {
        node.args(&options.arguments);
    }
    Err(node.exec()).context(format!("cannot run {}", path.display()))
}

/// Returns the given layers of `project` whose exercises have a `todo!` left, as in a handout.
fn unwritten_layers(workspace: &Workspace, project: &Project) -> Result<Vec<&'static str>> {
    let mut layers = exercise::unwritten_layers(workspace)?;
    layers.retain(|layer| project.runs_on.contains(layer));
    Ok(layers)
}

/// Returns the name of the package that has the chosen design.
fn package(project: &Project, options: &Options) -> String {
    if options.design.is_some() { project.solution_package() } else { project.my_package() }
}

/// Returns the start of each command on the chosen design.
fn invocation(project: &Project, options: &Options) -> String {
    let design = options.design.as_ref().map(|design| format!(" --design {design}"));
    format!("cargo xtask project {}{}", project.name, design.unwrap_or_default())
}

/// Builds the judge of the chosen design. Returns `None` if it does not compile.
fn build_judge(
    workspace: &Workspace,
    project: &Project,
    options: &Options,
) -> Result<Option<Judge>> {
    let path = build(workspace, project, options, Binary::Judge)?;
    Ok(path.map(|path| Judge {
        path,
        design: options.design.clone(),
        invocation: invocation(project, options),
        cpu_limit: options.cpu_limit,
        timeout: options.timeout,
    }))
}

/// Builds a binary of the chosen design, and returns its path. Returns `None` if it does not compile.
fn build(
    workspace: &Workspace,
    project: &Project,
    options: &Options,
    binary: Binary,
) -> Result<Option<PathBuf>> {
    let command = if options.design.is_some() {
        build_solution(workspace, project, binary)?
    } else {
        build_mine(workspace, project, binary)?
    };

    // The missing bodies of an exercise cause pages of warnings about unused code.
    let is_complete = exercise::unwritten_layers(workspace)?.is_empty();
    let warnings = if is_complete { Warnings::Shown } else { Warnings::Hidden };
    programs::build_binary(command, warnings)
}

/// Returns the command that builds a binary of the reader's crate.
fn build_mine(workspace: &Workspace, project: &Project, binary: Binary) -> Result<Command> {
    let folder = workspace.root.join(project.my_folder());
    ensure!(
        folder.exists(),
        "there is no {} yet; create it with `cargo xtask project {}`",
        project.my_folder(),
        project.name
    );

    if binary == Binary::Judge {
        check_judge_is_current(workspace, project)?;
    }

    // Without the manifest's path, cargo would take the repository's if this one were missing.
    let mut command = cargo(&folder);
    command.args(["build", "--manifest-path", "Cargo.toml", "--bin", &binary.my_name(project)]);
    command.arg("--target-dir").arg(&workspace.target);
    if binary == Binary::Node && !project.node_dependencies.is_empty() {
        command.args(["--features", create::NODE_FEATURE]);
    }
    Ok(command)
}

/// Fails with the steps of the upgrade if the reader's judge calls the consensus suite by its path in 0.1.
///
/// The compiler's error would name no step, and the verdict would blame the design.
fn check_judge_is_current(workspace: &Workspace, project: &Project) -> Result<()> {
    let folder = project.my_folder();
    let judge = format!("{folder}/src/bin/judge.rs");
    // Cargo reports a missing file.
    let source = fs::read_to_string(workspace.root.join(&judge)).unwrap_or_default();
    ensure!(
        !source.contains("layer_suites::judge_consensus"),
        "no test has run, because the suite has moved to the crate `consensus-suite`; change two lines:\n\
         1. In {judge}, write `consensus_suite::` instead of `layer_suites::`.\n\
         2. In {folder}/Cargo.toml, replace the line of `layer-suites` with\n   \
         consensus-suite = {{ path = \"../../crates/tools/consensus-suite\" }}"
    );
    Ok(())
}

/// Returns the command that builds a binary of the package with Synod's designs.
fn build_solution(workspace: &Workspace, project: &Project, binary: Binary) -> Result<Command> {
    let packages = metadata::packages(&workspace.root)?;
    let package = project.solution_package();
    let found = packages.iter().find(|found| found.name == package).with_context(|| {
        format!(
            "Synod's designs for {} are not in this copy, as in any handout; leave out --design to use yours",
            project.name
        )
    })?;

    let name = format!("{}-{}", binary.word(), project.name);
    let target = found.targets.iter().find(|target| target.name == name).with_context(|| {
        format!("{package} has no binary {name}; leave out --design to use your own design")
    })?;

    let mut command = workspace.cargo("build");
    command.args(["--package", &package, "--bin", &name]);
    for feature in &target.required_features {
        command.args(["--features", &format!("{package}/{feature}")]);
    }
    Ok(command)
}

#[cfg(test)]
mod tests;
