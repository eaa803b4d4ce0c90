//! The check of a history of transactions.
//!
//! Each value is a list of tokens, and each write adds one. So `history_checker` can decide whether the history
//! is strictly serializable, if a condition that has held counts as a read. This file checks what that checker
//! cannot see: the form of each result, and the reason for each refusal. `check/anomaly.rs` has the words for
//! what the checker finds.
//!
//! Two things pass although they may be wrong, because a transaction without an answer may or may not have taken
//! effect. Such a transaction excuses a refusal. And its own conditions count only if they can never have held.

mod anomaly;

use std::collections::BTreeSet;

use history_checker::{
    Completion, Invocation, ReturnValue, Serializability, StepKind, TxnStep, try_check_serializable,
};
use project::{
    Operation,
    transactions::{Condition, Outcome, Transaction},
};
use serde_json::json;

use super::{delay, steps::Store};
use crate::{
    failure::Failure,
    token::{UNWRITTEN_TOKEN, abbreviate, tokens},
    world::{Entry, Judged},
};

type Txn = Entry<Transaction>;

impl Judged for Transaction {
    fn describe(&self, outcome: Option<&Outcome>, suspects: &[String]) -> String {
        let mut steps = Vec::new();
        for Condition { key, value } in &self.conditions {
            steps.push(match value {
                Some(value) => format!("if {key} {}", abbreviate(value, suspects)),
                None => format!("if-missing {key}"),
            });
        }
        for (index, operation) in self.operations.iter().enumerate() {
            let result = match outcome {
                Some(Outcome::Committed(results)) => results.get(index),
                _ => None,
            };
            steps.push(operation.describe(result, suspects));
        }

        let ending = if outcome == Some(&Outcome::Refused) { " => refused" } else { "" };
        steps.join("; ") + ending
    }

    fn check(history: &[Txn]) -> Result<(), Failure> {
        if let Some(finding) = history.iter().find_map(find_malformed_result) {
            return Err(finding.into_failure());
        }

        if let Some(finding) = history.iter().find_map(|txn| find_impossible_commit(history, txn)) {
            return Err(finding.into_failure());
        }

        let checked: Vec<_> = history.iter().enumerate().map(to_checked).collect();
        match try_check_serializable(&checked) {
            Ok(Serializability::Ok(_)) => {}
            Ok(verdict) => panic!("a test has made a history that cannot be checked: {verdict:?}"),
            Err(found) => return Err(anomaly::explain(history, &found).into_failure()),
        }

        match history.iter().find_map(|txn| find_needless_refusal(history, txn)) {
            Some(finding) => Err(finding.into_failure()),
            None => Ok(()),
        }
    }

    fn explain_timeout(world: &Store, delayed: &Txn, failure: &mut Failure) {
        delay::explain(world, delayed, failure);
    }
}

/// A token that a transaction adds to a key.
#[derive(Clone, Copy)]
struct Write<'a> {
    key: &'a str,
    token: &'a str,
}

/// A value that a committed transaction has found, with a get or with a condition.
struct Read<'a> {
    txn: &'a Txn,
    key: &'a str,
    tokens: Vec<&'a str>,
    /// The index of the get among the operations, or `None` for a condition.
    operation: Option<usize>,
}

impl Read<'_> {
    fn has(&self, write: Write<'_>) -> bool {
        self.key == write.key && self.tokens.contains(&write.token)
    }
}

/// Returns the writes of a transaction, whether or not it has committed.
fn writes(txn: &Txn) -> impl Iterator<Item = Write<'_>> {
    txn.request.operations.iter().filter_map(write_of)
}

fn write_of(operation: &Operation) -> Option<Write<'_>> {
    // The tokens before the last one of a put are those that the key had.
    Some(Write { key: operation.key(), token: tokens(operation.written()?).pop()? })
}

/// Returns the reads of a transaction: none unless it has committed.
fn reads(txn: &Txn) -> Vec<Read<'_>> {
    let Some(Outcome::Committed(results)) = txn.result() else { return Vec::new() };

    let mut reads = Vec::new();
    for Condition { key, value } in &txn.request.conditions {
        reads.push(Read { txn, key, tokens: tokens_of(value.as_deref()), operation: None });
    }
    for (index, (operation, result)) in txn.request.operations.iter().zip(results).enumerate() {
        if let Operation::Get { key } = operation {
            let tokens = tokens_of(result.as_deref());
            reads.push(Read { txn, key, tokens, operation: Some(index) });
        }
    }
    reads
}

fn tokens_of(value: Option<&str>) -> Vec<&str> {
    tokens(value.unwrap_or_default())
}

fn is_refused(txn: &Txn) -> bool {
    txn.result() == Some(&Outcome::Refused)
}

fn to_checked((index, txn): (usize, &Txn)) -> history_checker::Operation {
    let reads = reads(txn);
    let read_steps = |operation| {
        let reads = reads.iter().filter(move |read| read.operation == operation);
        reads.map(|read| TxnStep {
            kind: StepKind::Read,
            key: read.key.into(),
            value: json!(read.tokens),
        })
    };

    let mut steps: Vec<_> = read_steps(None).collect();
    for (index, operation) in txn.request.operations.iter().enumerate() {
        steps.extend(read_steps(Some(index)));
        if let Some(Write { key, token }) = write_of(operation) {
            steps.push(TxnStep { kind: StepKind::Append, key: key.into(), value: json!(token) });
        }
    }

    let mut checked = txn.to_checked(index, Invocation::Txn { steps }, |_| ReturnValue::Done);
    if is_refused(txn) {
        checked.outcome = Completion::Fail;
    }
    checked
}

