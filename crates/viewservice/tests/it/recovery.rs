//! Checkpoints, and restarts of the service and of servers with disks.
//!
//! `ping(server, view)` reports the backup as initialized, so the primary's ping *acknowledges* the
//! view and allows a failover; `ping_uninitialized(server, view)` pings without that.
//! `run_intervals(n, pings)` repeats `(server, view)` pings for `n` intervals. In a `Summary`, 0
//! stands for no server. `Harness::pair()` starts in the acknowledged view 2, with primary 1 and backup 2.

use std::assert_matches;

use protocol::{Lsn, Time};
use viewservice::{
    Incarnation, Ping, Record, RequestError, ViewNum, ViewRole, ViewService, ViewState,
};

use crate::harness::{Harness, Summary};

#[test]
fn replay_of_the_log_gives_the_state_before_the_restart() {
    #[track_caller]
    fn assert_replays(harness: &Harness) {
        let replayed = ViewService::recover(harness.disk().to_vec()).expect("its own log is valid");
        simulator::assert_same!(replayed.state(), harness.core().state());
    }

    let mut harness = Harness::new();
    harness.start_empty(1);
    assert_replays(&harness);
    harness.ping(1, 1);
    assert_replays(&harness);

    harness.start_empty(2);
    assert_replays(&harness);
    harness.ping(1, 1);
    assert_replays(&harness);
    harness.ping_uninitialized(1, 2);
    assert_replays(&harness);
    harness.ping(1, 2);
    assert_replays(&harness);

    harness.run_intervals(6, &[(2, 2)]);
    assert_replays(&harness);
}

#[test]
fn replay_begins_with_the_state_of_the_first_checkpoint() {
    let saved = Harness::pair().core().state().clone();
    let mut replayed = ViewState::default();
    let is_first = true;
    assert_eq!(replayed.replay(Record::Checkpoint(saved.clone()), is_first), Ok(()));
    assert_eq!(replayed, saved);
}

/// One ping can save two records: an adoption and a new view. Every log prefix must recover,
/// wherever the checkpoint falls.
#[test]
fn checkpoint_never_splits_records_of_one_ping() {
    let mut checkpoints = 0;
    // Each join saves one record, and a checkpoint follows every 1,000 records.
    for joins in 990..=1_005 {
        let mut harness = Harness::new();
        harness.start_empty(1);
        // With an idle server waiting, the primary's next ping saves both records.
        harness.start_empty(2);
        for number in 0..joins {
            harness.try_join(3 + number % 7).expect("the node id is unused");
        }
        harness.start_empty(2);
        let view = harness.ping(1, 1);
        assert_eq!(view.number.0, 2, "the idle server is appointed at once");
        harness.ping_uninitialized(1, 2);
        let disk = harness.disk().to_vec();
        if matches!(disk[0], (_, Record::Checkpoint(_))) {
            checkpoints += 1;
        }

        for end in 1..=disk.len() {
            let recovered = ViewService::recover(disk[..end].to_vec());
            let recovered = recovered
                .unwrap_or_else(|error| panic!("{joins} joins, first {end} records: {error}"));
            assert!(recovered.state().last_incarnation.0 > 0);
        }
        let state = harness.core().state().clone();
        harness.restart_service();
        simulator::assert_same!(*harness.core().state(), state);
    }
    assert!(checkpoints > 0, "no log was truncated");
}

#[test]
fn primary_restarted_with_disk_resumes_if_view_is_unacknowledged() {
    // The view is unacknowledged, so no other server could take over.
    let mut harness = Harness::unacknowledged_pair();
    harness.ping(2, 2);
    assert_eq!(harness.summary(), Summary { view: 2, primary: 1, backup: 2 });
    let view = harness.restart_with_disk(1);
    assert_eq!((view.number, view.role(harness.member(1))), (ViewNum(3), ViewRole::Primary));
    let role = view.role(harness.member(2));
    simulator::assert_choice(role == ViewRole::Backup, "a resuming primary keeps its backup");
    // After a failover, the old primary's disk is stale.
    let mut harness = Harness::pair();
    harness.run_intervals(6, &[(2, 2)]);
    assert_eq!(harness.restart_with_disk(1).role(harness.member(2)), ViewRole::Primary);
}

