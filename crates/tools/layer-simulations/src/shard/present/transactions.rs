//! Describes transactions. `T4.1` is request 1 of the client with id 4.

use std::{any::Any, collections::BTreeMap};

use bytes::Bytes;
use paxosrsm::Codec;
use simulator::observation::{Effect, Label, LockView, NodeView, Step, Tone, VoteView};
use txn2pc::{
    Command, MiniTransaction, Op, OpResult, Query, QueryResult, Response, TxnId,
    commit::{Ending, StoredStatus, Vote},
    layer::{Outcome, ShardTxns, TxnStatus},
};

use super::{
    Activity, LayerPresenter, MAX_SHOWN_ROWS, Machine, Node, ShardedStore, describe, lacks_shard,
    other_reply, request, wrong_group,
};
use crate::present::{other, rules, text, value_text};

/// The purpose for which a transaction has locked a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Access {
    Write,
    Read,
}

pub(super) struct Txn2pc;

impl LayerPresenter for Txn2pc {
    fn command(&self, bytes: &Bytes) -> Option<Label> {
        describe(bytes, command_label)
    }

    fn query(&self, bytes: &Bytes) -> Option<Label> {
        describe(bytes, query_label)
    }

    fn response(&self, bytes: &Bytes) -> Option<Label> {
        describe(bytes, response_label)
    }

    fn query_result(&self, bytes: &Bytes) -> Option<Label> {
        describe(bytes, result_label)
    }

    fn applied(&self, step: &Step<'_, Node>, bytes: &Bytes, label: &Label) -> Option<Effect> {
        let group = step.core.machine::<Machine>()?.participant()?.group();
        let serves = |shard| group.serving(shard).is_some();
        let is_expired = false;
        let status = |id, shard| Some(group.serving(shard)?.attachment.status(id, is_expired));

        let clause = match Command::decode(bytes)? {
            Command::Prepare { id, body, .. } => {
                let shard = group.map().shard_of(body.keys().next()?);
                match (status(id, shard)?, locked_keys(step.after, id)) {
                    (TxnStatus::Prepared, Some(keys)) if locked_keys(step.before, id).is_none() => {
                        format!("votes yes on T{id}, locks {keys}")
                    }
                    (TxnStatus::Aborted, _) => no_vote(step, id),
                    _ => return None,
                }
            }
            Command::ForceVote { id, shard, .. } if status(id, shard)? == TxnStatus::Aborted => {
                no_vote(step, id)
            }
            Command::Exec { body, .. }
                if !body.keys().all(|key| serves(group.map().shard_of(key))) =>
            {
                lacks_shard(label)
            }
            Command::Decide { decisions, .. }
                if !decisions.iter().any(|decision| serves(decision.shard)) =>
            {
                lacks_shard(label)
            }
            Command::Decide { decisions, .. } => {
                let decision = decisions.first()?;
                let id = decision.id;
                let clause = match (status(id, decision.shard)?, locked_keys(step.before, id)) {
                    (TxnStatus::Committed, Some(keys)) => format!("commits T{id}, unlocks {keys}"),
                    (TxnStatus::Aborted, Some(keys)) => format!("aborts T{id}, unlocks {keys}"),
                    _ => already_decided(step, id)?,
                };
                return Some(Effect::new(clause, rules::FINISH));
            }
            _ => return None,
        };
        Some(Effect::new(clause, label.rule))
    }

    fn received(&self, step: &Step<'_, Node>, bytes: &Bytes) -> Option<Effect> {
        // Only a leader queues requests, and it saves nothing for a request that waits.
        if !step.after.is_leader || !step.saved.is_empty() {
            return None;
        }
        let group = step.core.machine::<Machine>()?.participant()?.group();
        let (Command::Exec { id, body, .. } | Command::Prepare { id, body, .. }) =
            Command::decode(bytes)?
        else {
            return None;
        };

        for key in body.keys() {
            let Some(shard) = group.shard_for_key(key) else { continue };
            for (holder, intent) in &shard.attachment.intents {
                if *holder != id && intent.writes.iter().any(|(written, _)| written == key) {
                    let clause = format!("queues the request behind the lock of T{holder}");
                    return Some(Effect::new(clause, rules::QUEUE));
                }
            }
        }
        None
    }

