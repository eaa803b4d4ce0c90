//! The words for a transaction that has no answer in time.

use project::{
    Operation,
    transactions::{GROUPS, Transaction},
};

use super::steps::Store;
use crate::{
    failure::Failure,
    token::tokens,
    world::{Entry, names},
};

/// The most other transactions that are shown.
const MAX_SHOWN_TRANSACTIONS: usize = 3;

/// Adds to `failure` the transactions for whose keys the `delayed` one may be waiting.
pub(super) fn explain(world: &Store, delayed: &Entry<Transaction>, failure: &mut Failure) {
    let keys = delayed.request.keys();
    let mut rivals: Vec<_> = world.history().iter().rev().collect();
    rivals.retain(|other| !std::ptr::eq(*other, delayed));
    rivals.retain(|other| !other.request.keys().is_disjoint(&keys));

    let mut abandoned = Vec::new();
    let mut waiting = Vec::new();
    for &rival in &rivals {
        if !world.is_running(rival.client) {
            abandoned.push(rival);
        } else if rival.answer.is_none() {
            waiting.push(rival);
        }
    }

    let (mut shown, conclusion) = if !abandoned.is_empty() {
        let conclusion = "It shares keys with a transaction whose client has crashed or is paused. No task of \
            that client runs, not even a spawned one, so somebody else must finish what it has begun:";
        (abandoned, conclusion.to_owned())
    } else if !waiting.is_empty() {
        let conclusion = "It shares keys with transactions that have no answer either. Look for a deadlock, or \
            for attempts that abort each other again and again:";
        (waiting, conclusion.to_owned())
    } else if !rivals.is_empty() {
        let conclusion =
            "All other transactions on its keys are answered. The last ones may have left a lock:";
        (rivals, conclusion.to_owned())
    } else {
        let groups = delayed.request.groups().into_iter();
        let servers: Vec<_> = groups.flat_map(|group| GROUPS[group]).collect();
        let conclusion = format!(
            "No other transaction has used its keys, which {} hold. It must not need another group, as it would \
             if one group had all keys or all locks. Nor may it wait for a transaction on other keys.",
            names(&servers)
        );
        (Vec::new(), conclusion)
    };
    shown.truncate(MAX_SHOWN_TRANSACTIONS);

    failure.evidence.push(conclusion);
    for entry in shown.into_iter().rev() {
        failure.evidence.push(entry.line(&[]));
        let values = entry.request.operations.iter().filter_map(Operation::written);
        failure.suspects.extend(values.filter_map(|value| tokens(value).pop()).map(str::to_owned));
        failure.from = failure.from.min(entry.start);
    }
}
