//! The zones and the number of replicas of a run, and what `status` must say about them.

use std::{cell::Cell, rc::Rc};

use cluster::{health::Report, tolerance::Tolerance};
use protocol::{NodeId, Rng};

use crate::{machine::Machine, world::World};

/// The zones in which machines can be.
const ZONES: [&str; 4] = ["a", "b", "c", "d"];

/// What the operator asks for, and where the machines are.
pub struct Placement {
    pub replicas: usize,
    /// The zones of the first machines. A machine with an empty one is started without `--zone`.
    pub first_zones: Vec<&'static str>,
    /// Whether the first machines allow each set to survive a zone.
    pub is_balanced: bool,
    /// Whether the operator follows the advice about zones and five replicas.
    pub is_mended: bool,
    /// How often the operator has followed that advice.
    pub mending_steps: Cell<u64>,
    /// How often a check has crashed a whole zone.
    pub zone_losses: Cell<u64>,
    /// How often a check has crashed two nodes of one set.
    pub double_losses: Cell<u64>,
}

impl Placement {
    /// Draws the placement of a store that has `nodes` machines if it has three replicas.
    pub fn draw(rng: &mut Rng, nodes: usize, replicas: usize) -> Self {
        let nodes = match replicas {
            5 => rng.pick(&[3, 4, 5, 5, 6, 6, 6, 10]),
            _ => nodes,
        };

        let kind = rng.below(3);
        let mut first_zones: Vec<_> = (0..nodes)
            .map(|index| match kind {
                0 => "",
                1 => ZONES[index % 3],
                _ => rng.pick(&["a", "a", "b", "b", "c", "d", ""]),
            })
            .collect();
        first_zones.sort_by_cached_key(|_| rng.next_u64());

        Self {
            replicas,
            first_zones,
            is_balanced: kind == 1 && nodes >= replicas,
            is_mended: rng.chance(700),
            mending_steps: Cell::new(0),
            zone_losses: Cell::new(0),
            double_losses: Cell::new(0),
        }
    }

    fn has_zones(&self) -> bool {
        self.first_zones.iter().any(|zone| !zone.is_empty())
    }
}

impl World {
    /// Returns the zone for a new machine, which is none of `excluded`.
    pub fn new_zone(&self, excluded: &[&str]) -> &'static str {
        let zones: Vec<_> = ZONES.into_iter().filter(|zone| !excluded.contains(zone)).collect();
        if self.placement.has_zones() { self.pick(&zones) } else { "" }
    }

    /// Requires the `report` on a healthy store at rest to claim no more than is true. If the store
    /// survives less than was asked for, the report must name a step, which `has_advice` tells.
    ///
    /// It takes the zones from the machines and the voters from the replicas, and tries each zone.
    pub fn check_placement(&self, report: &Report, has_advice: bool) {
        let replies = report.groups.iter().flat_map(|(_, group)| &group.nodes);
        let statuses = replies.flat_map(|(_, status)| status);
        let memberships = statuses.flat_map(|status| &status.replica.consensus.membership);
        let groups: Vec<_> = memberships
            .map(|membership| membership.voters.keys().copied().collect::<Vec<_>>())
            .collect();

        let survives = |zone: &str| {
            let is_outside = |node: &&NodeId| {
                self.machine_of(**node).is_some_and(|machine| !machine.may_be_in(zone))
            };
            groups.iter().all(|voters| 2 * voters.iter().filter(is_outside).count() > voters.len())
        };
        let nodes = groups.iter().map(|voters| (voters.len() - 1) / 2).min().expect("a group");
        let survives_zone = ZONES.into_iter().all(survives);

        let summary = report.summary();
        let claim = claim(report);
        assert!(
            claim.nodes <= nodes && (claim.zones == 0 || survives_zone),
            "truth: the voters are {groups:?}, but the store is {summary}"
        );

        // A healthy store of three nodes or more survives one, even while it has advice about zones.
        assert!(
            nodes > 0 || self.machines().len() < 3,
            "truth: the voters are {groups:?}, but the store is {summary}"
        );

        let wants_zone = self.machines().iter().any(|machine| !machine.zone.get().is_empty());
        let is_as_asked =
            claim.nodes == self.placement.replicas / 2 && (claim.zones > 0 || !wants_zone);
        assert!(
            has_advice || is_as_asked,
            "placement: the voters are {groups:?}, but no step is named: {summary}"
        );
    }

    /// Returns machines whose loss the store survives according to `report`: a whole zone, or as many
    /// nodes of one set as it says.
    pub fn tolerated_victims(&self, report: &Report) -> Vec<Rc<Machine>> {
        let claim = claim(report);
        let count = self.machines().len();
        let mut machines = self.some_of(self.machines(), count, count);
        machines.retain(|machine| machine.set().is_some());

        if claim.zones > 0 && self.chance(500) {
            let mut zones = machines.iter().map(|machine| machine.zone.get());
            let zone = zones.find(|zone| !zone.is_empty()).expect("a node has a zone");
            self.placement.zone_losses.update(|count| count + 1);
            return self.machines().into_iter().filter(|machine| machine.may_be_in(zone)).collect();
        }

        // If any loss is fatal, it is one in the smallest set.
        let sets = machines.iter().map(|machine| machine.set());
        let set = sets.min_by_key(|set| self.machines_of(*set).len()).expect("a set");
        machines.retain(|machine| machine.set() == set);
        // A healthy store of three nodes or more survives one, whatever else it claims.
        machines.truncate(claim.nodes.max(1));
        if machines.len() > 1 {
            self.placement.double_losses.update(|count| count + 1);
        }
        machines
    }
}

fn claim(report: &Report) -> Tolerance {
    report.tolerance.expect("a healthy cluster says what it survives")
}