#[test]
fn restarted_primary_yields_only_to_live_initialized_backup() {
    for (is_backup_alive, expected) in [(true, 2), (false, 1)] {
        let mut harness = Harness::pair();
        let inherited = vec![harness.member(1).incarnation];
        assert_eq!(harness.restart_with_disk(1).number, ViewNum(2));
        for _ in 0..7 {
            harness.advance_ms(100);
            let ping = Ping { inherited: inherited.clone(), ..harness.make_ping(1, 2) };
            harness.try_ping(ping).expect("ping");
            if is_backup_alive {
                harness.ping(2, 2);
            }
        }
        let primary = harness.summary().primary;
        assert_eq!(primary, expected, "the primary");
    }
}

/// Each run of a server is an *incarnation*. One that crashes before its first ping must not keep
/// the next from inheriting the role.
#[test]
fn server_inherits_from_every_listed_incarnation() {
    let mut harness = Harness::new();
    harness.start_empty(1);
    harness.ping(1, 1);
    let first = harness.member(1).incarnation;
    harness.advance_ms(1000);
    let second = harness.try_join(1).expect("join");
    // The second incarnation never pings.
    let third = harness.try_join(1).expect("join");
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
    harness.advance_ms(300);
    harness.start_empty(2);
    let diskless = harness.member(2).incarnation;
    // The diskless incarnation is initialized and then promoted.
    assert_eq!(harness.settle(&[1, 2]), (1, 2));
    harness.run_intervals(7, &[(2, 2)]);
    assert_eq!(harness.settle(&[2]), (2, 0));
    harness.advance_ms(1000);
    let before = harness.core().view().clone();
    let third = harness.try_join(2).expect("join");
    let mut ping = harness.make_ping(2, 0);
    ping.server.member.incarnation = third;
    let old_disk = Ping { inherited: vec![first], ..ping.clone() };
    assert_eq!(harness.try_ping(old_disk), Ok(before.clone()), "the disk is stale");
    let both = Ping { inherited: vec![first, diskless], ..ping };
    assert_eq!(harness.try_ping(both).map(|view| view.number), Ok(before.number.next()));
}

#[test]
fn backup_restarted_with_disk_takes_over() {
    let keep_pinging = |harness: &mut Harness, inherited| {
        for _ in 0..6 {
            harness.advance_ms(100);
            let ping = Ping { inherited: vec![inherited], ..harness.make_ping(2, 0) };
            harness.try_ping(ping).expect("ping");
        }
    };
    let mut harness = Harness::pair();
    let inherited = harness.member(2).incarnation;
    assert_eq!(harness.restart_with_disk(2).number, ViewNum(2), "the primary has not timed out");
    keep_pinging(&mut harness, inherited);
    assert_eq!(harness.summary(), Summary { view: 3, primary: 2, backup: 0 });
    // No takeover from an unacknowledged view.
    let mut harness = Harness::unacknowledged_pair();
    harness.ping_uninitialized(1, 2);
    let inherited = harness.member(2).incarnation;
    harness.restart_with_disk(2);
    keep_pinging(&mut harness, inherited);
    assert_eq!(harness.summary(), Summary { view: 2, primary: 1, backup: 2 });
}

#[test]
fn service_restart_preserves_view_state() {
    let mut harness = Harness::pair();
    harness.start_empty(3);
    for _ in 0..5 {
        let before = harness.core().state().clone();
        harness.restart_service();
        simulator::assert_same!(harness.core().state(), &before);

        // The members reconnect at different times.
        harness.advance_ms(300);
        harness.ping(1, 2);
        harness.advance_ms(400);
        harness.run_intervals(6, &[(1, 2)]);
        harness.ping(2, 2);
        harness.run_intervals(1, &[(1, 2), (2, 2)]);
        assert_eq!(harness.summary(), Summary { view: 2, primary: 1, backup: 2 });
        assert_eq!(
            harness.try_join(1),
            Err(RequestError::NodeIdInUse),
            "view members count as alive"
        );
    }

    // A member that never reconnects still times out.
    harness.restart_service();
    harness.run_intervals(16, &[(2, 2)]);
    assert_eq!(harness.summary(), Summary { view: 3, primary: 2, backup: 0 });
}

