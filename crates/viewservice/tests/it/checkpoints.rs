//! Checkpoints, and eviction of idle servers.

use viewservice::{Record, ViewService};

use crate::harness::{Harness, node};

/// One ping can save two records: an adoption and a new view. Every log prefix must recover,
/// wherever the checkpoint falls.
#[test]
fn checkpoint_never_splits_records_of_one_ping() {
    let mut checkpoints = 0;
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
        harness.adopt(1, 2);
        let disk = harness.disk().to_vec();
        checkpoints += usize::from(matches!(disk[0].1, Record::Checkpoint(_)));
        for end in 1..=disk.len() {
            let recovered = ViewService::recover(disk[..end].to_vec());
            let recovered =
                recovered.unwrap_or_else(|reason| panic!("{joins} joins, {end}: {reason}"));
            assert!(recovered.state().last_incarnation.0 > 0);
        }
        let state = harness.core().state().clone();
        harness.restart_service();
        assert_eq!(*harness.core().state(), state);
    }
    assert!(checkpoints > 0, "no log was truncated");
}

/// Eviction must not depend on a ping arriving.
#[test]
fn join_evicts_long_silent_idle_servers() {
    let mut harness = Harness::new();
    for number in 1..=viewservice::MAX_SERVERS as u16 {
        harness.start_empty(number);
    }
    assert_eq!(harness.try_join(100), Err(viewservice::RequestError::TooManyServers));
    harness.advance(20_000);
    assert!(harness.try_join(100).is_ok(), "{} should replace an evicted server", node(100));
}
