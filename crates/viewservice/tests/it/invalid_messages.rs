//! Invalid requests are rejected without changing the state.

use protocol::{NodeId, Time};
use viewservice::{
    Incarnation, Join, MAX_ADDR_LEN, MAX_SERVERS, Ping, Record, Reply, Request, RequestError, Role,
    ViewNum, ViewService, ViewState, core::BACKUP_COOLDOWN,
};

use crate::{
    golden::REQUEST_ERRORS,
    harness::{Harness, node},
};

/// Returns the status and the log length, ignoring elapsed times.
fn observable_state(harness: &mut Harness) -> String {
    let mut status = harness.status();
    for server in &mut status.servers {
        server.since_last_ping = std::time::Duration::ZERO;
    }
    status.view_age = std::time::Duration::ZERO;
    format!("{status:?} {}", harness.disk().len())
}

#[test]
fn request_for_another_node_is_rejected() {
    let mut harness = Harness::pair();
    let before = observable_state(&mut harness);
    let ping = harness.make_ping(2, 2);
    for peer in [None, Some(node(1)), Some(node(9))] {
        let reply = harness.call(peer, Request::Ping(ping.clone()));
        assert_eq!(reply, Reply::Ping(Err(RequestError::NodeMismatch)), "{peer:?}");
        let reply = harness.call(peer, Request::Join(Join { node: node(2) }));
        assert_eq!(reply, Reply::Join(Err(RequestError::NodeMismatch)), "{peer:?}");
    }
    assert_eq!(observable_state(&mut harness), before);
}

#[test]
fn unissued_incarnation_or_view_is_rejected() {
    let mut harness = Harness::pair();
    let before = observable_state(&mut harness);
    let base = harness.make_ping(1, 2);
    let with_incarnation = |incarnation: u64| {
        let mut ping = base.clone();
        ping.server.member.incarnation = Incarnation(incarnation);
        ping
    };
    let invalid = [
        with_incarnation(0),
        with_incarnation(3),
        with_incarnation(u64::MAX),
        Ping { view: ViewNum(3), ..base.clone() },
        Ping { view: ViewNum(u64::MAX), ..base.clone() },
        Ping { inherited: vec![Incarnation(0)], ..base.clone() },
        Ping { inherited: vec![Incarnation(3)], ..base.clone() },
    ];
    for ping in invalid {
        assert_eq!(harness.try_ping(ping.clone()), Err(RequestError::NeverIssued), "{ping:?}");
    }
    assert_eq!(observable_state(&mut harness), before);
}

#[test]
fn join_is_rejected_while_node_id_in_use() {
    let mut harness = Harness::pair();
    harness.ping(2, 2);
    let before = observable_state(&mut harness);
    harness.advance(149);
    assert_eq!(harness.try_join(2), Err(RequestError::NodeIdInUse));
    assert_eq!(observable_state(&mut harness), before, "no incarnation was issued");
    harness.advance(1);
    assert_eq!(harness.try_join(2), Ok(Incarnation(3)));
    assert_eq!(harness.try_join(2), Ok(Incarnation(4)), "a repeated join issues another");
    assert_eq!(harness.adopt(2, 2).number, ViewNum(2), "a join alone supersedes no member");
}

#[test]
fn superseded_incarnation_is_rejected() {
    let mut harness = Harness::pair();
    let stale_ping = harness.make_ping(2, 2);
    harness.start_empty(2);
    let by = harness.member(2).incarnation;
    assert_eq!(harness.try_ping(stale_ping.clone()), Err(RequestError::Superseded { by }));
    harness.ping(1, 2);
    harness.restart_service();
    // The failure detector was reset, but the persistent view has the newer incarnation.
    assert_eq!(harness.try_ping(stale_ping), Err(RequestError::Superseded { by }));
}

#[test]
fn oversized_address_is_rejected() {
    for (length, expected) in [(255, true), (256, true), (257, false), (100_000, false)] {
        let mut harness = Harness::pair();
        let mut ping = harness.make_ping(2, 2);
        ping.server.addr = "a".repeat(length);
        let before = observable_state(&mut harness);
        let result = harness.try_ping(ping);
        assert_eq!(result.is_ok(), expected, "{length} of {MAX_ADDR_LEN}");
        if !expected {
            assert_eq!(result, Err(RequestError::TooLarge));
            assert_eq!(observable_state(&mut harness), before);
        }
    }
}

