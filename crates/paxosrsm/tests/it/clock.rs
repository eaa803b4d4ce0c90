//! The group's time, from right, wrong and delayed readings.

use std::time::Duration;

use paxosrsm::{consensus::Membership, core::GroupClock};
use protocol::{NodeId, Time};

const EPOCH_SECONDS: i64 = 1_000_000;
const HOUR: i64 = 3600;

/// The numbers of voters and of learners, whose ids count from 1.
type Size = (u16, u16);
const THREE: Size = (3, 0);

/// Reports, in the given second, a clock that is `error` seconds ahead. Returns the group's error.
fn read(
    clock: &mut GroupClock,
    second: u64,
    (node, error): (u16, i64),
    (voters, learners): Size,
) -> Option<i64> {
    let member = |id| (NodeId(id), <_>::default());
    let membership = Membership {
        group: <_>::default(),
        number: 0,
        voters: (1..=voters).map(member).collect(),
        learners: (voters + 1..=voters + learners).map(member).collect(),
        retired: <_>::default(),
    };
    let now = Time::ZERO.plus(Duration::from_secs(second));
    let unix = Duration::from_secs((EPOCH_SECONDS + error) as u64 + second);
    let epoch = clock.on_reading(now, NodeId(node), unix, &membership)?;
    Some(epoch.as_secs() as i64 - EPOCH_SECONDS)
}

#[test]
fn time_needs_a_majority_and_ignores_one_wrong_clock() {
    for error in [HOUR, -HOUR, 2, -2] {
        let clock = &mut GroupClock::default();
        assert_eq!(read(clock, 0, (1, error), THREE), None);
        assert_eq!(read(clock, 0, (9, error), THREE), None, "only members count");
        assert_eq!(read(clock, 0, (2, 0), THREE), None, "either clock may be the wrong one");
        assert_eq!(read(clock, 0, (3, 0), THREE), Some(0));
        assert_eq!(read(clock, 60, (1, error), THREE), Some(0), "the others may be down");
    }
}

#[test]
fn time_is_set_back_by_slow_clocks_but_not_by_delayed_readings() {
    let clock = &mut GroupClock::default();
    let mut read_all =
        |second, error| (1..=3).map(|node| read(clock, second, (node, error), THREE)).last();
    let steps = [(0, 0, 0), (10, -9, 0), (11, 0, 0), (12, -9, 0), (13, -9, 0), (14, -9, -9)];
    for (second, error, expected) in steps {
        assert_eq!(read_all(second, error), Some(Some(expected)), "in second {second}");
    }
}

#[test]
fn growing_group_drops_the_time_of_its_first_voter_at_once() {
    for size in [(1, 2), (2, 0), (2, 1), THREE, (3, 1), (4, 0)] {
        let clock = &mut GroupClock::default();
        assert_eq!(read(clock, 0, (1, HOUR), (1, 0)), Some(HOUR));
        assert_eq!(read(clock, 0, (2, 0), (1, 1)), Some(HOUR), "a lone voter uses its own clock");
        assert_eq!(read(clock, 0, (2, 0), size), None, "{size:?}");
        assert_eq!(read(clock, 0, (3, 0), size), (size != (2, 0)).then_some(0), "{size:?}");
    }
}

#[test]
fn last_reading_of_a_silent_node_does_not_second_the_next_wrong_clock() {
    let clock = &mut GroupClock::default();
    for reading in [(1, 0), (2, 0), (3, HOUR)] {
        read(clock, 0, reading, THREE);
    }
    for second in 0..10 {
        read(clock, second, (1, 0), THREE);
        assert_eq!(read(clock, second, (2, HOUR), THREE), (second > 1).then_some(0));
    }
}

/// A deadline that counted from the old time would pass with the step.
#[test]
fn group_has_no_time_while_it_is_about_to_step_ahead() {
    let clock = &mut GroupClock::default();
    for (second, error, expected) in [(0, 0, Some(0)), (1, HOUR, None), (3, HOUR, Some(HOUR))] {
        assert_eq!(read(clock, second, (1, error), (1, 0)), expected, "in second {second}");
    }
}
