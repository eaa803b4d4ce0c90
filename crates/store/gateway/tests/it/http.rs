//! The HTTP API, against a cluster of three nodes.

mod access;
pub mod client;
mod limits;

use cluster::{Bytes, Config, Node};
use gateway::users::Users;
use net::Addr;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::fixture::{Cluster, Served, TIMEOUT};
use client::Http;

/// Starts a cluster with a gateway that admits everybody, and connects to it.
async fn start() -> (Cluster, Served, Http) {
    let cluster = Cluster::start().await;
    let served = cluster.gateway(Users::everybody());
    let mut http = Http::connect(served.http).await;
    // The first request of a connection must come within 5 s, and later ones within 75 s.
    assert_eq!(http.call("GET /health", "").await.status, 200);
    (cluster, served, http)
}

#[tokio::test]
async fn binary_keys_and_values_are_those_of_the_store() {
    let (cluster, _served, mut http) = start().await;
    let key = Bytes::from_static(b"a//\xff+ b");
    let path = "/v1/kv/a//%FF+%20b";
    http.call(&format!("GET {path}"), "").await.assert_error(404, "key does not exist");
    let written = http.call(&format!("PUT {path}"), b"\0\xfe").await;
    let (value, version) = cluster.client.get_versioned(key.clone()).await.unwrap().unwrap();
    assert_eq!(value, b"\0\xfe"[..]);
    let version = version.0.to_string();
    assert_eq!(written.json(200), json!({"key": {"b64": "YS8v/ysgYg=="}, "version": version}));
    let read = http.call(&format!("GET {path}"), "").await;
    assert_eq!(read.body, value);
    assert_eq!(read.header("etag"), Some(&*format!("\"{version}\"")));
    // A browser must not take a value for a page or a script.
    assert_eq!(read.header("content-type"), Some("application/octet-stream"));
    assert_eq!(read.header("x-content-type-options"), Some("nosniff"));
    for existed in [true, false] {
        assert_eq!(http.call(&format!("DELETE {path}"), "").await.json(200)["deleted"], existed);
    }
    assert_eq!(cluster.client.get(key).await.unwrap(), None);
}

#[tokio::test]
async fn put_of_a_part_or_an_encoding_is_refused() {
    let (cluster, served, mut http) = start().await;
    http.call("PUT /v1/kv/a", "whole").await.json(200);
    for (header, status) in [("Content-Range: bytes 0-1/5", 400), ("Content-Encoding: gzip", 415)] {
        let reply = Http::connect(served.http).await.call_with("PUT /v1/kv/a", header, "xy").await;
        reply.assert_error(status, "not applied");
    }
    assert_eq!(cluster.client.get("a").await.unwrap().unwrap(), "whole");
}

#[tokio::test]
async fn conditional_requests_compare_the_version() {
    let (_cluster, _served, mut http) = start().await;
    let get = "GET /v1/kv/a";
    let put = "PUT /v1/kv/a";
    let delete = "DELETE /v1/kv/a";

    for header in ["If-Match: *", "If-Match: \"0\""] {
        http.call_with(put, header, "0").await.assert_error(412, "not applied");
    }

    let old = http.call_with(put, "If-None-Match: *", "1").await.header("etag").unwrap().to_owned();
    assert_eq!(http.call_with(put, "If-None-Match: *", "0").await.json(412)["key"], "a");
    let if_old = format!("If-Match: {old}");
    let unless_old = format!("If-None-Match: \"x\", {old}");
    assert_eq!(http.call_with(get, &unless_old, "").await.status, 304);

    let new = http.call_with(put, &if_old, "2").await.json(200)["version"].clone();
    for line in [get, put, delete] {
        http.call_with(line, &if_old, "").await.assert_error(412, "`a`");
    }
    http.call_with(put, &unless_old, "0").await.assert_error(400, "If-None-Match: *");
    http.call_with(put, "If-Match: W/\"1\"", "0").await.assert_error(400, "a version is");
    assert_eq!(http.call_with(get, &unless_old, "").await.body, b"2");

    let if_new = format!("If-Match: {}", new.as_str().unwrap());
    assert_eq!(http.call_with(delete, &if_new, "").await.json(200)["deleted"], true);
}