    fn locks(&self, attachment: &dyn Any) -> Vec<LockView> {
        let Some(votes) = attachment.downcast_ref::<ShardTxns>() else { return Vec::new() };
        let mut holders = BTreeMap::<_, Vec<_>>::new();
        for (id, intent) in &votes.intents {
            for (key, _) in &intent.writes {
                holders.entry((key, Access::Write)).or_default().push(format!("T{id}"));
            }
            for key in &intent.reads {
                holders.entry((key, Access::Read)).or_default().push(format!("T{id}"));
            }
        }

        let locks = holders.into_iter().map(|((key, access), holders)| LockView {
            name: text(key),
            is_shared: access == Access::Read,
            holders,
            waiters: Vec::new(),
        });
        locks.collect()
    }

    fn votes(&self, attachment: &dyn Any) -> Vec<VoteView> {
        let Some(txns) = attachment.downcast_ref::<ShardTxns>() else { return Vec::new() };
        let decided = txns.statuses.sessions().iter().filter_map(|(client, session)| {
            let (seq, StoredStatus::Finished { outcome, ending: Ending::Decided { .. }, .. }) =
                session.responses().last()?
            else {
                return None;
            };
            let state = if outcome.is_committed() { "committed" } else { "aborted" };
            Some((TxnId { client, seq: *seq }, state))
        });

        let votes = txns.intents.keys().map(|id| (*id, "yes")).chain(decided);
        let view = |(id, state)| VoteView { txn: format!("T{id}"), state };
        votes.take(MAX_SHOWN_ROWS).map(view).collect()
    }

    // The leader's queue is private to its scheduler, so the waiters follow from the requests.
    fn add_waiter(&self, view: &mut NodeView, bytes: &Bytes) {
        let Some(Command::Exec { id, body, .. } | Command::Prepare { id, body, .. }) =
            Command::decode(bytes)
        else {
            return;
        };

        let txn = format!("T{id}");
        for lock in view.shards.iter_mut().flat_map(|shard| &mut shard.locks) {
            let has_conflict = if lock.is_shared {
                body.ops.iter().any(|(key, op)| text(key) == lock.name && !op.is_read_only())
            } else {
                body.keys().any(|key| text(key) == lock.name)
            };
            if has_conflict && !lock.holders.contains(&txn) && !lock.waiters.contains(&txn) {
                lock.waiters.push(txn.clone());
            }
        }
    }

    /// Describes the latest scripted transaction of `client`.
    fn activity(&self, store: &ShardedStore, client: usize) -> Option<Activity> {
        let txns = &store.txns.scripted;
        let (id, begun) = txns.begun.iter().rfind(|(_, begun)| begun.client == client)?;
        let result = match txns.outcomes.get(id) {
            None => "",
            Some(Some(Outcome::Committed(_))) => ": committed",
            Some(Some(Outcome::Aborted(_))) => ": aborted",
            Some(_) => ": outcome unknown",
        };
        let text = format!("T{} {}{result}", begun.txn_id, body_text(&begun.body));
        Some(Activity { text, is_pending: result.is_empty() })
    }
}

/// Lists the keys that a transaction has locked at a node, if there are any.
fn locked_keys(view: &NodeView, id: TxnId) -> Option<String> {
    let txn = format!("T{id}");
    let locks = view.shards.iter().flat_map(|shard| &shard.locks);
    let keys: Vec<_> =
        locks.filter(|lock| lock.holders.contains(&txn)).map(|lock| &*lock.name).collect();
    if keys.is_empty() { None } else { Some(keys.join(", ")) }
}

