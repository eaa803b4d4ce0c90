//! From *there is no order* to the few operations a person should look at.

use std::time::{Duration, Instant};

use crate::{
    history::{OpResult, Outcome},
    linearizable::Violation,
    problem::{Entry, Problem},
    search::{Budget, SearchResult, search},
};

/// Choices for one question asked while explaining. What a few operations prove is found out with
/// few; a question that needs more is better replaced by the next.
const MAX_SHRINK_CHOICES: u64 = 20_000;

/// The same while looking for the earliest answer that breaks the history: all else builds on it.
const MAX_BISECT_CHOICES: u64 = 500_000;

/// The longest an explanation may take; what is left of the deadline bounds it as well.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(5);

/// Explains why `entries`, the operations of `key` by call, cannot be ordered.
///
/// First the earliest answer that breaks the history: what is linearizable is so at every moment
/// before, so halving finds it. Then, of everything up to it, as little as possible: whatever can
/// be distrusted (it may have happened, it may have heard something else) without an order
/// appearing is no part of the reason.
pub(crate) fn shrink_violation(key: &[u8], entries: &[Entry<'_>], deadline: Instant) -> Violation {
    let deadline = deadline.min(Instant::now() + SHRINK_TIMEOUT);
    let mut current = shortest_illegal_prefix(entries, deadline);
    let culprit = last_to_return(&current);
    // That something else was there is rarely the reason, and hard to search with.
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

/// The shortest beginning of the history, by answers, that has no order.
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

/// Which item's answer came last.
fn last_to_return(entries: &[Entry<'_>]) -> usize {
    let trusted = (0..entries.len()).filter(|index| entries[*index].is_trusted);
    let end = |index: &usize| {
        (entries[*index].operation.return_time.unwrap_or(u64::MAX), entries[*index].operation.id)
    };
    trusted.max_by_key(end).expect("only a trusted answer can contradict an order")
}
