//! Oversized and slow clients, and the shutdown.

use std::time::Duration;

use serde_json::json;
use tokio::{
    io::AsyncWriteExt,
    time::{Instant, sleep},
};

use super::{client::Http, start};
use crate::fixture::{TIMEOUT, within_timeout};

#[tokio::test]
async fn oversized_requests_get_an_error_although_they_are_still_being_sent() {
    let (cluster, served, mut http) = start().await;
    http.call("PUT /v1/kv/full", vec![0; 1 << 20]).await.json(200);
    let append = json!({"then": [{"append": "full", "value": "x"}]});
    http.txn(append).await.assert_error(413, "not applied");

    let connect = async || Http::connect(served.http).await;
    for (line, bytes, limit) in [
        ("PUT /v1/kv/a", (1 << 20) + 1, "1048576"),
        ("PUT /v1/kv/a", 32 << 20, "1048576"),
        ("POST /v1/txn", (2 << 20) + 1, "2097152"),
    ] {
        connect().await.call(line, vec![0; bytes]).await.assert_error(413, limit);
    }

    let chunks = format!("8000\r\n{}\r\n", "x".repeat(0x8000)).repeat(33);
    for rest in ["Content-Length: 1073741824\r\n\r\n", "Transfer-Encoding: chunked\r\n\r\n"] {
        let mut http = connect().await;
        http.send(format!("PUT /v1/kv/a HTTP/1.1\r\n{rest}{chunks}")).await;
        http.reply().await.assert_error(413, "1048576");
    }

    for (bytes, status) in [(15 << 10, 404), (17 << 10, 431)] {
        let header = format!("Cookie: {}", "x".repeat(bytes));
        assert_eq!(connect().await.call_with("GET /v1/kv/a", &header, "").await.status, status);
    }

    assert_eq!(cluster.client.get("a").await.unwrap(), None);
}

#[tokio::test]
async fn timing_transaction_takes_ten_thousand_keys() {
    let (_cluster, _served, mut http) = start().await;
    let steps: Vec<_> = (0..10_000).map(|n| json!({"add": n.to_string(), "by": n})).collect();
    assert_eq!(http.txn(json!({"then": steps})).await.json(200)["results"][9999]["sum"], "9999");
}

#[tokio::test]
async fn client_that_closes_its_sending_side_gets_its_reply() {
    let (_cluster, _served, mut http) = start().await;
    http.send("PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 1\r\n\r\nx").await;
    http.stream.shutdown().await.unwrap();
    http.reply().await.json(200);
    assert_eq!(http.line().await, None);
}

#[tokio::test]
#[ignore = "long"]
async fn slow_requests_are_ended_but_an_idle_connection_stays() {
    let (cluster, served, mut idle) = start().await;
    idle.call("GET /v1/kv/", "").await.json(200);
    let mut silent = Http::connect(served.http).await;
    let mut slow_body = Http::connect(served.http).await;
    slow_body.send("PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 2\r\n\r\nx").await;
    // The deadline applies to later requests too, and more bytes do not extend it.
    let mut slow_headers = Http::connect(served.http).await;
    slow_headers.call("GET /v1/kv/", "").await.json(200);
    let began = Instant::now();
    slow_headers.send("GET / HTTP/1.1\r\nCookie: ").await;
    while slow_headers.stream.write_all(b"x").await.is_ok() {
        assert!(began.elapsed() < TIMEOUT);
        sleep(Duration::from_millis(100)).await;
    }
    assert!(began.elapsed() >= Duration::from_secs(5));
    assert_eq!(silent.line().await, None);
    slow_body.reply().await.assert_error(408, "not applied");
    idle.call("GET /v1/kv/", "").await.json(200);
    assert_eq!(cluster.client.get("a").await.unwrap(), None);
}

