//! A lock for which the clients compete. It must have one holder at a time, and rising tokens.

use std::{thread, time::Duration};

use anyhow::{Result, bail, ensure};
use upgrade_client::{Reply, Request};

use super::Worker;
use crate::wait::now;

const NAME: &str = "upgrade";
/// The time for which a client holds the lock.
const HOLD: Duration = Duration::from_millis(60);
/// The time until the client asks again. It is shorter than a hold, so the other one holds the lock.
const PAUSE: Duration = Duration::from_millis(20);

/// A time in which a client has certainly held the lock: from the grant until it began the release.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hold {
    from: u64,
    until: u64,
    token: u64,
}

pub(super) fn run(worker: &mut Worker) -> Result<()> {
    while worker.goes_on_after(PAUSE) {
        let Reply::Token(token) = worker.client.call(&Request::Acquire { name: NAME.into() })?
        else {
            bail!("a grant has no token");
        };
        let from = now();
        thread::sleep(HOLD);
        worker.shared.records().holds.push(Hold { from, until: now(), token });

        // This fails if the service has taken the lock away.
        worker.client.call(&Request::Release { name: NAME.into(), token })?;
        worker.count_work(1);
    }
    Ok(())
}

pub(super) fn check(holds: &[Hold]) -> Result<()> {
    let mut holds = holds.to_vec();
    holds.sort_by_key(|hold| hold.from);
    for [earlier, later] in holds.array_windows() {
        ensure!(earlier.until <= later.from, "there were two holders: {earlier:?} and {later:?}");
        ensure!(earlier.token < later.token, "the token has not risen: {earlier:?}, {later:?}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_holder_and_repeated_token_are_found() {
        let first = Hold { from: 10, until: 20, token: 5 };
        let second = Hold { from: 30, until: 40, token: 6 };
        assert!(check(&[second, first]).is_ok());
        assert!(check(&[first, Hold { from: 19, ..second }]).is_err());
        assert!(check(&[first, Hold { token: 5, ..second }]).is_err());
    }
}
