//! `synod check`: checks a recorded history for linearizability and strict serializability.

use std::{fs::File, io::BufReader, path::Path, time::Duration};

use histcheck::{TxnVerdict, Verdict};
use serde_json::json;

use crate::{
    cli::Format,
    error::{CliError, Exit},
    output,
};

/// The time limit for the linearizability search.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);

/// Checks the history in `file`, prints the verdict, and optionally writes a timeline to `html`.
pub fn check_history(file: &Path, html: Option<&Path>, format: Format) -> Result<(), CliError> {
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
    if report.is_vacuous() && txn_verdict == TxnVerdict::Ok(0) {
        eprintln!(
            "the check is vacuous: no result in this history depends on the order of operations"
        );
    }
    match format {
        Format::Json => output::print_json(&json!({
            "verdict": if report.passed() && serializable == "pass" { "pass" } else { "fail" },
            "seed": history.header.and_then(|header| header.seed),
            "ops": counts.operations, "unknown": counts.unknown, "max_unavailable_ms": null,
            "checks": {"linearizable": verdict, "serializable": serializable},
        }))?,
        Format::Table | Format::Plain => output::print_line(format!(
            "linearizable: {verdict} ({} operations on {} keys, {} unknown, {} constrain the \
             order){}",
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
