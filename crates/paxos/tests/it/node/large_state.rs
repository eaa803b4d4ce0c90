//! Snapshots that take long to load, or that the receiver refuses.

use paxos::{Config, Slot, snapshot::Retention};

use super::{id, snapshots::Transfer};

pub(super) const MAX_HELD_BYTES: u64 = 20_000;

pub(super) fn with_small_hold(config: &mut Config) {
    config.tuning.trailing_slots = 0;
    config.tuning.max_held_bytes = MAX_HELD_BYTES;
}

impl Transfer {
    /// Commits a command of 1,000 bytes, and lets the two healthy programs compact it.
    pub(super) fn commit_and_compact(&mut self) {
        let index = self.group.commit(self.leader, &[&"x".repeat(1000)]);
        self.group.run(100);
        for member in [self.leader, self.other] {
            self.group.node(member).compact(index);
        }
        self.group.run(0);
    }

    fn floor(&mut self, member: usize) -> Slot {
        self.group.node(member).status().consensus.floor
    }
}

#[test]
fn log_is_held_however_long_the_snapshot_loads_and_until_the_receiver_has_caught_up() {
    let mut t = Transfer::new();
    t.send(t.leader, &b"state"[..]);
    // The receiver must fetch what it misses now.
    t.group.isolate(t.lagging);
    let floor = t.floor(t.leader);
    for _ in 0..10 {
        t.commit_and_compact();
        t.group.run(60_000);
    }
    t.group.heal();
    t.group.run(5000);
    assert_eq!(t.floor(t.leader), floor);

    t.group.node(t.lagging).snapshot_installed(t.index);
    t.group.run(3000);
    assert_eq!(t.group.members[t.lagging].commands().len(), 11);
    assert_eq!(t.requests(), [1, 0]);
    assert_eq!(t.floor(t.leader), t.floor(t.other), "the deferred compaction is done");
}

#[test]
fn hold_ends_at_its_bound_and_the_receiver_catches_up_with_a_later_snapshot() {
    let mut t = Transfer::with(with_small_hold);
    let _unfinished = t.send_first_part("ab");
    let floor = t.floor(t.leader);
    t.commit_and_compact();
    let before = t.group.node(t.leader).status().log_bytes;
    let mut most = 0;
    while t.floor(t.leader) == floor {
        most = t.group.node(t.leader).status().log_bytes - before;
        assert!(most <= MAX_HELD_BYTES, "{most} bytes are held");
        t.commit_and_compact();
    }
    assert!(most > MAX_HELD_BYTES - 2000, "the hold has ended at {most} bytes");

    t.group.run(5000);
    t.index = t.group.node(t.leader).status().applied;
    for member in [t.leader, t.other] {
        t.send(member, &b"newer"[..]);
    }
    t.group.node(t.lagging).snapshot_installed(t.index);
    t.group.commit(t.leader, &["later"]);
    t.group.run(200);
    assert_eq!(t.group.members[t.lagging].commands(), ["later"]);
}

#[test]
fn overlapping_holds_do_not_defer_a_compaction_for_ever() {
    let mut retention = Retention::default();
    retention.hold(id(1), Slot(0), 100);
    retention.on_snapshot(Slot(10), 0);
    retention.hold(id(2), Slot(10), 100);
    retention.on_snapshot(Slot(20), 50);
    assert_eq!((retention.take_exceeded(99), retention.take_compaction()), (None, None));

    assert_eq!(retention.take_exceeded(100), Some(id(1)));
    retention.hold(id(1), Slot(20), 100);
    assert_eq!(retention.take_exceeded(100), None);
    assert_eq!(retention.take_compaction(), Some(Slot(10)));
    assert_eq!(retention.take_exceeded(150), Some(id(2)));
    assert_eq!(retention.take_compaction(), Some(Slot(20)));
}

#[test]
fn refused_snapshot_is_replaced_by_another_peers() {
    let mut t = Transfer::new();
    t.send(t.leader, &b"damaged"[..]);
    t.group.node(t.lagging).refuse_snapshot("bad checksum");
    t.group.run(500);
    assert_eq!(t.requests(), [1, 1]);
    t.send(t.other, &b"intact"[..]);
    assert_eq!(t.received().unwrap(), b"intact");

    t.group.node(t.lagging).snapshot_installed(t.index);
    t.group.run(200);
    assert_eq!(t.group.members[t.lagging].commands(), ["same batch"]);
}

#[test]
fn only_sender_asks_its_program_again_after_a_refusal() {
    let mut t = Transfer::new();
    t.group.isolate(t.other);
    t.send(t.leader, &b"damaged"[..]);
    t.group.node(t.lagging).refuse_snapshot("bad checksum");
    t.group.run(20_000);
    assert_eq!(t.requests(), [2, 0]);
}

#[test]
fn node_that_has_refused_a_snapshot_goes_on_from_its_old_state() {
    let mut t = Transfer::new();
    t.send(t.leader, &b"damaged"[..]);
    t.group.deliver(t.group.held.clone()); // The missing commands arrive after all.
    t.group.run(200);
    t.group.node(t.lagging).refuse_snapshot("bad checksum");
    t.group.run(200);
    assert_eq!(t.group.members[t.lagging].commands(), ["c", "in the snapshot", "same batch"]);
}
