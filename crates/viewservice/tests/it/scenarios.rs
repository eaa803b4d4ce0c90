//! View changes in virtual time. Servers ping every 100 ms and are suspected after five missed
//! pings.
//!
//! `ping(server, view)` reports the backup as initialized, so the primary's ping *acknowledges* the
//! view and allows a failover; `ping_uninitialized(server, view)` pings without that.
//! `run_intervals(n, pings)` repeats `(server, view)` pings for `n` intervals. In a `Summary`, 0
//! stands for no server. `Harness::pair()` starts in the acknowledged view 2, with primary 1 and backup 2.

use std::assert_matches;

use protocol::Time;
use simulator::assert_choice;
use viewservice::{BACKUP_COOLDOWN, Outage, Ping, ViewNum, ViewRole};

use crate::harness::{Harness, Summary};

#[test]
fn no_primary_before_first_ping() {
    let mut harness = Harness::new();
    assert_eq!(harness.summary(), Summary { view: 0, primary: 0, backup: 0 });
    harness.advance_ms(10_000);
    assert_eq!(
        harness.summary(),
        Summary { view: 0, primary: 0, backup: 0 },
        "reading the view registers no server"
    );
    assert_eq!(harness.status().outage, Some(Outage::NoServers));
    harness.try_join(1).expect("join");
    assert_eq!(
        harness.summary(),
        Summary { view: 0, primary: 0, backup: 0 },
        "a join registers no server"
    );
}

#[test]
fn first_server_to_ping_becomes_primary() {
    let mut harness = Harness::new();
    harness.start_empty(1);
    assert_eq!(harness.summary(), Summary { view: 1, primary: 1, backup: 0 });
}

#[test]
fn acknowledged_view_gets_backup() {
    let mut harness = Harness::new();
    harness.start_empty(1);
    harness.ping(1, 1);
    harness.start_empty(2);
    harness.run_intervals(1, &[(1, 1)]);
    assert_eq!(harness.summary(), Summary { view: 2, primary: 1, backup: 2 });
}

#[test]
fn backup_is_appointed_once_primary_adopts_view() {
    let mut harness = Harness::new();
    harness.start_empty(1);
    harness.start_empty(2);
    for _ in 0..20 {
        harness.advance_ms(100);
        harness.ping_uninitialized(1, 0);
        harness.ping_uninitialized(2, 0);
        assert_eq!(
            harness.summary(),
            Summary { view: 1, primary: 1, backup: 0 },
            "the primary does not know view 1 yet"
        );
    }
    let view = harness.ping(1, 1);
    assert_eq!((view.number.0, view.role(harness.member(2))), (2, ViewRole::Backup));
}

/// Returns the time from the primary's last ping to the failover. The backup's pings lag the
/// primary's by `offset_ms`.
fn failover_millis(offset_ms: u64) -> u64 {
    let mut harness = Harness::pair();
    harness.ping(1, 2);
    let last_ping = harness.now;
    harness.advance_ms(offset_ms);
    loop {
        harness.ping(2, 2);
        let elapsed = harness.now.since(last_ping).as_millis() as u64;
        match harness.summary() {
            Summary { view: 2, primary: 1, backup: 2 } => {
                assert!(elapsed <= 600, "no failover after {elapsed} ms");
            }
            Summary { view: 3, primary: 2, backup: 0 } => return elapsed,
            other => panic!("{other:?}"),
        }
        harness.advance_ms(100);
    }
}

#[test]
fn failover_takes_five_to_six_ping_intervals() {
    let times: Vec<u64> = (0..100).map(failover_millis).collect();
    let fastest = times.iter().min().copied();
    let slowest = times.iter().max().copied();
    assert!(fastest > Some(500), "failover too early: {fastest:?}");
    assert!(slowest <= Some(600), "failover too late: {slowest:?}");
}

