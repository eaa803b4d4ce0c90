//! The simplest way to say why a history is not strictly serializable. Nothing here decides a verdict.

use std::{collections::BTreeSet, ptr};

use history_checker::Anomaly;
use project::{Operation, machine::name, transactions::Outcome};

use super::{Finding, Read, Txn, Write, is_refused, reads, write_of, writes};

const ONE_MOMENT: &str =
    "each transaction must take effect at one moment between its start and its answer";

/// A history, with all that its transactions have read.
struct History<'a> {
    txns: &'a [Txn],
    reads: Vec<Read<'a>>,
}

/// Explains the first read that is wrong in a simple way, or else the `anomaly` that the checker has found.
pub(super) fn explain<'a>(txns: &'a [Txn], anomaly: &Anomaly) -> Finding<'a> {
    let history = History { txns, reads: txns.iter().flat_map(reads).collect() };
    let simple = history.reads.iter().find_map(|read| {
        history
            .find_wrong_token(read)
            .or_else(|| find_missed_own_write(read))
            .or_else(|| history.find_part(read))
            .or_else(|| history.find_missed_write(read))
            .or_else(|| history.find_fork(read))
    });

    simple.unwrap_or_else(|| {
        let involved: Vec<_> = anomaly.txns.iter().map(|txn| &txns[txn.id as usize]).collect();
        if anomaly.txns.iter().all(|txn| txn.dependency.is_some()) {
            history.explain_cycle(involved)
        } else {
            let conclusion =
                "A read has the writes of a transaction in part, too early, or out of their order.";
            Finding::new(ONE_MOMENT, &involved, conclusion.to_owned())
        }
    })
}

impl<'a> Read<'a> {
    fn lacks(&self, write: Write<'_>) -> bool {
        self.key == write.key && !self.tokens.contains(&write.token)
    }

