//! Quorums, ballots and slots, exhaustively where that is small, against a naive version.

use std::collections::BTreeMap;

use protocol::Rng;

use super::*;
use paxos::{
    Slots,
    batch::{pack, unpack},
};

/// Any two quorums share a node, and a quorum is as small as that allows.
#[test]
fn candidate_leads_with_exactly_a_majority_of_promises() {
    for count in 2..=9_u16 {
        let config = Config::new(N1, (1..=count).map(NodeId).collect());
        let mut node = Node::recovered(config, Vec::new());
        let ballot = node.campaign();
        for (promises, peer) in (2..).zip((2..=count).rev()) {
            let promise = Promise { ballot, settled: Slot(0), accepted: Vec::new(), more: None };
            node.reply(NodeId(peer), |r| matches!(r, Request::Prepare(_)), promise);
            assert_eq!(node.core().leads(), 2 * promises > count, "{promises} of {count}");
        }
    }
}

/// Ballots are ordered by round, then node; two nodes never share one.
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

/// Rows with a tree behind them do what a tree alone would.
#[test]
fn slots_do_what_a_map_does() {
    sim::seeds(200, |seed| {
        let mut rng = Rng::new(seed);
        let (mut slots, mut naive, mut base) = (Slots::default(), BTreeMap::new(), 0);
        for step in 0..300 {
            let reach = [8, 1500, 5000][rng.below(3) as usize];
            let at = base + rng.below(reach);
            match rng.below(8) {
                0..4 => assert_eq!(slots.insert(Slot(at), step), naive.insert(at, step)),
                4 => assert_eq!(slots.remove(Slot(at)), naive.remove(&at)),
                5 if rng.chance(300) => {
                    base = at;
                    slots.release_below(Slot(at));
                    naive = naive.split_off(&at);
                }
                5 => {
                    if let Some(thing) = slots.get_mut(Slot(at)) {
                        *thing += 1;
                        *naive.get_mut(&at).expect("it is there too") += 1;
                    }
                }
                6 => {
                    let from = base.saturating_sub(5) + rng.below(reach);
                    let all = naive.range(from..).map(|(slot, thing)| (Slot(*slot), thing));
                    assert!(slots.iter_from(Slot(from)).eq(all), "step {step}");
                }
                _ => assert_eq!(slots.get(Slot(at)), naive.get(&at), "step {step}"),
            }
            assert_eq!(slots.base(), Slot(base));
            assert_eq!(slots.last(), naive.last_key_value().map(|(slot, _)| Slot(*slot)));
            assert_eq!(slots.count(), naive.len());
        }
        let mut again = Slots::default();
        again.release_below(Slot(base));
        for (slot, thing) in naive {
            again.insert(Slot(slot), thing);
        }
        assert_eq!(slots, again, "equal whatever they have been through");
    });
}

#[test]
fn what_was_packed_comes_out() {
    let commands = [Bytes::from_static(b"a"), Bytes::new(), Bytes::from_static(b"ccc")];
    assert_eq!(unpack(&pack(commands.iter())).unwrap(), commands);
}

#[test]
fn bytes_that_are_no_batch_are_refused() {
    let whole = pack([Bytes::from_static(b"abc")].iter());
    for cut in 0..whole.len() {
        assert_eq!(unpack(&whole.slice(..cut)), None, "cut at {cut}");
    }
    assert_eq!(unpack(&Bytes::from_static(&[255; 8])), None);
}