#[test]
fn old_primary_rejoins_as_backup() {
    for keeps_incarnation in [false, true] {
        let mut harness = Harness::pair();
        harness.run_intervals(6, &[(2, 2)]);
        assert_eq!(harness.summary(), Summary { view: 3, primary: 2, backup: 0 });
        harness.ping(2, 3);
        if keeps_incarnation {
            let view = harness.ping(1, 2);
            assert_eq!(view.role(harness.member(1)), ViewRole::Idle, "the old primary is idle");
        } else {
            harness.start_empty(1);
        }
        harness.run_intervals(1, &[(2, 3)]);
        assert_eq!(
            harness.summary(),
            Summary { view: 4, primary: 2, backup: 1 },
            "keeps incarnation: {keeps_incarnation}"
        );
    }
}

#[test]
fn promoted_backup_gets_an_idle_server_as_its_backup() {
    let mut harness = Harness::pair();
    harness.start_empty(3);
    harness.run_intervals(6, &[(3, 0), (2, 2)]);
    assert_choice(
        harness.summary() == Summary { view: 3, primary: 2, backup: 3 },
        "a failover appoints a backup in the same view",
    );
    assert_eq!(harness.settle(&[3, 2]), (2, 3));
}

#[test]
fn restarted_primary_is_replaced_without_timeout() {
    let mut harness = Harness::pair();
    harness.run_intervals(3, &[(1, 2), (2, 2)]);
    let view = harness.start_empty(1);
    assert_choice(view.number.0 == 3, "the first ping of the empty server changes the view");
    assert_eq!(harness.settle(&[2, 1]), (2, 1));
}

#[test]
fn backup_restart_causes_view_change() {
    let mut harness = Harness::pair();
    let first = harness.member(2);
    harness.start_empty(2);
    assert_eq!(harness.settle(&[1, 2]), (1, 2));
    assert_ne!(harness.member(2), first);
    let second = harness.member(2);
    assert_eq!(harness.get().role(second), ViewRole::Backup);
    assert_eq!(harness.get().role(first), ViewRole::Idle, "the old incarnation has no role");
}

#[test]
fn silent_backup_is_dropped_or_replaced() {
    let mut harness = Harness::pair();
    harness.run_intervals(6, &[(1, 2)]);
    assert_eq!(harness.summary(), Summary { view: 3, primary: 1, backup: 0 });
    let mut harness = Harness::pair();
    harness.start_empty(3);
    harness.run_intervals(6, &[(3, 0), (1, 2)]);
    assert_choice(
        harness.summary() == Summary { view: 3, primary: 1, backup: 3 },
        "a backup is replaced in one view change",
    );
    assert_eq!(harness.settle(&[3, 1]), (1, 3));
}

#[test]
fn backup_of_unacknowledged_view_is_not_promoted() {
    // The primary adopts view 2 and goes silent before its backup is initialized.
    let mut harness = Harness::unacknowledged_pair();
    harness.ping_uninitialized(1, 2);
    for _ in 0..15 {
        harness.run_intervals(1, &[(2, 2)]);
        assert_eq!(harness.summary(), Summary { view: 2, primary: 1, backup: 2 });
    }
    let outage = harness.status().outage;
    assert_matches!(outage, Some(Outage::Unacknowledged { .. }));
    // The primary acknowledges late, then crashes.
    harness.ping(1, 2);
    assert_eq!(
        (harness.summary(), harness.status().outage),
        (Summary { view: 2, primary: 1, backup: 2 }, None)
    );
    harness.run_intervals(6, &[(2, 2)]);
    assert_eq!(
        harness.summary(),
        Summary { view: 3, primary: 2, backup: 0 },
        "now the backup is promoted"
    );
}

/// The late ping says that the backup of an earlier view was initialized, which was another one or
/// none.
#[test]
fn only_a_ping_of_the_primary_in_the_current_view_acknowledges_it() {
    for (server, view) in [(1, 1), (2, 2)] {
        let mut harness = Harness::unacknowledged_pair();
        harness.ping(server, view);
        let state = harness.core().state();
        assert!(
            !state.is_adopted && !state.is_acknowledged,
            "the last ping has counted for view 2"
        );
    }
}

#[test]
fn late_ping_does_not_revoke_an_acknowledgment() {
    let mut harness = Harness::pair();
    harness.ping_uninitialized(1, 2);
    assert!(harness.core().state().is_acknowledged);
}

