//! The Redis server: commands, transactions and pipelines.

mod batching;
mod differential;
mod failures;
mod limits;
#[cfg(feature = "scripts")]
mod outage;
mod scripts;
mod users;

use std::collections::BTreeSet;

use cluster::{Bytes, KeyRange};
use futures_util::future::join_all;
use gateway::users::Users;

use crate::{
    fixture::{Cluster, Served, within_timeout},
    redis_client::Redis,
};

async fn start() -> (Cluster, Served, Redis) {
    let cluster = Cluster::start().await;
    let served = cluster.gateway(Users::everybody());
    let redis = Redis::connect(served.redis).await;
    (cluster, served, redis)
}

/// Runs lines of the form `COMMAND => REPLY`. A reply that ends in `...` is a prefix.
async fn check(redis: &mut Redis, script: &str) {
    for line in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (command, expected) = line.rsplit_once(" => ").unwrap();
        let reply = redis.call(command).await;
        let is_right = expected
            .strip_suffix("...")
            .map_or(reply == expected, |prefix| reply.starts_with(prefix));
        assert!(is_right, "{command}\n expected {expected}\n got      {reply}");
    }
}

#[tokio::test]
async fn database_0_is_the_store_and_the_others_are_apart() {
    let (cluster, _served, mut redis) = start().await;
    cluster.client.put("from-rust", "1").await.unwrap();
    check(
        &mut redis,
        "
        get from-rust => $1
        set a zero => +OK
        select 15 => +OK
        get a => $-1
        set a fifteen => +OK
        keys * => *1 $a
        copy a b db 0 => :1
        select 0 => +OK
        keys * => *3 $a $b $from-rust
        dbsize => :3",
    )
    .await;
    assert_eq!(cluster.client.get("a").await.unwrap().unwrap(), "zero");

    assert_eq!(redis.call("flushdb").await, "+OK");
    let all = async || {
        cluster.client.list(KeyRange::prefix("")).await.unwrap().into_keys().collect::<Vec<_>>()
    };
    assert_eq!(all().await, [Bytes::from_static(b"\xFFd\x0Fa")]);

    assert_eq!(redis.call("flushall").await, "+OK");
    assert_eq!(all().await, Vec::<Bytes>::new());
}

#[tokio::test]
async fn deadline_follows_its_value_and_deletes_it() {
    let (cluster, _served, mut redis) = start().await;
    check(
        &mut redis,
        "
        set a 1 exat 4000000000 => +OK
        incr a => :2
        set a 5 keepttl => +OK
        incrbyfloat a 0.1 => $5.1
        incrbyfloat a 0.2 => $5.3
        incrbyfloat a 0.000000000000000005 => $5.30000000000000001
        incrbyfloat a -0.000000000000000005 => $5.3
        rename a b => +OK
        expiretime b => :4000000000
        expireat b 3900000000 gt => :0
        expireat b 3900000000 lt => :1
        pexpiretime b => :3900000000000
        persist b => :1
        persist b => :0
        ttl b => :-1
        pexpireat b 9223372036854775807 => :1
        get b => $5.3",
    )
    .await;

    let mut watch = cluster.client.watch(KeyRange::single("b"), None).await.unwrap();
    assert_eq!(redis.call("pexpire b 20").await, ":1");
    while cluster.client.get("b").await.unwrap().is_some() {
        within_timeout(watch.next()).await.unwrap();
    }
    assert_eq!(redis.call("ttl b").await, ":-2");
}

#[tokio::test]
async fn pipeline_has_the_replies_of_its_commands_one_by_one() {
    let (_cluster, _served, mut redis) = start().await;
    for (commands, replies) in [
        ("set a 1,incr a,get a,append a x,getdel a,ping", "+OK,:2,$2,:2,$2x,+PONG"),
        ("incrby big 999999999999999999,ping", ":999999999999999999,+PONG"),
        // The condition depends on an earlier command of the pipeline.
        ("set b 1,setnx b 2,get b", "+OK,:0,$1"),
        // One command aborts the batch.
        (
            "incr c,set d 007,incr d,incr c",
            ":1,+OK,-ERR value is not an integer or out of range,:2",
        ),
    ] {
        assert_eq!(
            redis.pipeline(&commands.split(',').collect::<Vec<_>>()).await.join(","),
            replies
        );
    }
}

#[tokio::test]
async fn exec_fails_after_any_change_of_a_watched_key() {
    let (_cluster, served, mut redis) = start().await;
    let mut other = Redis::connect(served.redis).await;

    for (change, exec) in [
        (&["set w 1", "del w"][..], "*-1"),
        (&["set w 1"], "*-1"),
        (&["get w", "setnx w 2"], "*2 +OK :1"),
        (&["expire w 1000"], "*-1"),
    ] {
        // The first has a direct form, and the second has none.
        for write in ["setnx x 1", "setrange x 0 1"] {
            other.pipeline(&["select 1", "del x", "select 0"]).await;
            if change.contains(&"del w") {
                other.call("del w").await;
            }

            assert_eq!(redis.call("watch w").await, "+OK");
            other.pipeline(change).await;
            let replies =
                redis.pipeline(&["multi", "select 1", write, "exec", "exists x", "select 0"]).await;
            let exists = if exec == "*-1" { ":0" } else { ":1" };
            assert_eq!(replies[3..5], [exec, exists], "{change:?}");
        }
    }
}

