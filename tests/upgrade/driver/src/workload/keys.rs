//! Operations on single keys, which must be linearizable and durable.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Result, anyhow, bail, ensure};
use history_checker::{Invocation, Linearizability, Operation, ReturnValue};
use process_cluster::cluster::TIMEOUT;
use upgrade_client::{Reply, Request};

use super::{MOVING, Worker};
use crate::wait::now;

const PAUSE: Duration = Duration::from_millis(15);
/// The number of keys of each of the two sorts, which the clients of both releases share.
const KEYS: u64 = 12;
/// The prefix of the keys that get all kinds of operations.
const MIXED: &str = "mixed/";
/// The prefix of the keys that get only appends, so that their values show each lost write.
const APPENDED: &str = "appended/";

fn key(prefix: &str, number: u64) -> String {
    let tag = if number.is_multiple_of(4) { MOVING } else { "" };
    format!("{prefix}{tag}{number}")
}

pub(super) fn run(worker: &mut Worker) -> Result<()> {
    // The value that this client has last read or put, which its compare-and-set expects.
    let mut last_seen = BTreeMap::new();
    while worker.goes_on_after(PAUSE) {
        let number = worker.rng.below(KEYS);
        let value = worker.unique_value();
        let appended = key(APPENDED, number);
        let key = key(MIXED, number);
        let request = match worker.rng.below(10) {
            0..3 => Request::Get { key },
            3..5 => {
                last_seen.insert(number, Some(value.clone()));
                Request::Put { key, value }
            }
            5 => Request::Append { key, value },
            6 => Request::Delete { key },
            7 => Request::Cas { key, expect: last_seen.get(&number).cloned().flatten(), value },
            _ => Request::Append { key: appended, value },
        };

        if let Reply::Value(value) = execute(worker, request)? {
            last_seen.insert(number, value);
        }
        worker.count_work(1);
    }
    Ok(())
}

/// Makes a call, and adds it to the history.
fn execute(worker: &mut Worker, request: Request) -> Result<Reply> {
    let called_at = now();
    let reply = worker.client.call(&request)?;

    let action = match request {
        Request::Get { key } => Invocation::Get { key: key.into() },
        Request::Put { key, value } => Invocation::Put { key: key.into(), value: value.into() },
        Request::Append { key, value } => {
            Invocation::Append { key: key.into(), value: value.into() }
        }
        Request::Delete { key } => Invocation::Delete { key: key.into() },
        Request::Cas { key, expect, value } => {
            Invocation::Cas { key: key.into(), expect: expect.map(Vec::from), value: value.into() }
        }
        other => bail!("{other:?} is no operation of a history"),
    };
    let result = match &reply {
        Reply::Value(value) => ReturnValue::Value(value.clone().map(Vec::from)),
        Reply::Swapped(is_swapped) => ReturnValue::Swapped(*is_swapped),
        _ => ReturnValue::Done,
    };

    let operation = worker.completed(called_at, action, result);
    worker.record_access(called_at, operation.key().unwrap_or_default());
    worker.shared.records().operations.push(operation);
    Ok(reply)
}

/// Adds a read of each key to the history. After a lost or repeated write, that has no valid order.
pub(super) fn read_all(worker: &mut Worker) -> Result<()> {
    for prefix in [MIXED, APPENDED] {
        for number in 0..KEYS {
            execute(worker, Request::Get { key: key(prefix, number) })?;
        }
    }
    Ok(())
}

pub(super) fn check(operations: &[Operation]) -> Result<()> {
    let report = history_checker::check(operations, TIMEOUT);
    if let Linearizability::Illegal(violation) = &report.linearizability {
        return Err(anyhow!("{violation}"));
    }
    ensure!(report.passed(), "the checker has timed out, or had nothing to check");
    Ok(())
}