#[test]
fn excess_server_is_rejected_until_eviction() {
    let mut harness = Harness::pair();
    let last = MAX_SERVERS as u16;
    for number in 3..=last {
        harness.start_empty(number);
    }
    let early = harness.try_join(last + 1);
    assert_eq!(early, Err(RequestError::TooManyServers));
    let before = observable_state(&mut harness);
    let mut excess = harness.make_ping(1, 2);
    excess.server.member.node = NodeId(last + 1);
    assert_eq!(harness.try_ping(excess), Err(RequestError::TooManyServers));
    assert_eq!(observable_state(&mut harness), before);
    // Silent idle servers are evicted; view members never are.
    harness.run_intervals(101, &[(1, 2), (2, 2)]);
    assert_eq!(harness.status().servers.len(), 2);
    harness.start_empty(last + 1);
    assert_eq!(harness.status().servers.len(), 3);
}

#[test]
fn lost_backup_is_not_reappointed_during_cooldown() {
    let mut harness = Harness::pair();
    let lost = Ping { is_backup_lost: true, ..harness.make_ping(1, 2) };
    let view = harness.try_ping(lost).expect("it is listened to");
    assert_eq!((view.number, view.backup), (ViewNum(3), None));
    let cooldown = (BACKUP_COOLDOWN.as_millis() / 100) as u32;
    harness.run_intervals(cooldown - 1, &[(2, 2), (1, 3)]);
    assert_eq!(harness.summary(), (3, 1, 0), "n2 is alive but in its cooldown");
    harness.run_intervals(2, &[(2, 2), (1, 3)]);
    assert_eq!(harness.summary(), (4, 1, 2), "the cooldown has ended");
    // Another server can be appointed immediately.
    harness.start_empty(3);
    let lost = Ping { is_backup_lost: true, ..harness.make_ping(1, 4) };
    harness.try_ping(lost).expect("it is listened to");
    assert_eq!(harness.summary(), (5, 1, 3));
}

#[test]
fn primary_restarted_with_disk_stays_primary() {
    // The view is unacknowledged, so no other server could take over.
    let mut harness = Harness::unacknowledged_pair();
    harness.ping(2, 2);
    assert_eq!(harness.summary(), (2, 1, 2));
    let view = harness.restart_with_disk(1);
    assert_eq!((view.number, view.role(harness.member(1))), (ViewNum(3), Role::Primary));
    assert_eq!(view.role(harness.member(2)), Role::Backup, "n2 stays backup");
    // After a failover, the old primary's disk is stale.
    let mut harness = Harness::pair();
    harness.run_intervals(6, &[(2, 2)]);
    assert_eq!(harness.restart_with_disk(1).role(harness.member(2)), Role::Primary);
}

/// A ping lost between two restarts must not make the data unusable.
#[test]
fn server_inherits_from_every_listed_incarnation() {
    let mut harness = Harness::new();
    harness.start_empty(1);
    harness.ping(1, 1);
    let first = harness.member(1).incarnation;
    harness.advance(1000);
    let second = harness.try_join(1).expect("a name");
    // The second incarnation never pings.
    let third = harness.try_join(1).expect("a name");
    let mut ping = harness.make_ping(1, 0);
    ping.server.member.incarnation = third;
    let inheriting = |inherited| Ping { inherited: vec![inherited], ..ping.clone() };
    assert_eq!(harness.try_ping(inheriting(second)).map(|view| view.number), Ok(ViewNum(1)));
    let both = Ping { inherited: vec![first, second], ..ping.clone() };
    assert_eq!(harness.try_ping(both).map(|view| view.number), Ok(ViewNum(2)));
}

/// If one incarnation ran without the disk, the disk lacks that incarnation's writes.
#[test]
fn server_does_not_inherit_from_unlisted_incarnation() {
    let mut harness = Harness::pair();
    let first = harness.member(2).incarnation;
    harness.advance(300);
    harness.start_empty(2);
    let diskless = harness.member(2).incarnation;
    // The diskless incarnation is synced and then promoted.
    harness.ping(1, 2);
    harness.ping(1, 3);
    for _ in 0..7 {
        harness.advance(100);
        harness.ping(2, 3);
    }
    assert_eq!(harness.core().view().role(harness.member(2)), Role::Primary);
    harness.ping(2, 4);
    harness.advance(1000);
    let before = harness.core().view().clone();
    let third = harness.try_join(2).expect("a name");
    let mut ping = harness.make_ping(2, 0);
    ping.server.member.incarnation = third;
    let old_disk = Ping { inherited: vec![first], ..ping.clone() };
    assert_eq!(harness.try_ping(old_disk), Ok(before.clone()), "its data is older than the view");
    let both = Ping { inherited: vec![first, diskless], ..ping };
    assert_eq!(harness.try_ping(both).map(|view| view.number), Ok(before.number.next()));
}

