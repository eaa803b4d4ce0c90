//! `cargo xtask bench TOPIC`: measures tables of `docs/reference/performance.md`, and draws their charts.
//!
//! A measurement is one run of a program that takes flags and prints a JSON object: `synod bench`,
//! or a program of `xtask/peers` or `tests/swaps`. The compared systems (*sides*) alternate in each
//! round, so that other load on the machine affects all of them.

mod charts;
mod report;
mod topics;

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use charts::CHARTS;
use serde_json::{Value, json};
use topics::{EITHER_CORE, ROUNDS, SIMULATION, Side, TOPICS, Topic, WITHOUT};

use crate::{
    Workspace,
    process::{cargo, isolated, run_inherited},
};

/// The page that `--write` updates.
const PAGE: &str = "docs/reference/performance.md";
/// The least number of rounds, and their least duration, for `--write`.
const MIN_ROUNDS: usize = 3;
const MIN_DURATION: Duration = Duration::from_secs(5);

/// The flags and values of one benchmark case.
type Case<'a> = Vec<(&'a str, &'a str)>;

/// The part of a topic (one table) that the command line selects.
struct Plan<'a> {
    topic: &'a Topic,
    sides: Vec<Side>,
    cases: Vec<Case<'a>>,
    writes_page: bool,
}

/// Measures the topics that the first argument names. If it names none, runs `synod bench`.
pub(crate) fn run(workspace: &Workspace, arguments: &[String]) -> Result<bool> {
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let plans = plans(&words)?;
    if plans.is_empty() {
        return workspace.synod("bench", arguments);
    }

    build(workspace, &plans)?;
    let mut has_passed = true;
    for plan in plans {
        // One missing program must not cost the other tables.
        if let Err(error) = plan.run(workspace) {
            eprintln!("{} was not measured: {error:#}", plan.topic.name);
            has_passed = false;
        }
    }
    Ok(has_passed)
}

/// Parses a command line. Its first word names a topic, the program of several, or `all`.
fn plans<'a>(words: &[&'a str]) -> Result<Vec<Plan<'a>>> {
    let [name, flags @ ..] = words else { return Ok(Vec::new()) };
    let is_named = |topic: &&Topic| {
        ["all", topic.name].contains(name)
            || topic.program.is_some_and(|program| program.name == *name)
    };
    TOPICS.iter().filter(is_named).map(|topic| Plan::parse(topic, flags)).collect()
}

