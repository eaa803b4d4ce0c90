//! `cargo xtask bench TOPIC`: measures one table of `docs/performance.md`, and draws its charts.
//!
//! A measurement is one run of a program that takes flags and prints a JSON object: `synod bench`,
//! or a program of `xtask/peers`. The compared systems (*sides*) alternate in each round, so that
//! other load on the machine affects all of them.

mod charts;
mod report;
mod topics;

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail, ensure};
use charts::CHARTS;
use serde_json::{Value, json};
use topics::{TOPICS, Topic};

use crate::{
    Workspace,
    process::{cargo, isolated, run_inherited, stdout},
};

/// The page that `--write` updates.
const PAGE: &str = "docs/performance.md";
/// The default number of rounds, and the minimum for `--write`.
const ROUNDS: usize = 3;

/// The flags and values of one benchmark case, which becomes one row of the table.
type Case<'a> = Vec<(&'a str, &'a str)>;

/// The part of a topic (one table) that the command line selects.
struct Plan<'a> {
    topic: &'a Topic,
    /// The name and the arguments of each compared system.
    sides: Vec<(&'a str, &'a str)>,
    cases: Vec<Case<'a>>,
    rounds: usize,
    writes_page: bool,
}

/// Measures a topic. If the first argument is not a topic, runs `synod bench`.
pub(crate) fn run(workspace: &Workspace, arguments: &[String]) -> Result<bool> {
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let Some(topic) = TOPICS.iter().find(|topic| words.first() == Some(&topic.name)) else {
        return workspace.synod("bench", arguments);
    };
    let plan = Plan::parse(topic, &words[1..])?;
    build(workspace, topic)?;
    let folder = workspace.target.join("bench");
    fs::create_dir_all(&folder)?;
    let rows = plan.measure(&mut |arguments| {
        let mut program = program(workspace, topic);
        // The system's temporary folder may be in memory.
        program.args(arguments).env("TMPDIR", &folder).stderr(Stdio::inherit());
        let report: Value = serde_json::from_str(&stdout(&mut program)?)?;
        let rate = report["per_second"].as_f64().context("the report has no rate")?;
        eprintln!("{}: {rate:.0}/s", arguments.join(" "));
        Ok(report)
    })?;
    let measured = report::environment(workspace)?;
    let file = folder.join(topic.name).with_extension("json");
    fs::write(
        &file,
        json!({ "topic": topic.name, "measured": measured, "rows": rows }).to_string(),
    )?;
    let section = format!("{measured} {}", report::table(&plan, &rows)?);
    println!("{section}");
    eprintln!("the report of every round: {}", file.display());
    if plan.writes_page {
        let page = workspace.root.join(PAGE);
        fs::write(&page, report::replace(&fs::read_to_string(&page)?, topic.name, &section)?)?;
        let charts = workspace.root.join("docs/charts");
        fs::create_dir_all(&charts)?;
        for chart in CHARTS.iter().filter(|chart| chart.topic == topic.name) {
            fs::write(charts.join(chart.file), chart.render(&rows)?)?;
        }
    }
    Ok(true)
}

fn build(workspace: &Workspace, topic: &Topic) -> Result<()> {
    let build = |root: &Path, target: &Path, arguments: &[&str]| {
        let mut cargo = cargo(root);
        cargo.args(["build", "--release", "--target-dir"]).arg(target).args(arguments);
        run_inherited(&mut cargo)?.then_some(()).context("the build failed")
    };
    let Workspace { root, target } = workspace;
    // The `peers` program starts `synod` servers, so it needs both builds.
    if topic.feature.is_none() || topic.name == "peers" {
        build(root, target, &["--package", "synod", "--bin", "synod"])?;
    }
    if let Some(feature) = topic.feature {
        let arguments = ["--bin", topic.name, "--features", feature];
        build(&root.join("xtask/peers"), &target.join("peers"), &arguments)?;
    }
    Ok(())
}

fn program(workspace: &Workspace, topic: &Topic) -> Command {
    let synod = workspace.target.join("release/synod");
    let peer = workspace.target.join("peers/release").join(topic.name);
    let mut program = isolated(if topic.feature.is_some() { &peer } else { &synod });
    match topic.feature {
        Some(_) => program.arg("--synod").arg(synod),
        None => program.args(["bench", "--output", "json"]),
    };
    program
}

