//! Group 3 and the shardmaster are down for long, and clients go on using groups 1 and 2.
//!
//! The keys that begin with 2 are in group 1, those with 3 in group 2, and those with 4 in group 3.

use std::{assert_matches, time::Duration};

use layer_simulations::{
    Layer,
    scenarios::NO_LOSS,
    shard::{Params, memory::MemoryParams, script::ShardedCluster},
    sim_cluster::scenario,
};
use protocol::Time;
use shardkv::{ClientId, SeqNum};
use simulator::b;
use txn2pc::{Error, GlobalTxnStatus, Limits, Op, ShardId, TxnHandle, TxnId, layer::Outcome};

use super::{basics::expected_values, faults::poll_until};
use crate::fixture::on_each_key;

const DOWN: [u32; 2] = [0, 3];

/// Starts three groups, and returns two clients that have an id and the map.
pub fn start(seed: u64, limits: Limits) -> (ShardedCluster, [usize; 2]) {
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
pub fn write(cluster: &mut ShardedCluster, client: usize, keys: &[&str]) -> Result<(), Error> {
    let body = on_each_key(keys, Op::Put(b("new")));
    cluster.run_async(client, async |client| {
        client.with_timeout(Duration::from_secs(1)).txn(body).await.map(drop)
    })
}

/// Stops the groups of [`DOWN`], and lets requests to them time out instead of being refused.
pub fn silence(cluster: &mut ShardedCluster) {
    for gid in DOWN {
        cluster.silence_group(gid);
    }
}

/// Sets `keys` to `new` while one of their groups is silent, and returns the handle.
#[track_caller]
pub fn write_without_outcome(
    cluster: &mut ShardedCluster,
    client: usize,
    keys: &[&str],
) -> TxnHandle {
    match write(cluster, client, keys) {
        Err(Error::OutcomeUnknown(handle)) => handle,
        other => panic!("a transaction of a silent group ends with {other:?}"),
    }
}

pub fn status(
    cluster: &mut ShardedCluster,
    client: usize,
    handle: &TxnHandle,
) -> Option<GlobalTxnStatus> {
    let handle = handle.clone();
    let status = cluster.run_async(client, async move |client| client.status(&handle).await);
    status.expect("all groups of the transaction answer")
}

/// Sets `keys` to `new`, and returns when the commit is acknowledged but no decision has arrived.
fn commit_without_decision(cluster: &mut ShardedCluster, client: usize, keys: &[&str]) {
    let txn = cluster.submit_txn(client, on_each_key(keys, Op::Put(b("new"))));
    poll_until(cluster, |cluster| cluster.has_outcome(txn));
    assert_matches!(cluster.outcome(txn), Some(Outcome::Committed(_)));
}

#[test]
fn commit_is_kept_for_a_silent_group_while_its_client_goes_on_writing() {
    scenario(1, |seed| {
        let (mut cluster, [client, reader]) = start(seed, Limits::DEFAULT);
        commit_without_decision(&mut cluster, client, &["2", "4"]);
        for gid in DOWN {
            cluster.stop_group(gid);
        }
        cluster.run_for(Limits::DEFAULT.finish_timeout + Duration::from_secs(1));
        for _ in 0..shardkv::Limits::DEFAULT.max_responses + 10 {
            assert_eq!(write(&mut cluster, client, &["2 later"]), Ok(()));
        }
        cluster.world.system.kill_client(client, |_| true);
        for gid in DOWN {
            cluster.start_group(gid);
        }
        assert_eq!(cluster.snapshot_read(reader, &["2", "4"]), expected_values(&["new", "new"]));
    });
}

/// Group 1 cannot decide the transaction without group 3. Only the client knows that both voted yes.
#[test]
fn client_delivers_a_commit_to_a_group_that_returns_after_the_coordinator_gave_up() {
    scenario(1, |seed| {
        let (mut cluster, [client, reader]) = start(seed, Limits::DEFAULT);
        commit_without_decision(&mut cluster, client, &["2", "4"]);
        for gid in [0, 1, 3] {
            cluster.stop_group(gid);
        }
        cluster.run_for(2 * Limits::DEFAULT.finish_timeout);
        cluster.start_group(1);
        assert_eq!(cluster.snapshot_read(reader, &["2"]), expected_values(&["new"]));
    });
}

#[test]
fn transaction_is_found_by_its_id_without_the_shardmaster() {
    scenario(1, |seed| {
        let (mut cluster, [client, other]) = start(seed, Limits::DEFAULT);
        silence(&mut cluster);
        let handle = write_without_outcome(&mut cluster, client, &["2", "4"]);
        cluster.start_group(3);
        cluster.run_for(Duration::from_secs(3));
        let only_id = TxnHandle { participants: Vec::new(), ..handle };
        let status = cluster.run_async(other, async move |client| client.status(&only_id).await);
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
            silence(&mut cluster);
            let handles = [["2a", "4a"], ["4b", "4c"]]
                .map(|keys| write_without_outcome(&mut cluster, client, &keys));
            let refused = write(&mut cluster, client, &["2", "4"]);
            assert_matches!(refused, Err(Error::Store(shardkv::Error::Unreachable(_))));
            assert_eq!(write(&mut cluster, client, &["2", "3"]), Ok(()));

            cluster.start_group(3);
            cluster.run_for(Duration::from_secs(3));
            for handle in handles {
                let status =
                    cluster.run_async(client, async move |client| client.status(&handle).await);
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
        cluster.run_async(client, async |client| client.shardkv().latest_map().await).unwrap();
        cluster.join(&[1]);
        cluster.stop_group(0);
        let txn = cluster.submit_txn(client, on_each_key(&["2"], Op::Put(b("new"))));
        cluster.run_for(3 * shardkv::Limits::DEFAULT.master_timeout);
        cluster.start_group(0);
        cluster.wait_for_outcomes(&[txn], Duration::from_secs(10));
        assert_matches!(cluster.outcome(txn), Some(Outcome::Committed(_)));
    });
}

/// The leaders have never asked the shardmaster for a map, and their only resolvers wait for group 3.
#[test]
fn transactions_of_a_silent_group_do_not_delay_the_resolution_of_others() {
    scenario(2, |seed| {
        let (mut cluster, [crashing, other]) =
            start(seed, Limits { max_resolvers: 1, ..Limits::DEFAULT });
        silence(&mut cluster);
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

#[test]
fn transaction_that_never_reached_a_group_is_not_applied_and_unlocks_its_other_keys() {
    scenario(1, |seed| {
        let (mut cluster, [client, other]) = start(seed, Limits::DEFAULT);
        // With one replica left, the group answers, but has no leader.
        cluster.crash(31);
        cluster.crash(32);
        cluster.run_for(Duration::from_secs(3));
        for keys in [&["2", "4"][..], &["4", "4b"]] {
            let error = write(&mut cluster, client, keys).expect_err("group 3 is down").to_string();
            assert!(error.starts_with("not applied") && error.contains("group 3"), "{error}");
        }
        assert_eq!(cluster.snapshot_read(other, &["2"]), expected_values(&["old"]));
        assert_eq!(write(&mut cluster, other, &["2", "3"]), Ok(()));
    });
}

#[test]
fn transaction_that_writes_nothing_is_abandoned_when_a_group_is_silent() {
    scenario(1, |seed| {
        let (mut cluster, [client, other]) = start(seed, Limits::DEFAULT);
        silence(&mut cluster);
        let read = on_each_key(&["2", "4"], Op::Get);
        let result = cluster.run_async(client, async |client| client.txn(read).await);
        assert_matches!(result, Err(Error::Store(shardkv::Error::Unreachable(_))));
        assert_eq!(write(&mut cluster, other, &["2"]), Ok(()));
    });
}

#[test]
fn closure_that_ends_after_the_timeout_is_committed() {
    scenario(1, |seed| {
        let (mut cluster, [client, reader]) = start(seed, Limits::DEFAULT);
        let result = cluster.run_async(client, async |client| {
            let slow = |txn: txn2pc::Txn| {
                let pause = client.shardkv().environment().sleep(2 * client.timeout);
                async move {
                    pause.await;
                    txn.put("2", "new");
                    Ok(())
                }
            };
            client.run(slow).await
        });
        assert_eq!(result, Ok(()));
        assert_eq!(cluster.snapshot_read(reader, &["2"]), expected_values(&["new"]));
    });
}

#[test]
fn transaction_without_any_time_left_is_not_sent() {
    scenario(1, |seed| {
        let (mut cluster, [client, _]) = start(seed, Limits::DEFAULT);
        let commands = cluster.applied_commands(1).count();
        let result = cluster.run_async(client, async |mut client| {
            client.timeout = Duration::ZERO;
            client.txn(on_each_key(&["2"], Op::Put(b("new")))).await
        });
        cluster.run_for(Duration::from_millis(100));
        assert_eq!(
            (result, cluster.applied_commands(1).count()),
            (Err(Error::Contended), commands)
        );
    });
}

/// A store that is restored from a backup has the writes of the old store, but none of its statuses.
#[test]
fn only_a_transaction_under_an_id_of_this_store_is_resolved_as_aborted() {
    scenario(1, |seed| {
        let (mut cluster, [client, operator]) = start(seed, Limits::DEFAULT);
        let unsent =
            cluster.run_async(client, async |client| client.shardkv().open_request().await);
        let own = unsent.expect("the client has an id").id();
        let foreign =
            TxnId { client: ClientId { nonce: 77, ..own.client }, seq: SeqNum(own.seq.0 + 1) };
        let statuses = [foreign, own].map(|id| {
            let handle = TxnHandle { id, participants: vec![ShardId(0)] };
            cluster.run_async(operator, async move |client| client.resolve(&handle).await)
        });
        assert_eq!(statuses, [Ok(None), Ok(Some(GlobalTxnStatus::Aborted))]);
    });
}

#[test]
fn coordinator_ends_while_a_group_is_silent() {
    scenario(1, |seed| {
        let (mut cluster, [client, _]) = start(seed, Limits::DEFAULT);
        silence(&mut cluster);
        write_without_outcome(&mut cluster, client, &["2", "4"]);
        cluster.run_for(Limits::DEFAULT.finish_timeout);
        let waited = cluster.run_async(client, async |client| {
            let started = client.shardkv().environment().now();
            client.drain().await;
            client.shardkv().environment().now().since(started)
        });
        assert!(waited < Duration::from_millis(100), "the coordinator runs for {waited:?} more");
    });
}

#[test]
fn unknown_outcome_can_be_queried_after_the_client_has_taken_a_new_id() {
    scenario(1, |seed| {
        let (mut cluster, [client, _]) = start(seed, Limits::DEFAULT);
        cluster.silence_group(3);
        let handle = write_without_outcome(&mut cluster, client, &["2", "4"]);
        cluster.start_group(3);
        cluster.run_for(Duration::from_secs(5));
        let next = cluster.run_async(client, async |client| client.shardkv().open_request().await);
        assert_ne!(next.expect("an id").id().client, handle.id.client);
        assert_eq!(write(&mut cluster, client, &["2", "4"]), Ok(()));
        assert_eq!(status(&mut cluster, client, &handle), Some(GlobalTxnStatus::Aborted));
    });
}

#[test]
fn only_oldest_unknown_outcome_beyond_limit_is_forgotten() {
    scenario(1, |seed| {
        let (mut cluster, [client, _]) = start(seed, Limits { max_unknown: 2, ..Limits::DEFAULT });
        silence(&mut cluster);
        let handles = [(); 3].map(|()| write_without_outcome(&mut cluster, client, &["4"]));
        cluster.start_group(3);
        cluster.run_for(Duration::from_secs(5));
        // This write tells the shard which requests are closed.
        assert_eq!(write(&mut cluster, client, &["4"]), Ok(()));
        let statuses = handles.map(|handle| status(&mut cluster, client, &handle));
        let aborted = Some(GlobalTxnStatus::Aborted);
        assert_eq!(statuses, [Some(GlobalTxnStatus::Forgotten), aborted, aborted]);
    });
}

#[test]
fn at_the_limit_of_unfinished_transactions_none_spans_groups_while_one_cannot_record_aborts() {
    scenario(1, |seed| {
        // The first key fills any group but the first.
        let memory = MemoryParams {
            data_limit_bytes: 1,
            first_group_factor: 1 << 30,
            until: Time(u64::MAX),
            put_rate: 0,
            heap_meter: None,
        };
        let mut params =
            Params { layer: Layer::Txn2pc, memory: Some(memory), ..Params::new(3, 3, 10) };
        params.limits.txn2pc.max_unfinished = 1;
        let mut cluster = ShardedCluster::joined(params, seed, NO_LOSS);
        let client = cluster.add_txn_clients(1)[0];
        assert_eq!(write(&mut cluster, client, &["2", "3", "4"]), Ok(()));
        cluster.run_for(Duration::from_secs(3));

        // The refusal comes too late, so only a forced vote can end this transaction.
        let hasty = cluster.run_async(client, async |mut client| {
            client.timeout = Duration::from_micros(10);
            client.txn(on_each_key(&["4"], Op::Put(b("longer")))).await
        });
        assert_matches!(hasty, Err(Error::OutcomeUnknown(_)));

        let logged = cluster.applied_commands(1).count();
        let refused = write(&mut cluster, client, &["2", "3"]);
        assert_matches!(refused, Err(Error::Store(shardkv::Error::NoSpace(_))));
        assert_eq!(cluster.applied_commands(1).count(), logged, "the transaction has started");
        assert_eq!(write(&mut cluster, client, &["2"]), Ok(()));
    });
}
