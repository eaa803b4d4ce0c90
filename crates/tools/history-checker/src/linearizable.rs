//! The linearizability check, its report, and the shrinking of counterexamples.
//!
//! Each key is checked separately, because [linearizability is
//! local](https://doi.org/10.1145/78969.78972).

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::{Duration, Instant},
};

use crate::{
    history::{Completion, Invocation, Operation, ReturnValue, quote},
    problem::{Entry, Op, Problem, is_write},
    search::{SearchBudget, SearchResult, search},
};

/// Search budget per key in the first of two rounds. Keys that exceed it wait for the unlimited
/// second round, so a hard key cannot use up the time before an illegal one is tried.
const FIRST_ROUND_CHOICES: u64 = 200_000;

/// Maximum number of operations printed for a violation. The latest ones are kept.
const MAX_PRINTED_OPERATIONS: usize = 24;

/// The longest timeout, one year. The limit keeps the deadline from overflowing.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// The result of [`check`].
#[derive(Clone, Debug, PartialEq)]
pub struct CheckReport {
    /// Whether the history is linearizable.
    pub linearizability: Linearizability,
    /// Statistics on how much was checked.
    pub counts: Counts,
}

/// The conclusion of a linearizability check.
#[derive(Clone, Debug, PartialEq)]
pub enum Linearizability {
    /// The history of every checked key is linearizable.
    Ok,
    /// The history of at least one key is not linearizable.
    Illegal(Box<Counterexample>),
    /// The search exceeded a limit. This is neither a pass nor a violation.
    Unknown(LimitExceeded),
}

/// The limit that stopped a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LimitExceeded {
    /// The timeout expired.
    Deadline {
        /// Number of keys without a verdict.
        keys: usize,
    },
    /// A search exceeded the maximum number of visited states.
    Memory {
        /// Number of keys without a verdict.
        keys: usize,
    },
}

/// Evidence that one key's history is not linearizable.
#[derive(Clone, Debug, PartialEq)]
pub struct Counterexample {
    /// The affected key.
    pub key: Vec<u8>,
    /// The operation whose result first made the history non-linearizable.
    pub culprit: Operation,
    /// Operations that cannot be linearized even if all others have an unknown outcome. Sorted by
    /// call time; includes the culprit.
    pub counterexample: Vec<Operation>,
}

/// Statistics on a checked history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// All operations, including transactions.
    pub operations: usize,
    /// Keys with at least one operation.
    pub keys: usize,
    /// Operations that succeeded.
    pub ok: usize,
    /// Operations that failed without effect.
    pub failed: usize,
    /// Operations with an unknown outcome.
    pub unknown: usize,
    /// Results that could reveal a violation: completed gets and compare-and-swaps on keys with at
    /// least one write.
    pub checked_reads: usize,
    /// Checked reads that overlapped another client's operation on the same key.
    pub contended_reads: usize,
    /// Transactions, which [`check`] skips.
    pub transactions: usize,
    /// Keys that were skipped because transactions also write them.
    pub skipped_keys: usize,
}

impl CheckReport {
    /// Returns whether the history had no result that could reveal a violation.
    #[must_use]
    pub fn is_vacuous(&self) -> bool {
        self.counts.checked_reads == 0
    }

    /// Returns whether all checked keys are linearizable and the check was not vacuous. This says
    /// nothing about transactions or [skipped keys](Counts::skipped_keys).
    #[must_use]
    pub fn passed(&self) -> bool {
        self.linearizability == Linearizability::Ok && !self.is_vacuous()
    }
}

/// Checks each key's history for linearizability, giving up after about `timeout`.
///
/// An operation of unknown outcome may take effect at any time after its call, or never. A failed
/// one has no effect. If replies include versions, these must increase with every write.
#[must_use]
pub fn check(history: &[Operation], timeout: Duration) -> CheckReport {
    let timeout = timeout.min(MAX_TIMEOUT);
    let deadline = Instant::now() + timeout;
    let shrink_timeout = (timeout / SHRINK_TIMEOUT_DIVISOR).max(MIN_SHRINK_TIMEOUT);

    let mut counts = count_outcomes(history);
    let keys = partition_by_key(history, &mut counts);

    // Each round searches the keys for which the round before it had no time.
    let mut out_of_time: Vec<_> = keys.iter().collect();
    let mut out_of_memory = 0;
    for max_choices in [FIRST_ROUND_CHOICES, u64::MAX] {
        let round = std::mem::take(&mut out_of_time);
        for (key, entries) in round {
            if Instant::now() >= deadline {
                out_of_time.push((key, entries));
                continue;
            }
            match search(&Problem::new(entries), SearchBudget { deadline, max_choices }) {
                SearchResult::Linearizable => {}
                SearchResult::NotLinearizable => {
                    let deadline = deadline.min(Instant::now() + shrink_timeout);
                    let linearizability = Linearizability::Illegal(Box::new(shrink_violation(
                        key, entries, deadline,
                    )));
                    return CheckReport { linearizability, counts };
                }
                SearchResult::OutOfTime => out_of_time.push((key, entries)),
                SearchResult::OutOfMemory => out_of_memory += 1,
            }
        }
    }

    let linearizability = match (out_of_time.len(), out_of_memory) {
        (0, 0) => Linearizability::Ok,
        (0, keys) => Linearizability::Unknown(LimitExceeded::Memory { keys }),
        (timed_out, _) => {
            Linearizability::Unknown(LimitExceeded::Deadline { keys: timed_out + out_of_memory })
        }
    };
    CheckReport { linearizability, counts }
}

