//! Behavior just below, at and above each limit.

use super::*;
use paxos::{ConfigError, MAX_VALUE, agreement::MAX_VOTERS};

#[test]
fn value_above_size_limit_is_rejected() {
    for (size, fits) in [(MAX_VALUE - 1, true), (MAX_VALUE, true), (MAX_VALUE + 1, false)] {
        let big = Bytes::from(vec![7; size]);
        let mut node = Harness::new(Mode::Append);
        node.become_leader(Vec::new());
        let reply = node.call_local(LocalRequest::Propose(big.clone()));
        assert_eq!(reply == Some(Err(RequestError::TooLarge)), !fits, "{size} bytes");
        let mut node = Harness::new(Mode::Explicit);
        let reply = node.call_local(LocalRequest::Start(Slot(0), big));
        assert_eq!(reply == Some(Ok(())), fits, "{size} bytes");
    }
}

#[test]
fn full_command_queue_returns_busy() {
    let mut limited = config(Mode::Append);
    limited.tuning.max_queue_commands = 3;
    limited.tuning.max_queue_bytes = 10;
    for (sizes, rejections) in
        [(vec![1, 1, 1, 1], 1), (vec![9, 1], 0), (vec![10, 1], 1), (vec![11], 1)]
    {
        let mut node = Harness::recover(limited.clone(), Vec::new());
        node.become_leader(Vec::new());
        let rejected = sizes.iter().filter(|size| {
            let command = Bytes::from(vec![0; **size]);
            node.call_local(LocalRequest::Propose(command)) == Some(Err(RequestError::Busy))
        });
        assert_eq!(rejected.count(), rejections, "{sizes:?}");
    }
}

#[test]
fn full_read_queue_returns_busy() {
    let mut limited = config(Mode::Append);
    limited.tuning.max_queue_bytes = 10;
    let mut node = Harness::recover(limited, Vec::new());
    node.become_leader(Vec::new());
    let busy = Some(Err(RequestError::Busy));
    for (size, is_rejected) in [(9, false), (2, true), (1, false), (1, true)] {
        let reply = node.call_local(LocalRequest::ReadIndex(Bytes::from(vec![0; size])));
        assert_eq!(reply == busy, is_rejected, "{size} bytes");
    }
}

/// Compaction keeps some slots below the snapshot for lagging peers. `floor` is the first one kept.
#[test]
fn trailing_log_is_bounded_by_slots_and_bytes() {
    for (slots, bytes, floor) in [(3, 1000, 3), (100, 20, 4), (100, 19, 5), (100, 0, 6), (9, 60, 0)]
    {
        let mut limited = config(Mode::Append);
        limited.tuning.trailing_slots = slots;
        limited.tuning.trailing_bytes = bytes;
        let mut node = Harness::recover(limited, Vec::new());
        let leader = ballot(1, N2);
        for slot in 0..7 {
            // Each `Accept` announces that all earlier slots are chosen.
            let watermark = Watermark { end: Slot(slot), ..Watermark::default() };
            let value = value("ten bytes.");
            let accept =
                Accept { ballot: leader, slot: Slot(slot), value, watermark, in_flight_kib: 0 };
            node.call(Some(N2), stamped(accept));
        }
        assert_eq!(node.call_local(LocalRequest::Compact(Slot(6))), Some(Ok(())));
        assert_eq!(node.core().chosen_log().floor(), Slot(floor), "{slots} slots, {bytes} bytes");
    }
}

#[test]
fn too_many_pending_starts_return_busy() {
    let mut limited = config(Mode::Explicit);
    limited.tuning.max_undecided_slots = 2;
    let mut node = Harness::recover(limited, Vec::new());
    let replies: Vec<_> =
        (0..3).map(|slot| node.call_local(LocalRequest::Start(Slot(slot), Bytes::new()))).collect();
    let busy = Err(RequestError::Busy);
    assert_eq!(replies, [Some(Ok(())), Some(Ok(())), Some(busy)]);
}

#[test]
fn invalid_config_is_rejected() {
    let validate = |change: fn(&mut Config)| {
        let mut config = config(Mode::Append);
        change(&mut config);
        config.validate()
    };

    assert_eq!(validate(|_| {}), Ok(()));
    assert_eq!(validate(|c| c.me = NodeId(9)), Err(ConfigError::NotAMember(NodeId(9))));
    assert_eq!(validate(|c| c.members.push(N2)), Err(ConfigError::DuplicateMember));

    let members = |count: usize| (1..=count as u16).map(NodeId).collect::<Vec<_>>();
    let mut config = config(Mode::Append);
    for count in [MAX_VOTERS - 1, MAX_VOTERS] {
        config.members = members(count);
        assert_eq!(config.validate(), Ok(()));
    }
    config.members = members(MAX_VOTERS + 1);
    assert_eq!(config.validate(), Err(ConfigError::TooManyMembers(MAX_VOTERS + 1)));

    let zeros: [fn(&mut Config); 6] = [
        |c| c.tuning.max_in_flight_batches = 0,
        |c| c.tuning.max_undecided_slots = 0,
        |c| c.tuning.max_in_flight_per_peer = 0,
        |c| c.tuning.max_batch_commands = 0,
        |c| c.tuning.heartbeat_interval = Duration::ZERO,
        |c| c.tuning.probe_timeout = Duration::ZERO,
    ];
    for zero in zeros {
        assert_eq!(validate(zero), Err(ConfigError::ZeroValue));
    }

    assert_eq!(validate(|c| c.tuning.heartbeat_interval = c.tuning.election_timeout / 4), Ok(()));
    let too_short = validate(|c| {
        c.tuning.heartbeat_interval = c.tuning.election_timeout / 4 + Duration::from_nanos(1);
    });
    assert_eq!(too_short, Err(ConfigError::ElectionTimeoutTooShort));
}

/// `commit_linger` delays a fetch. If it is zero, the first wake-up must send the fetch.
#[test]
fn lagging_node_fetches_immediately_with_zero_linger() {
    let mut config = config(Mode::Append);
    config.tuning.commit_linger = Duration::ZERO;
    let mut node = Harness::recover(config, Vec::new());
    let watermark = Watermark { start: Slot(0), end: Slot(1), ranges: Vec::new() };
    let heartbeat = Heartbeat { ballot: ballot(1, N2), watermark, ..Heartbeat::default() };
    node.call(Some(N2), stamped(heartbeat));
    node.wake(Duration::ZERO);
    assert!(node.driver.sent.iter().any(|sent| is_fetch(&sent.request)));
}
