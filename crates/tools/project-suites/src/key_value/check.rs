//! The check of a key/value history, and the words for what is wrong with one.
//!
//! `history_checker` alone decides whether the history is linearizable, and names the first get that cannot
//! be explained. The rest of this file only looks for the simplest way to say why.

use std::{collections::BTreeSet, time::Duration};

use history_checker::{Counterexample, Invocation, Linearizability, ReturnValue};
use project::Operation;

use crate::{
    failure::Failure,
    token::{abbreviate, tokens},
    world::{Entry, Judged},
};

/// The most operations that are shown if no simpler explanation is found.
const MAX_SHOWN_OPERATIONS: usize = 8;

type History = [Entry<Operation>];

impl Judged for Operation {
    fn describe(&self, result: Option<&Option<String>>, suspects: &[String]) -> String {
        match (self, result) {
            (Self::Get { key }, None) => format!("get {key}"),
            (Self::Get { key }, Some(None)) => format!("get {key} -> no value"),
            (Self::Get { key }, Some(Some(value))) => {
                format!("get {key} -> {}", abbreviate(value, suspects))
            }
            (Self::Put { key, value }, _) => format!("put {key} {}", abbreviate(value, suspects)),
            (Self::Append { key, value }, _) => {
                format!("append {key} {}", abbreviate(value, suspects))
            }
        }
    }

    fn check(history: &History) -> Result<(), Failure> {
        let operations: Vec<_> = history.iter().enumerate().map(to_checked).collect();
        match history_checker::check(&operations, Duration::MAX).linearizability {
            Linearizability::Ok => Ok(()),
            Linearizability::Illegal(counterexample) => Err(explain(history, &counterexample)),
            Linearizability::Unknown(limit) => {
                panic!("the history is too hard to check: {limit:?}")
            }
        }
    }
}

fn to_checked((index, entry): (usize, &Entry<Operation>)) -> history_checker::Operation {
    let key = entry.request.key().into();
    let action = match &entry.request {
        Operation::Get { .. } => Invocation::Get { key },
        Operation::Put { value, .. } => Invocation::Put { key, value: value.as_str().into() },
        Operation::Append { value, .. } => Invocation::Append { key, value: value.as_str().into() },
    };
    entry.to_checked(index, action, |result| match entry.request {
        Operation::Get { .. } => ReturnValue::Value(result.clone().map(String::into_bytes)),
        _ => ReturnValue::Done,
    })
}

/// A reason why a get is wrong.
struct Finding<'a> {
    rule: &'static str,
    /// The operations that the get contradicts.
    operations: Vec<&'a Entry<Operation>>,
    conclusion: String,
}

fn explain(history: &History, counterexample: &Counterexample) -> Failure {
    let get = &history[counterexample.culprit.id as usize];
    let finding = find_foreign_value(history, get)
        .or_else(|| find_repeated_write(history, get))
        .or_else(|| find_missing_write(history, get))
        .unwrap_or_else(|| list_counterexample(history, counterexample));

    let Finding { rule, mut operations, conclusion } = finding;
    let suspects: Vec<_> =
        operations.iter().copied().filter_map(token_of).map(str::to_owned).collect();
    operations.push(get);
    operations.sort_by_key(|entry| entry.start);

    let mut evidence: Vec<_> = operations.iter().map(|entry| entry.line(&suspects)).collect();
    evidence.push(conclusion);
    Failure {
        rule: rule.to_owned(),
        evidence,
        from: operations[0].start,
        until: get.answer.as_ref().map_or(get.start, |answer| answer.time),
        suspects,
        machine: Some(get.client),
        machine_since: get.start,
    }
}