/// Returns a clause if the node knew the outcome of a transaction before the event.
fn already_decided(step: &Step<'_, Node>, id: TxnId) -> Option<String> {
    let txn = format!("T{id}");
    let mut votes = step.before.shards.iter().flat_map(|shard| &shard.votes);
    let vote = votes.find(|vote| vote.txn == txn && vote.state != "yes")?;
    Some(format!("has already {} {txn}", vote.state))
}

fn no_vote(step: &Step<'_, Node>, id: TxnId) -> String {
    already_decided(step, id).unwrap_or_else(|| format!("votes no on T{id}"))
}

fn command_label(command: &Command) -> Label {
    match command {
        Command::Exec { body, .. } => request(body_text(body), rules::OWNER),
        Command::Prepare { id, .. } => request(format!("Prepare T{id}"), rules::TXN_VOTE),
        Command::Decide { decisions, .. } if !decisions.is_empty() => {
            let verb = if decisions[0].commit { "Commit" } else { "Abort" };
            request(format!("{verb} T{}", decisions[0].id), rules::DECIDE)
        }
        Command::ForceVote { id, .. } => request(format!("ForceVote T{id}"), rules::FORCE_VOTE),
        _ => other(&format!("{command:?}")),
    }
}

fn query_label(query: &Query) -> Label {
    match query {
        Query::Read(keys) if !keys.is_empty() => {
            request(format!("get {}", text(&keys[0])), rules::OWNER)
        }
        Query::TxnStatus(id, _) => request(format!("Status of T{id}"), rules::RESOLVE),
        _ => other(&format!("{query:?}")),
    }
}

fn body_text(body: &MiniTransaction) -> String {
    let ops = body.ops.iter().map(|(key, op)| match op {
        Op::Put(value) if body.ops.len() > 1 => format!("{}={}", text(key), text(value)),
        Op::Put(value) => format!("put {} {}", text(key), text(value)),
        Op::Append(value) => format!("append {} {}", text(key), text(value)),
        op => format!("{} {}", other(&format!("{op:?}")).text.to_lowercase(), text(key)),
    });
    ops.collect::<Vec<_>>().join(" ")
}

fn status_label(status: TxnStatus) -> Label {
    match status {
        TxnStatus::WrongGroup => wrong_group(),
        TxnStatus::Prepared => Label::new(Tone::Yes, "voted yes"),
        TxnStatus::Committed => Label::new(Tone::Yes, "committed"),
        TxnStatus::Absent => Label::new(Tone::No, "no vote yet"),
        _ => Label::new(Tone::No, format!("{status:?}").to_lowercase()),
    }
}

fn response_label(response: &Response) -> Label {
    match response {
        Response::Outcome(Outcome::Committed(results)) => match results.first() {
            Some(OpResult::Read(read)) => Label::new(Tone::Yes, value_text(read.value.as_ref())),
            _ => Label::new(Tone::Yes, "ok"),
        },
        Response::Outcome(Outcome::Aborted(_)) => Label::new(Tone::No, "aborted"),
        Response::WrongGroup(_) => wrong_group(),
        Response::Votes(votes) => {
            let is_yes = |vote: &Vote| matches!(vote, Vote::Yes(_) | Vote::Committed(_));
            match votes.iter().find(|(_, vote)| !is_yes(vote)) {
                None => Label::new(Tone::Yes, "vote yes"),
                Some((_, Vote::WrongGroup)) => wrong_group(),
                Some(_) => Label::new(Tone::No, "vote no"),
            }
        }
        Response::TxnStatus(statuses) if !statuses.is_empty() => status_label(statuses[0]),
        Response::Ok => Label::new(Tone::Yes, "ok"),
        _ => other_reply(response),
    }
}

fn result_label(result: &QueryResult) -> Label {
    match result {
        QueryResult::Read(reads) if !reads.is_empty() => {
            Label::new(Tone::Yes, value_text(reads[0].value.as_ref()))
        }
        QueryResult::WrongGroup(_) => wrong_group(),
        QueryResult::TxnStatus(status) => status_label(*status),
        _ => other_reply(result),
    }
}
