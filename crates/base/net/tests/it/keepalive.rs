//! How long an attempt with pings waits for a reply that never comes. Its own timeout is 200 ms.

use std::{assert_matches, pin::pin, time::Duration};

use net::{CallError, MemoryNetwork, Retries, limits::MAX_ATTEMPT_TIMEOUT};
use tokio::time::{Instant, sleep, timeout};

use crate::echo_service::{Connected, EchoClient, Request, SERVER, connected};

async fn time_to_give_up(peers: &EchoClient, limit: Duration) -> Duration {
    let start = Instant::now();
    let result = peers.attempt(SERVER, Request::Hang, 0, &mut Retries::new(limit)).await;
    assert_matches!(result, Err(CallError::TimedOut));
    start.elapsed()
}

#[virtual_time::test]
async fn attempt_waits_up_to_its_limits_while_the_server_is_healthy() {
    let Connected { faults: _faults, server: _server, peers } =
        connected(MemoryNetwork::new()).await;
    let peers = peers.with_keepalive(|| Request::WhoAmI, |_| true);
    assert_eq!(time_to_give_up(&peers, Duration::from_secs(5)).await.as_secs(), 5);
    let longest = time_to_give_up(&peers, Duration::MAX).await;
    assert!(longest.abs_diff(MAX_ATTEMPT_TIMEOUT) < Duration::from_secs(1), "{longest:?}");
}

#[virtual_time::test]
async fn attempt_gives_up_on_an_unhealthy_or_silent_server_within_its_timeout() {
    let Connected { faults, server: _server, peers } = connected(MemoryNetwork::new()).await;
    let peers = peers.with_keepalive(|| Request::WhoAmI, |_| false);
    assert_eq!(time_to_give_up(&peers, Duration::MAX).await.as_millis(), 200);
    let peers = peers.with_keepalive(|| Request::WhoAmI, |_| true);
    let cut_off = async {
        sleep(Duration::from_secs(1)).await;
        faults.isolate("n1");
    };
    let (time, ()) = tokio::join!(time_to_give_up(&peers, Duration::MAX), cut_off);
    assert!((1000..=1200).contains(&time.as_millis()), "{time:?}");
}

/// A caller whose thread is busy sends its ping late. That delay says nothing about the server.
#[virtual_time::test]
async fn attempt_waits_for_the_answer_to_a_late_ping() {
    let Connected { faults: _faults, server: _server, peers } =
        connected(MemoryNetwork::new()).await;
    let peers = peers.with_keepalive(|| Request::WhoAmI, |_| true);
    let mut attempt = pin!(time_to_give_up(&peers, Duration::from_secs(5)));

    // The attempt begins, and is then not polled until its timeout has passed.
    timeout(Duration::from_millis(1), &mut attempt).await.unwrap_err();
    sleep(Duration::from_millis(300)).await;

    assert_eq!(attempt.await.as_secs(), 5);
}

#[virtual_time::test]
async fn timeout_counts_from_the_answer_to_the_ping_of_another_attempt() {
    let Connected { faults, server: _server, peers } = connected(MemoryNetwork::new()).await;
    let peers = peers.with_keepalive(|| Request::WhoAmI, |_| true);

    // The first attempt's ping is answered after 100 ms, which is 10 ms after the second has begun.
    let first = async {
        let attempt = time_to_give_up(&peers, Duration::MAX);
        timeout(Duration::from_millis(110), attempt).await.unwrap_err();
        faults.isolate("n1");
    };
    let second = async {
        sleep(Duration::from_millis(90)).await;
        time_to_give_up(&peers, Duration::MAX).await
    };

    let ((), time) = tokio::join!(first, second);
    assert_eq!(time.as_millis(), 10 + 200);
}

#[virtual_time::test]
async fn impatient_callers_do_not_close_the_connection_to_a_slow_server() {
    let Connected { faults: _faults, server: _server, peers } =
        connected(MemoryNetwork::new()).await;
    let peers = peers.with_keepalive(|| Request::WhoAmI, |_| true);

    let impatient = async {
        for _ in 0..net::limits::MAX_CONSECUTIVE_TIMEOUTS {
            time_to_give_up(&peers, Duration::from_secs(1)).await;
        }
    };
    let (time, ()) = tokio::join!(time_to_give_up(&peers, Duration::from_secs(10)), impatient);
    assert_eq!(time.as_secs(), 10);
}
