//! Web pages and users.

use std::{
    net::{SocketAddr, TcpListener, UdpSocket},
    path::Path,
    sync::Arc,
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use gateway::{
    Config, Gateway,
    users::{Keys, Permissions, Role, Users},
};
use serde_json::json;
use tokio::time::sleep;

use super::{client::Http, start};
use crate::{
    fixture::{Cluster, Healthy, save_user, within_timeout},
    redis_client::Redis,
};

fn basic(name: &str, password: &str) -> String {
    format!("Authorization: Basic {}", STANDARD.encode(format!("{name}:{password}")))
}

/// Adds a user to `file`, and returns the header with its login.
fn add_user(file: &Path, name: &str, role: Role, prefixes: &[&str]) -> String {
    let keys = match prefixes {
        [] => Keys::All,
        _ => Keys::Under(prefixes.iter().map(ToString::to_string).collect()),
    };
    basic(name, &save_user(file, name, Permissions { role, keys, scripts: false }))
}

#[tokio::test]
async fn web_page_cannot_reach_a_store_on_loopback() {
    let (cluster, served, mut http) = start().await;

    for header in [
        "Origin: https://evil.example",
        "Origin: null",
        "Origin: http://127.0.0.1:1",
        "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Dest: script",
    ] {
        http.call_with("PUT /v1/kv/a", header, "").await.assert_error(403, "another site");
    }
    for header in [
        &format!("Origin: http://{}", served.http),
        "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Dest: document",
    ] {
        http.call_with("GET /v1/kv/", header, "").await.json(200);
    }

    http.headers.clear();
    for host in ["evil.example:8080", "localhost.evil.example", "127.0.0.1.evil.example", "é"] {
        let host = format!("Host: {host}");
        for line in ["PUT /v1/kv/a", "GET /v1/kv/", "GET /v1/status"] {
            http.call_with(line, &host, "").await.assert_error(403, "host name");
        }
        assert_eq!(http.call_with("GET /health", &host, "").await.status, 200);
    }
    for host in ["Host: LocalHost:1", "Host: [::1]:8080", "Host: 10.0.0.1", ""] {
        http.call_with("GET /v1/kv/", host, "").await.json(200);
    }

    assert_eq!(cluster.client.get("a").await.unwrap(), None);
}

/// Starts a gateway that only monitors, and connects to it.
async fn monitor_at(addr: SocketAddr) -> (Gateway, Http) {
    let listener = TcpListener::bind(addr).unwrap();
    let http = Http::connect(listener.local_addr().unwrap()).await;
    let config = Config {
        redis: None,
        http: Some(listener),
        store: None,
        certificates: None,
        users: Users::everybody(),
        limits: Arc::new(gateway::Limits::default),
        monitor: Arc::new(Healthy),
    };
    (Gateway::start(config).unwrap(), http)
}

#[tokio::test]
async fn public_port_takes_any_host_name_except_from_a_page() {
    // Connecting a UDP socket sends nothing, but selects this machine's address for the route.
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    if socket.connect("198.51.100.1:9").is_err() {
        return simulator::report_skipped("this machine has only loopback");
    }
    let (_gateway, mut http) = monitor_at((socket.local_addr().unwrap().ip(), 0).into()).await;
    http.headers = "Host: db1:8080\r\n".into();
    assert_eq!(http.call("GET /v1/status", "").await.status, 200);
    let reply = http.call_with("PUT /v1/kv/a", "Origin: http://db1:8080", "").await;
    reply.assert_error(403, "host name");
}

#[tokio::test]
async fn gateway_without_a_store_has_no_keys() {
    let (_gateway, mut http) = monitor_at(([127, 0, 0, 1], 0).into()).await;
    for line in ["GET /v1/kv/a", "GET /v1/kv/", "POST /v1/txn", "GET /v1/watch"] {
        http.call(line, "").await.assert_error(404, "only monitors");
    }
}

#[tokio::test]
async fn only_probes_need_no_login_and_wrong_passwords_close_the_connection() {
    let cluster = Cluster::start().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.toml");
    let login = add_user(&file, "app", Role::Read, &[]);
    let served = cluster.gateway(Users::load(&file).unwrap());
    let mut http = Http::connect(served.http).await;

    // With a login, any name of the host is right.
    http.headers = "Host: db1.example\r\n".into();
    for path in ["/", "/metrics", "/v1/status", "/v1/kv/a", "/v1/kv/", "/v1/txn/1.1", "/health/"] {
        let reply = http.call(&format!("GET {path}"), "").await;
        reply.assert_error(401, "login is needed");
        assert_eq!(reply.header("www-authenticate"), Some("Basic realm=\"synod\""));
    }
    for line in ["GET /health", "GET /ready"] {
        assert_eq!(http.call(line, "").await.status, 200);
    }

    // A browser adds a saved password to the requests of any page.
    let foreign = format!("{login}\r\nOrigin: https://evil.example");
    http.call_with("GET /v1/kv/", &foreign, "").await.assert_error(403, "another site");

    for _ in 0..5 {
        http.call_with("GET /v1/kv/a", &login, "").await.assert_error(404, "key");
        http.call_with("GET /", &basic("app", "guess"), "").await.assert_error(401, "no user");
    }
    assert_eq!(http.line().await, None);

    Redis::connect(served.redis).await.call("auth app guess").await;
    let mut http = Http::connect(served.http).await;
    let metrics = String::from_utf8(http.call_with("GET /metrics", &login, "").await.body).unwrap();
    for (protocol, count) in [("http", 5), ("redis", 1)] {
        assert!(metrics.contains(&format!(r#"protocol="{protocol}",cause="login"}} {count}"#)));
    }
    for count in [r#""ok"} 5"#, r#""refused"} 1"#] {
        assert!(metrics.contains(&format!(r#"protocol="http",command="get",result={count}"#)));
    }
}

#[tokio::test]
async fn role_and_prefixes_hold_on_every_route() {
    let cluster = Cluster::start().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.toml");
    let reader = add_user(&file, "reader", Role::Read, &[]);
    let app = add_user(&file, "app", Role::Write, &["app/"]);
    let monitor = add_user(&file, "monitor", Role::Monitor, &[]);
    let served = cluster.gateway(Users::load(&file).unwrap());
    let mut http = Http::connect(served.http).await;

    assert_eq!(http.call_with("GET /metrics", &monitor, "").await.status, 200);
    for line in ["GET /v1/kv/a", "GET /v1/kv/", "GET /v1/watch", "GET /v1/txn/1.1"] {
        http.call_with(line, &monitor, "").await.assert_error(403, "only monitor");
    }

    let own = json!({"put": "app/a", "value": "1"});
    for (line, body) in [
        ("GET /v1/kv/a", json!(0)),
        ("PUT /v1/kv/a", json!(0)),
        ("DELETE /v1/kv/a", json!(0)),
        ("GET /v1/kv/?prefix=app", json!(0)),
        ("GET /v1/kv/?after=app/", json!(0)),
        ("GET /v1/watch?prefix=app", json!(0)),
        ("POST /v1/txn", json!({"then": [own, {"get": "a"}]})),
        ("POST /v1/txn", json!({"if": [{"key": "a", "exists": false}], "then": [own]})),
        ("POST /v1/txn/1.1", json!(0)),
    ] {
        http.call_with(line, &app, body.to_string()).await.assert_error(403, "under `app/`");
    }

    let read = json!({"then": [{"get": "app/a"}]});
    let write = json!({"then": [own]}).to_string();
    for line in ["PUT /v1/kv/app/a", "DELETE /v1/kv/app/a", "POST /v1/txn", "POST /v1/txn/1.1"] {
        http.call_with(line, &reader, &write).await.assert_error(403, "only read");
    }
    assert_eq!(cluster.client.get_many(["a", "app/a"]).await.unwrap(), [None, None]);

    cluster.client.put("a", "secret").await.unwrap();
    http.call_with("POST /v1/txn", &app, &write).await.json(200);
    let page = http.call_with("GET /v1/kv/?prefix=app/&after=", &app, "").await.json(200);
    assert_eq!(page["entries"][0]["key"], "app/a");
    let reply = http.call_with("POST /v1/txn", &reader, read.to_string()).await;
    assert_eq!(reply.json(200)["results"][0]["value"], "1");
}

#[tokio::test]
async fn watch_and_unfinished_write_end_when_their_user_is_removed() {
    let cluster = Cluster::start().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.toml");
    let login = add_user(&file, "app", Role::Write, &[]);
    let served = cluster.gateway(Users::load(&file).unwrap());
    let mut http = Http::connect(served.http).await;
    assert_eq!(http.call_with("GET /v1/watch", &login, "").await.status, 200);

    let mut put = Http::connect(served.http).await;
    let expect = "Expect: 100-continue";
    put.send(format!("PUT /v1/kv/a HTTP/1.1\r\n{login}\r\n{expect}\r\nContent-Length: 1\r\n\r\n"))
        .await;
    assert_eq!(put.reply().await.status, 100);

    std::fs::write(&file, "").unwrap();
    let mut other = Http::connect(served.http).await;
    let refusal = async {
        while other.call_with("GET /", &login, "").await.status != 401 {
            sleep(Duration::from_millis(100)).await;
        }
    };
    within_timeout(refusal).await;

    put.send("x").await;
    put.reply().await.assert_error(401, "no user");
    let end = http.change().await;
    assert_eq!(end.name, "end");
    assert!(end.data["error"].as_str().unwrap().contains("no user"));
    assert!(http.event().await.is_none());
}
