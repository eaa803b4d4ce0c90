//! The planner under random joins, deaths, returns, lost disks, removals, cancellations and changes
//! of its own leader. Steps also arrive late, twice or never, as those of an old leader would.

use std::collections::{BTreeMap, BTreeSet};

use cluster::{
    overview::Contacts,
    planner::{Severity, Step, findings, plan},
    registry::{GroupId, Phase},
};
use paxos::MembershipChange;
use protocol::{NodeId, Rng};

use crate::model::{DOWN_AFTER, Model};

const MAX_NODES: usize = 100;
const ROUNDS: usize = 300;

struct Run {
    model: Model,
    rng: Rng,
    /// All steps that were ever planned.
    planned: Vec<Step>,
    /// The nodes whose disks are gone.
    dead: BTreeSet<NodeId>,
    voters: BTreeMap<GroupId, SeenVoters>,
}

/// What the earlier checks have seen of a group's voters.
#[derive(Default)]
struct SeenVoters {
    /// Their number after the last completed change.
    settled_count: usize,
    latest: BTreeSet<NodeId>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let replicas = rng.pick(&[1, 3, 3, 3, 5]);
        let count = if rng.chance(100) { rng.range(30, 90) } else { rng.range(1, 12) };
        let zones: String = (0..count).map(|_| rng.pick(&['a', 'b', 'c'])).collect();
        let model = Model::founded(replicas, &zones);
        Self { model, rng, planned: Vec::new(), dead: BTreeSet::new(), voters: BTreeMap::new() }
    }

    /// Returns whether the loss of `node` leaves each group a majority of disks, also once a promotion
    /// that is under way has happened.
    fn can_lose(&self, node: NodeId) -> bool {
        let Some(gid) = self.model.registry.set_of(node) else { return true };
        let has_disk = |other| other != node && !self.dead.contains(&other);
        let lost = self.model.registry.nodes_of(gid).filter(|other| !has_disk(*other)).count();
        GroupId::of_set(gid).all(|group| {
            self.model.groups.get(&group).is_some_and(|members| 2 * lost < members.voters.len())
        })
    }

    fn inject_event(&mut self) {
        let nodes: Vec<_> = self.model.registry.nodes.keys().copied().collect();
        let node = self.rng.pick(&nodes);
        let can_die = self.can_lose(node) && !self.dead.contains(&node);
        match self.rng.below(40) {
            0..3 if nodes.len() < MAX_NODES => _ = self.model.join("a"),
            3..5 => _ = self.model.down.insert(node),
            5..8 => self.model.down.retain(|other| self.dead.contains(other)),
            8 if can_die => self.model.down.extend(self.dead.replace(node).or(Some(node))),
            9 if can_die && self.model.registry.is_staying(node) => {
                self.dead.insert(node);
                self.model.wipe(node);
            }
            10..13 => _ = self.model.remove(node),
            13 => self.model.contacts = Contacts::new(DOWN_AFTER),
            24..27 => _ = self.model.cancel_removal(node),
            14..24 => self.model.finish_copies(),
            _ => {}
        }
    }

    fn round(&mut self) {
        self.inject_event();
        let view = self.model.observe();
        // Without a majority, the registry has no leader that could plan.
        let mut steps =
            if view.leader(GroupId::Registry).is_some() { plan(&view) } else { Vec::new() };
        self.planned.extend(steps.clone());
        steps.retain(|_| self.rng.chance(800));
        if !self.planned.is_empty() {
            steps.push(self.rng.pick(&self.planned));
        }
        for step in steps {
            self.model.execute(&step);
            self.check_safety();
        }
    }

    fn check_safety(&mut self) {
        let Model { registry, shards, groups, .. } = &self.model;
        let mut placed = BTreeSet::new();
        for (gid, set) in &registry.sets {
            assert!(set.nodes.iter().all(|node| placed.insert(*node)), "a node is in two sets");
            for group in GroupId::of_set(*gid) {
                let Some(membership) = groups.get(&group) else { continue };
                let count = membership.voters.len();
                assert!(
                    membership.voters.keys().all(|node| set.nodes.contains(node)),
                    "a voter was retired"
                );
                assert!(count <= registry.replicas + 1, "{group} has {membership}");

                let seen = self.voters.entry(group).or_default();
                let voters: BTreeSet<_> = membership.voters.keys().copied().collect();
                // Removing a voter whose disk is gone costs no tolerance.
                let is_harmless =
                    seen.latest.difference(&voters).all(|node| self.dead.contains(node));
                if count % 2 == 1 {
                    assert!(
                        count >= seen.settled_count || is_harmless,
                        "{group} has shrunk to {membership}"
                    );
                    seen.settled_count = count;
                }
                seen.latest = voters;
            }
        }

        let has_data = |gid| shards.joined.contains_key(gid) || shards.draining.contains(gid);
        assert!(!registry.dropped.iter().any(has_data), "a dropped group has shards");
    }

    /// Ends the faults. A node may have died that was to replace another, so one is started for each
    /// node that is dead or leaving.
    fn settle(&mut self) {
        self.model.down.retain(|node| self.dead.contains(node));
        let nodes = self.model.registry.nodes.iter();
        let missing =
            nodes.filter(|(node, entry)| entry.is_leaving || self.dead.contains(node)).count();
        for _ in 0..missing {
            self.model.join("b");
        }

        let mut added = BTreeSet::new();
        for step in self.model.settle() {
            match step {
                Step::Members { group, change: MembershipChange::AddLearner(node, _), .. } => {
                    added.insert((group, node));
                }
                Step::Members { group, change: MembershipChange::Remove(node), .. } => {
                    assert!(
                        !added.contains(&(group, node)),
                        "a replica of {group} has moved twice"
                    );
                }
                _ => {}
            }
        }
        self.check_safety();
    }

    fn check_final_layout(&mut self) {
        let view = self.model.observe();
        let registry = &view.registry;
        let found = findings(&view);
        assert!(found.iter().all(|finding| finding.severity == Severity::Remark), "{found:?}");
        assert_eq!(plan(&view), []);
        assert!(registry.nodes.values().all(|node| !node.is_leaving), "a removal hangs");
        assert!(view.spares().count() < registry.replicas);
        for (gid, set) in &registry.sets {
            assert!(set.phase == Phase::Serving && self.model.shards.joined.contains_key(gid));
            for membership in GroupId::of_set(*gid).map(|group| &self.model.groups[&group]) {
                assert_eq!(
                    membership.voters.len(),
                    (set.nodes.len() - 1) / 2 * 2 + 1,
                    "{membership}"
                );
                assert!(membership.members().all(|(node, _)| view.is_up(node)), "{membership}");
            }
        }
    }
}

#[test]
fn layout_stays_safe_and_comes_to_rest() {
    let counts = simulator::seeds(200, |seed| {
        let mut run = Run::new(seed);
        for _ in 0..ROUNDS {
            run.round();
        }
        run.settle();
        run.check_final_layout();
        let registry = &run.model.registry;
        [registry.nodes.len(), registry.retired.len(), registry.dropped.len()]
    });
    let [nodes, retired, dropped] =
        [0, 1, 2].map(|at| counts.iter().map(|count| count[at]).max().unwrap());
    assert!(
        simulator::has_few_seeds() || nodes >= 80 && retired >= 10 && dropped >= 2,
        "{nodes} {retired} {dropped}"
    );
}
