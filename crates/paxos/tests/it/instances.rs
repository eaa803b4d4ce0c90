//! `Instances`, the interface of the 6.824 Paxos lab, on real files.

use std::{assert_matches, collections::BTreeMap, time::Instant};

use paxos::{
    Bytes, Config, Fate, FileStorage, Instances, MemoryStorage, NodeId, RequestError, Slot,
};
use tempfile::TempDir;

use crate::examples::TEST_TIMEOUT;

type Peer = Instances<FileStorage>;

fn config(id: u16) -> Config {
    let mut config = Config::explicit(NodeId(id), (1..=3).map(NodeId));
    config.tuning.max_undecided_slots = 2;
    config
}

struct Group {
    running: BTreeMap<u16, Peer>,
    dir: TempDir,
    config: fn(u16) -> Config,
    /// The nodes that run, but reach only each other.
    cut_off: Vec<u16>,
}

impl Group {
    fn new(config: fn(u16) -> Config) -> Self {
        Self { running: BTreeMap::new(), dir: TempDir::new().unwrap(), config, cut_off: Vec::new() }
    }

    fn connected(&self) -> impl Iterator<Item = &Peer> {
        self.running.iter().filter(|(id, _)| !self.cut_off.contains(id)).map(|(_, node)| node)
    }

    fn open(&mut self, id: u16) {
        let storage = FileStorage::open(self.dir.path().join(id.to_string()), NodeId(id)).unwrap();
        self.running.insert(id, Instances::open((self.config)(id), storage).unwrap());
    }

    fn node(&mut self, id: u16) -> &mut Peer {
        self.running.get_mut(&id).unwrap()
    }

    /// Passes messages between the running nodes until `condition` holds on each connected node.
    #[track_caller]
    fn run_until(&mut self, condition: &dyn Fn(&Peer) -> bool) {
        let started = Instant::now();
        while !self.connected().all(condition) {
            assert!(started.elapsed() < TEST_TIMEOUT, "timed out");
            std::thread::sleep(self.running.values().map(Peer::timeout).min().unwrap());
            for id in self.running.keys().copied().collect::<Vec<_>>() {
                while let Some(message) = self.node(id).poll().unwrap() {
                    if self.cut_off.contains(&id) == self.cut_off.contains(&message.to().0)
                        && let Some(peer) = self.running.get_mut(&message.to().0)
                    {
                        peer.receive(message);
                    }
                }
            }
        }
    }

    /// Waits until all connected nodes have decided `slot`, and returns the value they agree on.
    #[track_caller]
    fn decided(&mut self, slot: u64) -> Bytes {
        self.run_until(&|node| node.status(Slot(slot)) != Fate::Pending);
        let mut fates: Vec<_> = self.connected().map(|node| node.status(Slot(slot))).collect();
        fates.dedup();
        let [Fate::Decided(value)] = &fates[..] else { panic!("slot {slot}: {fates:?}") };
        value.clone()
    }
}

#[test]
fn slots_are_decided_and_forgotten_across_restarts() {
    let mut group = Group::new(config);
    for id in 1..=3 {
        group.open(id);
    }
    assert_eq!((group.running[&1].min(), group.running[&1].max()), (Slot(0), None));

    // Start slots out of order and on different nodes. All three compete for slot 1.
    for (id, slot, value) in
        [(2, 7, "seven"), (3, 0, "zero"), (1, 1, "a"), (2, 1, "b"), (3, 1, "c")]
    {
        group.node(id).start(Slot(slot), value).unwrap();
    }
    assert_eq!(group.running[&2].max(), Some(Slot(7)));
    assert_eq!(group.decided(7), "seven");
    assert_eq!(group.decided(0), "zero");
    assert_matches!(&group.decided(1)[..], b"a" | b"b" | b"c");
    assert_eq!(group.node(1).status(Slot(3)), Fate::Pending, "slot 3 was never started");
    assert!(group.running.values().all(|node| node.max() == Some(Slot(7))));
    group.node(1).start(Slot(7), "too late").unwrap();

    // A majority decides without n3, which catches up after its restart.
    group.running.remove(&3);
    for id in 1..=2 {
        group.node(id).done(Slot(1));
    }
    group.node(2).start(Slot(2), "by a majority").unwrap();
    assert_eq!(group.decided(2), "by a majority");
    group.open(3);
    assert_eq!(group.decided(2), "by a majority");

    // A slot is forgotten only once all nodes are done with it.
    assert_eq!(group.decided(0), "zero", "n3 still needs slot 0");
    group.node(3).done(Slot(2));
    group.run_until(&|node| node.min() == Slot(2));
    assert_eq!(group.node(1).status(Slot(1)), Fate::Forgotten);

    group.running.clear();
    for id in 1..=3 {
        group.open(id);
    }
    assert_eq!(group.node(2).status(Slot(1)), Fate::Forgotten);
    assert_eq!(group.decided(7), "seven");
    assert_eq!(group.decided(2), "by a majority");
    group.node(3).start(Slot(8), "after the restart").unwrap();
    assert_eq!(group.decided(8), "after the restart");

    // A program that continues after `max` must not pick a forgotten slot.
    for id in 1..=3 {
        group.node(id).done(Slot(8));
    }
    group.run_until(&|node| node.min() == Slot(9));
    group.running.clear();
    group.open(1);
    assert_eq!((group.running[&1].min(), group.running[&1].max()), (Slot(9), Some(Slot(8))));
}

fn one_of_five(id: u16) -> Config {
    Config { can_found_with_majority: true, ..Config::explicit(NodeId(id), (1..=5).map(NodeId)) }
}

#[test]
fn three_of_five_founders_decide_before_the_others_start() {
    let mut group = Group::new(one_of_five);
    for id in 2..=4 {
        group.open(id);
    }
    group.node(3).start(Slot(0), "early").unwrap();
    assert_eq!(group.decided(0), "early");

    for id in [1, 5] {
        group.open(id);
    }
    group.node(1).start(Slot(0), "late").unwrap();
    assert_eq!(group.decided(0), "early");
}

#[test]
fn three_of_five_founders_decide_while_the_others_are_cut_off() {
    let mut group = Group { cut_off: vec![1, 2], ..Group::new(one_of_five) };
    for id in 1..=5 {
        group.open(id);
    }
    for slot in 0..2 {
        group.node(1).start(Slot(slot), "minority").unwrap();
    }
    group.node(5).start(Slot(0), "majority").unwrap();
    assert_eq!(group.decided(0), "majority");
    assert_eq!(group.node(1).status(Slot(0)), Fate::Pending);

    group.cut_off.clear();
    assert_eq!(group.decided(0), "majority");
    assert_eq!(group.decided(1), "minority");
}

#[test]
fn start_refuses_what_exceeds_a_limit() {
    let mut node = Instances::open(config(1), MemoryStorage::default()).unwrap();
    assert_eq!(node.start(Slot(0), vec![0; 2 << 20]), Err(RequestError::TooLarge));
    assert_eq!(node.start(Slot(u64::MAX), "a"), Err(RequestError::TooLarge));
    for slot in [0, 0, 1, 1] {
        assert_eq!(node.start(Slot(slot), "a"), Ok(()));
    }
    assert_eq!(node.start(Slot(2), "a"), Err(RequestError::Busy));
}
