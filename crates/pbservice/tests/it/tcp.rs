//! Scenarios over TCP in real time. Timing assertions use medians or wide margins.

use std::{
    assert_matches,
    sync::Arc,
    time::{Duration, Instant},
};

use layer_suites::{TestCluster, VIEW_LABEL, wait_until};
use net::{Addr, ConnectionLimits, Network, PeerTransport, Peers, PeersConfig, TcpNetwork};
use pbservice::{ClientReply, Get, Reply, Request, RequestError, server::SERVICE};
use protocol::NodeId;
use simulator::b;

use super::recorder::Recorder;

/// Connects directly to n1, with a long timeout and no failover.
fn connect_to_n1(network: Arc<dyn Network>, addr: &Addr) -> Peers<Request, Reply> {
    let identity = net::Identity::client();
    let addrs = [(NodeId(1), addr.clone())].into();
    let call_timeout = |_: &Request| Duration::from_secs(10);
    Peers::new(
        network,
        PeersConfig {
            identity,
            service: SERVICE.to_owned(),
            addrs,
            limits: ConnectionLimits::CLIENT,
            call_timeout,
            seed: 1,
        },
    )
}

#[tokio::test]
async fn timing_backup_takes_over_within_one_second() {
    let rounds = if simulator::is_soak() { 5 } else { 3 };
    let mut elapsed = Vec::new();
    for _ in 0..rounds {
        let mut cluster = TestCluster::pair(Arc::new(TcpNetwork)).await;
        let mut client = cluster.pb_client(1);
        for number in 0..20 {
            client.put(b(&format!("k{number}")), b("v")).await.expect("put");
            client.append(b("log"), b(&format!("{number};"))).await.expect("append");
        }

        cluster.kill(NodeId(1));
        let start = Instant::now();
        let view = cluster.wait_for_members(2, None).await;
        elapsed.push(start.elapsed());
        assert_eq!(view.number.0, 3, "exactly one view change");

        for number in 0..20 {
            assert_eq!(client.get(b(&format!("k{number}"))).await, Ok(Some(b("v"))));
        }
        let log: String = (0..20).map(|number| format!("{number};")).collect();
        assert_eq!(client.get(b("log")).await, Ok(Some(b(&log))));
        client.append(b("log"), b("on")).await.expect("append");
        cluster.stop_all().await;
    }

    elapsed.sort_unstable();
    let median = elapsed[rounds / 2];
    assert!(median < Duration::from_millis(1000), "median failover time: {median:?}");
}

#[tokio::test]
async fn delayed_get_to_old_primary_is_not_stale() {
    let mut cluster = TestCluster::pair(Arc::new(TcpNetwork)).await;
    let recorder = Recorder::new();
    let mut client1 = recorder.wrap(cluster.pb_client(1));
    let mut client2 = recorder.wrap(cluster.pb_client(2));
    let key = b("k");
    client1.put(&key, &b("1")).await.expect("put");

    let direct = connect_to_n1(cluster.network("direct"), &cluster.running[&NodeId(1)].addr);
    let get = |key| Request::Get(Get { key });
    // Connect before the link becomes slow.
    let before = direct.call(NodeId(1), get(key.clone())).await;
    assert_matches!(before, Ok(Reply::Client(Ok(ClientReply::Value(Some(_))))));

    for client in ["c1", "direct"] {
        cluster.faults.delay(client, "n1", Duration::from_secs(4));
    }
    // n1 loses the view service but still reaches its backup.
    cluster.faults.cut("n1", VIEW_LABEL);
    cluster.faults.cut(VIEW_LABEL, "n1");

    let start = Instant::now();
    let direct_get = tokio::spawn(direct.call(NodeId(1), get(key.clone())));
    let client1_get = {
        let key = key.clone();
        tokio::spawn(async move { (client1.get(&key).await, client1) })
    };

    cluster.wait_for_members(2, None).await;
    client2.put(&key, &b("111")).await.expect("the new primary serves");

    // The regular client retries at the new primary, before or after the second put.
    let (seen, mut client1) = client1_get.await.expect("no panic");
    assert_matches!(&seen, Ok(Some(value)) if value == "1" || value == "111");
    assert_eq!(client1.get(&key).await, Ok(Some(b("111"))));

    // The direct get reaches the old primary, which must reject it.
    let result = direct_get.await.expect("no panic");
    let elapsed = start.elapsed();
    match result {
        Ok(Reply::Client(Err(RequestError::NotPrimary(_) | RequestError::Interrupted))) => {}
        other => panic!("the old primary replied {other:?}"),
    }
    assert!(elapsed > Duration::from_secs(4), "the get was not delayed: {elapsed:?}");
    // A busy machine may take longer, which must not make a rewritten layer wrong.
    simulator::assert_choice(elapsed < Duration::from_secs(10), "the get ends within 10 s");

    // The old primary learned of the view change from its backup.
    let deposed = cluster.pb_status(1).await;
    assert_eq!((deposed.view.number.0, deposed.role), (2, pbservice::ServerRole::Deposed));

    cluster.faults.clear();
    wait_until("the old primary adopts a newer view", async || {
        cluster.pb_status(1).await.view.number.0 > 2
    })
    .await;

    recorder.assert_linearizable();
    cluster.stop_all().await;
}

#[tokio::test]
async fn saturating_clients_do_not_starve_pings() {
    const CLIENTS: u64 = 10;
    let duration = Duration::from_secs(if simulator::is_soak() { 10 } else { 2 });
    let mut cluster = TestCluster::pair(Arc::new(TcpNetwork)).await;
    let before = cluster.view_status().await.view;

    let recorder = Recorder::new();
    let end = tokio::time::Instant::now() + duration;
    let connections = cluster.pb_connections("clients");
    let clients: Vec<_> = (0..CLIENTS)
        .map(|number| {
            let client = pbservice::Client::new(connections.clone(), number);
            let mut client = recorder.wrap(client);
            tokio::spawn(async move {
                let own_key = b(&format!("own {number}"));
                let shared_key = b("all");
                let mut step = 0_u64;
                while tokio::time::Instant::now() < end {
                    let value = b(&format!("{number}.{step}"));
                    client.put(&own_key, &value).await.expect("put");
                    assert_eq!(client.get(&own_key).await, Ok(Some(value.clone())));
                    if step.is_multiple_of(8) {
                        client.put(&shared_key, &value).await.expect("put");
                        client.get(&shared_key).await.expect("get");
                    }
                    step += 1;
                }
            })
        })
        .collect();
    for client in clients {
        client.await.expect("no panic");
    }

    // A busy machine can break these two, which must not make a rewritten layer wrong.
    let has_same_view = cluster.view_status().await.view == before;
    simulator::assert_choice(has_same_view, "no server is suspected under load");
    let (acknowledged, _) = recorder.stats();
    simulator::assert_choice(
        acknowledged > 10 * CLIENTS,
        "each client finishes ten operations in time",
    );

    recorder.assert_linearizable();
    cluster.stop_all().await;
}