/// Finds that the get has returned something that is no sequence of writes to its key.
fn find_foreign_value<'a>(history: &'a History, get: &Entry<Operation>) -> Option<Finding<'a>> {
    let value = get.result()?.as_deref()?;
    let writes: Vec<_> =
        tokens(value).into_iter().filter_map(|token| write_of(history, token)).collect();
    let expected: String = writes.iter().filter_map(|write| write.request.written()).collect();
    let foreign = writes.iter().copied().find(|write| write.request.key() != get.request.key());
    let buried_put = writes.iter().copied().skip(1).find(|write| is_put(write));

    let conclusion = if foreign.is_some() {
        "The value has a write to another key."
    } else if buried_put.is_some() {
        "The put has not replaced what was before it."
    } else if value.is_empty() {
        "The get has returned an empty string. For a key without a value, it must return `None`."
    } else if value != expected {
        "The value is not made of whole writes."
    } else {
        return None;
    };
    Some(Finding {
        rule: "a get must return the key's last put, and the appends after it",
        operations: foreign.or(buried_put).into_iter().collect(),
        conclusion: conclusion.to_owned(),
    })
}

/// Finds an append that the get has returned twice.
fn find_repeated_write<'a>(history: &'a History, get: &Entry<Operation>) -> Option<Finding<'a>> {
    let mut seen = BTreeSet::new();
    let token = tokens_read(get).into_iter().find(|token| !seen.insert(*token))?;
    Some(Finding {
        rule: "an operation must take effect only once",
        operations: vec![write_of(history, token)?],
        conclusion: format!("{token} was appended once, but the value has it more than once."),
    })
}

/// Finds a write that was answered before the get began, and that no later put can have replaced.
fn find_missing_write<'a>(history: &'a History, get: &Entry<Operation>) -> Option<Finding<'a>> {
    let read = tokens_read(get);
    let first_put =
        read.first().and_then(|token| write_of(history, token)).filter(|write| is_put(write));
    let of_key = history.iter().filter(|entry| entry.request.key() == get.request.key());

    let is_missing = |write: &&Entry<Operation>| {
        token_of(write).is_some_and(|token| !read.contains(&token))
            && write.precedes(get)
            && first_put.is_none_or(|put| put.precedes(write))
    };
    let write = of_key.clone().rfind(is_missing)?;
    let token = token_of(write)?;

    let mut conclusion =
        format!("The get lacks {token}, whose write was answered before the get began.");
    let mut later_gets = of_key.filter(|entry| entry.start > get.start);
    if later_gets.any(|later| tokens_read(later).contains(&token)) {
        conclusion += " A later get has it, so this one has read an old state.";
    } else if first_put.is_some() {
        conclusion += " Either that write is lost, or the older put has taken effect again.";
    }
    Some(Finding {
        rule: "a get must see each write that was answered before it began",
        operations: first_put.into_iter().chain([write]).collect(),
        conclusion,
    })
}

/// Lists the last operations of the checker's counterexample.
fn list_counterexample<'a>(history: &'a History, counterexample: &Counterexample) -> Finding<'a> {
    let Counterexample { culprit, counterexample: operations, .. } = counterexample;
    let others = operations.iter().filter(|operation| operation.id != culprit.id);
    let latest = others.rev().take(MAX_SHOWN_OPERATIONS - 1);
    let culprit_start = history[culprit.id as usize].start.as_secs_f64();
    Finding {
        rule: "each operation must take effect at one moment between its start and its answer",
        operations: latest.map(|operation| &history[operation.id as usize]).collect(),
        conclusion: format!("No such order explains the result of the get at {culprit_start:.3}."),
    }
}

fn is_put(entry: &Entry<Operation>) -> bool {
    matches!(entry.request, Operation::Put { .. })
}

/// Returns the token of a write, or `None` for a get.
fn token_of(entry: &Entry<Operation>) -> Option<&str> {
    let value = entry.request.written()?;
    Some(&value[..=value.find('>')?])
}

/// Returns the tokens that a get has returned.
fn tokens_read(entry: &Entry<Operation>) -> Vec<&str> {
    match (&entry.request, entry.result()) {
        (Operation::Get { .. }, Some(Some(value))) => tokens(value),
        _ => Vec::new(),
    }
}

fn write_of<'a>(history: &'a History, token: &str) -> Option<&'a Entry<Operation>> {
    history.iter().find(|entry| token_of(entry) == Some(token))
}
