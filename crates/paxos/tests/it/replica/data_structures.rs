//! Quorum sizes, ballot order, the `Slots` map and batch encoding.

use std::collections::BTreeMap;

use protocol::Rng;

use super::*;
use paxos::core::{
    Slots,
    batch::{pack, unpack},
};

/// A smaller quorum would not intersect all others; a larger one would cost availability.
#[test]
fn candidate_wins_with_smallest_majority() {
    for count in 2..=9_u16 {
        let config = Config::new(N1, (1..=count).map(NodeId));
        let mut node = Harness::recover(config, Vec::new());
        let ballot = node.campaign();
        // The candidate's own promise is the first, so counting starts at 2.
        for (promises, peer) in (2..).zip((2..=count).rev()) {
            let promise =
                Promise { ballot, committed: Slot(0), accepted: Vec::new(), next_page: None };
            node.reply(NodeId(peer), is_prepare, promise);
            assert_eq!(node.core().is_leader(), 2 * promises > count, "{promises} of {count}");
        }
    }
}

#[test]
fn ballots_are_ordered_by_round_then_node() {
    let all: Vec<Ballot> =
        (0..5).flat_map(|round| (0..5).map(move |node| ballot(round, NodeId(node)))).collect();
    for (i, a) in all.iter().enumerate() {
        for (j, b) in all.iter().enumerate() {
            assert_eq!(a.cmp(b), i.cmp(&j));
        }
    }
    assert_eq!(all[0], Ballot::NONE);
}

#[test]
fn slots_behave_like_btree_map() {
    sim::seeds(200, |seed| {
        let mut rng = Rng::new(seed);
        let (mut slots, mut model, mut base) = (Slots::default(), BTreeMap::new(), 0);
        for step in 0..300 {
            // Mix nearby slots with slots over 1,024 ahead, which `Slots` stores separately.
            let span = [8, 1500, 5000][rng.below(3) as usize];
            let index = base + rng.below(span);
            match rng.below(8) {
                0..5 => assert_eq!(slots.insert(Slot(index), step), model.insert(index, step)),
                5 if rng.chance(300) => {
                    base = index;
                    slots.truncate_below(Slot(index));
                    model = model.split_off(&index);
                }
                5 => {
                    if let Some(value) = slots.get_mut(Slot(index)) {
                        *value += 1;
                        *model.get_mut(&index).expect("the model has the entry") += 1;
                    }
                }
                6 => {
                    let from = base.saturating_sub(5) + rng.below(span);
                    let expected = model.range(from..).map(|(slot, value)| (Slot(*slot), value));
                    assert!(slots.iter_from(Slot(from)).eq(expected), "step {step}");
                }
                _ => assert_eq!(slots.get(Slot(index)), model.get(&index), "step {step}"),
            }
            assert_eq!(slots.base(), Slot(base));
            assert_eq!(slots.count(), model.len());
        }
        let mut rebuilt = Slots::default();
        rebuilt.truncate_below(Slot(base));
        for (slot, value) in model {
            rebuilt.insert(Slot(slot), value);
        }
        assert_eq!(slots, rebuilt, "equality depends only on the contents");
    });
}

#[test]
fn batch_round_trips_through_pack_and_unpack() {
    let commands = [Bytes::from_static(b"a"), Bytes::new(), Bytes::from_static(b"ccc")];
    assert_eq!(unpack(&pack(commands.iter())).unwrap(), commands);
}

#[test]
fn unpack_rejects_malformed_batch() {
    let batch = pack([Bytes::from_static(b"abc")].iter());
    for cut in 0..batch.len() {
        assert_eq!(unpack(&batch.slice(..cut)), None, "cut at {cut}");
    }
    assert_eq!(unpack(&Bytes::from_static(&[255; 8])), None);
}