/// Counts the operations by outcome.
fn count_outcomes(history: &[Operation]) -> Counts {
    let count =
        |predicate: &dyn Fn(&Operation) -> bool| history.iter().filter(|op| predicate(op)).count();
    Counts {
        operations: history.len(),
        ok: count(&|op| matches!(op.outcome, Completion::Ok(_))),
        failed: count(&|op| op.outcome == Completion::Fail),
        unknown: count(&|op| op.outcome == Completion::Unknown),
        transactions: count(&|op| matches!(op.action, Invocation::Txn { .. })),
        ..Counts::default()
    }
}

/// Groups operations by key, skipping keys that transactions write.
fn partition_by_key<'a>(
    history: &'a [Operation],
    counts: &mut Counts,
) -> BTreeMap<&'a [u8], Vec<Entry<'a>>> {
    let mut keys: BTreeMap<&[u8], Vec<Entry<'_>>> = BTreeMap::new();
    let mut written_by_txns = BTreeSet::new();
    for operation in history {
        if let Some(key) = operation.key() {
            keys.entry(key).or_default().push(Entry::new(operation));
        } else if let (Invocation::Txn { steps }, Completion::Ok(_) | Completion::Unknown) =
            (&operation.action, &operation.outcome)
        {
            let writes = steps.iter().filter(|step| step.kind.is_write());
            written_by_txns.extend(writes.map(|step| step.key.as_slice()));
        }
    }

    counts.keys = keys.len();
    keys.retain(|key, _| !written_by_txns.contains(key));
    counts.skipped_keys = counts.keys - keys.len();

    for entries in keys.values_mut() {
        entries.sort_by_key(|entry| (entry.operation.call_time, entry.operation.id));
        count_checked_reads(entries, counts);
    }
    keys
}

/// Adds one key's checked and contended reads to `counts`.
fn count_checked_reads(entries: &[Entry<'_>], counts: &mut Counts) {
    let problem = Problem::new(entries);
    if !problem.ops.iter().any(|op| is_write(op.effect)) {
        return;
    }

    // A read is contended if it starts during another client's operation, or such an operation
    // starts during the read.
    let client_of = |op: &Op<'_>| entries[op.entry_index].operation.client;
    let mut returns = LatestReturns::default();
    for (index, op) in problem.ops.iter().enumerate() {
        let client = client_of(op);
        let starts_during_other = op.call_time < returns.latest_except(client);
        returns.add(client, op.return_time);
        if !(op.is_required && op.is_read()) {
            continue;
        }

        counts.checked_reads += 1;
        let mut started_during =
            problem.ops[index + 1..].iter().take_while(|next| next.call_time < op.return_time);
        if starts_during_other || started_during.any(|next| client_of(next) != client) {
            counts.contended_reads += 1;
        }
    }
}

/// The two latest return times so far that belong to different clients.
#[derive(Default)]
struct LatestReturns {
    latest: u64,
    /// The client of `latest`.
    client: u64,
    /// The latest time among all other clients.
    latest_of_others: u64,
}

impl LatestReturns {
    fn latest_except(&self, client: u64) -> u64 {
        if client == self.client { self.latest_of_others } else { self.latest }
    }

    fn add(&mut self, client: u64, time: u64) {
        if client == self.client {
            self.latest = self.latest.max(time);
        } else if time > self.latest {
            *self = Self { latest: time, client, latest_of_others: self.latest };
        } else {
            self.latest_of_others = self.latest_of_others.max(time);
        }
    }
}

/// Search budget for one shrinking step. A step that needs more is skipped.
const MAX_SHRINK_CHOICES: u64 = 20_000;

/// Search budget for one bisection step. It is larger because all shrinking builds on the result.
const MAX_BISECT_CHOICES: u64 = 500_000;

/// Shrinking may take this part of the check's timeout, and at least the minimum. The deadline of
/// the whole check also applies.
const SHRINK_TIMEOUT_DIVISOR: u32 = 10;
const MIN_SHRINK_TIMEOUT: Duration = Duration::from_secs(5);

/// Shrinks the non-linearizable history of `key`, sorted by call time, to a small counterexample.
///
/// Every prefix of a linearizable history is linearizable, so bisection finds the first result that
/// makes the history illegal. Then ever smaller chunks of operations are marked *untrusted*, which
/// treats their outcome as unknown. If the history stays illegal, the chunk is left out of the
/// counterexample.
fn shrink_violation(key: &[u8], entries: &[Entry<'_>], deadline: Instant) -> Counterexample {
    let mut current = shortest_illegal_prefix(entries, deadline);
    let culprit = last_to_return(&current);

    // Try without the failed compare-and-swaps first: they rarely matter and slow the search down.
    let mut candidate = current.clone();
    for (index, entry) in candidate.iter_mut().enumerate() {
        let is_failed_swap = entry.operation.outcome == Completion::Ok(ReturnValue::Swapped(false));
        if is_failed_swap && index != culprit {
            entry.is_trusted = false;
        }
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
    Counterexample {
        key: key.to_vec(),
        culprit: current[culprit].operation.clone(),
        counterexample: trusted.map(|entry| entry.operation.clone()).collect(),
    }
}

/// Returns the shortest prefix of the history, by return time, that is proven not linearizable.
fn shortest_illegal_prefix<'a>(entries: &[Entry<'a>], deadline: Instant) -> Vec<Entry<'a>> {
    let mut ends: Vec<End> = entries.iter().filter(|entry| entry.is_trusted).map(End::of).collect();
    ends.sort_unstable();

    let shortest = ends.partition_point(|last| {
        !is_proven_illegal(&prefix_until(entries, *last), deadline, MAX_BISECT_CHOICES)
    });
    match ends.get(shortest) {
        Some(last) => prefix_until(entries, *last),
        None => entries.to_vec(),
    }
}

