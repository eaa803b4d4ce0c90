//! `synod check`: checks a recorded history for linearizability and strict serializability.

use std::{
    fs::File,
    io::BufReader,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, Subcommand};
use histcheck::{TxnVerdict, Verdict};
use serde_json::json;

use crate::{
    error::{CliError, Exit},
    flags::Format,
    output,
};

/// The time limit for the linearizability search.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);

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
        /// Write a timeline of the history to this self-contained HTML file.
        #[arg(long, env = "SYNOD_HTML", value_name = "OUT")]
        html: Option<PathBuf>,
    },
}

/// Checks the history in `file`, prints the verdict, and optionally writes a timeline to `html`.
pub(crate) fn check_history(
    file: &Path,
    html: Option<&Path>,
    format: Format,
) -> Result<(), CliError> {
    let input = File::open(file).map_err(|error| {
        CliError::new(Exit::Environment, format!("cannot read {}: {error}", file.display()))
    })?;
    let history = histcheck::read(BufReader::new(input)).map_err(|error| {
        CliError::new(Exit::Usage, format!("{} is not a valid history: {error}", file.display()))
    })?;
    let report = histcheck::check(&history.operations, CHECK_TIMEOUT);
    if let Some(html) = html {
        std::fs::write(html, histcheck::timeline(&history, &report)).map_err(|error| {
            CliError::new(Exit::Environment, format!("cannot write {}: {error}", html.display()))
        })?;
    }
    let verdict = match &report.verdict {
        Verdict::Ok => "pass",
        Verdict::Illegal(_) => "fail",
        Verdict::Unknown(_) => "unknown",
    };
    let counts = report.counts;
    let txn_verdict = histcheck::check_serializable(&history.operations);
    let serializable = match &txn_verdict {
        TxnVerdict::Ok(_) => "pass",
        TxnVerdict::Illegal(violation) => {
            eprintln!("the transactions are not serializable: {violation}");
            "fail"
        }
    };
    if let Verdict::Illegal(violation) = &report.verdict {
        eprintln!("{violation}");
    }
    // `TxnVerdict::Ok` holds the number of transactions that were checked.
    if report.is_vacuous() && txn_verdict == TxnVerdict::Ok(0) {
        eprintln!("the check is vacuous: the history has no result to check");
    }
    match format {
        Format::Json => output::print_json(&json!({
            "verdict": if report.passed() && serializable == "pass" { "pass" } else { "fail" },
            "seed": history.header.and_then(|header| header.seed),
            "ops": counts.operations, "unknown": counts.unknown, "max_unavailable_ms": null,
            "checks": {"linearizable": verdict, "serializable": serializable},
        }))?,
        Format::Table | Format::Plain => output::print_line(format!(
            "linearizable: {verdict} ({} operations on {} keys, {} unknown, {} checked reads){}",
            counts.operations,
            counts.keys,
            counts.unknown,
            counts.checked_reads,
            match &txn_verdict {
                TxnVerdict::Ok(0) => String::new(),
                TxnVerdict::Ok(count) => format!("; serializable: pass ({count} transactions)"),
                TxnVerdict::Illegal(_) => "; serializable: fail".to_owned(),
            }
        ))?,
    }
    if serializable == "fail" {
        return Err(CliError::silent(Exit::CheckFailed));
    }
    match report.verdict {
        Verdict::Ok if report.passed() => Ok(()),
        Verdict::Ok | Verdict::Illegal(_) => Err(CliError::silent(Exit::CheckFailed)),
        Verdict::Unknown(_) => {
            Err(CliError::new(Exit::CheckFailed, "the check timed out without a verdict"))
        }
    }
}

pub(crate) const HELP: &str = "\
Example:
  synod check history run.jsonl";

const HISTORY_HELP: &str = "\
Examples:
  synod check history run.jsonl
  synod check history run.jsonl -o json
  synod check history run.jsonl --html run.html

Exits with 0 if the history passes. Exits with 1 if it has a violation, if the check times out,
or if it has no result to check.";
