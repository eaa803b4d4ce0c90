//! Transactions that read lists and append to them, which must be strictly serializable.

use std::{collections::BTreeSet, sync::atomic::Ordering::Relaxed, time::Duration};

use anyhow::{Context, Result, bail};
use history_checker::{
    Invocation, Operation, ReturnValue, Serializability, StepKind, TxnStep, check_serializable,
};
use serde_json::json;
use upgrade_client::{Reply, Request, Step};

use super::{MOVING, Worker};
use crate::wait::now;

const PAUSE: Duration = Duration::from_millis(50);
/// The number of lists, which the clients of both releases share.
const LISTS: u64 = 10;
/// The number of lists that a transaction draws. Most transactions thus span both groups.
const DRAWS: usize = 3;
/// The list in the moving shard. It is read only once all nodes are new.
///
/// A leader of 0.1.0 keeps the lock of a read in a shard that it does not serve, until a lease of 3 s ends.
/// Writers would wait for that lease, with or without an upgrade. Any read can take such a lock, because
/// a transaction that is retried locks what it reads.
const MOVING_LIST: u64 = 0;

fn list(number: u64) -> String {
    let tag = if number == MOVING_LIST { MOVING } else { "" };
    format!("list/{tag}{number}")
}

pub(super) fn run(worker: &mut Worker) -> Result<()> {
    while worker.goes_on_after(PAUSE) {
        let numbers: BTreeSet<_> = (0..DRAWS).map(|_| worker.rng.below(LISTS)).collect();
        let mut steps = Vec::new();
        for number in numbers {
            let key = list(number);
            let may_read = number != MOVING_LIST || worker.shared.are_all_nodes_new.load(Relaxed);
            steps.push(match worker.rng.below(4) {
                0 if may_read => Step::Read { key },
                1 if may_read => Step::ReadForUpdate { key },
                _ => Step::Append { key, value: worker.unique_value() },
            });
        }
        execute(worker, steps)?;
        worker.count_work(1);
    }
    Ok(())
}

/// Runs a transaction, and adds it to the history.
fn execute(worker: &mut Worker, steps: Vec<Step>) -> Result<()> {
    let called_at = now();
    let Reply::Reads(reads) = worker.client.call(&Request::Transaction(steps.clone()))? else {
        bail!("a transaction has returned no reads");
    };

    let mut reads = reads.into_iter();
    let mut recorded = Vec::new();
    for step in steps {
        let (key, kind, value) = match step {
            Step::Read { key } | Step::ReadForUpdate { key } => {
                let list = reads.next().context("a read has no result")?.unwrap_or_default();
                (key, StepKind::Read, json!(list.split_inclusive(';').collect::<Vec<_>>()))
            }
            Step::Append { key, value } => (key, StepKind::Append, json!(value)),
        };
        worker.record_access(called_at, key.as_bytes());
        recorded.push(TxnStep { kind, key: key.into(), value });
    }

    let action = Invocation::Txn { steps: recorded };
    let operation = worker.completed(called_at, action, ReturnValue::Done);
    worker.shared.records().transactions.push(operation);
    Ok(())
}

/// Adds a read of all lists to the history. After a lost append, that has no valid order.
pub(super) fn read_all(worker: &mut Worker) -> Result<()> {
    execute(worker, (0..LISTS).map(|number| Step::Read { key: list(number) }).collect())
}

pub(super) fn check(transactions: &[Operation]) -> Result<()> {
    match check_serializable(transactions) {
        Serializability::Ok(0) => bail!("no transaction has committed"),
        Serializability::Ok(_) => Ok(()),
        Serializability::Incomplete(count) => bail!("{count} transactions cannot be checked"),
        Serializability::Illegal(violation) => bail!("{violation}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn final_read_reveals_a_lost_append_that_nobody_has_read() {
        let txn = |id: u64, kind, value| {
            let steps = vec![TxnStep { kind, key: list(1).into(), value }];
            Operation::invoked(id, 1, id * 10, Invocation::Txn { steps })
                .completed(id * 10 + 5, ReturnValue::Done)
        };
        let history = |last_read| {
            [
                txn(1, StepKind::Append, json!("a;")),
                txn(2, StepKind::Append, json!("b;")),
                txn(3, StepKind::Read, last_read),
            ]
        };
        assert!(check(&history(json!(["a;", "b;"]))).is_ok());
        assert!(check(&history(json!(["a;"]))).is_err());
        assert!(check(&history(json!(["b;"]))).is_err());
    }
}
