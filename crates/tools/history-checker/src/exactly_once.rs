//! Checks exactly-once semantics by counting unique appends in a key's final value.

use std::collections::BTreeMap;

use crate::{Completion, Invocation, Operation};

/// Checks that `value` contains each acknowledged append exactly once, each append of unknown
/// outcome at most once, and nothing else.
///
/// Each append must write a unique token that ends with `delimiter`, and the key must have no other
/// writes.
///
/// # Errors
///
/// A description of the first missing, duplicated or unexpected token.
pub fn check_appends(value: &[u8], delimiter: u8, appends: &[&Operation]) -> Result<(), String> {
    let mut counts = BTreeMap::<&[u8], u64>::new();
    for token in value.split_inclusive(|byte| *byte == delimiter) {
        *counts.entry(token).or_default() += 1;
    }

    for append in appends {
        let Invocation::Append { value: token, .. } = &append.action else { continue };
        let count = counts.remove(&token[..]).unwrap_or_default();
        let is_allowed = match append.outcome {
            Completion::Ok(_) => count == 1,
            Completion::Unknown => count <= 1,
            Completion::Fail => count == 0,
        };
        if !is_allowed {
            return Err(format!("{append} appears {count} times in the key's final value"));
        }
    }

    match counts.keys().next() {
        Some(unexpected) => Err(format!("no operation appended {}", unexpected.escape_ascii())),
        None => Ok(()),
    }
}
