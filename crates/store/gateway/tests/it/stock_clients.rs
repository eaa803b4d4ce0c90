//! A library with its default settings repeats no write and ends no watch because of how the gateway answers.
//! These tests run in virtual time.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::site::{Lines, Site};

/// The time in which a write is answered, as the manual says.
const REPLY_TIME: Duration = Duration::from_millis(4500);

/// Sends `commands` at once, and returns their replies, which must all come in time.
async fn answered_in_time(redis: &mut Lines, commands: &[&str]) -> Vec<String> {
    let sent_at = Instant::now();
    redis.send(&commands.join("\r\n")).await;
    let mut replies = Vec::new();
    for _ in commands {
        replies.push(redis.next().await.unwrap());
    }
    assert!(sent_at.elapsed() <= REPLY_TIME, "{:?}: {:?}", sent_at.elapsed(), replies.first());
    replies
}

#[virtual_time::test]
async fn each_kind_of_write_is_answered_in_time_while_the_store_is_silent() {
    let pipelines: [&[&str]; 7] = [
        &["INCR n"],
        &["INCRBYFLOAT n 1"],
        &["MULTI", "INCR n", "APPEND k v", "EXEC"],
        &["INCR n"; 300],
        &["INCR n", "DBSIZE"],
        &["INCR n", "SELECT 0", "GET k", "WATCH k", "INCRBYFLOAT n 1"],
        &["SET lock me NX", "SELECT 0", "SET lock me NX"],
    ];
    for pipeline in pipelines {
        let site = Site::start().await;
        let mut redis = site.redis().await;
        site.faults.isolate("gateway");
        // The second round also waits for the outcome of the first.
        for _ in 0..2 {
            answered_in_time(&mut redis, pipeline).await;
        }
    }
}

#[virtual_time::test]
async fn pipeline_that_arrives_in_parts_has_one_time_limit() {
    let site = Site::start().await;
    let mut redis = site.redis().await;
    site.faults.isolate("gateway");

    let sent_at = Instant::now();
    for _ in 0..2 {
        redis.send("INCR n").await;
        sleep(Duration::from_millis(1)).await;
    }
    for _ in 0..2 {
        redis.next().await.unwrap();
    }
    assert!(sent_at.elapsed() <= REPLY_TIME, "{:?}", sent_at.elapsed());

    site.faults.rejoin("gateway");
    sleep(Duration::from_secs(15)).await;
    assert_eq!(redis.call("SET k w").await.unwrap(), "+OK");
}

#[virtual_time::test]
async fn time_counts_the_wait_behind_other_connections() {
    let site = Site::start().await;
    let mut connections = Vec::new();
    for _ in 0..20 {
        connections.push(site.redis().await);
    }

    site.faults.isolate("gateway");
    let rounds = (0..).zip(&mut connections).map(async |(number, redis)| {
        sleep(number * Duration::from_millis(300)).await;
        answered_in_time(redis, &["INCRBYFLOAT n 1"]).await.remove(0)
    });
    let replies = join_all(rounds).await;

    site.faults.rejoin("gateway");
    sleep(Duration::from_secs(30)).await;
    let counter = site.client.get("n").await.unwrap().unwrap_or("0".into());
    let applied: usize = str::from_utf8(&counter).unwrap().parse().unwrap();
    let unknown = replies.iter().filter(|reply| reply.starts_with("-UNKNOWN")).count();
    assert!(applied <= unknown, "{applied}: {replies:?}");
}

#[virtual_time::test]
async fn write_that_outlasts_its_reply_overtakes_no_later_one() {
    let site = Site::start().await;
    let mut redis = site.redis().await;
    let mut other = site.redis().await;

    // The block waits in the queue of `n`, and is then still reading `n` at its deadline.
    site.faults.cut("node", "gateway");
    other.send("INCRBYFLOAT n 1").await;
    sleep(Duration::from_millis(1500)).await;
    let block = ["MULTI", "INCRBYFLOAT n 1", "SET k old", "EXEC"];
    let replies = answered_in_time(&mut redis, &block).await;
    assert!(replies[3].starts_with("-UNKNOWN"), "{replies:?}");

    // The node would get this write, but it must not be sent while the block may still commit.
    redis.send("SET k new").await;
    sleep(Duration::from_millis(500)).await;
    assert_eq!(site.client.get("k").await.unwrap().unwrap(), "v");

    site.faults.clear();
    assert_eq!(redis.next().await.unwrap(), "+OK");
    sleep(Duration::from_secs(30)).await;
    assert_eq!(site.client.get("k").await.unwrap().unwrap(), "new");
}

#[virtual_time::test]
async fn read_keeps_its_time() {
    let site = Site::start().await;
    let mut redis = site.redis().await;
    site.faults.isolate("gateway");
    let sent_at = Instant::now();
    assert!(redis.call("GET k").await.unwrap().starts_with("-TRYAGAIN"));
    assert!(sent_at.elapsed() > REPLY_TIME);
}

#[virtual_time::test]
async fn long_pipeline_of_a_slow_store_is_applied_and_its_client_hears_of_that() {
    let site = Site::start().await;
    let mut redis = site.redis().await;
    site.faults.delay("gateway", "node", Duration::from_millis(800));

    redis.send(&["INCR n"; 1000].join("\r\n")).await;
    let started_at = Instant::now();
    for count in 1..=1000 {
        let waiting_since = Instant::now();
        assert_eq!(redis.next().await.unwrap(), format!(":{count}"));
        assert!(waiting_since.elapsed() <= REPLY_TIME);
    }
    assert!(started_at.elapsed() > 2 * REPLY_TIME);
}

#[virtual_time::test]
async fn pipeline_begins_with_tryagain_only_if_none_of_it_runs() {
    let site = Site::start().await;
    let mut redis = site.redis().await;
    site.faults.isolate("gateway");
    for (second, code) in
        [("EXISTS k", "-TRYAGAIN not applied"), ("SELECT 0", "-UNAVAILABLE not applied")]
    {
        let first = redis.call(&format!("GET k\r\n{second}")).await.unwrap();
        assert!(first.starts_with(code), "{first}");
        redis.next().await;
    }
}

#[virtual_time::test]
async fn later_reply_of_a_pipeline_is_tryagain_although_the_earlier_ones_were_sent() {
    let site = Site::start().await;
    let mut redis = site.redis().await;
    site.faults.delay("gateway", "node", Duration::from_millis(800));
    redis.send("SET k v\r\nKEYS k\r\nSELECT 0").await;
    assert_eq!(redis.next().await.unwrap(), "+OK");

    site.faults.isolate("gateway");
    let second = redis.next().await.unwrap();
    assert!(second.starts_with("-TRYAGAIN not applied"), "{second}");
}

#[virtual_time::test]
async fn event_source_is_told_to_reconnect_where_others_get_503() {
    let site = Site::start().await;
    site.redis().await;
    site.faults.isolate("gateway");

    for (accept, status) in [("*/*", "503"), ("text/event-stream", "200")] {
        let mut http = Lines::new(site.gateway.connect_http().await);
        http.send(&format!("GET /v1/watch HTTP/1.1\r\nAccept: {accept}\r\n")).await;
        assert!(http.next().await.unwrap().contains(status));
        let mut headers = Vec::new();
        while let Some(header) = http.next().await.filter(|line| !line.is_empty()) {
            headers.push(header);
        }
        assert_eq!(
            headers.contains(&"content-type: text/event-stream".to_owned()),
            status == "200"
        );
    }
}
