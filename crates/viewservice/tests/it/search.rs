//! Every order of events in a small world, on the shipped rules.
//!
//! Three servers, and a service whose disk may lag and which may die at any moment. Whatever was
//! ever said may be heard at any later time, any number of times, or never. Who is believed dead
//! and who is appointed is up to chance: every belief is tried at every ping.
//!
//! Beside the rules about views there is a store, as small as can be: the number of the newest
//! write that somebody was told is done. Whoever could answer a client must have it.

mod town;

use std::{collections::BTreeSet, hash::Hash};

use protocol::NodeId;
use town::{DATA, Habits, NODES, Step, Town};
use viewservice::{Member, Server, ViewNum, core::Beliefs};

impl sim::Model for Town {
    type Action = Step;

    fn actions(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        self.steps(&mut steps);
        steps.retain(|step| match step {
            Step::Hear { ping, beliefs } => !self.memory.clone().ping(ping, beliefs).is_empty(),
            _ => true,
        });
        steps
    }

    fn after(&self, step: &Step) -> Self {
        let mut next = self.clone();
        next.take(step.clone());
        next
    }

    fn key(&self) -> impl Hash {
        self
    }
}

/// View 2 with n1 as primary and n2 as backup, acknowledged, and n3 idle.
fn pair(habits: Habits) -> Town {
    let mut town = Town::empty(habits);
    for node in 1..=NODES {
        town.take(Step::Join { node });
        town.take(Step::Sync);
    }
    let hear = |town: &mut Town, node: u16, volunteer: Option<u16>| {
        let of = |node: u16| {
            let incarnation = town.lives[usize::from(node) - 1].name.expect("named");
            Server { member: Member { node: NodeId(node), incarnation }, addr: String::new() }
        };
        let last =
            town.said.iter().rfind(|ping| ping.member() == of(node).member).expect("it spoke");
        let beliefs = Beliefs { volunteer: volunteer.map(of), ..Beliefs::default() };
        let ping = last.clone();
        town.take(Step::Hear { ping, beliefs });
        town.take(Step::Sync);
    };
    let adopt = |town: &mut Town, node| {
        let view = town.memory.view.clone();
        town.take(Step::Adopt { node, view })
    };
    hear(&mut town, 1, None);
    adopt(&mut town, 1);
    hear(&mut town, 1, Some(2));
    adopt(&mut town, 1);
    adopt(&mut town, 2);
    town.take(Step::Transfer { primary: 1, backup: 2 });
    hear(&mut town, 1, None);
    assert!(town.memory.acknowledged && town.memory.view.number == ViewNum(2), "{town:?}");
    town
}

/// No order of events breaks a rule, and each two servers are primary and backup in some order.
fn search(start: Town) {
    let mut pairs = BTreeSet::new();
    let searched = sim::explore(start, if sim::is_soak() { 12 } else { 10 }, |town| {
        if let (Some(primary), Some(backup)) = (&town.disk.view.primary, &town.disk.view.backup) {
            pairs.insert((primary.member.node, backup.member.node));
        }
        town.broken.first().map_or(Ok(()), |rule| Err(format!("broken: {rule}")))
    });
    searched.expect("every rule holds");
    assert_eq!(pairs.len(), 6, "{pairs:?}");
}

#[test]
fn every_order_of_events_from_the_beginning() {
    for lag in [false, true] {
        search(Town::empty(Habits { lag, ..Habits::default() }));
    }
}

#[test]
fn every_order_of_events_from_a_pair() {
    search(pair(Habits { lag: true, ..Habits::default() }));
}

/// A search that never found anything proves nothing: two classic mistakes of servers, which no
/// view service can make good.
#[test]
fn the_search_finds_what_careless_servers_lose() {
    let hasty = Habits { hasty: true, ..Habits::default() };
    let nameless = Habits { nameless: true, ..Habits::default() };
    for habits in [hasty, nameless] {
        let mut broken = BTreeSet::new();
        let searched = sim::explore(pair(habits), 6, |town| {
            broken.extend(town.broken.iter().copied());
            Ok(())
        });
        assert_eq!(broken, [DATA].into(), "{habits:?}, {searched:?} states");
    }
}
