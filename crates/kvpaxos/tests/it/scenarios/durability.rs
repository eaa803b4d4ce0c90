//! Acknowledged writes to the replicated store survive power cuts.

use std::time::Duration;

use layer_simulations::{
    kv::{
        Params,
        script::{KvCluster, kv_replicas},
    },
    scenarios::scenario_on,
    sim_cluster::{append, count_tokens, get, put, scenario},
};
use protocol::{NodeId, Rng};
use simulator::{Fault, reliable_plan};

#[test]
fn data_survives_power_loss_of_all_replicas() {
    scenario_on(10, kv_replicas(3), |cluster, _| {
        let client = cluster.add_client(&[1, 2, 3]);
        cluster.execute(client, append("a", "[1]"));
        cluster.execute(client, append("a", "[2]"));
        cluster.inject(Fault::CrashAll);
        cluster.submit(client, append("a", "[3]"));
        cluster.run_for(Duration::from_secs(3));
        let is_blocked = cluster.is_busy(client);
        assert!(is_blocked, "a request completed while all servers were down");
        for node in 1..=3 {
            cluster.restart(node);
        }
        cluster.wait_until_idle(&[client], Duration::from_secs(5));
        assert_eq!(cluster.get(client, "a"), Some(b"[1][2][3]".to_vec()));
    });
}

#[test]
fn restarted_replica_catches_up_on_missed_writes() {
    scenario(10, |seed| {
        let mut plan = reliable_plan(seed);
        plan.profile.stragglers = 20;
        let mut params = Params::new(3);
        // With even seeds the missed entries are truncated, so the replica needs a snapshot.
        params.group.snapshot_bytes = if seed % 2 == 0 { 300 } else { 1 << 20 };
        params.group.trailing_slots = 0;
        let mut cluster = KvCluster::new(params, plan);
        let client = cluster.add_client(&[1, 2, 3]);

        for node in 1..=3 {
            cluster.crash(node);
            for n in 0..20 {
                cluster.execute(client, append("a", format!("[{node}.{n}]")));
                cluster.execute(client, put(&format!("k{n}"), format!("{node}")));
            }

            cluster.restart(node);
            cluster.wait_until_caught_up(Duration::from_secs(3));
            let local = cluster.local_value(node, "a");
            let expected = 20 * usize::from(node);
            assert!(count_tokens(local.as_ref()) == expected, "{local:?} at {node}");
            let read = cluster.get(client, "a");
            assert!(read == local, "read {read:?}");
            assert_eq!(cluster.local_value(node, "k19"), Some(format!("{node}").into()));
        }

        cluster.quiesce_and_verify();
    });
}

/// Each round crashes all five replicas at once, then the leader, then a follower. A second phase
/// crashes leaders while their proposals are in flight.
#[test]
fn writes_survive_leader_and_follower_restarts() {
    scenario(10, |seed| {
        let mut plan = reliable_plan(seed);
        plan.profile.loss = 100 * (seed % 2);
        let mut params = Params::new(5);
        params.group.election_timeout = Some(Duration::from_millis(40));
        let mut cluster = KvCluster::new(params, plan);
        let mut rng = Rng::new(seed).fork(0x8910);
        let client = cluster.add_client(&[1, 2, 3, 4, 5]);

        for round in 0..5 {
            cluster.execute(client, append("a", format!("[{round}.1]")));
            cluster.restart_all();
            cluster.execute(client, get("a"));
            cluster.execute(client, append("a", format!("[{round}.2]")));

            let leader = cluster.wait_for_leader(&[1, 2, 3, 4, 5]);
            cluster.crash(leader);
            cluster.execute(client, append("a", format!("[{round}.3]")));

            let follower = 1 + leader % 5;
            cluster.crash(follower);
            cluster.restart(leader);
            cluster.execute(client, append("a", format!("[{round}.4]")));
            cluster.restart(follower);
        }

        // As in figure 8 of the Raft paper: each leader crashes soon after proposing, and replicas
        // restart only when a majority is down.
        for round in 0..200 {
            if let Some(leader) = cluster.leader() {
                if !cluster.is_busy(client) {
                    cluster.submit(client, append("a", format!("[f{round}]")));
                }
                cluster.run_for(rng.between(Duration::from_micros(100), Duration::from_millis(13)));
                cluster.crash(leader);
            } else {
                cluster.run_for(Duration::from_millis(13));
            }

            let up = cluster.world.view().cores().count();
            if up < 3 {
                cluster.restart(1 + rng.below(5) as u16);
                cluster.restart(1 + rng.below(5) as u16);
            }
        }

        cluster.quiesce_and_verify();
    });
}

#[test]
fn node_with_lost_disk_refuses_to_start() {
    scenario_on(10, kv_replicas(3), |cluster, seed| {
        let client = cluster.add_client(&[1, 2, 3]);
        cluster.execute(client, append("work", "[1]"));

        let leader = cluster.wait_for_leader(&[1, 2, 3]);
        let diskless = if seed % 2 == 0 { leader } else { 1 + leader % 3 };
        cluster.inject(Fault::LoseDisk(NodeId(diskless)));
        cluster.execute(client, append("work", "[2]"));
        cluster.restart(diskless);
        let is_up = cluster.world.view().core(NodeId(diskless)).is_some();
        assert!(!is_up, "the node started without its disk");

        // A node that has lost its votes must not count toward a majority.
        let peer = 1 + diskless % 3;
        cluster.crash(peer);
        cluster.submit(client, append("work", "[3]"));
        for _ in 0..5 {
            cluster.restart(diskless);
            cluster.run_for(Duration::from_secs(1));
        }
        let is_busy = cluster.is_busy(client);
        assert!(is_busy, "the node voted without its disk");

        cluster.restart(peer);
        cluster.wait_until_idle(&[client], Duration::from_secs(10));
        assert_eq!(count_tokens(cluster.get(client, "work").as_ref()), 3);
        assert!(cluster.world.stats.refused_starts > 0);
    });
}

#[test]
fn append_racing_with_crash_is_applied_once() {
    scenario(4, |seed| {
        let mut cluster = KvCluster::lossy(3, seed, 100);
        let mut rng = Rng::new(seed).fork(0x8906);
        let client = cluster.add_client(&[1, 2, 3]);

        for round in 0..50 {
            cluster.submit(client, append("a", format!("[{round}]")));
            cluster.run_for(rng.between(Duration::ZERO, Duration::from_millis(200)));
            let victim = match cluster.leader() {
                Some(leader) if rng.chance(600) => leader,
                _ => 1 + rng.below(3) as u16,
            };
            cluster.crash(victim);
            cluster.run_for(rng.between(Duration::from_millis(1), Duration::from_millis(50)));
            cluster.restart(victim);
            cluster.wait_until_idle(&[client], Duration::from_secs(20));
        }

        let value = cluster.get(client, "a").unwrap_or_default();
        let expected: String = (0..50).map(|round| format!("[{round}]")).collect();
        assert!(value == expected.as_bytes(), "read {:?}", String::from_utf8_lossy(&value));
        cluster.quiesce_and_verify();
    });
}
