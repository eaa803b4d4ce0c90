//! What an empty node decides from the answers of its `--join` addresses.

use std::assert_matches;

use cluster::{
    founding::{Decision, Description, Processes, decide},
    registry::Registry,
};
use protocol::{ClusterId, NodeId};

use crate::model::entry;

fn empty(instance: u64) -> Description {
    Description { instance, join: ["a", "b", "c"].map(String::from).into(), ..<_>::default() }
}

fn member(cluster: u64) -> Description {
    let registry = Registry::founded(ClusterId(cluster), 3, 1, entry(1, "a", ""));
    Description { member: Some((NodeId(1), registry)), ..empty(9) }
}

/// Decides on the answers of `a`, `b` and `c`, and an `init` that names those that answer. `None` is a node
/// that is down.
fn decide_for(me: &Description, nodes: [Option<Description>; 3]) -> Decision {
    let init = nodes.iter().flatten().map(|node| node.instance).collect();
    decide_with(me, nodes, Some(&init))
}

fn decide_with(
    me: &Description,
    nodes: [Option<Description>; 3],
    init: Option<&Processes>,
) -> Decision {
    let answers = nodes.map(|node| node.ok_or("down".to_owned()));
    decide(me, &["a", "b", "c"].map(String::from).into_iter().zip(answers).collect(), init)
}

#[test]
fn only_the_first_of_the_empty_nodes_founds() {
    let all = || [1, 2, 3].map(|instance| Some(empty(instance)));
    assert_eq!(decide_for(&empty(1), all()), Decision::Found(3));
    for other in [2, 3, 4] {
        assert_matches!(decide_for(&empty(other), all()), Decision::Wait(_));
    }
    assert_eq!(decide(&Description::default(), &[].into(), None), Decision::Found(1));
}

#[test]
fn nobody_founds_without_an_init_that_names_these_processes() {
    for init in [None, Some([1, 2].into()), Some([1, 2, 9].into())] {
        let all = [1, 2, 3].map(|instance| Some(empty(instance)));
        let decision = decide_with(&empty(1), all, init.as_ref());
        assert_matches!(decision, Decision::Wait(text) if text.contains("`synod init`"));
    }
}

#[test]
fn node_that_is_not_on_its_own_list_is_told() {
    let decision = decide_for(&empty(4), [1, 2, 3].map(|instance| Some(empty(instance))));
    assert_matches!(decision, Decision::Wait(text) if text.contains("its own address"));
}

#[test]
fn nobody_founds_while_one_is_silent() {
    let decision = decide_for(&empty(1), [Some(empty(1)), Some(empty(2)), None]);
    assert_eq!(decision, Decision::Wait("c (down)".into()));
}

#[test]
fn one_survivor_keeps_empty_nodes_from_founding() {
    let decision = decide_for(&empty(1), [Some(empty(1)), Some(empty(2)), Some(member(7))]);
    assert_eq!(decision, Decision::Register(vec!["c".into()]));
}

#[test]
fn nobody_founds_while_a_member_calls_one_of_them() {
    let called = Description { caller: Some("d".into()), ..empty(3) };
    let decision = decide_for(&empty(1), [Some(empty(1)), Some(empty(2)), Some(called)]);
    assert_matches!(decision, Decision::Wait(text) if text.contains("d still calls"));
}

#[test]
fn two_clusters_or_two_lists_are_named() {
    let decision = decide_for(&empty(1), [Some(empty(1)), Some(member(7)), Some(member(8))]);
    assert_eq!(decision, Decision::TwoClusters { first: "b".into(), second: "c".into() });
    let other = Description { join: ["b".to_owned()].into(), ..empty(2) };
    let nodes = [Some(empty(1)), Some(other), None];
    assert_eq!(decide_for(&empty(1), nodes.clone()), Decision::OtherSettings("b".into()));
    // A later node need not have the founders' list.
    assert_matches!(decide_for(&empty(4), nodes), Decision::Wait(_));
}
