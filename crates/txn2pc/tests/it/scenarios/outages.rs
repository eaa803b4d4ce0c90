//! Group 3 and the shardmaster are down for long, and clients go on using groups 1 and 2.
//!
//! The keys that begin with 2 are in group 1, those with 3 in group 2, and those with 4 in group 3.

use std::time::Duration;

use testkit::{
    Layer, b,
    simulation::{
        scenarios::NO_LOSS,
        shard::{Params, script::ShardedCluster},
        sim_cluster::scenario,
    },
};
use txn2pc::{Error, GlobalTxnStatus, Limits, Op, TxnHandle, layer::Outcome};

use super::{basics::expected_values, faults::poll_until};
use crate::fixture::on_each_key;

const DOWN: [u32; 2] = [0, 3];

/// Starts three groups, and returns two clients that have an id and the map.
fn start(seed: u64, limits: Limits) -> (ShardedCluster, [usize; 2]) {
    let mut params = Params { layer: Layer::Txn2pc, ..Params::new(3, 3, 10) };
    params.limits.txn2pc = limits;
    let mut cluster = ShardedCluster::joined(params, seed, NO_LOSS);
    assert_eq!(["2", "3", "4"].map(|key| cluster.owner(key)), [1, 2, 3]);
    let clients = [(); 2].map(|()| cluster.add_txn_clients(1)[0]);
    for client in clients {
        cluster.commit(client, &on_each_key(&["2", "3", "4"], Op::Put(b("old"))));
    }
    cluster.run_for(Duration::from_millis(100));
    (cluster, clients)
}

/// Sets `keys` to `new`, with a timeout of one second.
fn write(cluster: &mut ShardedCluster, client: usize, keys: &[&str]) -> Result<(), Error> {
    let body = on_each_key(keys, Op::Put(b("new")));
    cluster.run_async(client, async |client| {
        client.with_timeout(Duration::from_secs(1)).txn(body).await.map(drop)
    })
}

/// Sets `keys` to `new`, and returns when the commit is acknowledged but no decision has arrived.
fn commit_without_decision(cluster: &mut ShardedCluster, client: usize, keys: &[&str]) {
    let txn = cluster.submit_txn(client, on_each_key(keys, Op::Put(b("new"))));
    poll_until(cluster, |cluster| cluster.has_outcome(txn));
    assert!(matches!(cluster.outcome(txn), Some(Outcome::Committed(_))));
}

#[test]
fn commit_is_kept_for_a_silent_group_while_its_client_goes_on_writing() {
    scenario(1, |seed| {
        let (mut cluster, [client, reader]) = start(seed, Limits::DEFAULT);
        commit_without_decision(&mut cluster, client, &["2", "4"]);
        DOWN.into_iter().for_each(|gid| cluster.stop_group(gid));
        cluster.run_for(Limits::DEFAULT.finish_timeout + Duration::from_secs(1));
        for _ in 0..shardkv::Limits::DEFAULT.max_records + 10 {
            assert_eq!(write(&mut cluster, client, &["2 later"]), Ok(()));
        }
        cluster.world.system.kill_client(client, |_| true);
        DOWN.into_iter().for_each(|gid| cluster.start_group(gid));
        assert_eq!(cluster.snapshot_read(reader, &["2", "4"]), expected_values(&["new", "new"]));
    });
}

/// Group 1 cannot decide the transaction without group 3. Only the client knows that both voted yes.
#[test]
fn client_delivers_a_commit_to_a_group_that_returns_after_the_coordinator_gave_up() {
    scenario(1, |seed| {
        let (mut cluster, [client, reader]) = start(seed, Limits::DEFAULT);
        commit_without_decision(&mut cluster, client, &["2", "4"]);
        [0, 1, 3].into_iter().for_each(|gid| cluster.stop_group(gid));
        cluster.run_for(2 * Limits::DEFAULT.finish_timeout);
        cluster.start_group(1);
        assert_eq!(cluster.snapshot_read(reader, &["2"]), expected_values(&["new"]));
    });
}

