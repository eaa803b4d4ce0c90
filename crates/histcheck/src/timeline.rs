//! Renders a history as an interactive timeline in a self-contained HTML page.
//!
//! Each key has one row per client, and each operation is a bar from its call to its return.
//! Cluster events ([`Mark`]) appear above the rows. If the history is illegal, the page opens at
//! the *culprit*, the operation whose result first violated linearizability.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::{
    file::{History, Mark},
    history::{Completion, Invocation, Operation, quote},
    linearizable::{CheckReport, Verdict},
    serializable::{TxnVerdict, check_serializable},
};

/// Maximum number of operations on a page. Those closest to the violation are kept, or else the
/// latest.
pub const MAX_DISPLAYED_OPERATIONS: usize = 60_000;

/// The page's markup, styles and script.
const TEMPLATE: &str = include_str!("timeline/page.html");

/// The text in the template that the JSON data replaces.
const DATA_PLACEHOLDER: &str = "/*DATA*/";

/// Heading for transactions, which have no single key.
const TRANSACTIONS_LABEL: &str = "transactions";

/// Returns an HTML page for `history` that loads no external resources. `report` must be the result
/// of [`check`](crate::check) on the same operations.
#[must_use]
pub fn timeline(history: &History, report: &CheckReport) -> String {
    // Escape `<` so that the data cannot close its script element.
    let data = page_data(history, report).to_string().replace('<', "\\u003c");
    let (before, after) =
        TEMPLATE.split_once(DATA_PLACEHOLDER).expect("the template has a placeholder");
    [before, &data, after].concat()
}

fn page_data(history: &History, report: &CheckReport) -> Value {
    let (culprit, counterexample) = match &report.verdict {
        Verdict::Illegal(violation) => {
            (Some(violation.culprit.id), violation.counterexample.iter().map(|op| op.id).collect())
        }
        Verdict::Ok | Verdict::Unknown(_) => (None, BTreeSet::new()),
    };
    let selected = select_operations(&history.operations, culprit, &counterexample);
    let keys: BTreeSet<Vec<u8>> = selected.iter().map(|operation| key_of(operation)).collect();
    let key_indexes: BTreeMap<&Vec<u8>, usize> =
        keys.iter().enumerate().map(|(key_index, key)| (key, key_index)).collect();
    let operations: Vec<Value> = selected
        .iter()
        .map(|operation| {
            let highlight = match counterexample.contains(&operation.id) {
                true if culprit == Some(operation.id) => 2,
                true => 1,
                false => 0,
            };
            operation_to_json(operation, key_indexes[&key_of(operation)], highlight)
        })
        .collect();
    let times = selected.iter().flat_map(|op| [Some(op.call_time), op.return_time]).flatten();
    let times: Vec<u64> = times.chain(history.marks.iter().map(|mark| mark.at)).collect();
    let (from, to) = (times.iter().min().copied(), times.iter().max().copied());
    let (from, to) = (from.unwrap_or(0), to.unwrap_or(0));
    let (kind, verdict_text, explanation) = describe_verdict(history, report);
    let hidden = history.operations.len() - selected.len();
    let note = match hidden {
        0 => String::new(),
        hidden => format!("{hidden} operations omitted (limit: {MAX_DISPLAYED_OPERATIONS})."),
    };
    json!({
        "verdict": {"kind": kind, "text": verdict_text},
        "summary": summary(history, report),
        "explanation": explanation,
        "hasViolation": culprit.is_some(),
        "from": from,
        "to": to.max(from + 1),
        "keys": keys.iter().map(|key| key_label(key)).collect::<Vec<_>>(),
        "marks": history.marks.iter().map(mark_to_json).collect::<Vec<_>>(),
        "operations": operations,
        "note": note,
    })
}

/// Returns the CSS class, text and explanation of the verdict on both keys and transactions.
fn describe_verdict(
    history: &History,
    report: &CheckReport,
) -> (&'static str, String, Option<String>) {
    let (class, text, explanation) =
        match (&report.verdict, check_serializable(&history.operations)) {
            (Verdict::Illegal(violation), _) => {
                ("illegal", "not linearizable", Some(violation.to_string()))
            }
            (_, TxnVerdict::Illegal(anomaly)) => {
                ("illegal", "not strictly serializable", Some(anomaly))
            }
            (Verdict::Unknown(_), _) => return ("unknown", report.verdict.to_string(), None),
            (_, TxnVerdict::Incomplete(_)) => ("unknown", "some transactions are unchecked", None),
            _ if report.counts.skipped_keys > 0 => ("unknown", "some keys are unchecked", None),
            (_, TxnVerdict::Ok(0)) if report.is_vacuous() => ("unknown", "nothing to check", None),
            (_, TxnVerdict::Ok(0)) => ("ok", "linearizable", None),
            (_, TxnVerdict::Ok(_)) => ("ok", "strictly serializable", None),
        };
    (class, text.to_owned(), explanation)
}

/// Returns up to [`MAX_DISPLAYED_OPERATIONS`] operations, sorted by call time.
fn select_operations<'a>(
    operations: &'a [Operation],
    culprit: Option<u64>,
    counterexample: &BTreeSet<u64>,
) -> Vec<&'a Operation> {
    let mut selected: Vec<&Operation> = operations.iter().collect();
    if selected.len() > MAX_DISPLAYED_OPERATIONS {
        let focus_time = operations.iter().find(|op| Some(op.id) == culprit).map(|op| op.call_time);
        let focus_time =
            focus_time.or_else(|| operations.iter().map(|op| op.call_time).max()).unwrap_or(0);
        selected.sort_by_key(|op| {
            (!counterexample.contains(&op.id), op.call_time.abs_diff(focus_time), op.id)
        });
        selected.truncate(MAX_DISPLAYED_OPERATIONS);
    }
    selected.sort_by_key(|op| (op.call_time, op.id));
    selected
}

/// Returns the operation's key. Transactions get the empty key, which sorts first.
fn key_of(operation: &Operation) -> Vec<u8> {
    operation.key().map_or_else(Vec::new, <[u8]>::to_vec)
}

fn key_label(key: &[u8]) -> String {
    if key.is_empty() { TRANSACTIONS_LABEL.to_owned() } else { quote(key) }
}

/// Encodes an operation as the array that `page.html` expects. `highlight` is 2 for the culprit, 1
/// for the rest of the counterexample, and otherwise 0.
fn operation_to_json(operation: &Operation, key_index: usize, highlight: u8) -> Value {
    let kind = if matches!(operation.action, Invocation::Get { .. }) { "r" } else { "w" };
    let outcome = match operation.outcome {
        Completion::Ok(_) => "ok",
        Completion::Fail => "fail",
        Completion::Unknown => "unknown",
    };
    let return_time = operation.return_time.filter(|_| operation.outcome != Completion::Unknown);
    json!([
        operation.id,
        operation.client,
        operation.call_time,
        return_time,
        key_index,
        kind,
        outcome,
        highlight,
        operation.summary()
    ])
}

fn mark_to_json(mark: &Mark) -> Value {
    let mut value = json!({"at": mark.at, "mark": mark.mark, "kind": mark.kind});
    if let Some(until) = mark.until {
        value["until"] = json!(until);
    }
    value
}

/// Returns the page's summary line: the counts and the recording command.
fn summary(history: &History, report: &CheckReport) -> String {
    let mut summary = report.counts.to_string();
    if let Some(header) = &history.header {
        if let Some(command) = &header.command {
            summary.push_str(&format!(". Recorded by: {command}"));
        }
        if let Some(version) = &header.version {
            summary.push_str(&format!(" (version {version})"));
        }
    }
    summary
}