/// A few transactions that break a rule.
struct Finding<'a> {
    rule: &'static str,
    txns: Vec<&'a Txn>,
    /// Sentences that say why, each of which gets a line.
    conclusions: Vec<String>,
    /// A key that lacks a write. What other transactions have done to it is of interest.
    damaged_key: Option<&'a str>,
}

impl<'a> Finding<'a> {
    fn new(rule: &'static str, txns: &[&'a Txn], conclusion: String) -> Self {
        Self { rule, txns: txns.to_vec(), conclusions: vec![conclusion], damaged_key: None }
    }

    fn into_failure(self) -> Failure {
        let Self { rule, mut txns, conclusions, damaged_key } = self;
        let culprit = txns[0];
        txns.sort_by_key(|txn| (txn.start, txn.client));
        txns.dedup_by_key(|txn| (txn.start, txn.client));

        let written = txns.iter().flat_map(|txn| writes(txn));
        let mut suspects: Vec<_> = written.map(|write| write.token.to_owned()).collect();
        let mut evidence: Vec<_> = txns.iter().map(|txn| txn.line(&suspects)).collect();
        evidence.extend(conclusions);
        suspects.extend(damaged_key.map(str::to_owned));

        let end_of = |txn: &&Txn| txn.answer.as_ref().map_or(txn.start, |answer| answer.time);
        Failure {
            rule: rule.to_owned(),
            evidence,
            from: txns[0].start,
            until: txns.iter().map(end_of).max().unwrap_or_default(),
            suspects,
            machine: Some(culprit.client),
            machine_since: culprit.start,
        }
    }
}

/// Finds results that are too few or too many, or that no operation of their kind can have.
fn find_malformed_result(txn: &Txn) -> Option<Finding<'_>> {
    const RULE: &str = "a commit must return the result of each operation, in their order";
    let Some(Outcome::Committed(results)) = txn.result() else { return None };
    let operations = &txn.request.operations;
    if results.len() != operations.len() {
        let conclusion = format!(
            "The number of operations is {}, but that of results is {}. The result of a write is `None`.",
            operations.len(),
            results.len()
        );
        return Some(Finding::new(RULE, &[txn], conclusion));
    }

    for (operation, result) in operations.iter().zip(results) {
        let Some(value) = result else { continue };
        let flaw = if operation.written().is_some() {
            "but the result of a write is `None`"
        } else if value.is_empty() {
            "but for a key without a value it must return `None`"
        } else if tokens(value).concat() != *value {
            "which is not made of whole writes"
        } else {
            continue;
        };
        return Some(Finding::new(
            RULE,
            &[txn],
            format!("`{operation}` has returned {value:?}, {flaw}."),
        ));
    }
    None
}

/// Finds that a transaction has taken effect, although one of its conditions can never have held.
fn find_impossible_commit<'a>(history: &'a [Txn], txn: &'a Txn) -> Option<Finding<'a>> {
    let is_impossible =
        |condition: &&Condition| condition.value.as_deref() == Some(UNWRITTEN_TOKEN);
    let key = &txn.request.conditions.iter().find(is_impossible)?.key;

    let witness = if matches!(txn.result(), Some(Outcome::Committed(_))) {
        txn
    } else {
        let has_its_write = |read: &Read<'_>| writes(txn).any(|write| read.has(write));
        history.iter().flat_map(reads).find(has_its_write)?.txn
    };
    let conclusion = format!(
        "The transaction has taken effect, although {key} has never had the value {UNWRITTEN_TOKEN}. Whoever ends \
         a transaction must know the votes of all its groups."
    );
    let rule = "a transaction may commit only if all its conditions hold";
    Some(Finding::new(rule, &[txn, witness], conclusion))
}

/// Finds that a transaction was refused, although each condition has held from its start to its answer.
fn find_needless_refusal<'a>(history: &'a [Txn], refused: &'a Txn) -> Option<Finding<'a>> {
    if !is_refused(refused) {
        return None;
    }

    let mut txns = vec![refused];
    for Condition { key, value } in &refused.request.conditions {
        // A write that the value lacks may have made the condition false.
        let expected = tokens_of(value.as_deref());
        let writers = history.iter().filter(|txn| !is_refused(txn) && !refused.precedes(txn));
        let written = writers.flat_map(writes).filter(|write| write.key == key);
        let written: BTreeSet<_> = written.map(|write| write.token).collect();
        if written != expected.iter().copied().collect() {
            return None;
        }

        // So may a write of the value that came late, unless an earlier transaction has found the value.
        if !expected.is_empty() {
            let mut earlier = history.iter().filter(|txn| txn.precedes(refused)).flat_map(reads);
            txns.push(earlier.rfind(|read| read.key == key && read.tokens == expected)?.txn);
        }
    }

    let conclusion = "No condition of the refused transaction can have been false: nobody else has written \
        those keys since. After a conflict or a timeout, `execute` must try again.";
    let rule = "a transaction may be refused only if one of its conditions is false";
    Some(Finding::new(rule, &txns, conclusion.to_owned()))
}