#[tokio::test]
async fn key_with_a_ttl_shows_its_deadline_and_is_deleted() {
    let (_cluster, served, mut http) = start().await;
    http.call("PUT /v1/kv/far?ttl=18446744073709551615s", "").await.json(200);
    let read = http.call("GET /v1/kv/far", "").await;
    assert_eq!(read.header("synod-expires-at"), Some("9999-12-31T23:59:59.999999Z"));
    let mut watch = Http::connect(served.http).await;
    assert_eq!(watch.call("GET /v1/watch?prefix=near", "").await.status, 200);
    http.call("PUT /v1/kv/near?ttl=200ms", "").await.json(200);
    assert!(watch.change().await.data["expires_at"].is_string());
    assert_eq!(watch.change().await.data["change"], "delete");
    assert_eq!(http.call("GET /v1/kv/near", "").await.status, 404);
}

/// Follows `next` from `path`, and returns the entries of each page.
async fn pages(http: &mut Http, path: &str) -> Vec<Vec<Value>> {
    let mut pages = Vec::new();
    let mut next = json!(path);
    while let Some(path) = next.as_str() {
        let page = http.call(&format!("GET {path}"), "").await.json(200);
        pages.push(page["entries"].as_array().unwrap().clone());
        assert!(pages.len() < 10, "the listing does not advance");
        next = page["next"].clone();
    }
    pages
}

fn keys(pages: &[Vec<Value>]) -> Value {
    pages
        .iter()
        .map(|page| page.iter().map(|entry| entry["key"].clone()).collect::<Value>())
        .collect()
}

#[tokio::test]
async fn listing_pages_through_a_prefix_in_order() {
    let (cluster, _served, mut http) = start().await;
    for key in [&b"a"[..], b"p 1", b"p 2&", b"p \xfe", b"p \xff", b"p \xff\0", b"q"] {
        cluster.client.put(key, "v").await.unwrap();
    }

    let listed = pages(&mut http, "/v1/kv/?prefix=p+&limit=2").await;
    let binary = ["cCD+", "cCD/", "cCD/AA=="].map(|b64| json!({"b64": b64}));
    assert_eq!(keys(&listed), json!([["p 1", "p 2&"], binary[..2], binary[2..]]));
    assert_eq!(listed[2][0]["value"], "v");

    let listed = pages(&mut http, "/v1/kv?after=p%20%FF&keys_only=true&limit=1").await;
    assert_eq!(keys(&listed), json!([[binary[2]], ["q"]]));
    assert_eq!(listed[1][0].get("value"), None);

    assert_eq!(keys(&pages(&mut http, "/v1/kv/?prefix=q&after=a").await), json!([["q"]]));
    assert_eq!(keys(&pages(&mut http, "/v1/kv/?prefix=a&after=z").await), json!([[]]));

    // A page ends by size too, and zeros are not sent as six bytes each.
    for key in ["z1", "z2", "z3"] {
        cluster.client.put(key, vec![0; 100 << 10]).await.unwrap();
    }
    let listed = pages(&mut http, "/v1/kv/?prefix=z").await;
    assert_eq!(keys(&listed), json!([["z1", "z2"], ["z3"]]));
    assert!(listed[1][0]["value"]["b64"].is_string());
}

#[tokio::test]
async fn transaction_applies_all_steps_or_none() {
    let (cluster, _served, mut http) = start().await;
    let version = cluster.client.put("a", "x").await.unwrap().0.to_string();

    let conditions = json!([
        {"key": "a", "version": version}, {"key": "a", "value": "x"},
        {"key": "a", "exists": true}, {"key": "b", "exists": false},
    ]);
    let steps = json!([
        {"get": "a"}, {"put": "b", "value": {"b64": "/w=="}}, {"append": "b", "value": "!"},
        {"get": "b"}, {"add": "n", "by": -2}, {"expire": "n", "ttl": "1h30m"}, {"delete": "a"},
        {"get": "a"},
    ]);
    let results = json!([
        {"key": "a", "value": "x", "version": version}, {"key": "b", "written": true},
        {"key": "b", "written": true}, {"key": "b", "value": {"b64": "/yE="}},
        {"key": "n", "sum": "-2"}, {"key": "n", "deadline_set": true},
        {"key": "a", "deleted": true}, {"key": "a", "value": null},
    ]);
    let reply = http.txn(json!({"if": conditions, "then": steps})).await;
    assert_eq!(reply.json(200), json!({"committed": true, "results": results}));

    let put = json!({"put": "c", "value": "1"});
    for condition in conditions.as_array().unwrap() {
        let reply = http.txn(json!({"if": [condition], "then": [put]})).await;
        assert_eq!(reply.json(409)["key"], condition["key"]);
    }

    for step in [
        json!({"add": "n", "by": -1, "min": -2}),
        json!({"add": "n", "by": 1, "max": -2}),
        json!({"add": "b", "by": 1}),
    ] {
        assert_eq!(http.txn(json!({"then": [put, step]})).await.json(409)["key"], step["add"]);
    }

    assert_eq!(cluster.client.get_many(["c", "n"]).await.unwrap(), [None, Some("-2".into())]);
}

