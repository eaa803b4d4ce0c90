//! Turns measurements into a section of `docs/performance.md`.

use std::{fs, process::Command};

use anyhow::{Context, Result};
use serde_json::Value;

use super::{PAGE, Plan};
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

/// Renders the medians of the compared systems (*sides*) as Markdown. Flags that are equal in all
/// rows go into the caption.
pub(super) fn table(plan: &Plan<'_>, rows: &[Value]) -> Result<String> {
    let is_fixed = |flag: &&(&str, &str)| plan.cases.iter().all(|case| case.contains(flag));
    let sides: Vec<_> = plan.sides.iter().map(|(name, _)| *name).collect();
    let mut lines = Vec::new();
    for (case, row) in plan.cases.iter().zip(rows) {
        let rounds = |side: &str, field: &str| -> Result<Vec<f64>> {
            let values = (0..plan.rounds).map(|round| row[side][round][field].as_f64());
            values.collect::<Option<_>>().with_context(|| format!("{side} reported no {field}"))
        };
        let mut columns = Vec::new();
        for (flag, value) in case.iter().filter(|flag| !is_fixed(flag)) {
            columns.push((flag.trim_start_matches('-').to_owned(), value.to_string()));
        }
        for field in ["per_second"].iter().chain(plan.topic.columns) {
            let medians = sides.iter().map(|side| Ok(three_digits(median(&rounds(side, field)?))));
            columns
                .push((field.replace('_', " "), medians.collect::<Result<Vec<_>>>()?.join(" / ")));
        }
        for other in &sides[1..] {
            let ratio = ratio(&rounds(sides[0], "per_second")?, &rounds(other, "per_second")?);
            columns.push((format!("rate, {} over {other}", sides[0]), ratio));
        }
        let (headings, values): (Vec<_>, Vec<_>) = columns.into_iter().unzip();
        if lines.is_empty() {
            lines.push(format!("| {} |\n|{}", headings.join(" | "), "---|".repeat(headings.len())));
        }
        lines.push(format!("| {} |", values.join(" | ")));
    }
    let fixed: Vec<_> =
        plan.cases[0].iter().filter(is_fixed).flat_map(|(flag, value)| [*flag, *value]).collect();
    let (fixed, sides, lines) = (fixed.join(" "), sides.join(" / "), lines.join("\n"));
    Ok(format!("Medians of {} rounds with `{fixed}`, as {sides}.\n\n{lines}", plan.rounds))
}

/// Returns the median, or the lower of the two middle values.
pub(super) fn median(values: &[f64]) -> f64 {
    *values.to_vec().select_nth_unstable_by((values.len() - 1) / 2, f64::total_cmp).1
}

/// Formats the ratio of the medians, followed by the range of the per-round ratios.
fn ratio(first: &[f64], second: &[f64]) -> String {
    let ratios = first.iter().zip(second).map(|(first, second)| first / second);
    let (min, max) = (ratios.clone().fold(f64::INFINITY, f64::min), ratios.fold(0.0, f64::max));
    format!("{:.2} ({min:.2}-{max:.2})", median(first) / median(second))
}

/// Formats `value` with three significant digits, as in `1.23 k`.
fn three_digits(value: f64) -> String {
    let (value, unit) = match value {
        1e6.. => (value / 1e6, " M"),
        1e3.. => (value / 1e3, " k"),
        _ => (value, ""),
    };
    let decimals = (2.0 - value.log10().floor()).clamp(0.0, 4.0) as usize;
    format!("{value:.decimals$}{unit}")
}

/// Replaces the text between the markers of `topic`.
pub(super) fn replace(page: &str, topic: &str, section: &str) -> Result<String> {
    let [begin, end] = ["bench", "end of bench"].map(|words| format!("<!-- {words} {topic} -->"));
    let (before, rest) = page.split_once(&begin).context(format!("{PAGE} lacks {begin}"))?;
    let (_, after) = rest.split_once(&end).context(format!("{PAGE} lacks {end}"))?;
    Ok(format!("{before}{begin}\n\n{section}\n\n{end}{after}"))
}