#[test]
fn paused_service_suspects_no_server() {
    let mut harness = Harness::pair();
    // The first ping after the pause must not make the other server look dead.
    for pause in [301, 700, 60_000] {
        harness.advance_ms(pause);
        harness.ping(1, 2);
        harness.advance_ms(50);
        harness.ping(2, 2);
        assert_eq!(harness.summary(), Summary { view: 2, primary: 1, backup: 2 }, "{pause} ms");
    }
}

#[test]
fn truncated_log_recovers_full_state() {
    let mut harness = Harness::pair();
    for _ in 0..5_000 {
        harness.try_join(7).expect("join");
    }
    assert!(harness.disk().len() <= 1_001, "{} records are kept", harness.disk().len());
    let (_, oldest) = &harness.disk()[0];
    assert_matches!(oldest, Record::Checkpoint(_));
    let before = harness.core().state().clone();
    assert_eq!(before.last_incarnation, Incarnation(5_002));
    harness.restart_service();
    simulator::assert_same!(harness.core().state(), &before);
    assert_eq!(harness.try_join(8), Ok(Incarnation(5_003)));
}

#[test]
fn log_that_keeps_truncated_records_recovers_full_state() {
    let harness = Harness::pair();
    let mut log = harness.disk().to_vec();
    let state = harness.core().state();
    log.push((Lsn(log.len() as u64 + 1), Record::Checkpoint(state.clone())));
    for first in 0..log.len() {
        let recovered = ViewService::recover(log[first..].to_vec()).expect("the log is valid");
        simulator::assert_same!(recovered.state(), state);
    }
}

#[test]
fn inconsistent_log_fails_recovery() {
    let harness = Harness::pair();
    let records: Vec<_> = harness.disk().to_vec();
    let is_required = |index: &usize| !matches!(records[*index], (_, Record::ViewAdopted { .. }));
    for missing in (0..records.len() - 1).filter(is_required) {
        let mut with_gap = records.clone();
        let (_, record) = with_gap.remove(missing);
        assert!(ViewService::recover(with_gap).is_err(), "the log is accepted without {record:?}");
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
fn primary_restarted_with_disk_is_not_reported_as_empty() {
    let mut harness = Harness::pair();
    harness.restart_with_disk(1);
    // Both servers go silent before the backup has taken over.
    harness.advance_ms(1000);
    let outage = harness.status().outage.expect("an outage is reported").to_string();
    assert!(outage.contains("is unreachable"), "{outage}");
}

/// The log ends at view 2, but n2 has since replaced n1. n1 does not know that, and pings first.
#[test]
fn service_with_outdated_log_appoints_no_primary() {
    for newer_view in [3, u64::MAX] {
        let mut harness = Harness::pair();
        harness.restart_service();
        let logged = harness.get();
        let refused = Err(RequestError::NeverIssued);
        let deposed = Ping { is_backup_lost: true, ..harness.make_ping(1, 2) };
        for _ in 0..14 {
            harness.advance_ms(100);
            assert_eq!(harness.try_ping(deposed.clone()), Ok(logged.clone()));
        }
        assert_eq!(harness.try_ping(harness.make_ping(2, newer_view)), refused);
        harness.advance_ms(60_000);
        assert_eq!(harness.try_ping(deposed), refused);
        assert_eq!(harness.try_join(1), Err(RequestError::NeverIssued));
        assert_eq!(harness.get(), logged);
    }
}

#[test]
fn incarnation_from_outdated_service_does_not_lock_server_out() {
    let mut harness = Harness::unacknowledged_pair();
    let inherited = vec![harness.member(1).incarnation, Incarnation(9)];
    harness.start_empty(1);
    let view = harness.try_ping(Ping { inherited, ..harness.make_ping(1, 2) }).expect("ping");
    assert_eq!(view.role(harness.member(1)), ViewRole::Primary);
}

#[test]
fn checkpoint_with_a_counter_out_of_range_is_refused() {
    let mut states: [ViewState; 2] = Default::default();
    states[0].last_incarnation.0 = u64::MAX;
    states[1].view.number.0 = u64::MAX;
    for state in states {
        assert!(ViewService::recover([(Lsn(1), Record::Checkpoint(state))]).is_err());
    }
}