#[tokio::test]
async fn requests_of_a_client_that_reads_nothing_wait_while_others_are_served() {
    let (cluster, served, mut http) = start().await;
    cluster.client.put("large", vec![0; 1 << 20]).await.unwrap();
    let mut deaf = Http::connect(served.http).await;
    let gets = "GET /v1/kv/large HTTP/1.1\r\n\r\n".repeat(24);
    deaf.send(gets + "PUT /v1/kv/last HTTP/1.1\r\n\r\n").await;
    // In this time a server without backpressure would run all of those requests.
    for _ in 0..48 {
        assert_eq!(http.call("GET /v1/kv/large", "").await.body.len(), 1 << 20);
    }
    assert_eq!(cluster.client.get("last").await.unwrap(), None);
    for _ in 0..24 {
        assert_eq!(deaf.reply().await.body.len(), 1 << 20);
    }
    assert_eq!(deaf.reply().await.json(200)["key"], "last");
}

#[tokio::test]
async fn watches_are_limited_and_a_closed_one_makes_room() {
    // The connections of a port may take a tenth of the open files.
    if net::raise_open_file_limit() < 2600 {
        return simulator::report_skipped("`ulimit -Hn` is below 2600");
    }

    let (_cluster, served, _) = start().await;
    let line = "GET /v1/watch?prefix=%7Ba%7D";
    let mut watches = Vec::new();
    for _ in 0..256 {
        let mut watch = Http::connect(served.http).await;
        let reply = watch.call(line, "").await;
        assert_eq!(reply.status, 200, "{}", String::from_utf8_lossy(&reply.body));
        watches.push(watch);
    }
    let mut http = Http::connect(served.http).await;
    http.call(line, "").await.assert_error(503, "256 watches");

    // No write to this watcher fails, so the gateway must notice the end of its input.
    let mut closed = watches.pop().unwrap();
    closed.stream.shutdown().await.unwrap();
    within_timeout(async { while closed.line().await.is_some() {} }).await;
    assert_eq!(http.call(line, "").await.status, 200);
}

#[tokio::test]
async fn watch_tells_a_proxy_not_to_buffer_it() {
    let (_cluster, _served, mut http) = start().await;
    assert_eq!(http.call("GET /v1/watch", "").await.header("x-accel-buffering"), Some("no"));
}

#[cfg(target_os = "linux")]
#[tokio::test]
#[ignore = "long"]
async fn watch_of_a_machine_that_has_vanished_is_closed() {
    use socket2::{SockFilter, SockRef};

    let (_cluster, served, mut watch) = start().await;
    assert_eq!(watch.call("GET /v1/watch", "").await.status, 200);
    // This filter, `ret #0`, drops each packet before TCP can acknowledge it.
    let drop_all = SockFilter::new(0x06, 0, 0, 0);
    SockRef::from(watch.stream.get_ref()).attach_filter(&[drop_all]).unwrap();

    let mut http = Http::connect(served.http).await;
    let only_this_one = "synod_connections{protocol=\"http\"} 1";
    let mut is_closed = async || {
        let metrics = http.call("GET /metrics", "").await.body;
        String::from_utf8_lossy(&metrics).contains(only_this_one)
    };
    assert!(!is_closed().await);
    within_timeout(async {
        while !is_closed().await {
            sleep(Duration::from_secs(1)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn shutdown_answers_a_running_request_and_ends_watches_and_idle_connections() {
    let (_cluster, served, mut running) = start().await;
    let head = "PUT /v1/kv/a HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n";
    running.send(head).await;
    assert_eq!(running.reply().await.status, 100);
    let mut watch = Http::connect(served.http).await;
    assert_eq!(watch.call("GET /v1/watch", "").await.status, 200);
    let mut idle = Http::connect(served.http).await;
    idle.call("GET /v1/kv/", "").await.json(200);
    let clients = async {
        assert_eq!(idle.line().await, None);
        // An `end` would tell the client not to resume elsewhere.
        while let Some(event) = watch.event().await {
            assert_eq!(event.name, "progress");
        }
        running.send("x").await;
        running.reply().await.json(200);
    };
    tokio::join!(served.gateway.shutdown(), clients);
}
