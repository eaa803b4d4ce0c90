//! A restore that does not finish never looks like a store, whatever happens to the cluster meanwhile.

use std::{assert_matches, time::Duration};

use cluster::{Client, Error, KeyRange, backup::Put, health::HealthLevel, probe::client_obstacle};
use datastore::{
    Command, RESTORE_UNFINISHED, RestoreError, RestoreId, RestoreRefusal,
    internals::{RestoreCommand, RestoreStep, ShardCommand},
};
use protocol::{Gid, Rng};
use shardkv::ShardId;
use tokio::time::{sleep, timeout};

use crate::simulation::{Simulation, TIMEOUT, host};

const KEYS: usize = 300;

/// Returns the keys of a backup, each of which has `name` as its prefix and its value.
fn backup(name: &'static str) -> Vec<Put> {
    let put =
        |number| Put { key: format!("{name}/{number}").into(), value: name.into(), deadline: None };
    (0..KEYS).map(put).collect()
}

async fn restore(client: &Client, name: &'static str) -> Result<(), RestoreError> {
    let restore = client.store().begin_restore().await?;
    for batch in backup(name).chunks(KEYS / 3) {
        restore.write(batch).await?;
    }
    restore.finish().await
}

/// Sends one step of a first restore to these `shards` only.
async fn send(client: &Client, shards: Vec<ShardId>, step: RestoreStep) {
    let id = RestoreId { number: 1, nonce: 0 };
    let command = Command::Restore(RestoreCommand { id, shards: shards.clone(), step });
    let store = client.store().shardkv();
    store.request(ShardCommand { shards, command }, store.deadline()).await.unwrap();
}

fn shardmaster_of(client: &Client) -> shardmaster::Client {
    let connections = client.store().shardkv().environment().connections().unwrap();
    shardmaster::Client::new(connections.master().clone(), 1)
}

/// Returns the value of each key in the store.
async fn values(client: &Client) -> Result<Vec<cluster::Bytes>, Error> {
    Ok(client.list(KeyRange::default()).await?.into_values().map(|entry| entry.value).collect())
}

/// Checks that each kind of call is refused for the restore, and that operators are told.
async fn assert_closed(simulation: &Simulation, client: &Client) {
    let keys = || (0..8).map(|number| format!("first/{number}"));
    let write_all = client.transaction(|txn| async move {
        for key in keys() {
            txn.put(key, "v");
        }
        Ok(())
    });
    let mut errors = vec![
        write_all.await.unwrap_err(),
        client.get_many(keys()).await.unwrap_err(),
        client.watch(KeyRange::default(), None).await.err().unwrap(),
        values(client).await.unwrap_err(),
    ];
    for key in keys() {
        errors.push(client.get(key.clone()).await.unwrap_err());
        errors.push(client.put(key, "v").await.unwrap_err());
    }
    for error in errors {
        assert_eq!(error.to_string(), format!("not applied: {RESTORE_UNFINISHED}"));
    }

    let refusal = client.store().backup().await.err().expect("no part of a store is backed up");
    assert_eq!(refusal.to_string(), format!("not applied: {RESTORE_UNFINISHED}"));
    assert_eq!(client_obstacle(client).await.unwrap(), RESTORE_UNFINISHED);
    let report = simulation.inspect().await;
    assert_eq!(report.health.level, HealthLevel::Alarm);
    assert_eq!(report.findings[0], RESTORE_UNFINISHED);
}

#[virtual_time::test]
async fn store_stays_closed_while_it_grows_and_restarts_until_a_repeat_has_finished() {
    let mut simulation = Simulation::with(3, 1).await;
    let client = simulation.client().await.with_timeout(TIMEOUT);
    let first = client.store().begin_restore().await.unwrap();
    first.write(&backup("first")).await.unwrap();
    assert_closed(&simulation, &client).await;

    for machine in 4..=6 {
        simulation.start(machine).await;
    }
    simulation.wait_for_layout(6, 2).await;
    while !simulation.inspect().await.shards.unwrap().moving.is_empty() {
        sleep(Duration::from_secs(1)).await;
    }
    assert!(simulation.inspect().await.shards.unwrap().keys[&Gid(2)] > 0);
    for machine in 1..=6 {
        simulation.kill(machine).await;
    }
    for machine in 1..=6 {
        simulation.start(machine).await;
    }
    simulation.wait_for_layout(6, 2).await;
    assert_closed(&simulation, &client).await;

    let second = client.store().begin_restore().await.unwrap();
    let superseded = Err(RestoreError::Refused(RestoreRefusal::Superseded));
    assert_eq!(first.write(&backup("first")).await, superseded);
    assert_eq!(first.finish().await, superseded);
    assert_closed(&simulation, &client).await;

    second.write(&backup("second")).await.unwrap();
    second.finish().await.unwrap();
    assert_eq!(values(&client).await.unwrap(), ["second"; KEYS]);
    assert_eq!(client_obstacle(&client).await, None);
    assert_eq!(simulation.inspect().await.health.level, HealthLevel::Healthy);
}

#[virtual_time::test]
async fn group_without_shards_does_not_make_a_closed_store_ready() {
    let simulation = Simulation::with(6, 2).await;
    let client = simulation.client().await.with_timeout(TIMEOUT);
    let mut master = shardmaster_of(&client);
    let mut config = master.map(None).await.unwrap().num;
    for shard in master.map(None).await.unwrap().shards_of(Gid(2)) {
        config = master.move_shard(shard, Gid(1)).await.unwrap();
    }
    master.wait_until_installed(config, TIMEOUT).await.unwrap();

    client.store().begin_restore().await.unwrap();
    for machine in simulation.machines_of(Gid(1)).await {
        simulation.delay("client", &host(machine), Duration::from_millis(50));
    }
    assert_eq!(client_obstacle(&client).await.unwrap(), RESTORE_UNFINISHED);
}

