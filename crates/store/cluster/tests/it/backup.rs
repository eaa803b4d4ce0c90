//! The fencing token from which a restored store continues.

use cluster::{Timestamp, Version, backup::Header};
use lockmgr::Token;

/// The start of the year 2030, in microseconds.
const NOW: u64 = 1_893_456_000_000_000;
const HOUR: u64 = 3_600_000_000;

fn floor(last_token: u64, taken: u64, restored: u64) -> u64 {
    let summary = datastore::BackupSummary { keys: 0, last_version: Version(0) };
    let time = Timestamp(taken);
    let last_token = Token(last_token);
    Header { cluster: <_>::default(), time, summary, last_token }.token_floor(Timestamp(restored)).0
}

#[test]
fn no_clock_takes_the_floor_below_the_tokens_of_the_backup() {
    let extremes = [0, 5, NOW, NOW + HOUR, u64::MAX];
    for last_token in extremes {
        for (taken, restored) in extremes.into_iter().flat_map(|from| extremes.map(|to| (from, to)))
        {
            assert!(floor(last_token, taken, restored) >= last_token);
        }
    }
}

#[test]
fn later_restore_of_the_same_backup_skips_the_tokens_of_the_earlier_one() {
    // `synod node recover` can take the tokens ahead of the clock.
    for last_token in [5, NOW + 1000 * HOUR] {
        let [first, second] = [1, 2].map(|hours| floor(last_token, NOW, NOW + hours * HOUR));
        assert_eq!(second - first, HOUR);
    }
}

#[test]
fn tokens_stay_exact_as_floats_after_many_restores() {
    let times = (0..10_000).map(|hours| NOW + hours * HOUR);
    assert!(times.fold(0, |token, time| floor(token + 1_000_000, time, time + 1)) < 1 << 53);
}
