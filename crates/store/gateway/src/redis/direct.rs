//! The direct form of the frequent commands: a minitransaction that needs no read before it.
//!
//! It takes one round of consensus, and never runs again because of a hot key. It covers only the
//! case that the command succeeds. After an abort, the general form finds the reply.

use std::collections::BTreeSet;

use bytes::Bytes;
use datastore::{Expiry, Timestamp};
use txn2pc::{Compare, MiniTransaction, Op, OpResult};

use super::{
    command::{Command, ExpireIf, Read, Set, SetReply},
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
    /// The keys that the first operations write, and the number of those. Filled only when needed.
    written: (BTreeSet<Bytes>, usize),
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

    fn writes(&mut self, key: &Bytes) -> bool {
        let (keys, count) = &mut self.written;
        let new = &self.body.ops[std::mem::replace(count, self.body.ops.len())..];
        keys.extend(new.iter().filter(|(_, op)| !op.is_read_only()).map(|(key, _)| key.clone()));
        keys.contains(key)
    }

    /// Returns a key for whose `TTL` the replies need the time, given the results of the body.
    pub(super) fn time_needed(&self, results: &[OpResult]) -> Option<&Bytes> {
        self.deadline_reads.iter().find_map(|index| match results.get(*index)? {
            OpResult::Read(read) => read.deadline.map(|_| &self.body.ops[*index].0),
            _ => None,
        })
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
        let reply = |(command, count): (_, &usize)| {
            reply(command, results.by_ref().take(*count).collect(), now)
        };
        commands.zip(&self.op_counts).map(reply).collect()
    }
}

fn direct_form(command: &Command) -> Option<MiniTransaction> {
    let each = |keys: Vec<Bytes>, op: Op| keys.into_iter().map(|key| (key, op.clone())).collect();
    let on = |key: &Bytes, ops: Vec<Op>| ops.into_iter().map(|op| (key.clone(), op)).collect();
    let mut compares = Vec::new();
    let ops = match command {
        Command::Constant(_) | Command::Read(..) | Command::MGet(_) | Command::Exists(_) => {
            each(command.reads(), Op::Get)
        }
        Command::Set(key, value, Set { must_exist, expiry: Some(expiry), reply }) => {
            let compare = must_exist.map(|it| if it { Compare::Exists } else { Compare::Absent });
            compares.extend(compare.map(|compare| (key.clone(), compare)));
            let get = (*reply == SetReply::OldValue).then_some(Op::Get);
            let expire = (*expiry != Expiry::Never).then_some(Op::Expire(*expiry));
            on(key, [get, Some(Op::Put(value.clone())), expire].into_iter().flatten().collect())
        }
        Command::MSet { pairs, .. } => {
            compares.extend(command.reads().into_iter().map(|key| (key, Compare::Absent)));
            pairs.iter().map(|(key, value)| (key.clone(), Op::Put(value.clone()))).collect()
        }
        Command::GetDel(key) => on(key, vec![Op::Get, Op::Delete]),
        Command::Append(key, tail) => on(key, vec![Op::Get, Op::Append(tail.clone())]),
        Command::IncrBy(key, delta) => {
            on(key, vec![Op::Add { delta: *delta, min: i64::MIN, max: i64::MAX }])
        }
        Command::Del(keys) => each(keys.clone(), Op::Delete),
        Command::Expire(key, expiry, condition) if *condition == ExpireIf::default() => {
            on(key, vec![Op::Expire(*expiry)])
        }
        _ => return None,
    };
    Some(MiniTransaction { compares, ops })
}

fn reply(
    command: &Command,
    results: Vec<(Bytes, OpResult)>,
    now: &Result<Timestamp, Reply>,
) -> Reply {
    let count = |result| {
        if results.iter().any(|(_, it)| *it == OpResult::Discarded) {
            return lost_reply();
        }
        Reply::count(results.iter().filter(|(_, it)| *it == result).count())
    };
    match (command, &results[..]) {
        (Command::Set(_, _, Set { reply: SetReply::OkOrNil, .. }), _) => Reply::OK,
        (Command::Set(_, _, Set { reply: SetReply::OneOrZero, .. }), _) => Reply::flag(true),
        (Command::MSet { if_absent, .. }, _) => {
            if *if_absent {
                Reply::flag(true)
            } else {
                Reply::OK
            }
        }
        (Command::IncrBy(..), [(_, OpResult::Sum(sum))]) => Reply::Integer(*sum),
        (Command::IncrBy(..), _) => lost_reply(),
        (Command::Del(_), _) => count(OpResult::Deleted(true)),
        (Command::Expire(..), _) => count(OpResult::DeadlineSet(true)),
        // The others read their keys first, and the reply follows from that.
        _ => {
            let mut keyspace = Keyspace::default();
            for (key, result) in results {
                if let OpResult::Read(read) = result {
                    keyspace.load(key, read);
                }
            }
            if !command.reads().iter().all(|key| keyspace.knows(key)) {
                return lost_reply();
            }
            match (command, now) {
                (Command::Read(..), Err(error)) if keyspace.time_needed(command).is_some() => {
                    return error.clone();
                }
                (_, now) => keyspace.now = now.clone().unwrap_or_default(),
            }
            keyspace.apply(command)
        }
    }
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
        let user = Permissions { role: Role::Write, prefixes: Vec::new(), scripts: false };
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
