//! The spread over zones, what a store is said to survive, and the steps that mend it.

use cluster::{
    planner::{FORM_AFTER, findings},
    registry::{Change, GroupId},
    tolerance::{Tolerance, Voter, tolerance},
};
use protocol::NodeId;

use crate::{
    model::{Model, ROUND},
    simulation::Simulation,
};

fn tolerance_of(model: &Model) -> Tolerance {
    let groups = model.registry.sets.keys().map(|gid| &model.groups[&GroupId::Shards(*gid)]);
    let voters = groups.map(|group| {
        group.voters.keys().map(|&node| Voter { node, is_up: model.is_up(node) }).collect()
    });
    tolerance(&model.registry, voters)
}

/// Lets nodes register one after another, with a step of the planner in between.
fn join_in_order(model: &mut Model, zones: &str) {
    for zone in zones.chars() {
        model.join(&zone.to_string());
        model.run(ROUND);
    }
    model.settle();
}

#[test]
fn tolerance_counts_voters_that_are_up() {
    for (replicas, zones, down, survived, wanted) in [
        (3, "a", None, (0, 0), (0, 0)),
        (3, "ab", None, (0, 0), (1, 1)),
        (1, "abc", None, (0, 0), (0, 0)),
        (3, "---", None, (1, 0), (1, 0)),
        (3, "abc", None, (1, 1), (1, 1)),
        (3, "abc", Some(3), (0, 0), (1, 1)),
        (3, "aab", None, (1, 0), (1, 1)),
        (3, "ab-", None, (1, 0), (1, 1)),
        (3, "aaabcc", None, (1, 0), (1, 1)),
        (5, "---", None, (1, 0), (2, 0)),
        (5, "abcd", None, (1, 1), (2, 1)),
        (5, "aabbc", None, (2, 1), (2, 1)),
        (5, "aabbc", Some(5), (1, 0), (2, 1)),
        (5, "aaabc", None, (2, 0), (2, 1)),
        (5, "abcd-", None, (2, 1), (2, 1)),
        (5, "abcde", None, (2, 2), (2, 1)),
    ] {
        let mut model = Model::settled(replicas, zones);
        if let Some(node) = down {
            model.down.insert(NodeId(node));
        }

        let tolerance = tolerance_of(&model);
        let context = format!("{replicas} replicas in {zones}");
        assert_eq!((tolerance.nodes, tolerance.zones), survived, "{context}");
        assert_eq!((tolerance.wanted_nodes, tolerance.wanted_zones), wanted, "{context}");
    }
}

#[test]
fn sets_are_spread_in_whichever_order_the_nodes_register() {
    for (replicas, founders, later) in [
        (3, "aab", "bcc"),
        (3, "aaa", "bbbccc"),
        (3, "a", "aabbbccc"),
        (3, "abc", "aabbcc"),
        (3, "acd", "bba"),
        (5, "aaa", "abbc"),
        (5, "aab", "bccaabb"),
    ] {
        let mut model = Model::founded(replicas, founders);
        join_in_order(&mut model, later);
        let sets = (founders.len() + later.len()) / replicas;
        assert_eq!(model.registry.sets.len(), sets);
        assert_eq!(tolerance_of(&model).zones, 1, "{founders} {later}: {:?}", model.registry.sets);
    }
}

#[test]
fn node_without_a_zone_is_the_last_choice() {
    let mut model = Model::settled(3, "abc");
    let [unknown, ..] = ["", "a", "b", "c"].map(|zone| model.join(zone));
    model.settle();
    assert_eq!(model.observe().spares().collect::<Vec<_>>(), [unknown]);
    let spare = model.join("a");
    model.run(ROUND);
    model.remove(NodeId(1)).unwrap();
    assert!(!model.registry.is_spare(spare));
}

