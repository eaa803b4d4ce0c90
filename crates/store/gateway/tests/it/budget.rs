//! The limits on the number of connections and on their memory, on both ports.

use std::sync::{Arc, Mutex};

use datastore::MAX_VALUE;
use gateway::{
    Limits,
    users::{Keys, Permissions, Role, Users},
};
use net::TcpNetwork;
use tokio::io::AsyncWriteExt;

use crate::{
    fixture::{Cluster, Served, save_user, within_timeout},
    http::client::Http,
    redis_client::{Redis, encode},
};

const LIMITS: Limits =
    Limits { connections: 8, memory_bytes: 4 << 20, store_permits: 1024, scripts: 8 };

fn gateway(cluster: &Cluster, users: Users) -> Served {
    cluster.gateway_over(Arc::new(TcpNetwork), users, LIMITS)
}

/// Returns the value of the series whose name and labels end with `suffix`.
async fn metric(http: &mut Http, suffix: &str) -> usize {
    let text = String::from_utf8(http.call("GET /metrics", "").await.body).unwrap();
    let value = |line: &str| {
        let (_, value) = line.split_once(&format!("{suffix} "))?;
        value.parse::<f64>().ok()
    };
    text.lines().find_map(value).expect(&text) as usize
}

#[tokio::test]
async fn full_port_tells_a_client_why_and_answers_probes() {
    let cluster = Cluster::start().await;
    let served = gateway(&cluster, Users::everybody());

    let mut held = Vec::new();
    for n in 0..3 * LIMITS.connections {
        let mut redis = Redis::connect(served.redis).await;
        let mut http = Http::connect(served.http).await;
        assert_eq!(http.call("GET /health", "").await.status, 200);
        let pong = redis.call("ping").await;
        let page = http.call("GET /v1/kv/", "").await;
        if n < LIMITS.connections {
            assert_eq!(pong, "+PONG");
            assert_eq!(page.status, 200);
        } else {
            let cause = "max number of clients reached: this port takes 8 ";
            assert_eq!(pong, "-ERR max number of clients reached");
            page.assert_error(503, cause);
        }
        held.push((redis, http));
    }

    held.remove(0);
    let retry = async { while Redis::connect(served.redis).await.call("ping").await != "+PONG" {} };
    within_timeout(retry).await;
}

#[tokio::test]
async fn slow_probe_does_not_give_way_to_new_connections() {
    let mut cluster = Cluster::start().await;
    let served = gateway(&cluster, Users::everybody());
    let mut held = Vec::new();
    for node in cluster.nodes.drain(..) {
        node.shutdown().await.unwrap();
    }
    let mut probe = Http::connect(served.http).await;
    probe.send("GET /ready HTTP/1.1\r\n\r\n").await;
    for _ in 0..2 * LIMITS.connections {
        let mut http = Http::connect(served.http).await;
        assert_eq!(http.call("GET /health", "").await.status, 200);
        held.push(http);
    }
    assert_eq!(probe.reply().await.status, 503);
}

#[tokio::test]
async fn neither_anonymous_clients_nor_another_user_keep_a_user_out() {
    let cluster = Cluster::start().await;
    let path = cluster.dir.path().join("users");
    let [greedy, other] = ["greedy", "other"].map(|name| {
        let permissions = Permissions { role: Role::Read, keys: Keys::All, scripts: false };
        format!("auth {name} {}", save_user(&path, name, permissions))
    });
    let served = gateway(&cluster, Users::load(&path).unwrap());

    let connect = async |first: &str, count, expected| {
        let mut all = Vec::new();
        for _ in 0..count {
            let mut redis = Redis::connect(served.redis).await;
            let reply = redis.pipeline(&[first, "ping"]).await.remove(1);
            assert!(reply.starts_with(expected), "{reply}");
            all.push(redis);
        }
        all
    };

    let full = "-ERR max number of clients reached";
    let mut anonymous = connect("ping", 20, "-NOAUTH").await;
    assert!(anonymous[0].reply().await.unwrap().starts_with(full));

    let mut of_greedy = connect(&greedy, 8, "+PONG").await;
    connect(&greedy, 1, full).await;

    let _of_other = connect(&other, 4, "+PONG").await;
    connect(&other, 1, full).await;
    assert_eq!(of_greedy[3].call("ping").await, "+PONG");
    assert!(of_greedy[4].reply().await.unwrap().starts_with(full));
}