#[test]
fn transaction_is_found_by_its_id_without_the_shardmaster() {
    scenario(1, |seed| {
        let (mut cluster, [client, other]) = start(seed, Limits::DEFAULT);
        DOWN.into_iter().for_each(|gid| cluster.stop_group(gid));
        let Err(Error::OutcomeUnknown(handle)) = write(&mut cluster, client, &["2", "4"]) else {
            panic!("a transaction of a silent group has no outcome")
        };
        cluster.start_group(3);
        cluster.run_for(Duration::from_secs(3));
        let only_id = TxnHandle { participants: Vec::new(), ..handle };
        let status = cluster.run_async(other, async move |it| it.status(&only_id).await);
        assert_eq!(status, Ok(Some(GlobalTxnStatus::Aborted)));
    });
}

#[test]
fn at_the_limit_of_unfinished_transactions_only_those_of_the_silent_group_are_refused() {
    scenario(1, |seed| {
        let limits =
            Limits { max_unfinished: 2, finish_timeout: Duration::from_secs(1), ..Limits::DEFAULT };
        let (mut cluster, [client, _]) = start(seed, limits);
        // The second outage shows that the client has finished the transactions of the first.
        for _ in 0..2 {
            DOWN.into_iter().for_each(|gid| cluster.stop_group(gid));
            let handles =
                [["2a", "4a"], ["4b", "4c"]].map(|keys| match write(&mut cluster, client, &keys) {
                    Err(Error::OutcomeUnknown(handle)) => handle,
                    other => panic!("{other:?}"),
                });
            let refused = write(&mut cluster, client, &["2", "4"]);
            assert!(
                matches!(refused, Err(Error::Store(shardkv::Error::Unreachable(_)))),
                "{refused:?}"
            );
            assert_eq!(write(&mut cluster, client, &["2", "3"]), Ok(()));
            cluster.start_group(3);
            cluster.run_for(Duration::from_secs(3));
            for handle in handles {
                let status = cluster.run_async(client, async move |it| it.status(&handle).await);
                assert_eq!(status, Ok(Some(GlobalTxnStatus::Aborted)));
            }
        }
    });
}

#[test]
fn client_with_a_map_from_before_the_first_group_waits_for_the_shardmaster() {
    scenario(1, |seed| {
        let params = Params { layer: Layer::Txn2pc, ..Params::new(3, 3, 10) };
        let mut cluster = ShardedCluster::with_params(params, seed);
        let client = cluster.add_txn_clients(1)[0];
        cluster.run_async(client, async |it| it.shardkv().latest_map().await).unwrap();
        cluster.join(&[1]);
        cluster.stop_group(0);
        let txn = cluster.submit_txn(client, on_each_key(&["2"], Op::Put(b("new"))));
        cluster.run_for(3 * shardkv::Limits::DEFAULT.master_timeout);
        cluster.start_group(0);
        cluster.wait_for_outcomes(&[txn], Duration::from_secs(10));
        assert!(matches!(cluster.outcome(txn), Some(Outcome::Committed(_))));
    });
}

/// The leaders have never asked the shardmaster for a map, and their only resolvers wait for group 3.
#[test]
fn transactions_of_a_silent_group_do_not_delay_the_resolution_of_others() {
    scenario(2, |seed| {
        let (mut cluster, [crashing, other]) =
            start(seed, Limits { max_resolvers: 1, ..Limits::DEFAULT });
        DOWN.into_iter().for_each(|gid| cluster.stop_group(gid));
        cluster.submit_txn(other, on_each_key(&["2a", "3a", "4a"], Op::Put(b("new"))));
        cluster.run_for(Duration::from_millis(500));
        commit_without_decision(&mut cluster, crashing, &["2", "3"]);
        assert_eq!(
            cluster.world.system.kill_client(crashing, |_| true),
            2,
            "both decisions are lost"
        );
        assert_eq!(write(&mut cluster, other, &["2", "3"]), Ok(()));
    });
}
