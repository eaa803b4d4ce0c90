//! Users of Redis and HTTP during the outage of one group. They must go on using another group.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use gateway::{InProcess, Limits, Store, monitor::StoreMonitor, users::Users};
use net::{Addr, Connection};
use protocol::Gid;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

use crate::{event_log::trace, faults::within, world::World};

/// So few permits that the users of one kind of request can take them all.
const LIMITS: Limits =
    Limits { connections: 100, memory_bytes: 4 << 20, store_permits: 4, scripts: 3 };
/// The time after which an outage delays no request for another group, as the manual says.
const SETTLE_TIME: Duration = Duration::from_secs(12);
/// The time in which such a request must then be answered.
const REPLY_TIME: Duration = Duration::from_secs(1);
/// The time in which the gateway must serve a group that works, at the start and after the outage.
const RECOVERY_TIME: Duration = Duration::from_secs(15);
/// The time that a gateway gets to connect to a healthy store.
const START_TIME: Duration = Duration::from_secs(1);
/// The pause between two requests of a user.
const PAUSE: Duration = Duration::from_millis(300);

pub struct GatewayUsers {
    gateway: InProcess,
    /// A second gateway, which gets its first request during the outage.
    idle: InProcess,
    /// A Redis connection that lasts through the outage.
    redis: Connection,
    /// A key of the group that fails, and one of another group. Each is a hash tag, so that all keys
    /// that begin with it are in the same group.
    down: String,
    up: String,
}

impl World {
    /// Starts a gateway on a new machine with the name `host`.
    fn start_gateway(&self, host: &str) -> InProcess {
        let (network, addrs) = (self.add_host(host), self.addrs());
        let list = Vec::from_iter(addrs.iter().map(Addr::as_str)).join(",");
        let store = Store::new(Arc::clone(&network), list);
        let monitor = Arc::new(StoreMonitor::of_gateway(network, addrs));
        InProcess::start(store, Users::everybody(), LIMITS, monitor)
    }

    /// Cuts a gateway off, and requires that no command overtakes a write which has timed out there.
    pub async fn check_order_after_timeout(&self) {
        let gateway = self.start_gateway("isolated");
        write_soon(&mut gateway.connect_redis().await, "SET order 0\r\n").await;
        self.links.isolate("isolated");
        // The second command runs in the direct form, in the general form, or as a listing.
        let check = async |second: &str| {
            let mut redis = gateway.connect_redis().await;
            let reply = call(&mut redis, "SET order 1\r\n", 1).await;
            assert!(reply.starts_with("-UNKNOWN"), "a write without an answer gets {reply}");
            let reply = call(&mut redis, &format!("{second}\r\n"), 1).await;
            assert!(reply.contains("earlier transaction"), "order: {second} gets {reply}");
            redis
        };
        let connections = join_all(["GET order", "INCRBYFLOAT order 1", "DBSIZE"].map(check)).await;
        self.links.rejoin("isolated");
        for mut redis in connections {
            write_soon(&mut redis, "SET order 2\r\n").await;
        }
    }

    /// Starts two gateways and connects to one, before the outage of `victim`.
    pub async fn gateway_users(&self, victim: Gid) -> GatewayUsers {
        let map = self.shardmaster().await.map(None).await.expect("the store is healthy");
        let [down, up] = [true, false].map(|is_down| {
            let mut tags = (0..10_000).map(|number| format!("{{{number}}}"));
            let tag =
                tags.find(|tag| (map.owner(map.shard_of(tag.as_bytes())) == victim) == is_down);
            tag.expect("each group has shards")
        });
        let (gateway, idle) = (self.start_gateway("gateway"), self.start_gateway("idle"));
        let mut users =
            GatewayUsers { redis: gateway.connect_redis().await, gateway, idle, down, up };
        users.check_both_groups_serve().await;
        sleep(START_TIME).await;
        users
    }
}

impl GatewayUsers {
    /// Requires that the lasting connection can write to both groups soon.
    pub async fn check_both_groups_serve(&mut self) {
        write_soon(&mut self.redis, &format!("MSET {} 1 {}a 1\r\n", self.down, self.up)).await;
    }

