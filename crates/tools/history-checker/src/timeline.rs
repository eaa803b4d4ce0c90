//! Renders a history as an interactive timeline in a self-contained HTML page.
//!
//! Each client is a row, each operation is a bar from its call to its return, and each fault
//! ([`Mark`]) is a band. If the history is illegal, the page opens at the operations that have no
//! valid order. Times are seconds on the history's own clock, as `demo` and `chaos` print them.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::{
    file::{History, Mark},
    history::{Completion, Invocation, Operation, StepKind, TxnStep, quote},
    linearizable::{CheckReport, Counterexample, Linearizability},
    serializable::{Anomaly, Serializability, try_check_serializable},
};

/// Maximum number of operations on a page. Those closest to the violation are kept, or else the
/// latest.
pub const MAX_DISPLAYED_OPERATIONS: usize = 60_000;

const STYLE: &str = concat!(include_str!("timeline/theme.css"), include_str!("timeline/page.css"));

/// Returns an HTML page for `history` that loads no external resources. `report` must be the result
/// of [`check`](crate::check) on the same operations.
#[must_use]
pub fn timeline(history: &History, report: &CheckReport) -> String {
    format!(
        include_str!("timeline/page.html"),
        style = STYLE,
        // Escape `<` so that the data cannot close its script element.
        data = page_data(history, report).to_string().replace('<', "\\u003c"),
        script = include_str!("timeline/page.js"),
    )
}

/// Operations that have no valid order.
struct Violation {
    /// The first line of the checker's message. The page lists the operations itself.
    reason: String,
    operations: Vec<MarkedOperation>,
}

/// One of the operations of a [`Violation`].
struct MarkedOperation {
    id: u64,
    /// The operation's part in the violation. May be empty.
    remark: String,
}

impl Violation {
    fn of_key(violation: &Counterexample) -> Self {
        let remark = |id| {
            if id == violation.culprit.id {
                "The history was linearizable until this returned."
            } else {
                ""
            }
        };
        let operations = violation
            .counterexample
            .iter()
            .map(|op| MarkedOperation { id: op.id, remark: remark(op.id).into() });
        let reason = violation.to_string().lines().next().unwrap_or_default().to_owned();
        Self { reason, operations: operations.collect() }
    }

    fn of_txns(Anomaly { description, txns }: &Anomaly, history: &[Operation]) -> Self {
        // The description has times in nanoseconds, so the page names each transaction by its id.
        let ids: BTreeSet<u64> = txns.iter().map(|txn| txn.id).collect();
        let mut reason = description.lines().next().unwrap_or_default().to_owned();
        for txn in history.iter().filter(|operation| ids.contains(&operation.id)) {
            reason = reason.replace(&txn.to_string(), &format!("#{}", txn.id));
        }

        let pairs = txns.iter().zip(txns.iter().cycle().skip(1));
        let operations = pairs.map(|(txn, next)| {
            let remark = match txn.dependency {
                Some(dependency) => format!("{} #{}", dependency.phrase(), next.id),
                None => String::new(),
            };
            MarkedOperation { id: txn.id, remark }
        });
        Self { reason, operations: operations.collect() }
    }

    fn to_json(&self) -> Value {
        let operations = self.operations.iter().map(|op| json!([op.id.to_string(), op.remark]));
        json!({"reason": self.reason, "operations": operations.collect::<Value>()})
    }
}

