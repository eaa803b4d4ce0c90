//! Backups and a watch of six real nodes, during transfers, shard moves and kills.

use std::{collections::BTreeMap, path::Path, time::Duration};

use bytes::Bytes;
use datastore::{Entry, KeyRange, WatchError};
use process_cluster::{Check, Connections, ProcessCluster, RunOptions, Topology, cluster};
use protocol::Rng;
use tokio::{sync::watch, task::spawn_blocking, time::timeout};

use crate::{
    harness::{MAX_OUTAGE, TIMEOUT, assert_ok, command, synod_path, tempdir},
    start::Machines,
};

const BACKUPS: usize = 10;
const ACCOUNTS: u64 = 20;
/// The sum of the accounts, each of which the bank opens with 100.
const TOTAL: i64 = 100 * ACCOUNTS as i64;
const MOVES_PER_BACKUP: usize = 3;

type Mirror = BTreeMap<Bytes, Entry>;

/// Keeps a mirror of all keys up to date, until the test ends.
async fn start_mirror(client: &::cluster::Client) -> watch::Receiver<Mirror> {
    let mut changes = client.watch(KeyRange::default(), None).await.unwrap();
    let (sender, mirror) = watch::channel(client.list(KeyRange::default()).await.unwrap());
    tokio::task::spawn_local(async move {
        loop {
            match changes.next().await {
                Ok(change) => sender.send_modify(|mirror| change.apply_to(mirror)),
                Err(WatchError::Unreachable(_)) => {}
                Err(error) => panic!("the watch has ended: {error}"),
            }
        }
    });
    mirror
}

/// Takes backups while shards with accounts move. A leader is killed as every second one begins.
async fn take_backups(cluster: &mut ProcessCluster, dir: &Path) {
    let Connections::Shard(store) = cluster.connections.clone() else { panic!("a sharded store") };
    let mut master = cluster::master_client(store.shardkv());
    let mut rng = Rng::new(cluster.seed);

    for number in 0..BACKUPS {
        let map = cluster::shard_map(store.shardkv()).await.unwrap();
        let mut last_config = None;
        let groups: Vec<_> = map.groups.keys().copied().collect();
        let first = rng.below(ACCOUNTS - MOVES_PER_BACKUP as u64);
        for account in (first..).take(MOVES_PER_BACKUP) {
            let shard = map.shard_of(format!("{{branch/{account}}}").as_bytes());
            let other = groups.iter().find(|gid| **gid != map.owner(shard)).unwrap();
            if let Ok(config) = master.move_shard(shard, *other).await {
                last_config = Some(config);
            }
        }

        let mut backup =
            command(&format!("backup {number} --addr {}", cluster.nodes.client_addr()));
        backup.current_dir(dir);
        let backup = spawn_blocking(move || backup.output());
        let killed = if number % 2 == 1 {
            Some(cluster.kill_leader(groups[number / 2 % 2]).await.unwrap())
        } else {
            None
        };
        assert_ok(&backup.await.unwrap().unwrap());

        if let Some(killed) = killed {
            cluster.restart(&[killed]).await.unwrap();
        }
        cluster::wait_until_installed(store.shardkv(), last_config.expect("a move")).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "long"]
async fn backups_have_the_right_total_and_a_mirror_equals_the_store() {
    let dir = tempdir();
    let backups = tempdir();
    let options =
        RunOptions { clients: 4, seed: None, max_outage: MAX_OUTAGE, can_partition: false };
    let mut cluster = ProcessCluster::new(Topology::Start(6), options, dir.path()).unwrap();
    cluster.nodes = cluster.nodes.with_program(Path::new(synod_path()));
    let run = async {
        let workload = cluster.start(ACCOUNTS).await.unwrap();
        cluster.wait_for_groups(2).await.unwrap();
        let client = ::cluster::Client::connect(cluster.nodes.client_addr()).await.unwrap();
        let client = client.with_timeout(Duration::from_secs(20));
        let mut mirror = start_mirror(&client).await;
        Box::pin(take_backups(&mut cluster, backups.path())).await;
        for Check { name, result, .. } in cluster.finish(workload).await.unwrap().checks {
            assert!(result.is_ok(), "{name}: {result:?}");
        }
        let stored = client.list(KeyRange::default()).await.unwrap();
        let caught_up = timeout(TIMEOUT, mirror.wait_for(|mirror| *mirror == stored)).await;
        assert!(caught_up.is_ok_and(|result| result.is_ok()), "the mirror differs from the store");
    };
    tokio::task::LocalSet::new().run_until(run).await;
    drop(cluster);

    for number in 0..BACKUPS {
        let restored = Machines::launch(if number == 0 { 3 } else { 1 });
        restored.run_ok(&format!("restore {:?}", backups.path().join(number.to_string())));
        let accounts = restored.run_ok("scan --prefix {branch/");
        let balances = accounts.lines().map(|line| {
            let (_, balance) = line.split_once('\t').unwrap();
            balance.parse::<i64>()
        });
        assert_eq!(balances.sum::<Result<i64, _>>(), Ok(TOTAL), "backup {number}");
    }
}