#[test]
fn set_waits_only_briefly_for_another_zone_and_a_repair_not_at_all() {
    let mut model = Model::founded(3, "aaa");
    model.run(2 * FORM_AFTER);
    assert_eq!(model.voters(GroupId::Registry), [1, 2, 3]);
    model.change(Change::Leave { node: NodeId(3), successor: None, drain: None });
    let spare = model.join("a");
    model.run(ROUND);
    assert!(!model.registry.is_spare(spare));
}

/// Takes the first step that `text` names.
fn follow(model: &mut Model, text: &str) {
    let (_, step) = text.split_once(": ").unwrap();
    let number = step.split(|c: char| !c.is_ascii_digit()).find_map(|digits| digits.parse().ok());
    if step.starts_with("add a node") {
        let (_, full) =
            step.split(',').next().unwrap().split_once("other than").unwrap_or_default();
        let is_full = |zone: &str| full.split(' ').any(|word| word == zone);
        model.join(["a", "b", "c"].into_iter().find(|zone| !is_full(zone)).unwrap());
    } else if step.starts_with("restart") {
        let node = NodeId(number.unwrap());
        let address = model.registry.nodes[&node].address.clone();
        model.change(Change::Move { node, address, zone: "a".into() });
    } else {
        model.remove(NodeId(number.unwrap())).unwrap();
    }
}

#[test]
fn named_steps_mend_every_spread() {
    simulator::seeds(60, |seed| {
        let mut rng = protocol::Rng::new(seed);
        let replicas = rng.pick(&[3, 5]);
        let count = rng.range(3, 12);
        let zones = (1..count).map(|_| rng.pick(&['a', 'a', 'b', 'b', 'c', '-']));
        let zones: String = zones.chain(['a']).collect();
        let mut model = Model::settled(replicas, &zones);
        let sets = model.registry.sets.len();
        let mut steps = Vec::new();
        while let Some(finding) = findings(&model.observe()).into_iter().next() {
            follow(&mut model, &finding.text);
            model.settle();
            steps.push(finding.text);
            assert!(steps.len() <= 3 * zones.len(), "{zones}: {steps:#?}");
        }
        let found = (tolerance_of(&model).zones, model.registry.sets.len());
        assert_eq!(found, (1, sets), "{replicas} replicas in {zones}: {steps:#?}");
    });
}

/// A second removal would find no spare, and dissolve the second set.
#[test]
fn only_one_set_is_told_to_use_the_only_spare_and_none_while_a_repair_needs_it() {
    let mut model = Model::settled(3, "aabaab");
    let spare = model.join("c");
    model.settle();
    let takers = |model: &mut Model| {
        let all = findings(&model.observe());
        assert_eq!(all.len(), 2, "{all:?}");
        all.iter()
            .filter(|finding| finding.text.contains(&format!("so that node {}", spare.0)))
            .count()
    };
    assert_eq!(takers(&mut model), 1);
    model.down.extend(model.registry.nodes_of(protocol::Gid(2)).next());
    model.run(cluster::overview::MAX_SILENCE + ROUND);
    assert_eq!(takers(&mut model), 0);
}

#[virtual_time::test]
async fn status_says_what_five_replicas_lack_until_they_have_it() {
    let mut simulation = Simulation::new();
    for (machine, zone) in (1..).zip(["a", "a", "b", "c", "b"]) {
        let config =
            cluster::Config { replicas: Some(5), zone: zone.into(), ..simulation.config(machine) };
        simulation.nodes.insert(machine, cluster::Node::start(config).await.unwrap());
        if machine < 3 {
            continue;
        }
        if machine == 3 {
            simulation.init().await.unwrap();
        }

        simulation.wait_for_layout(machine.into(), 1).await;
        let status = simulation.status().await;
        if machine == 5 {
            assert_eq!(status, "healthy: 5 of 5 nodes up, 2 more can fail, or any one zone");
            continue;
        }

        // The fourth node is in a third zone, but does not vote.
        for part in [
            "nodes up, 1 more can fail, but not a whole zone",
            "the loss of zone a: add a node in a zone other than a;",
            "it takes five nodes to survive two failures",
        ] {
            assert!(status.contains(part), "{status}");
        }
    }
}
