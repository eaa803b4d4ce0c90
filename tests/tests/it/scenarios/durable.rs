//! What was acknowledged outlives every power cut.

use std::time::Duration;

use paxos::{Config, Paxos, Slot};
use protocol::{Desk, Lsn, NodeId, Rng, Time};
use sim::Fault;

use super::{kv_store, scenario_on};
use crate::{
    kv::{Shape, scene::Scene},
    scene::{append, calm, get, put, scenario, tokens},
};

#[test]
fn data_is_there_after_all_lost_power() {
    scenario_on(10, kv_store(3), |scene, _| {
        let client = scene.client(&[1, 2, 3]);
        scene.ask(client, append("a", "[1]"));
        scene.ask(client, append("a", "[2]"));
        scene.fault(Fault::CrashAll);
        scene.begin(client, append("a", "[3]"));
        scene.pass(Duration::from_secs(3));
        let waits = scene.busy(client);
        assert!(waits, "somebody answered with all servers down");
        (1..=3).for_each(|node| scene.restart(node));
        scene.finish(&[client], Duration::from_secs(5));
        assert_eq!(scene.get(client, "a"), Some(b"[1][2][3]".to_vec()));
    });
}

#[test]
fn each_in_turn_misses_writes_and_comes_back() {
    scenario(10, |seed| {
        let mut plan = calm(seed);
        plan.climate.stragglers = 20;
        let mut shape = Shape::plain(3);
        // Half of the days, what was missed is gone from the logs and comes as a snapshot.
        (shape.group.snapshot_bytes, shape.group.trailing) =
            (if seed % 2 == 0 { 300 } else { 1 << 20 }, 0);
        let mut scene = Scene::new(shape, plan);
        let client = scene.client(&[1, 2, 3]);
        for node in 1..=3 {
            scene.crash(node);
            for n in 0..20 {
                scene.ask(client, append("a", format!("[{node}.{n}]")));
                scene.ask(client, put(&format!("k{n}"), format!("{node}")));
            }
            scene.restart(node);
            scene.level(Duration::from_secs(3));
            let there = scene.held(node, "a");
            let wanted = 20 * usize::from(node);
            assert!(tokens(there.as_ref()) == wanted, "{there:?} at {node}");
            let read = scene.get(client, "a");
            assert!(read == there, "read {read:?}");
            assert_eq!(scene.held(node, "k19"), Some(format!("{node}").into()));
        }
        scene.end();
    });
}

/// All of five, then the leader, then two followers lose power, round after round, and now and
/// then a leader dies before anybody heard what it wrote.
#[test]
fn restarts_of_all_of_the_leader_and_of_followers() {
    scenario(10, |seed| {
        let mut plan = calm(seed);
        plan.climate.loss = 100 * (seed % 2);
        let mut shape = Shape::plain(5);
        shape.group.timeout = Some(Duration::from_millis(40));
        let mut scene = Scene::new(shape, plan);
        let mut rng = Rng::new(seed).fork(0x8910);
        let client = scene.client(&[1, 2, 3, 4, 5]);
        for round in 0..5 {
            scene.ask(client, append("a", format!("[{round}.1]")));
            scene.restart_all();
            scene.ask(client, get("a"));
            scene.ask(client, append("a", format!("[{round}.2]")));
            let leader = scene.leader_of(&[1, 2, 3, 4, 5]);
            scene.crash(leader);
            scene.ask(client, append("a", format!("[{round}.3]")));
            let others = [1 + leader % 5, 1 + (leader + 1) % 5];
            scene.crash(others[0]);
            scene.restart(leader);
            scene.ask(client, append("a", format!("[{round}.4]")));
            scene.restart(others[0]);
        }
        // Figure 8: a leader writes and dies, with a majority always about to be there again.
        for round in 0..200 {
            if let Some(leader) = scene.leader() {
                if !scene.busy(client) {
                    scene.begin(client, append("a", format!("[f{round}]")));
                }
                scene.pass(rng.between(Duration::from_micros(100), Duration::from_millis(13)));
                scene.crash(leader);
            } else {
                scene.pass(Duration::from_millis(13));
            }
            let up = scene.world.view().cores().count();
            if up < 3 {
                scene.restart(1 + rng.below(5) as u16);
                scene.restart(1 + rng.below(5) as u16);
            }
        }
        scene.end();
    });
}

#[test]
fn a_node_without_its_disk_refuses_to_start() {
    scenario_on(10, kv_store(3), |scene, seed| {
        let client = scene.client(&[1, 2, 3]);
        scene.ask(client, append("work", "[1]"));
        let leader = scene.leader_of(&[1, 2, 3]);
        // Every other time it is the leader's disk.
        let lost = if seed % 2 == 0 { leader } else { 1 + leader % 3 };
        scene.fault(Fault::LoseDisk(NodeId(lost)));
        scene.ask(client, append("work", "[2]"));
        scene.restart(lost);
        let up = scene.world.view().core(NodeId(lost)).is_some();
        assert!(!up, "it runs without its disk");
        // With another one down there is no majority: a node that forgot its votes is none.
        let other = 1 + lost % 3;
        scene.crash(other);
        scene.begin(client, append("work", "[3]"));
        for _ in 0..5 {
            scene.restart(lost);
            scene.pass(Duration::from_secs(1));
        }
        let busy = scene.busy(client);
        assert!(busy, "somebody voted without a memory");
        scene.restart(other);
        scene.finish(&[client], Duration::from_secs(10));
        assert_eq!(tokens(scene.get(client, "work").as_ref()), 3);
        assert!(scene.world.toll.refused > 0);
    });
}

#[test]
fn an_append_that_races_a_kill_happens_once() {
    scenario(4, |seed| {
        let mut scene = Scene::lossy(3, seed, 100);
        let mut rng = Rng::new(seed).fork(0x8906);
        let client = scene.client(&[1, 2, 3]);
        for round in 0..50 {
            scene.begin(client, append("a", format!("[{round}]")));
            scene.pass(rng.between(Duration::ZERO, Duration::from_millis(200)));
            // The one that leads, more often than not.
            let victim = match scene.leader() {
                Some(leader) if rng.chance(600) => leader,
                _ => 1 + rng.below(3) as u16,
            };
            scene.crash(victim);
            scene.pass(rng.between(Duration::from_millis(1), Duration::from_millis(50)));
            scene.restart(victim);
            scene.finish(&[client], Duration::from_secs(20));
        }
        let value = scene.get(client, "a").unwrap_or_default();
        let wanted: String = (0..50).map(|round| format!("[{round}]")).collect();
        assert!(value == wanted.as_bytes(), "{:?} instead", String::from_utf8_lossy(&value));
        scene.end();
    });
}

/// A crash between *the snapshot is durable* and the checkpoint that says so: what the snapshot
/// covers is settled all the same. Otherwise the node asks for slots that nobody keeps, is told to
/// get a snapshot that it has, and never catches up.
#[test]
fn what_the_own_snapshot_covers_is_settled() {
    let config = Config::new(NodeId(1), vec![NodeId(1), NodeId(2), NodeId(3)]);
    let paxos = Paxos::recover(config, 1, Slot(9), []).expect("a sound configuration");
    let mut desk = Desk::new(NodeId(1), paxos, Lsn(0));
    desk.wake(Time(1));
    assert_eq!(desk.core().ledger().settled(), Slot(9));
    assert_eq!(desk.records().count(), 1, "the checkpoint");
}