/// Orders operations by their return.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct End {
    return_time: u64,
    id: u64,
}

impl End {
    fn of(entry: &Entry<'_>) -> Self {
        Self {
            return_time: entry.operation.return_time.unwrap_or(u64::MAX),
            id: entry.operation.id,
        }
    }
}

/// Returns the history as it was at `last`: operations that return later have an unknown outcome.
fn prefix_until<'a>(entries: &[Entry<'a>], last: End) -> Vec<Entry<'a>> {
    entries
        .iter()
        .filter(|entry| entry.operation.call_time <= last.return_time)
        .map(|entry| Entry { is_trusted: entry.is_trusted && End::of(entry) <= last, ..*entry })
        .collect()
}

fn is_proven_illegal(entries: &[Entry<'_>], deadline: Instant, max_choices: u64) -> bool {
    let budget = SearchBudget { deadline, max_choices };
    search(&Problem::new(entries), budget) == SearchResult::NotLinearizable
}

/// Returns the index of the trusted entry that returned last.
fn last_to_return(entries: &[Entry<'_>]) -> usize {
    let trusted = (0..entries.len()).filter(|index| entries[*index].is_trusted);
    trusted
        .max_by_key(|index| End::of(&entries[*index]))
        .expect("an illegal history has a trusted entry")
}

impl fmt::Display for CheckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.linearizability)?;
        write!(f, "{}", self.counts)?;
        if self.is_vacuous() {
            write!(f, "\nvacuous: no result could have revealed a violation")?;
        }
        Ok(())
    }
}

impl fmt::Display for Linearizability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ok => write!(f, "linearizable"),
            Self::Illegal(violation) => write!(f, "NOT linearizable: {violation}"),
            Self::Unknown(LimitExceeded::Deadline { keys }) => {
                write!(f, "no verdict: timed out with {keys} keys unchecked")
            }
            Self::Unknown(LimitExceeded::Memory { keys }) => {
                write!(f, "no verdict: {keys} keys exceeded the memory limit")
            }
        }
    }
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "no order explains these results for key {}", quote(&self.key))?;
        let hidden = self.counterexample.len().saturating_sub(MAX_PRINTED_OPERATIONS);
        if hidden > 0 {
            writeln!(f, "  ({hidden} earlier operations omitted)")?;
        }
        for operation in &self.counterexample[hidden..] {
            writeln!(f, "  {operation}")?;
        }
        write!(f, "the history was linearizable until #{} returned", self.culprit.id)
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} operations on {} keys: {} ok, {} failed, {} unknown; {} reads checked, {} of them \
             under contention",
            self.operations,
            self.keys,
            self.ok,
            self.failed,
            self.unknown,
            self.checked_reads,
            self.contended_reads,
        )?;

        if self.transactions > 0 {
            write!(
                f,
                "; skipped {} transactions and {} keys that they write",
                self.transactions, self.skipped_keys
            )?;
        }
        Ok(())
    }
}