#[tokio::test]
async fn connection_that_holds_the_most_is_closed_whatever_it_holds() {
    let cluster = Cluster::start().await;
    let value = "v".repeat(MAX_VALUE);
    cluster.client.put("big", value.clone()).await.unwrap();
    let part = &value[1..];

    let keys: Vec<_> = (0..1000).map(|n| format!("{n:01000}")).collect();
    let watch = keys.chunks(20).flat_map(|keys| encode(&[&["watch".into()], keys].concat()));

    for (protocol, input) in [
        ("redis", format!("*3\r\n$4\r\necho\r\n${MAX_VALUE}\r\n{value}").into_bytes()),
        ("redis", [encode(&["multi"]), encode(&["echo", &value])].concat()),
        ("redis", watch.collect()),
        ("redis", encode(&["mget", "big", "big"]).repeat(100)),
        (
            "http",
            format!("PUT /v1/kv/a HTTP/1.1\r\nContent-Length: {MAX_VALUE}\r\n\r\n{part}").into(),
        ),
        ("http", b"GET /v1/kv/big HTTP/1.1\r\n\r\n".repeat(100)),
    ] {
        let served = gateway(&cluster, Users::everybody());

        let mut large = Vec::new();
        let mut small = Redis::connect(served.redis).await;
        small.pipeline(&["multi", "strlen big", &format!("exists{}", " a".repeat(500))]).await;
        for _ in 0..6 {
            let addr = if protocol == "http" { served.http } else { served.redis };
            let mut connection = Redis::connect(addr).await;
            // The gateway may close the connection before it has read all of the input.
            let _ = connection.0.write_all(&input).await;
            large.push(connection);
        }

        let mut http = Http::connect(served.http).await;
        let closed = format!(r#"{{protocol="{protocol}",cause="memory"}}"#);
        within_timeout(async { while metric(&mut http, &closed).await < 2 {} }).await;
        assert_eq!(small.call("exec").await, format!("*2 :{MAX_VALUE} :0"));

        drop(large);
        let used = "synod_connection_memory_bytes";
        within_timeout(async { while metric(&mut http, used).await > 0 {} }).await;
    }
}

#[tokio::test]
async fn pipeline_that_is_sent_whole_is_served_within_the_budget_and_closed_beyond_it() {
    let cluster = Cluster::start().await;
    let pipeline = encode(&["echo", &"v".repeat(64 << 10)]).repeat(1024);

    let served = cluster.gateway(Users::everybody());
    let mut redis = Redis::connect(served.redis).await;
    within_timeout(redis.send(&pipeline)).await;
    redis.0.shutdown().await.unwrap();
    let received = within_timeout(tokio::io::copy(&mut redis.0, &mut tokio::io::sink())).await;
    assert_eq!(received.unwrap() as usize, 1024 * ((64 << 10) + "$65536\r\n\r\n".len()));

    let served = gateway(&cluster, Users::everybody());
    let mut redis = Redis::connect(served.redis).await;
    within_timeout(async { while redis.0.write_all(&pipeline).await.is_ok() {} }).await;
    let mut http = Http::connect(served.http).await;
    assert_eq!(metric(&mut http, r#""redis",cause="memory"}"#).await, 1);
}

#[tokio::test]
async fn lowered_limits_close_what_holds_too_much_and_refuse_new_connections() {
    let cluster = Cluster::start().await;
    let limits = Arc::new(Mutex::new(Limits::default()));
    let current = Arc::clone(&limits);
    let current = Arc::new(move || *current.lock().unwrap());
    let served = cluster.gateway_following(Arc::new(TcpNetwork), Users::everybody(), current);
    let mut held = Vec::new();
    for _ in 0..2 * LIMITS.connections {
        held.push(Redis::connect(served.redis).await);
        assert_eq!(held.last_mut().unwrap().call("ping").await, "+PONG");
    }
    let echo = format!("echo {}", "v".repeat(MAX_VALUE));
    assert_eq!(held[0].pipeline(&["multi", &echo]).await, ["+OK", "+QUEUED"]);

    *limits.lock().unwrap() = Limits { memory_bytes: MAX_VALUE / 2, store_permits: 4, ..LIMITS };
    within_timeout(async { while held[0].reply().await.is_some() {} }).await;
    assert_eq!(held[1].call("set k v").await, "+OK");
    let refusal = Redis::connect(served.redis).await.call("ping").await;
    assert_eq!(refusal, "-ERR max number of clients reached");
}