/// The primary may have crashed. It would never acknowledge the next view.
#[test]
fn backup_changes_only_on_a_ping_of_the_primary() {
    let mut harness = Harness::pair();
    harness.start_empty(3);
    harness.start_empty(2);
    harness.ping(3, 2);
    assert_eq!(harness.summary(), Summary { view: 2, primary: 1, backup: 2 });
}

#[test]
fn idle_server_never_becomes_primary() {
    // Either both members of an acknowledged view crash, or a promoted backup crashes before
    // acknowledging.
    for promoted in [false, true] {
        let mut harness = Harness::pair();
        let before = if promoted {
            harness.run_intervals(6, &[(2, 2)]);
            Summary { view: 3, primary: 2, backup: 0 }
        } else {
            Summary { view: 2, primary: 1, backup: 2 }
        };
        assert_eq!(harness.summary(), before);

        for interval in 0..20 {
            harness.advance_ms(100);
            // n3 restarts repeatedly and never has any data.
            if interval % 5 == 0 {
                harness.start_empty(3);
            } else {
                harness.ping_uninitialized(3, 0);
            }
            assert_eq!(harness.summary(), before);
        }

        let outage = harness.status().outage.expect("an outage is reported").to_string();
        for advice in ["Reconnect a server", "with its disk", "the data is lost"] {
            assert!(outage.contains(advice), "advice is missing: {outage}");
        }
    }
}

#[test]
fn dead_server_is_not_appointed_backup() {
    let mut harness = Harness::pair();
    // n3 pings once while idle, then crashes.
    harness.start_empty(3);
    harness.run_intervals(3, &[(1, 2), (2, 2)]);
    harness.run_intervals(6, &[(1, 2)]);
    assert_eq!(
        harness.summary(),
        Summary { view: 3, primary: 1, backup: 0 },
        "both n2 and n3 are dead"
    );
}

#[test]
fn redundant_pings_cause_no_view_change() {
    let mut harness = Harness::pair();
    harness.start_empty(3);

    // All servers ping for ten seconds, some with stale view numbers.
    for round in 0_u64..100 {
        harness.run_intervals(1, &[(1, 2), (2, 2), (3, 0)]);
        harness.ping_uninitialized(2, round % 3);
        harness.ping(3, round % 3);
        assert_eq!(harness.summary(), Summary { view: 2, primary: 1, backup: 2 });
    }

    // No server pings for ten seconds, then all resume.
    harness.advance_ms(10_000);
    harness.run_intervals(5, &[(1, 2), (2, 2), (3, 0)]);
    assert_eq!(harness.summary(), Summary { view: 2, primary: 1, backup: 2 });

    // A primary without a backup reports its backup lost.
    let mut alone = Harness::new();
    alone.start_empty(1);
    alone.run_intervals(100, &[(1, 1)]);
    let lost = Ping { is_backup_lost: true, is_backup_initialized: true, ..alone.make_ping(1, 1) };
    alone.try_ping(lost).expect("ping");
    assert_eq!(alone.summary(), Summary { view: 1, primary: 1, backup: 0 });
    assert!(alone.now > Time::ZERO);
}

#[test]
fn lost_backup_is_not_reappointed_during_cooldown() {
    let mut harness = Harness::pair();
    let lost = Ping { is_backup_lost: true, ..harness.make_ping(1, 2) };
    let view = harness.try_ping(lost).expect("ping");
    assert_eq!((view.number, view.backup), (ViewNum(3), None));
    let cooldown = (BACKUP_COOLDOWN.as_millis() / 100) as u32;
    harness.run_intervals(cooldown - 1, &[(2, 2), (1, 3)]);
    assert_eq!(
        harness.summary(),
        Summary { view: 3, primary: 1, backup: 0 },
        "n2 is alive but in its cooldown"
    );
    harness.run_intervals(2, &[(2, 2), (1, 3)]);
    assert_eq!(
        harness.summary(),
        Summary { view: 4, primary: 1, backup: 2 },
        "the cooldown has ended"
    );
    // Another server can be appointed immediately.
    harness.start_empty(3);
    let lost = Ping { is_backup_lost: true, ..harness.make_ping(1, 4) };
    harness.try_ping(lost).expect("ping");
    assert_eq!(harness.settle(&[3, 1]), (1, 3));
}
