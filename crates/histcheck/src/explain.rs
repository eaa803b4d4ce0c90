//! Shrinks a non-linearizable history to a small counterexample.

use std::time::{Duration, Instant};

use crate::{
    history::{OpResult, Outcome},
    linearizable::Violation,
    problem::{Entry, Problem},
    search::{Budget, SearchResult, search},
};

/// Search budget for one shrinking step. A step that needs more is skipped.
const MAX_SHRINK_CHOICES: u64 = 20_000;

/// Search budget for one bisection step. It is larger because all shrinking builds on the result.
const MAX_BISECT_CHOICES: u64 = 500_000;

/// Time limit for shrinking. The deadline of the whole check also applies.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(5);

/// Shrinks the non-linearizable history of `key`, sorted by call time, to a small counterexample.
///
/// Every prefix of a linearizable history is linearizable, so bisection finds the first result that
/// makes the history illegal. Then ever smaller chunks of operations are treated as having an
/// unknown outcome. If the history stays illegal, the chunk is left out of the counterexample.
pub(crate) fn shrink_violation(key: &[u8], entries: &[Entry<'_>], deadline: Instant) -> Violation {
    let deadline = deadline.min(Instant::now() + SHRINK_TIMEOUT);
    let mut current = shortest_illegal_prefix(entries, deadline);
    let culprit = last_to_return(&current);
    // Try without the failed compare-and-swaps first: they rarely matter and slow the search down.
    let mut candidate = current.clone();
    for (index, entry) in candidate.iter_mut().enumerate() {
        entry.is_trusted &=
            index == culprit || entry.operation.outcome != Outcome::Ok(OpResult::Swapped(false));
    }
    if is_proven_illegal(&candidate, deadline, MAX_SHRINK_CHOICES) {
        current = candidate;
    }
    let mut chunk_len = current.len();
    while chunk_len > 0 && Instant::now() < deadline {
        for start in (0..current.len()).step_by(chunk_len) {
            let chunk = start..(start + chunk_len).min(current.len());
            if !chunk.clone().any(|index| current[index].is_trusted && index != culprit) {
                continue;
            }
            let mut candidate = current.clone();
            for index in chunk.filter(|index| *index != culprit) {
                candidate[index].is_trusted = false;
            }
            if is_proven_illegal(&candidate, deadline, MAX_SHRINK_CHOICES) {
                current = candidate;
            }
        }
        chunk_len /= 2;
    }
    let trusted = current.iter().filter(|entry| entry.is_trusted);
    Violation {
        key: key.to_vec(),
        culprit: current[culprit].operation.clone(),
        counterexample: trusted.map(|entry| entry.operation.clone()).collect(),
    }
}

/// Returns the shortest prefix of the history, by return time, that is proven not linearizable.
fn shortest_illegal_prefix<'a>(entries: &[Entry<'a>], deadline: Instant) -> Vec<Entry<'a>> {
    let end =
        |entry: &Entry<'_>| (entry.operation.return_time.unwrap_or(u64::MAX), entry.operation.id);
    let mut ends: Vec<(u64, u64)> =
        entries.iter().filter(|entry| entry.is_trusted).map(&end).collect();
    ends.sort_unstable();
    let prefix_until = |last: (u64, u64)| -> Vec<Entry<'a>> {
        let called = entries.iter().filter(|entry| entry.operation.call_time <= last.0);
        called
            .map(|entry| Entry { is_trusted: entry.is_trusted && end(entry) <= last, ..*entry })
            .collect()
    };
    let shortest = ends.partition_point(|last| {
        !is_proven_illegal(&prefix_until(*last), deadline, MAX_BISECT_CHOICES)
    });
    match ends.get(shortest) {
        Some(last) => prefix_until(*last),
        None => entries.to_vec(),
    }
}

fn is_proven_illegal(entries: &[Entry<'_>], deadline: Instant, max_choices: u64) -> bool {
    let limit = Budget { deadline, max_choices };
    search(&Problem::new(entries), limit) == SearchResult::NotLinearizable
}

/// Returns the index of the trusted entry that returned last.
fn last_to_return(entries: &[Entry<'_>]) -> usize {
    let trusted = (0..entries.len()).filter(|index| entries[*index].is_trusted);
    let end = |index: &usize| {
        (entries[*index].operation.return_time.unwrap_or(u64::MAX), entries[*index].operation.id)
    };
    trusted.max_by_key(end).expect("an illegal history has a trusted entry")
}
