//! The direct form of the frequent commands: a minitransaction that needs no read before it.
//!
//! It takes one round of consensus, and never runs again because of a hot key. It covers only the
//! case that the command succeeds. After an abort, the general form finds the reply.

use std::collections::BTreeSet;

use bytes::Bytes;
use datastore::{Expiry, Timestamp};
use txn2pc::{Compare, MiniTransaction, Op, OpResult};

use super::{
    command::{Command, ExpireIf, Read, SetIf, SetOptions, SetReply},
    keyspace::Keyspace,
    reply::Reply,
};

/// Commands that run as one minitransaction.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) body: MiniTransaction,
    /// The number of operations of each command.
    op_counts: Vec<usize>,
    /// The indexes of the operations of commands such as `TTL`.
    deadline_reads: Vec<usize>,
    /// The keys that the first `scanned_ops` operations write. It is filled only when needed.
    written: BTreeSet<Bytes>,
    scanned_ops: usize,
}

impl Batch {
    /// Appends `command`, and returns whether it did.
    pub(super) fn add(&mut self, command: &Command) -> bool {
        let Some(MiniTransaction { compares, ops }) = direct_form(command) else { return false };

        // Conditions are checked first, so they would miss the writes of earlier commands. And a key
        // that is created and deleted in one transaction keeps its version, which `WATCH` would miss.
        let deletes =
            ops.iter().filter(|(_, op)| matches!(op, Op::Delete | Op::Expire(Expiry::At(_))));
        let mut keys = compares.iter().map(|(key, _)| key).chain(deletes.map(|(key, _)| key));
        if keys.any(|key| self.writes(key)) {
            return false;
        }

        if matches!(command, Command::Read(_, Read::Deadline(_))) {
            self.deadline_reads.push(self.body.ops.len());
        }
        self.op_counts.push(ops.len());
        self.body.compares.extend(compares);
        self.body.ops.extend(ops);
        true
    }

    /// Returns whether an operation of the batch writes `key`.
    fn writes(&mut self, key: &Bytes) -> bool {
        for (op_key, op) in &self.body.ops[self.scanned_ops..] {
            if !op.is_read_only() {
                self.written.insert(op_key.clone());
            }
        }
        self.scanned_ops = self.body.ops.len();
        self.written.contains(key)
    }

    /// Returns a key for whose `TTL` the replies need the time, given the results of the body.
    pub(super) fn time_needed(&self, results: &[OpResult]) -> Option<&Bytes> {
        for &index in &self.deadline_reads {
            if let Some(OpResult::Read(read)) = results.get(index)
                && read.deadline.is_some()
            {
                let (key, _) = &self.body.ops[index];
                return Some(key);
            }
        }
        None
    }

    /// Returns the replies of the added `commands`, given the results of the committed body. If `now`
    /// is an error, only the commands that read a deadline get it.
    pub(super) fn replies<'a>(
        &self,
        commands: impl Iterator<Item = &'a Command>,
        results: Vec<OpResult>,
        now: &Result<Timestamp, Reply>,
    ) -> Vec<Reply> {
        let mut results = self.body.ops.iter().map(|(key, _)| key.clone()).zip(results);
        let mut replies = Vec::with_capacity(self.op_counts.len());
        for (command, &op_count) in commands.zip(&self.op_counts) {
            let own_results = results.by_ref().take(op_count).collect();
            replies.push(reply(command, own_results, now));
        }
        replies
    }
}

/// Returns the minitransaction that executes `command`, or `None` if it has no direct form.
fn direct_form(command: &Command) -> Option<MiniTransaction> {
    let mut compares = Vec::new();
    let ops = match command {
        Command::Constant(_) | Command::Read(..) | Command::MGet(_) | Command::Exists(_) => {
            command.reads().into_iter().map(|key| (key, Op::Get)).collect()
        }
        Command::Set { key, value, options } => return direct_set(key, value, options),
        Command::MSet { pairs, if_absent } => {
            if *if_absent {
                compares.extend(pairs.iter().map(|(key, _)| (key.clone(), Compare::Absent)));
            }
            pairs.iter().map(|(key, value)| (key.clone(), Op::Put(value.clone()))).collect()
        }
        Command::GetDel(key) => vec![(key.clone(), Op::Get), (key.clone(), Op::Delete)],
        // The reply is the new length, which follows from the old value.
        Command::Append { key, tail } => {
            vec![(key.clone(), Op::Get), (key.clone(), Op::Append(tail.clone()))]
        }
        Command::IncrBy { key, delta } => {
            vec![(key.clone(), Op::Add { delta: *delta, min: i64::MIN, max: i64::MAX })]
        }
        Command::Del(keys) => keys.iter().map(|key| (key.clone(), Op::Delete)).collect(),
        Command::Expire { key, expiry, condition } if *condition == ExpireIf::default() => {
            vec![(key.clone(), Op::Expire(*expiry))]
        }
        _ => return None,
    };
    Some(MiniTransaction { compares, ops })
}

