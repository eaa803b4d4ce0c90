//! `synod check`: checks a recorded history for linearizability and strict serializability.

use std::{
    fs::File,
    io::BufReader,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use history_checker::{Linearizability, Serializability};
use serde_json::json;

use super::history_page::{self, CHECK_TIMEOUT, HtmlFlag};
use crate::{
    commands::restore,
    error::{CliError, Exit},
    flags::Format,
    output,
};

/// The arguments of `synod check`.
#[derive(Args, Clone, Debug)]
pub(crate) struct CheckFlags {
    #[command(subcommand)]
    pub(crate) command: CheckCommand,
}

/// The subcommands of `synod check`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum CheckCommand {
    /// Check a history for linearizability, and its transactions for strict serializability.
    #[command(after_help = HISTORY_HELP)]
    History {
        /// Read this file, as written by `demo --history` or `chaos --history`.
        file: PathBuf,
        #[command(flatten)]
        html: HtmlFlag,
    },
    /// Verify a backup, and print what it holds.
    #[command(after_help = restore::CHECK_HELP)]
    Backup {
        /// Read this file or pipe; `-` is standard input.
        file: PathBuf,
    },
}

/// The result of one check, or of both together.
#[derive(Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
enum Outcome {
    Pass,
    Fail,
    /// The check could not decide, which is not a pass.
    Unknown,
}

/// Checks the history in `file`, prints the verdict, and optionally writes a timeline to `html`.
pub(crate) fn check_history(file: &Path, html: &HtmlFlag, format: Format) -> Result<(), CliError> {
    let input = File::open(file).map_err(|error| {
        CliError::new(Exit::Environment, format!("cannot read {}: {error}", file.display()))
    })?;
    let history = history_checker::read(BufReader::new(input)).map_err(|error| {
        CliError::new(Exit::Usage, format!("{} is not a valid history: {error}", file.display()))
    })?;

    let html = html.open()?;
    let report = history_checker::check(&history.operations, CHECK_TIMEOUT);
    if let Some(html) = html {
        history_page::write(&html, &history, &report)?;
    }
    let serializability = history_checker::check_serializable(&history.operations);

    let linearizable = judge_keys(&report);
    let serializable = judge_txns(&serializability);
    let is_vacuous = report.is_vacuous() && serializability == Serializability::Ok(0);
    let verdict = match (linearizable, serializable) {
        (Outcome::Fail, _) | (_, Outcome::Fail) => Outcome::Fail,
        (Outcome::Pass, Outcome::Pass) if is_vacuous => {
            eprintln!("the check is vacuous: the history has no result to check");
            Outcome::Unknown
        }
        (Outcome::Pass, Outcome::Pass) => Outcome::Pass,
        _ => Outcome::Unknown,
    };

    let counts = report.counts;
    let printed = match format {
        Format::Json => output::print_json(&json!({
            "verdict": verdict.to_string(),
            "seed": history.header.and_then(|header| header.seed),
            "ops": counts.operations, "unknown": counts.unknown, "max_unavailable_ms": null,
            "checks": {
                "linearizable": linearizable.to_string(),
                "serializable": serializable.to_string(),
            },
        })),
        Format::Table | Format::Plain => {
            let txns = match &serializability {
                Serializability::Ok(0) => String::new(),
                Serializability::Ok(count) => {
                    format!("; serializable: pass ({count} transactions)")
                }
                _ => format!("; serializable: {serializable}"),
            };
            output::print_line(format!(
                "linearizable: {linearizable} ({} operations on {} keys, {} unknown, {} checked \
                 reads){txns}",
                counts.operations, counts.keys, counts.unknown, counts.checked_reads,
            ))
        }
    };
    if verdict == Outcome::Pass { printed } else { Err(CliError::silent(Exit::CheckFailed)) }
}

/// Returns the verdict on the single-key operations, and prints the reason unless they pass.
fn judge_keys(report: &history_checker::CheckReport) -> Outcome {
    match (&report.linearizability, report.counts.skipped_keys) {
        (Linearizability::Ok, 0) => Outcome::Pass,
        (Linearizability::Illegal(violation), _) => {
            eprintln!("{violation}");
            Outcome::Fail
        }
        (Linearizability::Ok, keys) => {
            eprintln!("not checked: single operations on {keys} keys that transactions write");
            Outcome::Unknown
        }
        (unknown, _) => {
            eprintln!("{unknown}");
            Outcome::Unknown
        }
    }
}

/// Returns the verdict on the transactions, and prints the reason unless they pass.
fn judge_txns(verdict: &Serializability) -> Outcome {
    match verdict {
        Serializability::Ok(_) => Outcome::Pass,
        Serializability::Illegal(violation) => {
            eprintln!("the transactions are not serializable: {violation}");
            Outcome::Fail
        }
        Serializability::Incomplete(count) => {
            eprintln!(
                "not checked: steps of {count} transactions; only lists of unique elements that \
                 transactions read and append to are supported"
            );
            Outcome::Unknown
        }
    }
}

pub(crate) const HELP: &str = "\
Examples:
  synod check history run.jsonl
  synod check backup monday.backup";

const HISTORY_HELP: &str = "\
Examples:
  synod check history run.jsonl
  synod check history run.jsonl -o json
  synod check history run.jsonl --html run.html

Exits with 0 if the history passes. Exits with 1 if it has a violation, or if the verdict is
unknown: the check timed out, had to leave operations out, or found no result to check.";