    /// Requires that an outage, which has just begun and lasts for `time`, takes only its own keys.
    pub async fn check_outage(&mut self, time: Duration) {
        let (start, Self { gateway, idle, redis, down, up }) = (Instant::now(), self);
        let end = start + time - REPLY_TIME;
        let check = async {
            // The key that this pipeline only reads must stay readable.
            let pipeline = format!("MSET {down} 2 {up}a 2\r\nGET {up}c\r\n");
            let reply = call(redis, &pipeline, 2).await;
            assert!(reply.starts_with("-UNKNOWN"), "a write to a silent group gets {reply}");
            sleep_until(start + SETTLE_TIME).await;
            let write = format!("SET {up}d 1\r\n");
            let reply = call(&mut idle.connect_redis().await, &write, 1).await;
            assert_eq!(reply, "+OK\r\n", "availability: a gateway that was idle does not serve");
            let mut http = gateway.connect_http().await;
            while Instant::now() < end {
                let pipeline =
                    format!("SET {up}b 1\r\nSET {down}b 1\r\nINCR {up}b\r\nEXISTS {up}c\r\n");
                let reply = call_in_time(redis, &pipeline, 4).await;
                let is_right =
                    reply.starts_with("+OK\r\n-TRYAGAIN") && reply.ends_with(":2\r\n:0\r\n");
                assert!(is_right, "availability: a pipeline over both groups gets {reply}");
                let put = http_request(&format!("PUT /v1/kv/{up}b"), "1");
                let reply = call_in_time(&mut http, &put, 1).await;
                assert!(reply.starts_with("HTTP/1.1 200"), "availability: a PUT gets {reply}");
                sleep(PAUSE).await;
            }
        };
        let others = (0..LIMITS.store_permits).flat_map(|user| requests_that_wait(down, up, user));
        let others = join_all(others.map(|request| repeat(gateway, request)));
        _ = tokio::join!(check, timeout_at(end, others));
    }
}

/// Returns one request of each kind that takes a permit, and needs the group of `down`. The first
/// reads the key of the other group that the unknown write has locked.
fn requests_that_wait(down: &str, up: &str, user: usize) -> [String; 9] {
    let key = format!("{down}{user}");
    [
        format!("GET {up}a\r\n"),
        format!("GET {key}\r\n"),
        format!("SET {key} 1\r\n"),
        format!("INCRBYFLOAT {key} 1\r\n"),
        "DBSIZE\r\n".to_owned(),
        http_request(&format!("GET /v1/kv/{key}"), ""),
        http_request(&format!("PUT /v1/kv/{key}"), "1"),
        http_request("GET /v1/kv/", ""),
        http_request("POST /v1/txn", &format!(r#"{{"then":[{{"delete":"{key}"}}]}}"#)),
    ]
}

/// Sends `request` again and again, on a connection of its own.
async fn repeat(gateway: &InProcess, request: String) {
    let mut connection = match request.contains("HTTP/1.1") {
        true => gateway.connect_http().await,
        false => gateway.connect_redis().await,
    };
    loop {
        sleep(PAUSE).await;
        let reply = call(&mut connection, &request, 1).await;
        let errors = ["-TRYAGAIN", "-UNKNOWN", "HTTP/1.1 503", "HTTP/1.1 504"];
        assert!(errors.iter().any(|it| reply.starts_with(it)), "{request} gets {reply}");
    }
}

fn http_request(line: &str, body: &str) -> String {
    let line = line.replace('{', "%7B").replace('}', "%7D");
    format!("{line} HTTP/1.1\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

/// Repeats the write `request` until it succeeds, which it must within [`RECOVERY_TIME`].
async fn write_soon(redis: &mut Connection, request: &str) {
    let mut reply = String::new();
    let is_served = within(RECOVERY_TIME, async || {
        reply = call(redis, request, 1).await;
        reply == "+OK\r\n"
    });
    assert!(is_served.await, "convergence: {request} gets {reply}");
}

async fn call_in_time(connection: &mut Connection, request: &str, lines: usize) -> String {
    let reply = timeout(REPLY_TIME, call(connection, request, lines)).await;
    reply.unwrap_or_else(|_| panic!("availability: {request:?} is not answered in {REPLY_TIME:?}"))
}

/// Sends `request`, and returns what has arrived once that is at least so many `lines`.
async fn call(connection: &mut Connection, request: &str, lines: usize) -> String {
    connection.write_all(request.as_bytes()).await.expect("the connection is open");
    let mut reply = Vec::with_capacity(4 << 10);
    while reply.iter().filter(|byte| **byte == b'\n').count() < lines {
        assert!(connection.read_buf(&mut reply).await.is_ok_and(|count| count > 0), "no reply");
    }
    let reply = String::from_utf8(reply).expect("a reply is text");
    trace(&format!("{:?} gets {:?}", request.lines().next(), reply.lines().next()));
    reply
}