/// Returns the minitransaction of a `SET`. With `KEEPTTL` there is none: a put removes the key's
/// deadline, so the deadline must be read first.
fn direct_set(key: &Bytes, value: &Bytes, options: &SetOptions) -> Option<MiniTransaction> {
    let expiry = options.expiry?;
    let compares = match options.condition {
        SetIf::Always => Vec::new(),
        SetIf::Absent => vec![(key.clone(), Compare::Absent)],
        SetIf::Present => vec![(key.clone(), Compare::Exists)],
    };

    let mut ops = Vec::new();
    if options.reply == SetReply::OldValue {
        ops.push((key.clone(), Op::Get));
    }
    ops.push((key.clone(), Op::Put(value.clone())));
    if expiry != Expiry::Never {
        ops.push((key.clone(), Op::Expire(expiry)));
    }
    Some(MiniTransaction { compares, ops })
}

/// Returns the reply to a committed command, given the key and the result of each of its
/// operations.
fn reply(
    command: &Command,
    results: Vec<(Bytes, OpResult)>,
    now: &Result<Timestamp, Reply>,
) -> Reply {
    match command {
        // The commit shows that the conditions of these commands have held.
        Command::Set { options, .. } if options.reply == SetReply::OkOrNil => Reply::OK,
        Command::Set { options, .. } if options.reply == SetReply::OneOrZero => Reply::Integer(1),
        Command::MSet { if_absent: true, .. } => Reply::Integer(1),
        Command::MSet { if_absent: false, .. } => Reply::OK,
        Command::IncrBy { .. } => match results[..] {
            [(_, OpResult::Sum(sum))] => Reply::Integer(sum),
            _ => lost_reply(),
        },
        Command::Del(_) => count_results(&results, &OpResult::Deleted(true)),
        Command::Expire { .. } => count_results(&results, &OpResult::DeadlineSet(true)),
        _ => reply_from_reads(command, results, now),
    }
}

/// Replies with the number of results that equal `wanted`.
fn count_results(results: &[(Bytes, OpResult)], wanted: &OpResult) -> Reply {
    if results.iter().any(|(_, result)| *result == OpResult::Discarded) {
        return lost_reply();
    }
    Reply::count(results.iter().filter(|(_, result)| result == wanted).count())
}

/// Returns the reply to a command whose operations have read its keys before any write. The command
/// runs once more on the values that were read, and only its reply is kept.
fn reply_from_reads(
    command: &Command,
    results: Vec<(Bytes, OpResult)>,
    now: &Result<Timestamp, Reply>,
) -> Reply {
    let mut keyspace = Keyspace::default();
    for (key, result) in results {
        if let OpResult::Read(read) = result {
            keyspace.load(key, read);
        }
    }
    if !command.reads().iter().all(|key| keyspace.knows(key)) {
        return lost_reply();
    }

    match now {
        Ok(now) => keyspace.now = *now,
        Err(error) => {
            // Of the replies here, only those of `TTL` and its variants depend on the time.
            if matches!(command, Command::Read(..)) && keyspace.time_needed(command).is_some() {
                return error.clone();
            }
        }
    }
    keyspace.apply(command)
}

/// Returns the reply to a committed command that depends on a result which the store has discarded.
fn lost_reply() -> Reply {
    Reply::Error("UNKNOWN applied, but a failover or overload has lost the reply".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        redis::{database::Database, table},
        users::{Permissions, Role},
    };

    /// Returns the reply to `line` if the store has discarded the result of its first operation.
    /// Any further operation has deleted its key.
    fn reply_without_first_result(line: &'static str) -> Reply {
        let args: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
        let user = Permissions { role: Role::Write, keys: crate::users::Keys::All, scripts: false };
        let spec = table::lookup(&args, &user).unwrap();
        let command = Command::parse(spec, &args, Database::default());
        let mut batch = Batch::default();
        assert!(batch.add(&command), "{line} has a direct form");

        let mut results = vec![OpResult::Deleted(true); batch.body.ops.len()];
        results[0] = OpResult::Discarded;
        batch.replies([&command].into_iter(), results, &Ok(Timestamp(0))).remove(0)
    }

    #[test]
    fn reply_that_needs_a_discarded_result_says_applied() {
        let writes = ["del a", "del a b", "expire a 5", "incr a", "append a x", "getdel a"];
        for line in writes.into_iter().chain(["getset a x", "get a", "exists a", "ttl a"]) {
            assert_eq!(reply_without_first_result(line), lost_reply(), "{line}");
        }
    }

    #[test]
    fn reply_that_follows_from_the_commit_needs_no_result() {
        assert_eq!(reply_without_first_result("set a x"), Reply::OK);
        assert_eq!(reply_without_first_result("mset a x"), Reply::OK);
        assert_eq!(reply_without_first_result("setnx a x"), Reply::Integer(1));
    }
}
