//! Exactly once, seen from the end: what became of appends that can be told apart.

use std::collections::BTreeMap;

use crate::{Action, Operation, Outcome};

/// Whether `value`, to which nothing but these appends was ever written, holds each acknowledged
/// one once, each unknown one at most once, those that failed not at all, and nobody else's. Each
/// append wrote one piece that ends with the byte `delimiter`, and no two wrote the same.
///
/// # Errors
///
/// The append that is missing or there too often, or the piece that is nobody's.
pub fn check_appends(value: &[u8], delimiter: u8, appends: &[&Operation]) -> Result<(), String> {
    let mut counts = BTreeMap::<&[u8], u64>::new();
    for token in value.split_inclusive(|byte| *byte == delimiter) {
        *counts.entry(token).or_default() += 1;
    }
    for append in appends {
        let Action::Append { value: token, .. } = &append.action else { continue };
        let count = counts.remove(&token[..]).unwrap_or_default();
        let is_allowed = match append.outcome {
            Outcome::Ok(_) => count == 1,
            Outcome::Unknown => count <= 1,
            Outcome::Fail => count == 0,
        };
        if !is_allowed {
            return Err(format!("exactly once: {append} is there {count} times"));
        }
    }
    match counts.keys().next() {
        Some(unexpected) => Err(format!("nobody appended {}", unexpected.escape_ascii())),
        None => Ok(()),
    }
}