    /// Returns a write of another transaction that this read has.
    fn seen_write(&self, writer: &'a Txn) -> Option<Write<'a>> {
        writes(writer).find(|write| self.has(*write) && !ptr::eq(writer, self.txn))
    }

    /// Returns a write of another transaction that this read lacks.
    fn missed_write(&self, writer: &'a Txn) -> Option<Write<'a>> {
        writes(writer).find(|write| self.lacks(*write) && !ptr::eq(writer, self.txn))
    }
}

impl<'a> History<'a> {
    /// Finds a token that the key must not have, or not twice.
    fn find_wrong_token(&self, read: &Read<'a>) -> Option<Finding<'a>> {
        let key = read.key;
        let mut seen = BTreeSet::new();
        for &token in &read.tokens {
            let Some(writer) = self.writer_of(Write { key, token }) else {
                let rule = "a get must return only what was written to its key";
                let conclusion =
                    format!("Nobody has written {token} to {key}. Are the results out of order?");
                return Some(Finding::new(rule, &[read.txn], conclusion));
            };

            if is_refused(writer) {
                let rule = "a refused transaction must have no effect";
                let conclusion = format!("{key} has {token}, whose transaction was refused.");
                return Some(Finding::new(rule, &[writer, read.txn], conclusion));
            }
            if !seen.insert(token) {
                return Some(self.explain_repeated_token(read, writer, token));
            }
        }
        None
    }

    fn explain_repeated_token(&self, read: &Read<'a>, writer: &'a Txn, token: &str) -> Finding<'a> {
        let mut txns = vec![writer, read.txn];
        let mut conclusion = format!("{} has {token} more than once.", read.key);

        let repeats_token = |operation: &Operation| match operation {
            Operation::Put { value, .. } => value.contains(token) && value != token,
            _ => false,
        };
        if let Some(put) =
            self.txns.iter().find(|txn| txn.request.operations.iter().any(repeats_token))
        {
            txns.push(put);
            conclusion += " Or has the put not replaced the old value?";
        }
        Finding::new("a transaction must take effect only once", &txns, conclusion)
    }

    /// Finds that `read` lacks a write of a transaction, another write of which was visible by then.
    fn find_part(&self, read: &Read<'a>) -> Option<Finding<'a>> {
        for writer in self.txns {
            let Some(missed) = read.missed_write(writer) else { continue };
            for other in &self.reads {
                let is_in_time = ptr::eq(other.txn, read.txn) || other.txn.precedes(read.txn);
                let seen =
                    other.seen_write(writer).filter(|seen| is_in_time && seen.key != missed.key);
                let Some(seen) = seen.filter(|_| read.operation.is_some()) else { continue };

                let conclusion = format!(
                    "{} has {}, but {} lacks {} of the same transaction.",
                    seen.key, seen.token, missed.key, missed.token
                );
                let rule =
                    "the writes of a transaction must become visible together, or not at all";
                let finding = Finding::new(rule, &[writer, other.txn, read.txn], conclusion);
                return Some(self.add_fate(finding, read, missed));
            }
        }
        None
    }

    /// Finds that `read` lacks a write whose commit was answered before.
    fn find_missed_write(&self, read: &Read<'a>) -> Option<Finding<'a>> {
        let is_committed = |txn: &Txn| matches!(txn.result(), Some(Outcome::Committed(_)));
        let mut earlier =
            self.txns.iter().filter(|txn| is_committed(txn) && txn.precedes(read.txn));
        let (writer, missed) = earlier.find_map(|txn| Some((txn, read.missed_write(txn)?)))?;

        let Write { key, token } = missed;
        Some(if read.operation.is_some() {
            let rule = "a transaction must see each commit that was answered before it began";
            let finding = Finding::new(rule, &[writer, read.txn], format!("{key} lacks {token}."));
            self.add_fate(finding, read, missed)
        } else {
            let rule = "a transaction may commit only if all its conditions hold";
            let conclusion =
                format!("The later transaction has committed, although {key} had {token} by then.");
            Finding::new(rule, &[read.txn, writer], conclusion)
        })
    }

    /// Adds to `finding` whether the write that `read` has `missed` is late, was undone, or has never arrived.
    fn add_fate(
        &self,
        mut finding: Finding<'a>,
        read: &Read<'a>,
        missed: Write<'a>,
    ) -> Finding<'a> {
        let Write { key, token } = missed;
        let Some(witness) = self.reads.iter().rfind(|other| other.has(missed)) else {
            finding.conclusions.push(format!("No read ever finds {token}."));
            return Finding { damaged_key: Some(key), ..finding };
        };
        let witness_start = witness.txn.start.as_secs_f64();

        // If a write was undone, the last write that both reads have is the one that may have come back.
        let is_undone = witness.txn.precedes(read.txn);
        let pairs = witness.tokens.iter().zip(&read.tokens);
        let last_common = pairs.take_while(|(first, second)| first == second).last();
        let Some((&restored, _)) = last_common.filter(|_| is_undone) else {
            finding
                .conclusions
                .push(format!("The read that began at {witness_start:.3} has {token}."));
            return Finding { damaged_key: Some(key), ..finding };
        };

        finding.txns.push(witness.txn);
        finding.txns.extend(self.writer_of(Write { key, token: restored }));
        finding.conclusions.push(format!(
            "The read that began at {witness_start:.3} had {token}. Then {key} has gone back to the value that \
             ends with {restored}. Was that write applied again? Or has a later transaction used an old value?"
        ));
        finding
    }

    fn writer_of(&self, wanted: Write<'_>) -> Option<&'a Txn> {
        let is_wanted = |write: Write<'_>| write.key == wanted.key && write.token == wanted.token;
        self.txns.iter().find(|txn| writes(txn).any(is_wanted))
    }

    /// Finds an earlier read of the same key, such that neither value begins with the other.
    fn find_fork(&self, read: &Read<'a>) -> Option<Finding<'a>> {
        let earlier = self.reads.iter().take_while(|other| !ptr::eq(*other, read));
        for other in earlier.filter(|other| other.key == read.key) {
            let mut pairs = other.tokens.iter().zip(&read.tokens);
            let Some((first, second)) = pairs.find(|(first, second)| first != second) else {
                continue;
            };

            let writes_either =
                |txn: &&Txn| writes(txn).any(|write| [*first, *second].contains(&write.token));
            let mut txns = vec![read.txn, other.txn];
            txns.extend(self.txns.iter().filter(writes_either));
            let conclusion = format!(
                "One read of {} has {first} where the other has {second}. One write has not waited for the other.",
                read.key
            );
            return Some(Finding::new(
                "the writes to a key must have one order",
                &txns,
                conclusion,
            ));
        }
        None
    }

    /// Explains transactions each of which must precede the next one, and the last one the first.
    fn explain_cycle(&self, mut cycle: Vec<&'a Txn>) -> Finding<'a> {
        // The checker goes through a key's writes one by one. Leave out each transaction that is not needed.
        let neighbors_are_ordered = |cycle: &[&'a Txn], index: usize| {
            let previous = cycle[(index + cycle.len() - 1) % cycle.len()];
            self.reason(previous, cycle[(index + 1) % cycle.len()]).is_some()
        };
        while cycle.len() > 2
            && let Some(index) =
                (0..cycle.len()).find(|index| neighbors_are_ordered(&cycle, *index))
        {
            cycle.remove(index);
        }

        let mut conclusions = vec!["No order explains these transactions:".to_owned()];
        for (index, &first) in cycle.iter().enumerate() {
            let second = cycle[(index + 1) % cycle.len()];
            let reason = self.reason(first, second).expect("each edge of the checker has a reason");
            conclusions.push(format!(
                "- {} comes before {}: {reason}.",
                label(first),
                label(second)
            ));
        }
        Finding { rule: ONE_MOMENT, txns: cycle, conclusions, damaged_key: None }
    }

    /// Returns why `first` must precede `second`, if both have taken effect.
    fn reason(&self, first: &'a Txn, second: &'a Txn) -> Option<String> {
        let reads_of = |txn| self.reads.iter().filter(move |read| ptr::eq(read.txn, txn));
        if let Some(Write { key, token }) =
            reads_of(first).find_map(|read| read.missed_write(second))
        {
            return Some(format!("it has found {key} without {token}"));
        }
        if let Some(Write { key, token }) = reads_of(second).find_map(|read| read.seen_write(first))
        {
            return Some(format!("the latter has found {token} in {key}"));
        }
        if first.precedes(second) {
            return Some("it was answered before the latter began".to_owned());
        }

        for early in writes(first) {
            for late in writes(second).filter(|late| late.key == early.key) {
                let shows_order = |read: &Read<'_>| {
                    let mut before_late =
                        read.tokens.iter().take_while(|token| **token != late.token);
                    read.key == early.key && before_late.any(|token| *token == early.token)
                };
                if self.reads.iter().any(shows_order) {
                    return Some(format!(
                        "{} has got {} before {}",
                        early.key, early.token, late.token
                    ));
                }
            }
        }
        None
    }
}

/// Finds a get that does not end with the earlier writes of its own transaction, or that has a later one.
fn find_missed_own_write<'a>(read: &Read<'a>) -> Option<Finding<'a>> {
    let (before, after) = read.txn.request.operations.split_at(read.operation?);
    let earlier = before.iter().filter_map(write_of).filter(|write| write.key == read.key);
    let earlier: Vec<_> = earlier.map(|write| write.token).collect();

    let conclusion = if !read.tokens.ends_with(&earlier) {
        format!("The value of {} must end with {}.", read.key, earlier.concat())
    } else {
        let later = after.iter().filter_map(write_of).find(|write| read.has(*write))?;
        format!(
            "The get of {} has {}, which comes after it. Has the transaction run twice?",
            read.key, later.token
        )
    };
    let rule = "a get must see the earlier writes of its own transaction, and not the later ones";
    Some(Finding::new(rule, &[read.txn], conclusion))
}

/// Names a transaction by its client and its start, as its line of evidence does.
fn label(txn: &Txn) -> String {
    format!("{} at {:.3}", name(txn.client), txn.start.as_secs_f64())
}