#[tokio::test]
async fn malformed_requests_are_refused_with_their_cause() {
    let (cluster, _served, mut http) = start().await;
    let long_key = format!("PUT /v1/kv/{}", "k".repeat(1025));
    for (line, status, cause) in [
        ("PUT /v1/kv/a?tll=5s", 400, "`tll` is no parameter here; use ttl"),
        ("PUT /v1/kv/a?ttl=5s&ttl=6s", 400, "only once"),
        ("PUT /v1/kv/a?ttl=5", 400, "unit"),
        ("PUT /v1/kv/a?ttl=0s", 400, "above 0"),
        ("PUT /v1/kv/a?ttl=18446744073709551615d", 400, "a ttl is"),
        (&long_key, 400, "1024 bytes"),
        ("GET /v1/kv/?limit=0", 400, "1 to 1000"),
        ("GET /v1/kv/?keys_only=1", 400, "true or false"),
        ("GET /v1/txn/7", 400, "not a transaction handle"),
        ("POST /v1/kv/a", 405, "Allow"),
        ("DELETE /v1/kv/", 405, "Allow"),
        ("GET /v2", 404, "/v1/openapi.json"),
    ] {
        http.call(line, "").await.assert_error(status, cause);
    }

    let many = format!(r#"{{"then":[{}{{}}]}}"#, "{},".repeat(600_000));
    let long_field = format!(r#"{{"{}":1}}"#, "x".repeat(1 << 20));
    for (body, cause) in [
        ("then", "not a transaction"),
        ("{}", "needs a step"),
        (r#"{"then":[{"get":"a"}],"else":[]}"#, "unknown field `else`"),
        (r#"{"then":[{"put":"a"}]}"#, "put with value"),
        (r#"{"then":[{"put":"a","value":"1","ttl":"1s"}]}"#, "a step is"),
        (r#"{"then":[{"get":"a","delete":"a"}]}"#, "a step is"),
        (r#"{"then":[{"get":{"b64":"!"}}]}"#, "base64"),
        (r#"{"if":[{"key":"a"}],"then":[{"get":"a"}]}"#, "a condition has"),
        (&many, "a step is"),
        (&long_field, "unknown field"),
    ] {
        http.call("POST /v1/txn", body).await.assert_error(400, cause);
    }

    assert_eq!(cluster.client.get("a").await.unwrap(), None);
}

#[tokio::test]
async fn watch_resumes_at_another_gateway_without_a_gap_or_a_repeat() {
    let (cluster, _served, mut http) = start().await;
    let reply = http.call("GET /v1/watch?prefix=w", "").await;
    assert_eq!(reply.header("content-type"), Some("text/event-stream"));
    let beginning = format!("Last-Event-ID: {}", http.event().await.unwrap().id);

    cluster.client.put("other", "0").await.unwrap();
    let version = cluster.client.put("w", "1\n").await.unwrap().0.to_string();
    cluster.client.append("w", "2").await.unwrap();
    cluster.client.delete("w").await.unwrap();
    let first = http.change().await;
    assert_eq!(first.name, "message");
    assert_eq!(
        first.data,
        json!({"change": "put", "key": "w", "value": "1\n", "version": version})
    );

    let other = cluster.gateway(Users::everybody());
    let after_first = format!("Last-Event-ID: {}", first.id);
    let all = ["put", "append", "delete"];
    for (header, expected) in [(&beginning, &all[..]), (&after_first, &all[1..])] {
        let mut http = Http::connect(other.http).await;
        http.call_with("GET /v1/watch?prefix=x", header, "").await.assert_error(410, "prefix");
        http.call_with("GET /v1/watch", "Last-Event-ID: 7", "").await.assert_error(400, "id");
        assert_eq!(http.call_with("GET /v1/watch?prefix=w", header, "").await.status, 200);
        for kind in expected {
            assert_eq!(http.change().await.data["change"], *kind);
        }
    }
}

#[tokio::test]
#[ignore = "long"]
async fn watch_reports_progress_only_while_it_is_current() {
    let (mut cluster, served, mut http) = start().await;
    http.call("GET /v1/watch?prefix=w", "").await;
    let beginning = format!("Last-Event-ID: {}", http.event().await.unwrap().id);
    let mut resumed = Http::connect(served.http).await;
    resumed.call_with("GET /v1/watch?prefix=w", &beginning, "").await;
    assert_eq!(resumed.event().await.unwrap().name, "progress");
    cluster.client.put("w", "1").await.unwrap();
    let mut behind = Http::connect(served.http).await;
    behind.call_with("GET /v1/watch?prefix=w", &beginning, "").await;
    assert_eq!(behind.event().await.unwrap().name, "message");
    for node in cluster.nodes.split_off(1) {
        node.shutdown().await.unwrap();
    }
    assert_eq!(behind.change().await.name, "stalled");
    assert_eq!(behind.event().await.unwrap().name, "stalled");
}

#[tokio::test]
#[ignore = "long"]
async fn without_a_majority_reads_fail_and_a_transaction_is_resolved_later() {
    let (mut cluster, served, mut http) = start().await;
    let add = json!({"then": [{"add": "a", "by": 1}, {"add": "b", "by": 1}]});
    http.txn(add.clone()).await.json(200);
    let never_sent = http.call("GET /v1/txn/999-1.1", "").await.json(200);
    assert_eq!(never_sent["status"], "unknown");
    // An abort under an id that was never issued would never expire.
    for line in ["POST /v1/txn/999-1.1@0,1", "GET /v1/txn/999-1.1@0,1"] {
        assert_eq!(http.call(line, "").await.json(200)["status"], "unknown", "{line}");
    }
    let addrs: Vec<_> = cluster.nodes.iter().map(|node| Addr::from(node.addr())).collect();
    for node in cluster.nodes.split_off(1) {
        node.shutdown().await.unwrap();
    }
    let call = async |line| Http::connect(served.http).await.call(line, "").await;
    let (txn, put, get, list, watch) = tokio::join!(
        http.txn(add),
        call("PUT /v1/kv/a"),
        call("GET /v1/kv/a"),
        call("GET /v1/kv/"),
        call("GET /v1/watch"),
    );
    assert_eq!([get.status, list.status, watch.status], [503; 3]);
    // Whether the write has reached a leader depends on the node that is left.
    put.assert_error(put.status, if put.status == 503 { "not applied" } else { "outcome unknown" });
    let path = txn.json(504)["outcome"].as_str().unwrap().to_owned();
    http.call(&format!("GET {path}"), "").await.assert_error(504, &path);

    let config = Config::new(cluster.dir.path().join("2"));
    let config = Config { listen: addrs[1].clone(), join: addrs[..1].into(), ..config };
    cluster.nodes.push(Node::start(config).await.unwrap());
    let resolve = async {
        loop {
            let reply = http.call(&format!("POST {path}"), "").await;
            if reply.status != 504 {
                return reply.json(200)["status"].clone();
            }
        }
    };
    let status = timeout(TIMEOUT, resolve).await.unwrap();
    let is_applied = cluster.client.get("b").await.unwrap().unwrap() == "2";
    assert_eq!(status, if is_applied { "committed" } else { "aborted" });
    assert_eq!(http.call(&format!("GET {path}"), "").await.json(200)["status"], status);
}

#[tokio::test]
async fn every_operation_of_the_openapi_description_has_a_route() {
    let (_cluster, served, mut http) = start().await;
    let description = http.call("GET /v1/openapi.json", "").await.json(200);
    let paths = description["paths"].as_object().unwrap();
    assert_eq!(paths.len(), 11);
    for (path, item) in paths {
        let path = path.replace(['{', '}'], "");
        let reply = Http::connect(served.http).await.call(&format!("PATCH {path}"), "").await;
        reply.assert_error(405, "Allow");
        let allowed = reply.header("allow").unwrap().to_lowercase();
        for method in ["get", "put", "post", "delete"] {
            assert_eq!(allowed.contains(method), item.get(method).is_some(), "{method} {path}");
        }
    }
}
