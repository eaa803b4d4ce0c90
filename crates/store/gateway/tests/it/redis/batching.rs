//! Commands that share a transaction, and large ones.

use futures_util::future::join_all;
use gateway::users::Users;

use super::{check, start};
use crate::{fixture::Cluster, redis_client::Redis};

const INCR_SCRIPT: &str = "eval \"return redis.call('incr', KEYS[1])\" 1 n";
/// Reaches the limit on time long before that on steps.
#[cfg(feature = "scripts")]
const SLOW_LOOP: &str = "local a = ('a'):rep(1e6) local b = a .. 'b' while a < b do end";

/// Returns the version of the key `n`, which grows by one with each commit that writes it.
async fn commits(cluster: &Cluster) -> u64 {
    cluster.client.transactions().get_many(vec!["n".into()]).await.unwrap()[0].version.0
}

#[tokio::test]
async fn pipeline_shares_commits_whatever_its_commands() {
    let (cluster, _served, mut redis) = start().await;
    let mut repeated = vec![
        "incrbyfloat n 1",
        "incr n;expire n 600 nx",
        "setnx n 0;incr n",
        "incr text;incr n",
        "multi;incr n;expire n 600;exec",
        "multi;set n 0 ex 600 nx;incr n;pttl n;exec",
    ];
    if cfg!(feature = "scripts") {
        repeated.push(INCR_SCRIPT);
    }

    for commands in repeated {
        redis.call("mset n 0 text x").await;
        let before = commits(&cluster).await;
        redis.pipeline(&commands.split(';').collect::<Vec<_>>().repeat(200)).await;
        assert_eq!(redis.call("get n").await, "$200", "{commands}");
        let count = commits(&cluster).await - before;
        assert!(count < 50, "{commands}: {count} commits");
    }
}

#[tokio::test]
async fn clients_of_one_key_share_commits_and_each_gets_its_own_reply() {
    let (cluster, first, _) = start().await;
    let gateways = [first, cluster.gateway(Users::everybody())];
    let line = if cfg!(feature = "scripts") { INCR_SCRIPT } else { "incrbyfloat n 1" };

    let clients = gateways.iter().cycle().take(32).map(async |served| {
        let mut redis = Redis::connect(served.redis).await;
        let mut sums = Vec::new();
        while sums.len() < 20 {
            let reply = redis.call(line).await;
            if !reply.starts_with("-TRYAGAIN") {
                sums.push(reply[1..].parse::<u64>().expect(&reply));
            }
        }
        assert!(sums.is_sorted());
        sums
    });

    let mut sums = join_all(clients).await.concat();
    sums.sort_unstable();
    assert_eq!(sums, (1..=640).collect::<Vec<_>>());
    let count = commits(&cluster).await;
    assert!(count < 320, "{count} commits");
}

#[cfg(feature = "scripts")]
#[tokio::test]
async fn timing_script_that_exceeds_a_limit_does_not_affect_those_that_share_its_transaction() {
    let (_cluster, _served, mut redis) = start().await;
    let large = "for i = 1, 3 do redis.call('setrange', i, 1e6, 1) end";
    for excess in ["while true do end", SLOW_LOOP, large] {
        let bad = format!("eval \"redis.call('incrby', KEYS[1], 100) {excess}\" 1 n");
        let replies = redis.pipeline(&["set n 0", INCR_SCRIPT, &bad, INCR_SCRIPT, "get n"]).await;
        assert!(replies[2].starts_with("-ERR not applied"), "{replies:?}");
        assert_eq!([&replies[..2], &replies[3..]].concat(), ["+OK", ":1", ":2", "$2"]);
    }
}

#[cfg(feature = "scripts")]
#[tokio::test]
async fn timing_slow_scripts_of_a_block_share_one_limit_and_delay_no_earlier_block() {
    let (cluster, _served, mut redis) = start().await;
    let slow = format!("eval \"{SLOW_LOOP}\" 1 n");
    let lines = [INCR_SCRIPT, "multi", &slow, &slow, &slow, "exec"];
    let started_at = std::time::Instant::now();
    let (replies, ()) = tokio::join!(redis.pipeline(&lines), async {
        while commits(&cluster).await == 0 {
            assert!(started_at.elapsed().as_secs() < 3, "the first script waits for the others");
        }
    });
    assert_eq!(replies[5], format!("*3{}", " -ERR not applied: the script exceeds 3s".repeat(3)));
    assert!(started_at.elapsed().as_secs() < 8);
}

#[cfg(feature = "scripts")]
#[tokio::test]
async fn script_lists_the_keys_that_its_pipeline_has_written() {
    let (_cluster, _served, mut redis) = start().await;
    let lines = ["set a 1", "eval \"return redis.call('keys', '*')\" 0"];
    assert_eq!(redis.pipeline(&lines).await, ["+OK", "*1 $a"]);
}

#[tokio::test]
async fn timing_ten_thousand_keys_fit_into_one_command_or_transaction() {
    let (_cluster, _served, mut redis) = start().await;
    let keys: Vec<_> = (0..10_000).map(|n| format!("session:{n:08}")).collect();
    let all = keys.join(" ");
    check(&mut redis, &format!("mset {} 0 => +OK", keys.join(" 0 "))).await;
    // The first has a direct form, and the second has none.
    for (command, reply) in [("set KEY 1 ex 600", " +OK"), ("incrbyfloat KEY 1", " $2")] {
        let mut lines = vec![format!("watch {all}"), "multi".into()];
        lines.extend(keys.iter().map(|key| command.replace("KEY", key)).chain(["exec".into()]));
        let exec = redis.pipeline(&lines).await.pop().unwrap();
        assert!(exec == format!("*10000{}", reply.repeat(10_000)), "{command}: {exec:.200}");
    }
    assert_eq!(redis.call(&format!("mget {all}")).await.matches(" $2").count(), 10_000);
    assert_eq!(redis.call(&format!("del {all}")).await, ":10000");
}
