//! A history as a picture: one page of HTML that needs nothing else.
//!
//! Each key has a row for each client that used it, and each operation is a bar from its call to
//! its answer. What was done to the servers stands above. Where the history is illegal, the page
//! opens at the answers that contradict each other.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::{
    file::{History, Mark},
    history::{Action, Operation, Outcome, quote},
    linearizable::{Report, Verdict},
};

/// Operations on one page. More are left out, those furthest from what matters first.
pub const MAX_DISPLAYED_OPERATIONS: usize = 60_000;

/// The page around the data.
const TEMPLATE: &str = include_str!("timeline/page.html");

/// Where the data goes.
const DATA_PLACEHOLDER: &str = "/*DATA*/";

/// What operations without a key of their own are listed under.
const TRANSACTIONS_LABEL: &str = "transactions";

/// The history as a page of HTML that stands alone: no file beside it, nothing from a network.
/// `report` is what [`check`](crate::check) said about the same operations.
#[must_use]
pub fn timeline(history: &History, report: &Report) -> String {
    // A `<` could end the script that the data stands in.
    let data = page_data(history, report).to_string().replace('<', "\\u003c");
    let (before, after) =
        TEMPLATE.split_once(DATA_PLACEHOLDER).expect("the page has a place for the data");
    [before, &data, after].concat()
}

fn page_data(history: &History, report: &Report) -> Value {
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
    let kind = match &report.verdict {
        Verdict::Ok => "ok",
        Verdict::Illegal(_) => "illegal",
        Verdict::Unknown(_) => "unknown",
    };
    let verdict_text = match &report.verdict {
        Verdict::Ok => "linearizable".to_owned(),
        Verdict::Illegal(_) => "not linearizable".to_owned(),
        Verdict::Unknown(_) => report.verdict.to_string(),
    };
    let reason = match &report.verdict {
        Verdict::Illegal(violation) => Some(violation.to_string()),
        Verdict::Ok | Verdict::Unknown(_) => None,
    };
    let hidden = history.operations.len() - selected.len();
    let note = match hidden {
        0 => String::new(),
        hidden => format!(
            "{hidden} operations are not shown: a page has room for {MAX_DISPLAYED_OPERATIONS}."
        ),
    };
    json!({
        "verdict": {"kind": kind, "words": verdict_text},
        "facts": summary(history, report),
        "why": reason,
        "bad": culprit.is_some(),
        "from": from,
        "to": to.max(from + 1),
        "keys": keys.iter().map(|key| key_label(key)).collect::<Vec<_>>(),
        "marks": history.marks.iter().map(mark).collect::<Vec<_>>(),
        "operations": operations,
        "note": note,
    })
}

/// The operations that are shown: all, or those nearest to the violation, or else the last.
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

/// The key, as the bytes it is; what has none comes first.
fn key_of(operation: &Operation) -> Vec<u8> {
    operation.key().map_or_else(Vec::new, <[u8]>::to_vec)
}

fn key_label(key: &[u8]) -> String {
    if key.is_empty() { TRANSACTIONS_LABEL.to_owned() } else { quote(key) }
}

/// One bar: id, client, call, return, key, kind, outcome, part of the violation, words.
fn operation_to_json(operation: &Operation, key_index: usize, highlight: u8) -> Value {
    let kind = if matches!(operation.action, Action::Get { .. }) { "r" } else { "w" };
    let outcome = match operation.outcome {
        Outcome::Ok(_) => "ok",
        Outcome::Fail => "fail",
        Outcome::Unknown => "unknown",
    };
    let return_time = operation.return_time.filter(|_| operation.outcome != Outcome::Unknown);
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

fn mark(mark: &Mark) -> Value {
    let mut value = json!({"at": mark.at, "mark": mark.mark, "kind": mark.kind});
    if let Some(until) = mark.until {
        value["until"] = json!(until);
    }
    value
}

/// What there is, and where it comes from.
fn summary(history: &History, report: &Report) -> String {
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
