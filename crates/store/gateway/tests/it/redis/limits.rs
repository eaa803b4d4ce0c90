//! Bad and oversized input.

use datastore::MAX_VALUE;
use protocol::Rng;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{check, start};
use crate::redis_client::{Redis, encode};

#[tokio::test]
async fn oversized_command_is_refused_and_the_connection_goes_on() {
    let (_cluster, _served, mut redis) = start().await;
    let value = "v".repeat(MAX_VALUE);
    let many = |command: &str, count| {
        format!("{command}{}", (0..count).map(|n| format!(" {n}")).collect::<String>())
    };
    let lines = [
        (format!("set big {value}"), "+OK"),
        (format!("set a {value}x"), "-ERR string exceeds maximum allowed size"),
        ("append big x".into(), "-ERR string exceeds maximum allowed size"),
        ("setbit a 4294967295 1".into(), "-ERR string exceeds maximum allowed size"),
        (format!("mset a {value} b {value} c {value} d {value}"), "-ERR a command may have"),
        (many("del", 200_000), "-ERR a command may have"),
        (format!("mset a {value} b {value}"), "-ERR not applied: a transaction may have 1 MiB"),
        (format!("mget{}", " big".repeat(3)), "*3 $vvv"),
        (format!("mget{}", " big".repeat(1000)), "-ERR not applied"),
        ("incrbyfloat f 1e999999999".into(), "-ERR value is not a valid float"),
        ("exists a big".into(), ":1"),
    ];

    for (line, expected) in lines {
        let reply = redis.call(&line).await;
        assert!(reply.starts_with(expected), "{line:.40}: {reply:.200}");
    }
}

#[tokio::test]
async fn violation_of_the_protocol_closes_the_connection_after_the_earlier_replies() {
    let (_cluster, served, mut other) = start().await;
    let long_line = "x".repeat(65_537);
    let not_http = "-ERR Protocol error: this port speaks Redis, not HTTP";
    for (input, error) in [
        ("*1\r\n*1\r\n", "-ERR Protocol error: expected '$', got '*'"),
        ("*1\r\n$1073741824\r\n", "-ERR Protocol error: invalid bulk length"),
        ("*x\r\n", "-ERR Protocol error: invalid multibulk length"),
        ("get 'a\r\n", "-ERR Protocol error: unbalanced quotes in request"),
        ("get 'a'b\r\n", "-ERR Protocol error: unbalanced quotes in request"),
        (&long_line, "-ERR Protocol error: too big inline request"),
        // What a web page can make a browser send.
        ("POST / HTTP/1.1\r\n\r\nset a 1\r\n", not_http),
        ("SET a HTTP/1.1\r\nHost: localhost\r\n\r\n", not_http),
        ("Host: localhost\r\n\r\nset a 1\r\n", not_http),
    ] {
        let mut redis = Redis::connect(served.redis).await;
        redis.send(format!("ping\r\n{input}").as_bytes()).await;
        assert_eq!(redis.reply().await.unwrap(), "+PONG");
        assert!(redis.reply().await.unwrap().starts_with(error), "{error}");
        assert_eq!(redis.reply().await, None);
    }

    check(&mut other, "exists a => :0").await;
    other.send(br#"mget #a 'it\'s'"#).await;
    other.send(b"\necho a\" \\x41\\n\\\"\"\n").await;
    assert_eq!(other.reply().await.unwrap(), "*2 $-1 $-1");
    assert_eq!(other.reply().await.unwrap(), r#"$a\x20A\n\""#);
}

#[tokio::test]
async fn client_that_reads_nothing_stops_only_its_own_commands() {
    let (_cluster, served, mut other) = start().await;
    other.call(&format!("set big {}", "v".repeat(MAX_VALUE))).await;
    let mut deaf = Redis::connect(served.redis).await;
    deaf.send("get big\r\nincr n\r\n".repeat(64).as_bytes()).await;
    for _ in 0..200 {
        assert!(other.call("incr other").await.starts_with(':'));
    }
    let executed: u64 = other.call("incrby n 0").await[1..].parse().unwrap();
    assert!(executed < 32, "{executed} MiB of replies are buffered");
    for n in 1..=64 {
        assert_eq!(deaf.reply().await.unwrap().len(), 1 + MAX_VALUE);
        assert_eq!(deaf.reply().await.unwrap(), format!(":{n}"));
    }
}

#[test]
fn damaged_requests_never_stop_the_server() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (_cluster, served, mut other) = runtime.block_on(start());
    let commands =
        ["set a 1 px 9", "getrange a -9 9", "bitcount a 3 -3 bit", "keys [^\\a-", "hello 3"];
    let valid = commands.map(|line| encode(&line.split(' ').collect::<Vec<_>>())).concat();

    simulator::seeds(200, |seed| {
        let mut rng = Rng::new(seed);
        let mut bytes = valid.clone();
        for _ in 0..=rng.below(3) {
            let byte = b"*$-019\r\n\0\xFF"[rng.below(10) as usize];
            let offset = rng.below(valid.len() as u64) as usize;
            bytes[offset] = byte;
        }

        runtime.block_on(async {
            let mut redis = Redis::connect(served.redis).await;
            for piece in bytes.chunks(1 + rng.below(40) as usize) {
                let _ = redis.0.write_all(piece).await;
            }
            let _ = redis.0.shutdown().await;
            let _ = redis.0.read_to_end(&mut Vec::new()).await;
            assert_eq!(other.call("ping").await, "+PONG");
        });
    });
}
