//! Tests of reconnection and backoff after restarts, partitions and resets.

use std::{assert_matches, sync::Arc, time::Duration};

use futures_util::future::join_all;
use net::{
    Addr, CallError, ConnectionLimits, Identity, MemoryNetwork, Network, PeerStatus, PeerTransport,
    Peers, PeersConfig, Retries, Server, TcpNetwork,
};
use tokio::time::Instant;

use crate::echo_service::{self, CLIENT, CLUSTER, Connected, CountersExt, Reply, Request, SERVER};

#[tokio::test]
async fn client_reconnects_to_restarted_server() {
    for network in [Arc::new(TcpNetwork) as Arc<dyn Network>, Arc::new(MemoryNetwork::new())] {
        let server = echo_service::serve(&*network).await;
        let addr = server.addr.clone();
        let peers = echo_service::peers(Arc::clone(&network), &addr);
        echo_service::echo(&peers, "before").await;
        server.shutdown().await.unwrap();
        assert!(echo_service::call(&peers, Request::WhoAmI).await.is_err());

        let server = echo_service::serve_at(&*network, &addr).await;
        echo_service::echo_eventually(&peers).await;
        assert_eq!(server.count("accepted"), 1);
        assert_eq!(peers.status()[&SERVER], PeerStatus::Up);
    }
}