fn page_data(history: &History, report: &CheckReport) -> Value {
    let mut violations = Vec::new();
    if let Linearizability::Illegal(violation) = &report.linearizability {
        violations.push(Violation::of_key(violation));
    }
    let serializability = match try_check_serializable(&history.operations) {
        Ok(verdict) => verdict,
        Err(anomaly) => {
            violations.push(Violation::of_txns(&anomaly, &history.operations));
            Serializability::Illegal(anomaly.description)
        }
    };

    let marked = violations.iter().flat_map(|violation| &violation.operations).map(|op| op.id);
    let selected = select_operations(&history.operations, &marked.collect());
    let omitted = history.operations.len() - selected.len();

    // Where operations are omitted, marks alone would look like an outage.
    let is_shown = |mark: &&Mark| {
        let end = mark.until.unwrap_or(mark.at);
        let ends_after_first = selected.first().is_some_and(|op| op.call_time <= end);
        let starts_before_last = selected.last().is_some_and(|op| mark.at <= op.call_time);
        omitted == 0 || (ends_after_first && starts_before_last)
    };

    let keys: BTreeSet<&[u8]> = selected.iter().flat_map(|operation| keys_of(operation)).collect();
    let key_indexes = keys.iter().copied().zip(0..).collect();
    let (row_labels, rows) = assign_rows(&selected);
    let operations =
        selected.iter().zip(rows).map(|(op, row)| operation_to_json(op, row, &key_indexes));
    let (kind, text) = describe_verdict(report, &serializability);
    json!({
        "verdict": {"kind": kind, "text": text},
        "checks": describe_checks(report, &serializability),
        "header": history.header,
        "omitted": omitted,
        "violations": violations.iter().map(Violation::to_json).collect::<Value>(),
        "rows": row_labels,
        "keys": keys.iter().map(|key| quote(key)).collect::<Value>(),
        "marks": history.marks.iter().filter(is_shown).map(mark_to_json).collect::<Value>(),
        "operations": operations.collect::<Value>(),
    })
}

/// Returns the CSS class and the text of the verdict on both keys and transactions.
fn describe_verdict(report: &CheckReport, txns: &Serializability) -> (&'static str, &'static str) {
    match (&report.linearizability, txns) {
        (Linearizability::Illegal(_), _) => ("illegal", "not linearizable"),
        (_, Serializability::Illegal(_)) => ("illegal", "not strictly serializable"),
        (Linearizability::Unknown(_), _) => ("unknown", "no verdict"),
        (_, Serializability::Incomplete(_)) => ("unknown", "some transactions are unchecked"),
        _ if report.counts.skipped_keys > 0 => ("unknown", "some keys are unchecked"),
        (_, Serializability::Ok(0)) if report.is_vacuous() => ("unknown", "nothing to check"),
        (_, Serializability::Ok(0)) => ("ok", "linearizable"),
        (_, Serializability::Ok(_)) => ("ok", "strictly serializable"),
    }
}

/// Returns a line on the single-key operations and one on the transactions, if there are any.
fn describe_checks(report: &CheckReport, txns: &Serializability) -> Vec<String> {
    let counts = report.counts;
    let keys = match (&report.linearizability, counts.skipped_keys) {
        (Linearizability::Illegal(_), _) => "not linearizable".to_owned(),
        (Linearizability::Unknown(_), _) => report.linearizability.to_string(),
        (Linearizability::Ok, 0) if report.is_vacuous() => "no result to check".to_owned(),
        (Linearizability::Ok, 0) => {
            format!("linearizable ({} reads checked)", counts.checked_reads)
        }
        (Linearizability::Ok, keys) => {
            format!("{keys} keys are unchecked, because transactions write them")
        }
    };
    let txns = match txns {
        Serializability::Ok(0) => "none is known to have committed".to_owned(),
        Serializability::Ok(_) => "strictly serializable".to_owned(),
        Serializability::Illegal(_) => "not strictly serializable".to_owned(),
        Serializability::Incomplete(count) => format!("{count} have steps that cannot be checked"),
    };

    let mut lines = Vec::new();
    let singles = counts.operations.saturating_sub(counts.transactions);
    if singles > 0 {
        lines.push(format!("{singles} single-key operations: {keys}"));
    }
    if counts.transactions > 0 {
        lines.push(format!("{} transactions: {txns}", counts.transactions));
    }
    lines
}

/// Returns up to [`MAX_DISPLAYED_OPERATIONS`] operations, sorted by call time.
fn select_operations<'a>(all: &'a [Operation], marked: &BTreeSet<u64>) -> Vec<&'a Operation> {
    let mut selected: Vec<&Operation> = all.iter().collect();
    let marked_times = all.iter().filter(|op| marked.contains(&op.id)).map(|op| op.call_time);
    let focus = marked_times.max().unwrap_or(u64::MAX);
    selected.sort_by_key(|op| (!marked.contains(&op.id), op.call_time.abs_diff(focus), op.id));
    selected.truncate(MAX_DISPLAYED_OPERATIONS);
    selected.sort_by_key(|op| (op.call_time, op.id));
    selected
}

