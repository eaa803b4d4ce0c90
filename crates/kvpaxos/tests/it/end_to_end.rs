//! Three real servers and their clients.

use bytes::Bytes;
use kvpaxos::{Client, Expect};
use layer_suites::{TestCluster, wait_until};
use paxosrsm::{consensus::Role, message::Request};
use protocol::NodeId;
use simulator::b;

use crate::harness::{Handle, in_memory, on_disk};

/// Runs each single-key operation and checks its result. Leaves the key `kept` in the store.
async fn check_basic_operations(client: &mut Client) {
    assert_eq!(client.get(b("k")).await, Ok(None));
    let first = client.put(b("k"), b("a")).await.expect("put");
    let second = client.append(b("k"), b("b")).await.expect("append");
    assert!(second > first);
    assert_eq!(client.get(b("k")).await, Ok(Some((b("ab"), second))));
    let stale_cas = client.cas(b("k"), Expect::Version(first), b("x")).await;
    assert_eq!(stale_cas, Ok(Err(Some(second))));
    let third = client.cas(b("k"), Expect::Value(b("ab")), b("c")).await.expect("cas");
    assert_eq!(
        client.get(b("k")).await.expect("get"),
        Some((b("c"), third.expect("the value matches")))
    );
    assert_eq!(client.delete(b("k")).await, Ok(true));
    assert_eq!(client.delete(b("k")).await, Ok(false));
    assert_eq!(client.get(b("k")).await, Ok(None));
    client.put(b("kept"), b("for later")).await.expect("put");
}

#[virtual_time::test]
async fn writes_are_visible_to_all_clients() {
    let cluster = in_memory().await;
    check_basic_operations(&mut cluster.kv_client(1)).await;
    for seed in 2..6 {
        let mut client = cluster.kv_client(seed);
        let actual = client.get(b("kept")).await.expect("get").expect("the key exists");
        assert_eq!(actual.0, "for later");
        client.append(b("log"), b(&seed.to_string())).await.expect("append");
    }
    let log = cluster.kv_client(9).get(b("log")).await.expect("get").expect("the key exists");
    assert_eq!(log.0, "2345");
}

#[virtual_time::test]
async fn replicas_report_consistent_status_and_digest() {
    let cluster = in_memory().await;
    cluster.kv_client(1).put(b("k"), b("v")).await.expect("put");
    let leader = cluster.kv_leader().await;
    let connections = cluster.kv_connections("client");

    wait_until("all replicas have caught up", async || {
        let mut hashes = Vec::new();
        for id in &cluster.nodes() {
            let status = connections.status(*id).await.expect("status");
            assert_eq!(status.replica.me, *id);
            assert!(status.log.is_none(), "the log is in memory");
            hashes.push((status.replica.applied, status.replica.applied_hash));
        }
        hashes.windows(2).all(|pair| pair[0] == pair[1])
    })
    .await;

    let status = connections.status(leader).await.expect("status").replica;
    assert_eq!((status.consensus.role, status.consensus.leader), (Role::Leader, Some(leader)));

    let mut digests = Vec::new();
    for id in &cluster.nodes() {
        digests.push(connections.digest(*id).await.expect("digest"));
    }
    assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "{digests:?}");
}

/// A server is down while its peers truncate their logs. It downloads their snapshot, and later
/// restarts from it.
#[tokio::test]
async fn lagging_replica_installs_snapshot_over_network() {
    let mut cluster = on_disk(2000).await;
    let lagging = NodeId(3);
    cluster.stop(lagging).await;

    let mut client = cluster.kv_client(1);
    let value = Bytes::from(vec![7; 3000]);
    for number in 0..60 {
        client.put(b(&format!("k{number}")), value.clone()).await.expect("put");
    }
    for id in [NodeId(1), NodeId(2)] {
        // Snapshots are written in the background.
        wait_until("the log is truncated", async || {
            cluster.kv_status(id).await.replica.consensus.floor.0 > 0
        })
        .await;
    }

    cluster.start(lagging).await;
    let wait_for_catch_up = async |cluster: &TestCluster| {
        wait_until("the replica has caught up", async || {
            let leader = cluster.kv_leader().await;
            let ahead = cluster.kv_status(leader).await;
            let behind = cluster.kv_status(lagging).await;
            behind.replica.applied == ahead.replica.applied
                && behind.replica.applied_hash == ahead.replica.applied_hash
        })
        .await;
    };
    wait_for_catch_up(&cluster).await;

    let status = cluster.kv_status(lagging).await.replica;
    // The replica applied fewer than the 60 commands itself; the rest came with the snapshot.
    assert!(status.snapshot.0 > 0 && status.commands < 60, "{status:?}");
    let digest = cluster.kv_connections("client").digest(lagging).await.expect("digest");
    assert_eq!(
        digest,
        cluster.kv_connections("client").digest(cluster.kv_leader().await).await.expect("digest")
    );

    let log = cluster.kv_status(NodeId(1)).await.log.expect("the log is on disk");
    assert!(log.syncs > 0 && log.records > 0, "{log:?}");

    // Restart from the installed snapshot.
    cluster.stop(lagging).await;
    cluster.start(lagging).await;
    wait_for_catch_up(&cluster).await;
}

#[virtual_time::test]
async fn timeout_at_busy_leader_names_cause() {
    let cluster = in_memory().await;
    let mut client = cluster.kv_client(1);
    client.put(b("k"), b("v")).await.expect("put");
    // After a single report of no headroom, the leader answers writes with `Busy`.
    let leader = cluster.handle::<Handle>(cluster.kv_leader().await);
    leader
        .request(None, Request::Headroom { disk: 0, memory: None })
        .await
        .expect("the leader is running");
    let error = client.put(b("k"), b("w")).await.expect_err("the leader is busy");
    simulator::assert_choice(error.to_string().contains("is busy"), "the error says `is busy`");
}
