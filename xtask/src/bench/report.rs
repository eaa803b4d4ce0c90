//! Turns measurements into a section of `docs/reference/performance.md`.

use std::{collections::BTreeSet, fs, process::Command};

use anyhow::{Context, Result};
use serde_json::Value;

use super::{Case, PAGE, Plan, WITHOUT};
use crate::{Workspace, process::stdout};

/// Describes date, commit and hardware, without identifying the machine.
pub(super) fn environment(workspace: &Workspace) -> Result<String> {
    let last_line = |program: &str, arguments: &[&str]| {
        let text = stdout(Command::new(program).current_dir(&workspace.root).args(arguments));
        text.map_or("unknown".into(), |text| text.lines().last().unwrap_or_default().to_owned())
    };
    let field = |file: &str, name: &str| {
        let text = fs::read_to_string(file).ok()?;
        let (_, value) = text.lines().find(|line| line.starts_with(name))?.split_once(':')?;
        Some(value.trim().trim_end_matches(" kB").to_owned())
    };

    let changes = last_line("git", &["status", "--porcelain", "--", ".", ":!docs"]);
    let kib: f64 = field("/proc/meminfo", "MemTotal").map_or(Ok(0.0), |kib| kib.parse())?;
    Ok(format!(
        "Measured {} at commit {}{}: {} cores ({}), {:.0} GiB, {}, {}.",
        last_line("date", &["-u", "+%F"]),
        last_line("git", &["rev-parse", "--short=10", "HEAD"]),
        if changes.is_empty() { "" } else { " with changes" },
        std::thread::available_parallelism()?,
        field("/proc/cpuinfo", "model name").unwrap_or_default(),
        kib / f64::from(1 << 20),
        last_line("uname", &["-sr"]).split(['-', '+']).next().unwrap_or_default(),
        last_line("df", &["--output=fstype", &workspace.target.to_string_lossy()]),
    ))
}

/// Renders the medians as Markdown, with one line for each case and side. Flags that are equal in
/// all cases go into the caption, and so do the versions that the programs report.
pub(super) fn table(plan: &Plan<'_>, rows: &[Value]) -> Result<String> {
    let mut lines = Vec::new();
    let mut versions = BTreeSet::new();
    for (case, row) in plan.cases.iter().zip(rows) {
        let names = plan.sides.iter().map(|side| side.name);
        let sides: Vec<_> = names.filter(|side| row[side].is_array()).collect();
        for side in &sides {
            if let Some(version) = row[side][0]["version"].as_str() {
                versions.insert(version);
            }
            let cells = cells(plan, case, row, &sides, side)?;
            let (headings, values): (Vec<_>, Vec<_>) = cells.into_iter().unzip();
            if lines.is_empty() {
                lines.push(format!("| {} |", headings.join(" | ").replace('_', " ")));
                lines.push(format!("|{}", "---|".repeat(headings.len())));
            }
            lines.push(format!("| {} |", values.join(" | ")));
        }
    }

    let versions: String = versions.iter().map(|version| format!("With {version}. ")).collect();
    let fixed: Vec<_> = plan.cases[0]
        .iter()
        .filter(|(flag, value)| is_fixed(plan, flag, value))
        .flat_map(|(flag, value)| [*flag, *value])
        .collect();
    Ok(format!("{versions}Medians with `{}`.\n\n{}", fixed.join(" "), lines.join("\n")))
}

/// Returns the heading and the value of each cell in the line of `side`. `sides` are all that
/// were measured in this `case`.
fn cells(
    plan: &Plan<'_>,
    case: &Case<'_>,
    row: &Value,
    sides: &[&str],
    side: &str,
) -> Result<Vec<(String, String)>> {
    let mut cells = Vec::new();
    for &(flag, value) in case {
        if flag != WITHOUT && !is_fixed(plan, flag, value) {
            // Only the first line of a case shows its flags.
            let value = if side == sides[0] { value } else { "" };
            cells.push((flag.trim_start_matches('-').to_owned(), value.to_owned()));
        }
    }

    let is_comparison = plan.sides.len() > 1;
    if is_comparison {
        cells.push(("side".to_owned(), side.to_owned()));
    }
    for field in plan.topic.columns {
        cells.push((field.to_string(), three_digits(median(&rounds(row, side, field)?))));
    }

    if is_comparison {
        let last = sides[sides.len() - 1];
        for field in plan.topic.ratios {
            let ratio = ratio(&rounds(row, side, field)?, &rounds(row, last, field)?);
            let ratio = if side == last { String::new() } else { ratio };
            cells.push((format!("{} over {last}", field.trim_end_matches("_ms")), ratio));
        }
    }
    Ok(cells)
}

/// Returns whether `flag` has this `value` in all cases.
fn is_fixed(plan: &Plan<'_>, flag: &str, value: &str) -> bool {
    plan.cases.iter().all(|case| case.contains(&(flag, value)))
}

/// Returns a field of the report of each round.
pub(super) fn rounds(row: &Value, side: &str, field: &str) -> Result<Vec<f64>> {
    let reports = row[side].as_array().with_context(|| format!("{side} was not measured"))?;
    let values = reports.iter().map(|report| report[field].as_f64());
    values.collect::<Option<_>>().with_context(|| format!("{side} reported no {field}"))
}

/// Returns the least and the greatest value.
pub(super) fn range(values: impl IntoIterator<Item = f64>) -> (f64, f64) {
    values
        .into_iter()
        .fold((f64::MAX, f64::MIN), |(min, max), value| (min.min(value), max.max(value)))
}

/// Returns the median, or the lower of the two middle values.
pub(super) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[(sorted.len() - 1) / 2]
}

/// Formats the ratio of the medians, followed by the range of the per-round ratios.
fn ratio(first: &[f64], second: &[f64]) -> String {
    let (min, max) = range(first.iter().zip(second).map(|(first, second)| first / second));
    format!("{:.2} ({min:.2}-{max:.2})", median(first) / median(second))
}

/// Formats `value` with three significant digits, as in `1.23 k`. A small count has no fraction.
pub(super) fn three_digits(value: f64) -> String {
    let (value, unit) = match value {
        1e6.. => (value / 1e6, " M"),
        1e3.. => (value / 1e3, " k"),
        _ if value.fract() == 0.0 => return value.to_string(),
        _ => (value, ""),
    };
    let decimals = (2.0 - value.log10().floor()).clamp(0.0, 4.0) as usize;
    format!("{value:.decimals$}{unit}")
}

/// Replaces the text between the markers of `topic`.
pub(super) fn replace(page: &str, topic: &str, section: &str) -> Result<String> {
    let begin = format!("<!-- bench {topic} -->");
    let end = format!("<!-- end of bench {topic} -->");
    let (before, rest) = page.split_once(&begin).context(format!("{PAGE} lacks {begin}"))?;
    let (_, after) = rest.split_once(&end).context(format!("{PAGE} lacks {end}"))?;
    Ok(format!("{before}{begin}\n\n{section}\n\n{end}{after}"))
}