/// A row of the timeline. The variants are in the order in which the page shows them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Row {
    /// Transactions that do not overlap.
    Txns(usize),
    /// Transactions that never end, and would each take a row otherwise.
    UnknownTxns,
    Client(u64),
}

/// Returns the rows' labels and the row of each of `operations`, which are sorted by call time.
///
/// `demo` and `chaos` record each transaction under a new client id, so clients whose only
/// operation is a transaction share rows.
fn assign_rows(operations: &[&Operation]) -> (Vec<String>, Vec<usize>) {
    let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
    for operation in operations {
        *counts.entry(operation.client).or_default() += 1;
    }

    let mut ends = Vec::new();
    let mut rows = Vec::new();
    for operation in operations {
        let has_own_row = operation.key().is_some() || counts[&operation.client] > 1;
        rows.push(if has_own_row {
            Row::Client(operation.client)
        } else {
            shared_row(operation, &mut ends)
        });
    }

    let mut sorted = rows.clone();
    sorted.sort_unstable();
    sorted.dedup();
    let labels = sorted.iter().map(|row| match row {
        Row::Txns(_) | Row::UnknownTxns => "transactions".to_owned(),
        Row::Client(client) => format!("client {client}"),
    });
    let indexes = rows.iter().map(|row| sorted.partition_point(|other| other < row));
    (labels.collect(), indexes.collect())
}

/// Puts `txn` into the first shared row that is free at its call, or into a new one. `ends` has the
/// time from which each shared row is free.
fn shared_row(txn: &Operation, ends: &mut Vec<u64>) -> Row {
    let Some(end) = end_of(txn) else { return Row::UnknownTxns };
    if let Some(index) = ends.iter().position(|end| *end <= txn.call_time) {
        ends[index] = end;
        return Row::Txns(index);
    }
    ends.push(end);
    Row::Txns(ends.len() - 1)
}

/// Returns the time after which the operation cannot take effect, if there is one.
fn end_of(operation: &Operation) -> Option<u64> {
    operation.return_time.filter(|_| operation.outcome != Completion::Unknown)
}

fn steps_of(operation: &Operation) -> &[TxnStep] {
    match &operation.action {
        Invocation::Txn { steps } => steps,
        _ => &[],
    }
}

fn keys_of(operation: &Operation) -> impl Iterator<Item = &[u8]> {
    steps_of(operation).iter().map(|step| step.key.as_slice()).chain(operation.key())
}

fn seconds(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / 1e9
}

/// Encodes an operation as the array that `page.js` expects. Ids and values are strings, because
/// JavaScript rounds large numbers.
fn operation_to_json(operation: &Operation, row: usize, keys: &BTreeMap<&[u8], usize>) -> Value {
    let steps = steps_of(operation);
    let kind = match (&operation.outcome, &operation.action) {
        (Completion::Fail, _) => "failed",
        (Completion::Unknown, _) => "unknown",
        (_, Invocation::Get { .. }) => "read",
        (_, Invocation::Txn { .. }) if !steps.iter().any(|step| step.kind.is_write()) => "read",
        _ => "write",
    };

    let steps = steps.iter().map(|step| {
        let verb = match step.kind {
            StepKind::Read => "read",
            StepKind::Append => "append",
            StepKind::Write => "write",
            StepKind::Add => "add",
            StepKind::Condition => "require",
        };
        let value = match &step.value {
            Value::Array(list) => list.iter().map(Value::to_string).collect(),
            value => Value::from(value.to_string()),
        };
        json!([verb, keys[step.key.as_slice()], value])
    });

    json!([
        operation.id.to_string(),
        operation.client.to_string(),
        seconds(operation.call_time),
        end_of(operation).map(seconds),
        row,
        kind,
        operation.key().map(|key| keys[key]),
        steps.collect::<Value>(),
        operation.summary(),
    ])
}

fn mark_to_json(mark: &Mark) -> Value {
    let at = seconds(mark.at);
    let until = mark.until.map(seconds);
    json!({"at": at, "until": until, "mark": mark.mark, "kind": mark.kind})
}
