//! Keys with a deadline, which must stay until then, and go soon afterwards.

use std::{
    thread,
    time::{Duration, SystemTime},
};

use anyhow::{Result, ensure};
use upgrade_client::{Change, Request};

use super::{MOVING, Worker, watches};
use crate::wait::now;

/// The time from setting a deadline until that deadline.
const LIFETIME: Duration = Duration::from_millis(500);
/// The first time to live of a key, which the run never reaches.
const FIRST_TTL: Duration = Duration::from_hours(1);
/// How long after its deadline a read may still find a key. A group's time lags by the delay of a
/// message between its replicas, which a busy machine stretches.
const MAX_DELAY: Duration = Duration::from_secs(5);
const READ_INTERVAL: Duration = Duration::from_millis(60);

pub(super) fn run(worker: &mut Worker) -> Result<()> {
    let mut number = 0_u64;
    while worker.goes_on_after(Duration::ZERO) {
        number += 1;
        let tag = if number.is_multiple_of(2) { MOVING } else { "" };
        let key = format!("{}{tag}expiring/{}/{number}", watches::PREFIX, worker.release);
        let value = worker.unique_value();

        let put = Request::PutExpiring { key: key.clone(), value: value.clone(), ttl: FIRST_TTL };
        call(worker, &key, &put)?;
        // All processes read one clock, so a deadline that is given as a time needs no tolerance.
        let deadline = SystemTime::now() + LIFETIME;
        call(worker, &key, &Request::ExpireAt { key: key.clone(), deadline })?;
        read_until_gone(worker, &key, deadline)?;

        let changes = [Some(value), None].map(|value| Change { key: key.clone(), value });
        worker.shared.records().written.extend(changes);
        worker.count_work(1);
    }
    Ok(())
}

fn call(worker: &mut Worker, key: &str, request: &Request) -> Result<()> {
    let called_at = now();
    worker.client.call(request)?;
    worker.record_access(called_at, key.as_bytes());
    Ok(())
}

fn read_until_gone(worker: &mut Worker, key: &str, deadline: SystemTime) -> Result<()> {
    loop {
        let is_overdue = SystemTime::now() > deadline + MAX_DELAY;
        let called_at = now();
        let value = worker.client.get(key)?;
        worker.record_access(called_at, key.as_bytes());

        if value.is_none() {
            let early = deadline.duration_since(SystemTime::now()).unwrap_or_default();
            ensure!(early.is_zero(), "{key} is gone {early:?} before its deadline");
            return Ok(());
        }
        ensure!(!is_overdue, "{key} still exists {MAX_DELAY:?} after its deadline");
        thread::sleep(READ_INTERVAL);
    }
}