/// One shard stands for a group that has lost its log: it is open, and the restore has never reached it.
#[virtual_time::test]
async fn half_of_a_restore_is_deleted_beside_a_shard_that_has_lost_its_mark() {
    let simulation = Simulation::with(3, 1).await;
    let client = simulation.client().await.with_timeout(TIMEOUT);
    let store = client.store().shardkv();
    client.put("k", "written").await.unwrap();

    let map = store.latest_map().await.unwrap();
    let others = map.shards().map(|(shard, _)| shard).filter(|shard| *shard != map.shard_of(b"k"));
    let shards: Vec<_> = others.collect();
    for step in [RestoreStep::Begin, RestoreStep::Clear, RestoreStep::Write(backup("first"))] {
        send(&client, shards.clone(), step).await;
    }
    assert!(client.store().has_unfinished_restore().await.unwrap());

    assert_eq!(restore(&client, "second").await, Err(RestoreRefusal::HasKeys.into()));
    assert_eq!(values(&client).await.unwrap(), ["written"]);
}

#[virtual_time::test]
async fn restore_that_was_opening_the_store_keeps_all_its_keys() {
    let simulation = Simulation::with(3, 1).await;
    let client = simulation.client().await.with_timeout(TIMEOUT);
    let store = client.store().shardkv();
    let map = store.latest_map().await.unwrap();
    let all: Vec<_> = map.shards().map(|(shard, _)| shard).collect();
    let steps = [RestoreStep::Begin, RestoreStep::Clear, RestoreStep::Write(backup("first"))];
    for step in steps {
        send(&client, all.clone(), step).await;
    }
    send(&client, vec![map.shard_of(b"first/0")], RestoreStep::End).await;

    assert_eq!(restore(&client, "second").await, Err(RestoreRefusal::HasKeys.into()));
    assert_eq!(values(&client).await.unwrap(), ["first"; KEYS]);
}

#[virtual_time::test]
async fn store_with_one_key_refuses_a_restore_and_stays_open() {
    let simulation = Simulation::with(3, 1).await;
    let client = simulation.client().await;
    client.put("k", "kept").await.unwrap();
    assert_matches!(
        restore(&client, "first").await,
        Err(RestoreError::Refused(RestoreRefusal::HasKeys))
    );
    assert_eq!(values(&client).await.unwrap(), ["kept"]);
}

/// Two restores begin at once, and each is interrupted at a random moment. Meanwhile a shard moves and a
/// client writes. The operator then gives up whatever is unfinished.
#[virtual_time::test]
async fn interrupted_restores_leave_all_of_one_backup_or_nothing_and_keep_what_clients_wrote() {
    let simulation = Simulation::with(6, 2).await;
    let mut rng = Rng::new(net::random_nonce());
    let mut clients = Vec::new();
    for name in ["first", "second", "writer"] {
        for machine in 1..=6 {
            let latency = rng.between(Duration::from_millis(1), Duration::from_millis(9));
            simulation.delay(name, &host(machine), latency);
        }
        let client = Client::connect_over(simulation.network(name), "db1:7001").await.unwrap();
        clients.push(client.with_timeout(TIMEOUT));
    }
    let [first, second, writer] = &clients[..] else { unreachable!() };
    let mut master = shardmaster_of(writer);

    let mut outcomes = std::collections::BTreeSet::new();
    for round in 0..40 {
        let mut moment = |millis| rng.between(Duration::ZERO, Duration::from_millis(millis));
        let [first_ends, second_begins, second_ends, write_at] =
            [150, 150, 150, 400].map(&mut moment);
        let (_, _, written, _) = tokio::join!(
            timeout(first_ends, restore(first, "first")),
            async {
                sleep(second_begins).await;
                timeout(second_ends, restore(second, "second")).await
            },
            async {
                sleep(write_at).await;
                writer.put("k", "written").await
            },
            master.change(shardmaster::Change::Move(
                ShardId(round / 2),
                Gid(1 + u32::from(round % 2))
            )),
        );

        // The steps that are still on their way arrive before the operator looks.
        sleep(Duration::from_millis(100)).await;
        if writer.store().has_unfinished_restore().await.unwrap() {
            match writer.store().begin_restore().await {
                Ok(abort) => abort.finish().await.unwrap(),
                Err(error) => assert_eq!(error, RestoreRefusal::HasKeys.into()),
            }
        }

        let mut found = values(writer).await.unwrap();
        let has_written = found.extract_if(.., |value| value == "written").count() == 1;
        assert_eq!(has_written, written.is_ok(), "round {round}: {written:?}");
        let is_whole = found == ["first"; KEYS] || found == ["second"; KEYS];
        assert!(is_whole || found.is_empty(), "round {round}: {} keys", found.len());
        outcomes.insert((is_whole, has_written));

        let keys = writer.list(KeyRange::default()).await.unwrap().into_keys();
        for deleted in futures_util::future::join_all(keys.map(|key| writer.delete(key))).await {
            deleted.unwrap();
        }
    }
    assert!(outcomes.len() >= 3, "too few cases have occurred: {outcomes:?}");
}
