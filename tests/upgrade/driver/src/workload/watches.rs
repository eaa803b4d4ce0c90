//! Watches, which must return each change once, and those of one key in order.
//!
//! Each watched key has one writer, so the order of its changes is known. Both watches see the keys of
//! both releases, and also the keys that expire.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Result, bail};
use upgrade_client::{Change, Reply, Request};

use super::{MOVING, Worker};
use crate::wait::now;

/// The prefix of all watched keys.
pub(super) const PREFIX: &str = "watched/";
/// The time for which a client collects changes between two of its own writes.
const WAIT: Duration = Duration::from_millis(150);
/// The number of keys that each client writes.
const KEYS: u64 = 4;

pub(super) fn begin(worker: &mut Worker) -> Result<()> {
    worker.client.call(&Request::Watch { prefix: PREFIX.into() })?;
    Ok(())
}

pub(super) fn run(worker: &mut Worker) -> Result<()> {
    while worker.goes_on_after(Duration::ZERO) {
        let number = worker.rng.below(KEYS);
        let tag = if number == 0 { MOVING } else { "" };
        let key = format!("{PREFIX}{tag}{}/{number}", worker.release);
        let value = worker.unique_value();

        let called_at = now();
        worker.client.call(&Request::Put { key: key.clone(), value: value.clone() })?;
        worker.record_access(called_at, key.as_bytes());
        worker.shared.records().written.push(Change { key, value: Some(value) });
        collect(worker, &Request::Changes { wait: WAIT })?;
    }
    Ok(())
}

/// Collects the remaining changes, after all writers have stopped.
pub(super) fn catch_up(worker: &mut Worker) -> Result<()> {
    collect(worker, &Request::CatchUp)
}

fn collect(worker: &mut Worker, request: &Request) -> Result<()> {
    let Reply::Changes(changes) = worker.client.call(request)? else {
        bail!("a watch has returned no changes");
    };
    worker.count_work(changes.len());
    worker.shared.records().watched.entry(worker.release).or_default().extend(changes);
    Ok(())
}

pub(super) fn check(written: &[Change], watched: &[Change]) -> Result<()> {
    let written = by_key(written);
    let watched = by_key(watched);
    for key in written.keys().chain(watched.keys()) {
        let expected = written.get(key).map_or(&[][..], Vec::as_slice);
        let found = watched.get(key).map_or(&[][..], Vec::as_slice);
        if expected != found {
            let equal = expected.iter().zip(found).take_while(|(a, b)| a == b).count();
            let expected = expected.get(equal);
            let found = found.get(equal);
            bail!(
                "after {equal} changes of {key}, it has returned {found:?}, and not {expected:?}"
            );
        }
    }
    Ok(())
}

fn by_key(changes: &[Change]) -> BTreeMap<&str, Vec<&Change>> {
    let mut by_key = BTreeMap::<_, Vec<_>>::new();
    for change in changes {
        by_key.entry(change.key.as_str()).or_default().push(change);
    }
    by_key
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes each word for a change: its first letter is the key, and the rest the value.
    fn changes(words: &str) -> Vec<Change> {
        let change = |word: &str| Change { key: word[..1].into(), value: Some(word[1..].into()) };
        words.split(' ').map(change).collect()
    }

    #[test]
    fn only_the_order_between_keys_is_free() {
        let written = changes("a1 b1 a2");
        assert!(check(&written, &changes("b1 a1 a2")).is_ok());
        for wrong in ["a1 b1", "a1 a2", "a1 b1 a2 a2", "a2 b1 a1", "a1 b1 a2 c1"] {
            assert!(check(&written, &changes(wrong)).is_err(), "{wrong}");
        }
    }
}