impl<'a> Plan<'a> {
    fn parse(topic: &'a Topic, words: &[&'a str]) -> Result<Self> {
        let writes_page = words.contains(&"--write");
        let (mut sides, mut rounds, mut overrides) = (topic.sides.to_vec(), ROUNDS, Vec::new());
        let mut words = words.iter().copied().filter(|word| *word != "--write");
        while let Some(flag) = words.next() {
            let is_grid_flag = topic.grids[0].split(' ').step_by(2).any(|name| name == flag);
            match (flag, words.next()) {
                ("--rounds", Some(count)) => rounds = count.parse().context("--rounds")?,
                ("--only", Some(side)) => sides.retain(|(name, _)| *name == side),
                (_, Some(values)) if is_grid_flag => overrides.push((flag, values)),
                _ => bail!("the flags are: --write --rounds N --only SIDE {}", topic.grids[0]),
            }
            let keeps_whole_table = rounds >= ROUNDS && matches!(flag, "--rounds" | "--duration");
            ensure!(
                keeps_whole_table || !writes_page,
                "--write needs the whole table and {ROUNDS} rounds"
            );
        }
        let names: Vec<_> = topic.sides.iter().map(|(name, _)| name).collect();
        ensure!(!sides.is_empty(), "--only takes one of {names:?}");
        ensure!(rounds > 0, "--rounds must be at least 1");
        let mut cases = Vec::new();
        for case in topic.grids.iter().flat_map(|grid| combinations(grid, &overrides)) {
            if !cases.contains(&case) {
                cases.push(case);
            }
        }
        Ok(Self { topic, sides, cases, rounds, writes_page })
    }

    /// Returns one object for each row: its flags, and for each side the report of every round.
    fn measure(&self, run: &mut dyn FnMut(&[&str]) -> Result<Value>) -> Result<Vec<Value>> {
        let mut rows = Vec::new();
        for case in &self.cases {
            let mut row: Value =
                case.iter().map(|(flag, value)| (flag.trim_start_matches('-'), *value)).collect();
            for (side, _) in &self.sides {
                row[side] = vec![Value::Null; self.rounds].into();
            }
            for round in 0..self.rounds {
                // Each round starts with a different side.
                for (side, side_arguments) in
                    self.sides.iter().cycle().skip(round).take(self.sides.len())
                {
                    let flags = case.iter().flat_map(|(flag, value)| [*flag, *value]);
                    let arguments: Vec<_> = side_arguments.split(' ').chain(flags).collect();
                    row[side][round] = run(&arguments).or_else(|error| {
                        eprintln!("{error:#}\ntrying once more");
                        run(&arguments)
                    })?;
                }
            }
            rows.push(row);
        }
        Ok(rows)
    }
}

/// Expands `--a 1,2 --b 3` into `--a 1 --b 3` and `--a 2 --b 3`. A flag given on the command line
/// replaces that flag's list of values.
fn combinations<'a>(grid: &'a str, overrides: &[(&'a str, &'a str)]) -> Vec<Case<'a>> {
    let (mut cases, mut words) = (vec![Vec::new()], grid.split(' '));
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

    fn plan(line: &str) -> Result<Plan<'_>> {
        let words: Vec<_> = line.split(' ').collect();
        Plan::parse(
            TOPICS.iter().find(|topic| topic.name == words[0]).context("a topic")?,
            &words[1..],
        )
    }

    #[test]
    fn flags_select_rows_and_only_whole_tables_are_written() -> Result<()> {
        assert_eq!(plan("core --write --duration 1s")?.cases.len(), 8);
        assert_eq!(plan("txn --clients 8 --cross 5")?.cases.len(), 2);
        for flags in ["--writers 3", "--size", "--only x", "--rounds 0"] {
            assert!(plan(&format!("peers {flags}")).is_err(), "{flags}");
        }
        for flags in ["--rounds 2", "--clients 1", "--only synod"] {
            plan(&format!("peers {flags}"))?;
            assert!(plan(&format!("peers {flags} --write")).is_err(), "{flags}");
        }
        Ok(())
    }

    #[test]
    fn sides_take_turns_and_the_table_shows_medians() -> Result<()> {
        let plan = plan("core --replicas 3 --window 1 --batch 1 --size 8B,64B")?;
        let mut rates = [2e6, 1e3, 4e3, 1e6, 3e6, 2e3].into_iter().cycle();
        let mut run =
            |_: &[&str]| Ok(json!({ "per_second": rates.next(), "messages_per_entry": 0.04 }));
        let mut rows = plan.measure(&mut run)?;
        let table = report::table(&plan, &rows)?;
        let last = "| 64B | 2.00 M / 2.00 k | 0.0400 / 0.0400 | 1000.00 (250.00-2000.00) |";
        assert_eq!(table.lines().last(), Some(last), "{table}");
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
        let mut page = fs::read_to_string(Workspace::find()?.root.join(PAGE))?;
        for topic in TOPICS.iter().chain(TOPICS) {
            page = report::replace(&page, topic.name, "NEW TABLE")?;
        }
        assert_eq!(page.matches("NEW TABLE").count(), TOPICS.len());
        Ok(())
    }
}
