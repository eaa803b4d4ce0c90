//! The group's time, from right, wrong and delayed readings.

use std::time::Duration;

use paxosrsm::GroupClock;
use protocol::{NodeId, Time};

const VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const EPOCH_SECONDS: i64 = 1_000_000;
const HOUR: i64 = 3600;

/// Reports, in the given second, a clock that is `error` seconds ahead. Returns the group's error.
fn read(
    clock: &mut GroupClock,
    second: u64,
    (node, error): (u16, i64),
    voters: usize,
) -> Option<i64> {
    let now = Time::ZERO.plus(Duration::from_secs(second));
    let unix = Duration::from_secs((EPOCH_SECONDS + error) as u64 + second);
    let epoch = clock.on_reading(now, (NodeId(node), unix), &VOTERS[..voters])?;
    Some(epoch.as_secs() as i64 - EPOCH_SECONDS)
}

#[test]
fn time_needs_a_majority_and_ignores_one_wrong_clock() {
    for error in [HOUR, -HOUR] {
        let clock = &mut GroupClock::default();
        assert_eq!(read(clock, 0, (1, error), 3), None);
        assert_eq!(read(clock, 0, (9, error), 3), None, "only voters count");
        assert_eq!(read(clock, 0, (2, 0), 3), None, "either clock may be the wrong one");
        assert_eq!(read(clock, 0, (3, 0), 3), Some(0));
        assert_eq!(read(clock, 60, (1, error), 3), Some(0), "the others may be down");
    }
}

#[test]
fn time_is_set_back_by_slow_clocks_but_not_by_delayed_readings() {
    let clock = &mut GroupClock::default();
    let mut read_all =
        |second, error| (1..=3).map(|node| read(clock, second, (node, error), 3)).last();
    for (second, error, expected) in [(0, 0, 0), (10, -9, 0), (11, 0, 0), (12, -9, 0), (14, -9, -9)]
    {
        assert_eq!(read_all(second, error), Some(Some(expected)), "in second {second}");
    }
}

#[test]
fn growing_group_drops_the_time_of_its_first_voter_at_once() {
    let clock = &mut GroupClock::default();
    assert_eq!(read(clock, 0, (1, HOUR), 1), Some(HOUR));
    read(clock, 0, (2, 0), 3);
    assert_eq!(read(clock, 0, (3, 0), 3), Some(0));
}
