//! A checkpoint may fall between any two records, and a crash between any two as well.

use viewservice::{Record, ViewService};

use crate::harness::{Harness, node};

/// One ping may save two records, that the view was adopted and that it was replaced. Wherever the
/// checkpoint falls, the log that is left can be read again.
#[test]
fn checkpoint_never_splits_records_of_one_ping() {
    let mut checkpoints = 0;
    for joins in 990..=1_005 {
        let mut harness = Harness::new();
        harness.start_empty(1);
        // An idle server waits for the first view to be adopted, and one ping does both.
        harness.start_empty(2);
        for number in 0..joins {
            harness.try_join(3 + number % 7).expect("a name that nobody uses");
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
    assert!(checkpoints > 0, "some of these logs were shortened");
}

/// Names that nobody pings under any more make room for others, also if nobody pings at all.
#[test]
fn join_evicts_long_silent_idle_servers() {
    let mut harness = Harness::new();
    for number in 1..=viewservice::MAX_SERVERS as u16 {
        harness.start_empty(number);
    }
    assert_eq!(harness.try_join(100), Err(viewservice::RequestError::TooManyServers));
    harness.advance(20_000);
    assert!(harness.try_join(100).is_ok(), "{} is new, and the others are gone", node(100));
}