#[tokio::test]
async fn error_while_queueing_discards_the_transaction_and_one_while_running_does_not() {
    let (_cluster, _served, mut redis) = start().await;
    let long_key = "k".repeat(2000);
    let undecodable_key = "k".repeat(2 << 20);
    check(
        &mut redis,
        &format!(
            "
        watch {undecodable_key} a => -ERR ...
        multi => +OK
        set a 1 => +QUEUED
        exec => -EXECABORT ...
        multi => +OK
        set a 1 => +QUEUED
        hset h f v => -ERR unknown command 'hset': Synod does not offer hashes
        keys * => -ERR Command not allowed inside a transaction
        exec => -EXECABORT ...
        watch {long_key} => -ERR a key may have at most 1024 bytes
        multi => +OK
        set a 1 => +QUEUED
        exec => -EXECABORT ...
        multi => +OK
        append a x => +QUEUED
        incr a => +QUEUED
        get a => +QUEUED
        exec => *3 :1 -ERR value is not an integer or out of range $x"
        ),
    )
    .await;
}

#[tokio::test]
async fn concurrent_commands_of_the_general_form_lose_no_update() {
    let (_cluster, served, mut redis) = start().await;
    join_all((0..8).map(async |_| {
        let mut redis = Redis::connect(served.redis).await;
        for _ in 0..10 {
            // On a busy machine an attempt can time out, and then says so.
            let add =
                async { while redis.call("incrbyfloat n 0.5").await.starts_with("-TRYAGAIN") {} };
            within_timeout(add).await;
        }
    }))
    .await;
    assert_eq!(redis.call("get n").await, "$40");
}

#[tokio::test]
async fn scan_finds_every_key_also_with_the_cursor_of_another_gateway() {
    let (cluster, _served, mut redis) = start().await;
    let keys: BTreeSet<_> = (0..500).map(|n| format!("user:{n}")).collect();
    let pairs: String = keys.iter().map(|key| format!(" {key} v")).collect();
    redis
        .pipeline(&[
            &format!("mset other v {pairs}"),
            "select 1",
            &format!("mset {pairs}"),
            "select 0",
        ])
        .await;

    let elsewhere = cluster.gateway(Users::everybody());
    let first = Redis::connect(elsewhere.redis).await.call("scan 0").await;
    let foreign = &first.split(' ').nth(1).unwrap()[1..];
    check(&mut redis, &format!("scan {foreign} => -ERR invalid cursor: it is of another node..."))
        .await;

    let mut cursor = "0".to_owned();
    let mut found = BTreeSet::new();
    loop {
        assert!(cursor.parse::<u64>().unwrap() < 1 << 53);
        let reply = redis.call(&format!("scan {cursor} match *s[a-e]r:?* count 70")).await;
        let mut strings =
            reply.split(' ').filter_map(|item| item.strip_prefix('$').map(str::to_owned));
        cursor = strings.next().unwrap();
        found.extend(strings);
        if cursor == "0" {
            break;
        }
    }

    assert_eq!(found, keys);
    assert_eq!(redis.call("dbsize").await, ":501");
}

#[tokio::test]
async fn key_of_database_0_cannot_lie_in_another_database() {
    let (_cluster, _served, mut redis) = start().await;
    let refusal = "-ERR a key that begins with the bytes FF 64 01";
    for (inline, start) in [
        (r#"set "\xff\x64\x01k" 1"#, refusal),
        (r#"get "\xff\x64\x0fk""#, refusal),
        (r#"mset "\xff\x64\x00k" 1 "\xff\x64\x10k" 1 "\xff\x64" 1"#, "+OK"),
        ("dbsize", ":3"),
        ("select 1", "+OK"),
        (r#"set "\xff\x64\x02k" 1"#, "+OK"),
        (r#"copy "\xff\x64\x02k" "\xff\x64\x02k" db 0"#, refusal),
        ("dbsize", ":1"),
    ] {
        redis.send(format!("{inline}\r\n").as_bytes()).await;
        let reply = redis.reply().await.unwrap();
        assert!(reply.starts_with(start), "{inline}: {reply}");
    }
}

#[tokio::test]
async fn every_listed_command_answers_any_number_of_arguments() {
    let (_cluster, served, mut redis) = start().await;
    let list = redis.call("command list").await;
    for name in list.split(' ').filter_map(|item| item.strip_prefix('$')) {
        for count in 0..6 {
            let line = name.replace('|', " ") + &" 1".repeat(count);
            let reply = Redis::connect(served.redis).await.call(&line).await;
            assert!(!reply.contains("unknown command"), "{line}: {reply}");
        }
    }
}