#[virtual_time::test]
async fn calls_fail_fast_while_reconnects_back_off() {
    let network = Arc::new(MemoryNetwork::new());
    let listener = network.listen(&Addr::any()).await.unwrap();
    let addr = listener.addr();
    drop(listener);
    let peers = echo_service::peers(network.clone(), &addr);
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(10) {
        let sent_at = Instant::now();
        assert_matches!(
            echo_service::call(&peers, Request::WhoAmI).await,
            Err(CallError::NotConnected(Some(error))) if error.addr == addr && !error.is_permanent()
        );
        assert!(sent_at.elapsed() <= Duration::from_millis(1), "{:?}", sent_at.elapsed());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let PeerStatus::Down { failures, last_error: Some(error) } = &peers.status()[&SERVER] else {
        panic!("{:?}", peers.status());
    };
    // The backoff is 20, 40, ... 640 ms, then 1 s. Jitter shortens each by up to half.
    assert!((12..=30).contains(failures), "{failures}");
    assert!(error.contains("no listener"), "{error}");

    let _server = echo_service::serve_at(&*network, &addr).await;
    let restarted_at = Instant::now();
    echo_service::echo_eventually(&peers).await;
    assert!(restarted_at.elapsed() <= Duration::from_secs(2), "{:?}", restarted_at.elapsed());
}

#[virtual_time::test]
async fn short_lived_connections_cause_backoff() {
    let network = Arc::new(MemoryNetwork::new());
    let mut listener = network.listen(&Addr::any()).await.unwrap();
    let addr = listener.addr();
    let closing_server = tokio::spawn(async move {
        let mut accepted = 0u32;
        loop {
            let mut stream = listener.accept().await.unwrap();
            accepted += 1;
            if net::handshake::read_hello(&mut stream).await.is_ok() {
                let cluster = echo_service::hello().cluster;
                let info = net::handshake::NodeInfo { node: SERVER, cluster, ..Default::default() };
                let _ = net::handshake::write_reply(&mut stream, Ok(info)).await;
            }
            if accepted == 5 {
                return accepted;
            }
        }
    });

    let peers = echo_service::peers(network, &addr);
    let start = Instant::now();
    while !closing_server.is_finished() {
        assert!(echo_service::call(&peers, Request::WhoAmI).await.is_err());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    // Four backoffs, each shortened by at most half by jitter.
    assert!(start.elapsed() >= Duration::from_millis(10 + 20 + 40 + 80), "{:?}", start.elapsed());
}

#[virtual_time::test]
async fn partition_causes_timeouts_then_fast_failures_until_healed() {
    let Connected { faults, server, peers } = echo_service::connected(MemoryNetwork::new()).await;

    faults.isolate("n1");
    // The connection is closed only after three consecutive timeouts.
    for _ in 0..3 {
        assert_matches!(echo_service::call(&peers, Request::Hang).await, Err(CallError::TimedOut));
    }
    assert_matches!(peers.status()[&SERVER], PeerStatus::Down { .. });
    // The peer is now down, so calls fail immediately, even while a reconnect hangs.
    assert_matches!(
        echo_service::call(&peers, Request::WhoAmI).await,
        Err(CallError::NotConnected(_))
    );
    tokio::time::sleep(Duration::from_secs(3)).await;
    let sent_at = Instant::now();
    assert_matches!(
        echo_service::call(&peers, Request::WhoAmI).await,
        Err(CallError::NotConnected(_))
    );
    assert!(sent_at.elapsed() <= Duration::from_millis(1), "{:?}", sent_at.elapsed());
    assert_eq!(server.count("open"), 1, "the server has not seen the close");

    faults.rejoin("n1");
    echo_service::echo_eventually(&peers).await;
    server.wait_for_count("open", 1).await;
}

#[virtual_time::test]
async fn brief_one_way_partition_loses_nothing() {
    for (from, to) in [("n1", "n2"), ("n2", "n1")] {
        let Connected { faults, server, peers } =
            echo_service::connected(MemoryNetwork::new()).await;
        faults.cut(from, to);
        let heal = async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            faults.heal(from, to);
        };
        let sent_at = Instant::now();
        tokio::join!(echo_service::echo(&peers, "during"), heal);
        assert!(sent_at.elapsed() >= Duration::from_secs(2));
        assert_eq!(server.count("accepted"), 1);
    }
}

#[tokio::test]
async fn connection_reset_fails_call_immediately() {
    let Connected { faults, server: _server, peers } = echo_service::connected(TcpNetwork).await;
    let hanging = echo_service::call(&peers, Request::Hang);
    let reset = async {
        tokio::task::yield_now().await;
        faults.reset("n1", "n2");
    };
    let (result, ()) = tokio::join!(hanging, reset);
    assert_matches!(result, Err(CallError::ConnectionLost));
    echo_service::echo_eventually(&peers).await;
}

/// If the peer stops reading, tarpc may never send a request. The call must still time out, and the
/// connection must be replaced.
#[virtual_time::test]
async fn unsent_request_still_times_out() {
    let Connected { faults, server, peers } = echo_service::connected(MemoryNetwork::new()).await;
    faults.cut("n2", "n1");
    let start = Instant::now();
    for _ in 0..3 {
        let big = Request::Echo(vec![0; 1 << 20].into());
        assert_matches!(echo_service::call(&peers, big).await, Err(CallError::TimedOut));
    }
    assert!(start.elapsed() < Duration::from_secs(16), "{:?}", start.elapsed());
    faults.clear();
    echo_service::echo_eventually(&peers).await;
    assert_eq!(server.count("accepted"), 2);
}

#[tokio::test]
async fn calls_follow_address_change() {
    let network = Arc::new(MemoryNetwork::new());
    let old = echo_service::serve(&*network).await;
    let new = echo_service::serve(&*network).await;
    let peers = echo_service::peers(network, &old.addr);
    echo_service::echo(&peers, "old").await;
    peers.set_addr(SERVER, new.addr.clone());
    echo_service::echo(&peers, "new").await;
    assert_eq!((old.count("accepted"), new.count("accepted")), (1, 1));
    old.wait_for_count("open", 0).await;
    peers.remove(SERVER);
    assert_matches!(
        echo_service::call(&peers, Request::WhoAmI).await,
        Err(CallError::NotConnected(None))
    );
}

/// A follower forwards a large command over a slow link, then small ones with short timeouts.
#[virtual_time::test]
async fn calls_that_time_out_behind_a_long_call_do_not_end_it() {
    let Connected { faults, server: _server, peers } =
        echo_service::connected(MemoryNetwork::new()).await;
    faults.throttle("n2", "n1", 100_000);
    let long = echo_service::call(&peers, Request::Echo(vec![0; 300_000].into()));
    let short = join_all([(); 3].map(|()| echo_service::call(&peers, Request::Hang)));
    let (long, short) = tokio::join!(long, short);
    long.expect("the connection stays open");
    assert!(short.iter().all(|result| matches!(result, Err(CallError::TimedOut))), "{short:?}");
}

#[virtual_time::test]
async fn only_earlier_unfinished_long_calls_keep_a_silent_connection_open() {
    let Connected { faults, server: _server, peers } =
        echo_service::connected(MemoryNetwork::new()).await;
    let mut retries = Retries::new(Duration::from_secs(60));
    // The declared size gives this call a long timeout, but it finishes at once.
    peers.attempt(SERVER, Request::WhoAmI, 1 << 20, &mut retries).await.unwrap();
    faults.isolate("n1");
    let short = join_all([(); 3].map(|()| echo_service::call(&peers, Request::Hang)));
    let (_, later_long) = tokio::join!(short, async {
        tokio::time::sleep(Duration::from_millis(10)).await;
        echo_service::call(&peers, Request::WhoAmI).await
    });
    assert_matches!(later_long, Err(CallError::ConnectionLost));
}

/// Each operation ends after one second, while one attempt may take five.
#[virtual_time::test]
async fn client_with_short_timeout_closes_a_connection_that_stays_silent() {
    let Connected { faults, server: _server, peers } =
        echo_service::connected(MemoryNetwork::new()).await;
    let fail_operations = async |count| {
        faults.isolate("n1");
        for _ in 0..count {
            let mut retries = Retries::new(Duration::from_secs(1));
            let result = peers.attempt(SERVER, Request::WhoAmI, 0, &mut retries).await;
            assert_matches!(result, Err(CallError::TimedOut));
        }
    };
    for _ in 0..2 {
        fail_operations(4).await;
        assert_eq!(peers.status()[&SERVER], PeerStatus::Up, "closed within one attempt's time");
        faults.clear();
        echo_service::echo(&peers, "a reply ends the silence").await;
    }
    fail_operations(5).await;
    assert_ne!(peers.status()[&SERVER], PeerStatus::Up);
}

/// Connecting takes two round trips of 1.6 s each.
#[virtual_time::test]
async fn client_reconnects_although_every_attempt_is_overdue() {
    let Connected { faults, server, peers } = echo_service::connected(MemoryNetwork::new()).await;
    faults.delay("n1", "n2", Duration::from_millis(800));
    faults.delay("n2", "n1", Duration::from_millis(800));
    faults.reset("n1", "n2");
    echo_service::echo_eventually(&peers).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!((&peers.status()[&SERVER], server.count("open")), (&PeerStatus::Up, 1));
}

#[virtual_time::test]
async fn overdue_attempt_does_not_delay_the_next_one() {
    let Connected { faults, server: _server, peers } =
        echo_service::connected(MemoryNetwork::new()).await;
    // Attempts that start during this delay still hang after it is cleared.
    faults.delay("n2", "n1", Duration::from_secs(600));
    faults.reset("n1", "n2");
    let outage = Duration::from_secs(5);
    assert!(tokio::time::timeout(outage, echo_service::echo_eventually(&peers)).await.is_err());
    faults.clear();
    let healed_at = Instant::now();
    echo_service::echo_eventually(&peers).await;
    assert!(healed_at.elapsed() <= Duration::from_secs(2), "{:?}", healed_at.elapsed());
}

#[virtual_time::test]
async fn connection_that_has_carried_a_reply_is_reopened_without_backoff() {
    let network = Arc::new(MemoryNetwork::new());
    let mut server = echo_service::serve(&*network).await;
    let addr = server.addr.clone();
    let peers = echo_service::peers(network.clone(), &addr);
    for _ in 0..5 {
        echo_service::echo(&peers, "the first call after a restart").await;
        server.shutdown().await.unwrap();
        server = echo_service::serve_at(&*network, &addr).await;
        // Virtual time advances only once the client has seen the close.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[virtual_time::test]
async fn call_from_a_restarted_node_ends_the_backoff_to_it() {
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let own = Identity::fixed(protocol::ClusterId(CLUSTER), CLIENT);
    let other = Identity::fixed(protocol::ClusterId(CLUSTER), SERVER);
    let serve = async |identity: &Identity, addr: &Addr| {
        let service = echo_service::service(ConnectionLimits::PEER);
        let server = Server::new(identity.clone()).mount("echo", service);
        echo_service::serve_with(&*network, addr, server).await
    };
    let connect = |identity: &Identity, to, addr: &Addr| {
        let config = PeersConfig {
            identity: identity.clone(),
            service: "echo".into(),
            addrs: [(to, addr.clone())].into(),
            limits: ConnectionLimits::PEER,
            call_timeout: |_| Duration::from_secs(1),
            seed: 1,
        };
        Peers::<Request, Reply>::new(Arc::clone(&network), config)
    };

    let own_server = serve(&own, &Addr::any()).await;
    let addr = network.listen(&Addr::any()).await.unwrap().addr();
    let peers = connect(&own, SERVER, &addr);

    // Each call makes an attempt, so that the backoff reaches its maximum.
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        peers.call(SERVER, Request::WhoAmI).await.unwrap_err();
    }

    let _server = serve(&other, &addr).await;
    tokio::time::sleep(Duration::from_millis(1)).await;
    peers.call(SERVER, Request::WhoAmI).await.expect_err("the backoff still lasts");

    connect(&other, CLIENT, &own_server.addr).call(CLIENT, Request::WhoAmI).await.unwrap();
    peers.call(SERVER, Request::WhoAmI).await.expect("the backoff has ended");
}