fn build(workspace: &Workspace, plans: &[Plan<'_>]) -> Result<()> {
    let build = |root: &Path, target: &Path, arguments: &[&str]| {
        let mut cargo = cargo(root);
        cargo.args(["build", "--target-dir"]).arg(target).args(arguments);
        ensure!(run_inherited(&mut cargo)?, "the build failed");
        Ok(())
    };
    let Workspace { root, target } = workspace;

    if plans.iter().any(|plan| plan.topic.runs_synod()) {
        build(root, target, &["--release", "--package", "synod", "--bin", "synod"])?;
    }
    if plans.iter().any(|plan| plan.topic.runs_either_core()) {
        let arguments =
            ["--release", "--package", "swaps", "--features", "raft", "--bin", EITHER_CORE];
        build(root, target, &arguments)?;
    }
    if plans.iter().flat_map(|plan| &plan.sides).any(|side| side.arguments == SIMULATION) {
        // Virtual time is the same in every profile, so use the build of the tests.
        build(root, target, &["--workspace", "--example", "scale"])?;
    }

    let programs = plans.iter().filter_map(|plan| plan.topic.program);
    let features: BTreeSet<_> = programs.map(|program| program.feature).collect();
    let features = features.into_iter().collect::<Vec<_>>().join(",");
    if !features.is_empty() {
        build(
            &root.join("xtask/peers"),
            &target.join("peers"),
            &["--release", "--features", &features],
        )?;
    }
    Ok(())
}

/// Makes one measurement, with the data of its servers in `folder`.
fn measure_once(target: &Path, folder: &Path, topic: &Topic, arguments: &[&str]) -> Result<Value> {
    let synod = target.join("release/synod");
    let mut program;
    if let [SIMULATION, flags @ ..] = arguments {
        program = isolated(&target.join("debug/examples/scale"));
        program.args(flags);
    } else if let [EITHER_CORE, core, "--workload", workload, flags @ ..] = arguments {
        program = isolated(&target.join("release").join(EITHER_CORE));
        program.env("CONSENSUS", core).args(["bench", workload, "--output", "json"]).args(flags);
    } else if let Some(peer) = topic.program {
        program = isolated(&target.join("peers/release").join(peer.name));
        program.arg("--synod").arg(synod).args(arguments);
    } else {
        program = isolated(&synod);
        program.args(["bench", "--output", "json"]).args(arguments);
    }

    // The system's temporary folder may be in memory.
    let output = program.env("TMPDIR", folder).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    let report: Value = serde_json::from_slice(&output.stdout)?;

    let figures = topic.columns.iter().map(|field| {
        format!("{field} {}", report[field].as_f64().map_or("?".into(), report::three_digits))
    });
    eprintln!("{}: {}", arguments.join(" "), figures.collect::<Vec<_>>().join(", "));
    Ok(report)
}

impl<'a> Plan<'a> {
    fn parse(topic: &'a Topic, words: &[&'a str]) -> Result<Self> {
        let writes_page = words.contains(&"--write");
        let mut sides = topic.sides.to_vec();
        let mut overrides = Vec::new();
        let mut words = words.iter().copied().filter(|word| *word != "--write");
        while let Some(flag) = words.next() {
            let is_grid_flag = topic.grids[0].split(' ').step_by(2).any(|name| name == flag);
            match (flag, words.next()) {
                ("--only", Some(name)) => sides.retain(|side| side.name == name),
                (_, Some(values)) if is_grid_flag => overrides.push((flag, values)),
                _ => bail!("{} takes: --write --only SIDE {}", topic.name, topic.grids[0]),
            }
            let keeps_whole_table = matches!(flag, ROUNDS | "--duration");
            ensure!(keeps_whole_table || !writes_page, "--write needs whole tables: omit {flag}");
        }
        let names: Vec<_> = topic.sides.iter().map(|side| side.name).collect();
        ensure!(!sides.is_empty(), "--only takes one of {names:?}");

        // A simulation is deterministic, and nothing disturbs its virtual time.
        let is_simulated = topic.sides.iter().all(|side| side.arguments == SIMULATION);
        let grids = select_grids(topic, &overrides);
        let mut cases = Vec::new();
        for case in grids.iter().flat_map(|grid| combinations(grid, &overrides)) {
            let duration = humantime::parse_duration(value_of(&case, "--duration")?);
            let duration = duration.context("--duration")?;
            let rounds = rounds(&case)?;
            ensure!(
                !writes_page || is_simulated || (rounds >= MIN_ROUNDS && duration >= MIN_DURATION),
                "--write needs at least {MIN_ROUNDS} rounds of at least {MIN_DURATION:?}"
            );
            if !cases.contains(&case) {
                cases.push(case);
            }
        }
        Ok(Self { topic, sides, cases, writes_page })
    }

    /// Measures and prints the table. Keeps the reports and the charts in `target/bench`.
    fn run(&self, workspace: &Workspace) -> Result<()> {
        let topic = self.topic;
        let folder = workspace.target.join("bench");
        let started = Instant::now();
        fs::create_dir_all(&folder)?;
        let rows =
            self.measure(&mut |words| measure_once(&workspace.target, &folder, topic, words))?;

        let measured = report::environment(workspace)?;
        let file = folder.join(topic.name).with_extension("json");
        let reports = json!({ "topic": topic.name, "measured": measured, "rows": rows });
        fs::write(&file, reports.to_string())?;

        let section = format!("{measured} {}", report::table(self, &rows)?);
        println!("{section}\n");
        let seconds = started.elapsed().as_secs();
        eprintln!("{} took {seconds} s; every round's report: {}", topic.name, file.display());

        if self.writes_page {
            let page = workspace.root.join(PAGE);
            fs::write(&page, report::replace(&fs::read_to_string(&page)?, topic.name, &section)?)?;
        }

        for chart in CHARTS.iter().filter(|chart| chart.topic == topic.name) {
            let svg = chart.render(&rows);
            if self.writes_page {
                fs::write(workspace.root.join("docs/charts").join(chart.file), svg?)?;
            } else if let Ok(svg) = svg {
                // A part of a table may lack the chart's rows.
                fs::write(folder.join(chart.file), svg)?;
            }
        }
        Ok(())
    }

    /// Returns one row for each case: its flags, and for each side the report of every round.
    fn measure(&self, run: &mut dyn FnMut(&[&str]) -> Result<Value>) -> Result<Vec<Value>> {
        let mut rows = Vec::new();
        for case in &self.cases {
            let mut row: Value =
                case.iter().map(|(flag, value)| (flag.trim_start_matches('-'), *value)).collect();
            let mut sides = self.sides.clone();
            sides.retain(|side| !case.contains(&(WITHOUT, side.name)));
            for side in &sides {
                row[side.name] = vec![Value::Null; rounds(case)?].into();
            }

            for round in 0..rounds(case)? {
                // Each round starts with a different side.
                for side in sides.iter().cycle().skip(round).take(sides.len()) {
                    let flags = case.iter().filter(|(flag, _)| ![ROUNDS, WITHOUT].contains(flag));
                    let flags = flags.flat_map(|(flag, value)| [*flag, *value]);
                    let arguments: Vec<_> = side.arguments.split(' ').chain(flags).collect();
                    row[side.name][round] = match run(&arguments) {
                        Ok(report) => report,
                        Err(error) => {
                            let report = run(&arguments)?;
                            eprintln!("repeated after: {error:#}");
                            report
                        }
                    };
                }
            }
            rows.push(row);
        }
        Ok(rows)
    }
}

