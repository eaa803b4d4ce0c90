//! A client tells the shards of its finished transactions when no later transaction will.
//!
//! The keys that begin with 2 are in group 1, and those with 4 in group 3.

use std::{assert_matches, time::Duration};

use layer_simulations::{
    Layer,
    scenarios::NO_LOSS,
    shard::{
        Params, memory::MemoryParams, node::Machine, params::FullDisks, script::ShardedCluster,
    },
    sim_cluster::scenario,
};
use paxosrsm::{Codec, Metered};
use protocol::Time;
use txn2pc::{GlobalTxnStatus, Limits, Op};

use super::outages::{silence, start, status, write, write_without_outcome};
use crate::fixture::on_each_key;

const INTERVAL: Duration = shardkv::Limits::DEFAULT.close_interval;

/// Commits a transaction in group 1 that has bulky results.
fn read_much(cluster: &mut ShardedCluster, client: usize) {
    cluster.commit(client, &on_each_key(&["2 missing"; 100], Op::Get));
}

/// Returns the memory of the bulky results in group 1.
fn result_bytes(cluster: &ShardedCluster) -> u64 {
    let view = cluster.world.view();
    let leader = view.core(cluster.leader(1).expect("a leader")).expect("it runs");
    leader.machine::<Machine>().expect("a state").usage().overhead.cache_bytes
}

fn count_closes(cluster: &ShardedCluster) -> usize {
    let commands = cluster.applied_commands(1).map(shardkv::Command::decode);
    commands.filter(|command| matches!(command, Some(shardkv::Command::Close(_)))).count()
}

#[test]
fn client_closes_its_transactions_once_when_it_is_idle_and_never_while_it_is_busy() {
    scenario(1, |seed| {
        let (mut cluster, [client, _]) = start(seed, Limits::DEFAULT);
        cluster.run_for(3 * INTERVAL);
        let closes = count_closes(&cluster);
        for _ in 0..50 {
            read_much(&mut cluster, client);
            cluster.run_for(INTERVAL / 10);
        }
        assert!(result_bytes(&cluster) > 0 && count_closes(&cluster) == closes);

        cluster.run_for(5 * INTERVAL);
        assert_eq!((result_bytes(&cluster), count_closes(&cluster)), (0, closes + 1));
    });
}

#[test]
fn client_closes_its_transactions_before_it_exits() {
    scenario(1, |seed| {
        let (mut cluster, [client, _]) = start(seed, Limits::DEFAULT);
        read_much(&mut cluster, client);
        assert!(result_bytes(&cluster) > 0);
        cluster.run_async(client, async |client| client.drain().await);
        assert_eq!(result_bytes(&cluster), 0);
    });
}

/// The shardmaster is down, so the client cannot take a new id.
#[test]
fn unknown_transaction_stays_open_but_does_not_hold_back_the_later_ones() {
    scenario(1, |seed| {
        let (mut cluster, [client, _]) = start(seed, Limits::DEFAULT);
        silence(&mut cluster);
        let handle = write_without_outcome(&mut cluster, client, &["2", "4"]);
        read_much(&mut cluster, client);
        let of_one = result_bytes(&cluster);
        for _ in 0..100 {
            read_much(&mut cluster, client);
            cluster.run_for(INTERVAL / 10);
            assert!(result_bytes(&cluster) <= 22 * of_one, "more than two intervals are kept");
        }

        cluster.start_group(3);
        cluster.run_for(Duration::from_secs(10));
        assert_eq!(write(&mut cluster, client, &["2", "4"]), Ok(()));
        cluster.run_for(3 * INTERVAL);
        assert_eq!(status(&mut cluster, client, &handle), Some(GlobalTxnStatus::Aborted));
    });
}

#[test]
fn busy_client_closes_its_transactions_while_a_full_group_refuses_them() {
    scenario(1, |seed| {
        let (mut cluster, [client, _]) = start_with_full_group(seed);
        for _ in 0..30 {
            assert_matches!(
                write(&mut cluster, client, &["2 new"]),
                Err(txn2pc::Error::Store(shardkv::Error::NoSpace(_)))
            );
            cluster.run_for(INTERVAL / 10);
        }
        assert!(count_closes(&cluster) > 0);
    });
}

#[test]
fn client_closes_its_older_transactions_if_a_group_has_no_room_to_list_the_open_one() {
    scenario(1, |seed| {
        // The first key fills a group and its reserve.
        let memory = MemoryParams {
            data_limit_bytes: 1,
            first_group_factor: 1,
            until: Time(u64::MAX),
            put_rate: 0,
            heap_meter: None,
        };
        let params = Params { layer: Layer::Txn2pc, memory: Some(memory), ..Params::new(3, 3, 10) };
        let mut cluster = ShardedCluster::joined(params, seed, NO_LOSS);
        let client = cluster.add_txn_clients(1)[0];
        assert_eq!(write(&mut cluster, client, &["2"]), Ok(()));
        let _open = cluster.run_async(client, async |client| client.shardkv().open_request().await);
        assert_eq!(write(&mut cluster, client, &["3"]), Ok(()));

        cluster.run_for(3 * INTERVAL);
        assert_eq!(count_closes(&cluster), 1);
    });
}

/// Starts a store in which the disks of group 1 are full.
fn start_with_full_group(seed: u64) -> (ShardedCluster, [usize; 2]) {
    let full_disks = Some(FullDisks { gid: protocol::Gid(1), period: Time::ZERO..Time(u64::MAX) });
    let params = Params { layer: Layer::Txn2pc, full_disks, ..Params::new(3, 3, 10) };
    let mut cluster = ShardedCluster::joined(params, seed, NO_LOSS);
    cluster.run_for(2 * INTERVAL);
    let clients = [(); 2].map(|()| cluster.add_txn_clients(1)[0]);
    (cluster, clients)
}