#[test]
fn too_many_inherited_incarnations_are_rejected() {
    let mut harness = Harness::pair();
    let inherited = vec![Incarnation(1); viewservice::MAX_INHERITED + 1];
    let ping = Ping { inherited, ..harness.make_ping(1, 2) };
    assert_eq!(harness.try_ping(ping), Err(RequestError::TooLarge));
}

#[test]
fn backup_restarted_with_disk_takes_over() {
    let keep_pinging = |harness: &mut Harness, inherited| {
        for _ in 0..6 {
            harness.advance(100);
            let ping = Ping { inherited: vec![inherited], ..harness.make_ping(2, 0) };
            harness.try_ping(ping).expect("it is listened to");
        }
    };
    let mut harness = Harness::pair();
    let inherited = harness.member(2).incarnation;
    assert_eq!(harness.restart_with_disk(2).number, ViewNum(2), "the primary has not timed out");
    keep_pinging(&mut harness, inherited);
    assert_eq!(harness.summary(), (3, 2, 0));
    // No takeover from an unacknowledged view.
    let mut harness = Harness::unacknowledged_pair();
    harness.adopt(1, 2);
    let inherited = harness.member(2).incarnation;
    harness.restart_with_disk(2);
    keep_pinging(&mut harness, inherited);
    assert_eq!(harness.summary(), (2, 1, 2));
}

#[test]
fn service_restart_preserves_view_state() {
    let mut harness = Harness::pair();
    harness.start_empty(3);
    for _ in 0..5 {
        let before = harness.core().state().clone();
        harness.restart_service();
        assert_eq!(harness.core().state(), &before);
        // The members reconnect at different times.
        harness.advance(300);
        harness.ping(1, 2);
        harness.advance(400);
        harness.run_intervals(6, &[(1, 2)]);
        harness.ping(2, 2);
        harness.run_intervals(1, &[(1, 2), (2, 2)]);
        assert_eq!(harness.summary(), (2, 1, 2));
        assert_eq!(
            harness.try_join(1),
            Err(RequestError::NodeIdInUse),
            "view members count as alive"
        );
    }
    // A member that never reconnects still times out.
    harness.restart_service();
    harness.run_intervals(16, &[(2, 2)]);
    assert_eq!(harness.summary(), (3, 2, 0));
}

#[test]
fn paused_service_suspects_no_server() {
    let mut harness = Harness::pair();
    // The first ping after the pause must not make the other server look dead.
    for pause in [301, 700, 60_000] {
        harness.advance(pause);
        harness.ping(1, 2);
        harness.advance(50);
        harness.ping(2, 2);
        assert_eq!(harness.summary(), (2, 1, 2), "{pause} ms");
    }
}

#[test]
fn truncated_log_recovers_full_state() {
    let mut harness = Harness::pair();
    for _ in 0..5_000 {
        harness.try_join(7).expect("a name");
    }
    assert!(harness.disk().len() <= 1_001, "{} records are kept", harness.disk().len());
    let (_, oldest) = &harness.disk()[0];
    assert!(matches!(oldest, Record::Checkpoint(_)), "{oldest:?}");
    let before = harness.core().state().clone();
    assert_eq!(before.last_incarnation, Incarnation(5_002));
    harness.restart_service();
    assert_eq!(harness.core().state(), &before);
    assert_eq!(harness.try_join(8), Ok(Incarnation(5_003)));
}

#[test]
fn inconsistent_log_fails_recovery() {
    let harness = Harness::pair();
    let records: Vec<_> = harness.disk().to_vec();
    let is_required = |index: &usize| !matches!(records[*index].1, Record::ViewAdopted { .. });
    for missing in (0..records.len() - 1).filter(is_required) {
        let mut with_gap = records.clone();
        with_gap.remove(missing);
        let error = ViewService::recover(with_gap).expect_err("the gap is detected").to_string();
        assert!(error.contains("cannot follow"), "{error}");
    }
    let mut with_duplicate = records.clone();
    with_duplicate.push(records[records.len() - 2].clone());
    assert!(ViewService::recover(with_duplicate).is_err());
    let stale_checkpoint = (records[0].0, Record::Checkpoint(ViewState::default()));
    let mut rewound = records.clone();
    rewound.push(stale_checkpoint);
    assert!(ViewService::recover(rewound).is_err(), "a checkpoint must match the replayed state");
    assert!(harness.now == Time::ZERO);
}

#[test]
fn every_request_error_has_descriptive_message() {
    for error in REQUEST_ERRORS {
        let message = error.to_string();
        assert!(message.contains(' ') && message.len() > 20, "{error:?}: {message}");
    }
    assert!(REQUEST_ERRORS[1].to_string().contains("300"));
}