/// Returns the grids of `topic` to measure. A value that some grids already have selects these
/// grids.
fn select_grids(topic: &Topic, overrides: &[(&str, &str)]) -> Vec<&'static str> {
    let mut grids = topic.grids.to_vec();
    for pair in overrides.iter().filter(|(flag, _)| *flag != ROUNDS) {
        let has_value = |grid: &&str| combinations(grid, &[]).concat().contains(pair);
        if grids.iter().any(has_value) {
            grids.retain(has_value);
        }
    }
    grids
}

fn value_of<'a>(case: &Case<'a>, flag: &str) -> Result<&'a str> {
    let (_, value) =
        case.iter().find(|(name, _)| *name == flag).context(format!("a grid lacks {flag}"))?;
    Ok(value)
}

fn rounds(case: &Case<'_>) -> Result<usize> {
    let rounds = value_of(case, ROUNDS)?.parse().ok().filter(|rounds| *rounds > 0);
    rounds.context("--rounds must be at least 1")
}

/// Expands `--a 1,2 --b 3` into `--a 1 --b 3` and `--a 2 --b 3`. A flag given on the command line
/// replaces that flag's list of values.
fn combinations<'a>(grid: &'a str, overrides: &[(&'a str, &'a str)]) -> Vec<Case<'a>> {
    let mut cases = vec![Vec::new()];
    let mut words = grid.split(' ');
    while let (Some(flag), Some(values)) = (words.next(), words.next()) {
        let values =
            overrides.iter().rfind(|(name, _)| *name == flag).map_or(values, |(_, list)| *list);
        for case in std::mem::take(&mut cases) {
            cases.extend(values.split(',').map(|value| [&case[..], &[(flag, value)]].concat()));
        }
    }
    cases
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Vec<Plan<'_>>> {
        plans(&line.split(' ').collect::<Vec<_>>())
    }

    fn plan(line: &str) -> Result<Plan<'_>> {
        parse(line)?.pop().context("no topic")
    }

    #[test]
    fn flags_select_rows_and_only_whole_tables_of_long_rounds_are_written() -> Result<()> {
        assert_eq!(parse("all --write")?.len(), TOPICS.len());
        let peers = parse("peers --write --duration 9s")?;
        assert_eq!(
            peers.iter().map(|plan| plan.topic.name).collect::<Vec<_>>(),
            ["etcd", "postgres", "redis"]
        );
        assert_eq!(plan("txn --clients 8 --rounds 1")?.cases.len(), 2);
        assert_eq!(plan("postgres --clients 64")?.cases.len(), 2);
        for flags in ["--writers 3", "--size", "--only x", "--rounds 0"] {
            assert!(plan(&format!("etcd {flags}")).is_err(), "{flags}");
        }
        for flags in ["--rounds 2", "--duration 4.9s", "--clients 1", "--only synod"] {
            plan(&format!("etcd {flags}"))?;
            assert!(plan(&format!("etcd {flags} --write")).is_err(), "{flags}");
        }
        Ok(())
    }

    #[test]
    fn sides_take_turns_and_the_table_shows_medians() -> Result<()> {
        let plan = plan("core --window 1 --size 8B,64B")?;
        let mut rates = [2e6, 8e3, 1e3, 8e3, 4e3, 1e6, 2e3, 3e6, 8e3].into_iter().cycle();
        let mut run = |_: &[&str]| {
            Ok(json!({ "per_second": rates.next(), "messages_per_entry": 0.04, "version": "x 1" }))
        };
        let mut rows = plan.measure(&mut run)?;
        let table = report::table(&plan, &rows)?;
        let end = "| 64B | synod | 2.00 M | 0.0400 | 1000.00 (250.00-2000.00) |\n\
                   |  | raft-rs | 8.00 k | 0.0400 | 4.00 (2.00-8.00) |\n\
                   |  | omnipaxos | 2.00 k | 0.0400 |  |";
        assert!(table.starts_with("With x 1. ") && table.ends_with(end), "{table}");
        rows[1]["synod"][2]["messages_per_entry"].take();
        assert!(report::table(&plan, &rows).is_err());
        Ok(())
    }

    #[test]
    fn every_chart_finds_its_rows_in_its_topic() -> Result<()> {
        let mut run = |_: &[&str]| Ok(json!({ "per_second": 1e3, "histogram_us": [[500, 1]] }));
        for chart in CHARTS {
            let svg = chart.render(&plan(chart.topic)?.measure(&mut run)?)?;
            assert!(svg.starts_with("<svg") && svg.contains("prefers-color-scheme"), "{svg}");
            assert!(chart.render(&[]).is_err());
        }
        Ok(())
    }

    #[test]
    fn every_topic_replaces_only_its_own_section() -> Result<()> {
        let mut page =
            fs::read_to_string(Workspace::containing(&std::env::current_dir()?)?.root.join(PAGE))?;
        for topic in TOPICS.iter().chain(TOPICS) {
            page = report::replace(&page, topic.name, "NEW TABLE")?;
        }
        assert_eq!(page.matches("NEW TABLE").count(), TOPICS.len());
        Ok(())
    }
}
