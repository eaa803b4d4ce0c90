//! A gateway that reaches no group sends its clients to other nodes. These tests run in virtual time.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::{
    fixture::within_timeout,
    site::{Lines, Site},
};

/// The time without a group after which a gateway closes its connections, as the manual says.
const CUT_OFF_AFTER: Duration = Duration::from_secs(30);
/// The time in which a gateway notices that a cut has begun or ended.
const NOTICE_TIME: Duration = Duration::from_secs(8);

#[virtual_time::test]
async fn connections_outlast_silence_and_short_cuts() {
    let site = Site::start().await;
    let mut redis = site.redis().await;
    sleep(2 * CUT_OFF_AFTER).await;

    for _ in 0..2 {
        site.faults.isolate("gateway");
        sleep(CUT_OFF_AFTER - NOTICE_TIME).await;
        site.faults.rejoin("gateway");
        sleep(NOTICE_TIME).await;
    }
    assert_eq!(redis.call("SET k w").await.unwrap(), "+OK");
}

#[virtual_time::test]
async fn idle_connections_are_closed_and_new_ones_refused_until_the_cut_ends() {
    let site = Site::start().await;
    let mut idle = site.redis().await;
    let mut in_multi = site.redis().await;
    in_multi.call("MULTI").await;
    assert_eq!(in_multi.call("SET k queued").await.unwrap(), "+QUEUED");

    site.faults.isolate("gateway");
    let cut_at = Instant::now();
    assert_eq!(idle.next().await, None);
    assert!((CUT_OFF_AFTER..CUT_OFF_AFTER + NOTICE_TIME).contains(&cut_at.elapsed()));
    assert_eq!(in_multi.next().await, None);

    let mut new = Lines::new(site.gateway.connect_redis().await);
    let refusal = new.call("PING").await.unwrap();
    assert!(refusal.starts_with("-TRYAGAIN not applied: this node has reached no group"));
    assert_eq!(new.next().await, None);
    assert!(site.is_http_closed_after_reply().await);

    site.faults.rejoin("gateway");
    sleep(NOTICE_TIME).await;
    assert_eq!(site.client.get("k").await.unwrap().unwrap(), "v");
    site.redis().await;
    assert!(!site.is_http_closed_after_reply().await);
}

#[virtual_time::test]
async fn no_unanswered_command_of_a_pipeline_is_applied() {
    const COMMANDS: usize = 500;
    let site = Site::start().await;
    let mut redis = site.redis().await;
    let mut idle = site.redis().await;

    // The first commands are running when the gateway gives up, and the cut ends just then.
    site.faults.isolate("gateway");
    sleep(CUT_OFF_AFTER - Duration::from_secs(1)).await;
    redis.send(&["INCR n"; COMMANDS].join("\r\n")).await;
    assert_eq!(idle.next().await, None);
    site.faults.rejoin("gateway");

    let replies = redis.rest().await;
    assert!((1..COMMANDS).contains(&replies.len()), "{replies:?}");
    sleep(NOTICE_TIME).await;
    let counter = site.client.get("n").await.unwrap().unwrap_or("0".into());
    let applied: usize = str::from_utf8(&counter).unwrap().parse().unwrap();
    let count = |start| replies.iter().filter(|reply| reply.starts_with(start)).count();
    assert!((count(":")..=count(":") + count("-UNKNOWN")).contains(&applied), "{replies:?}");
}

/// A library that sent the rest of the block again would run it outside a transaction.
#[virtual_time::test]
async fn block_that_has_arrived_is_answered_up_to_its_end_although_the_client_reads_late() {
    let site = Site::start().await;
    let mut redis = site.redis().await;
    site.faults.isolate("gateway");

    // These replies fill all buffers, so the connection stops in the middle of the block.
    let queued = 20_000;
    let block = format!("MULTI\r\n{}EXEC\r\nPING", "PING\r\n".repeat(queued));
    within_timeout(redis.send(&block)).await;
    sleep(2 * CUT_OFF_AFTER).await;

    let replies = redis.rest().await;
    assert_eq!(replies.iter().filter(|reply| *reply == "+QUEUED").count(), queued);
    assert_eq!(replies[1 + queued], format!("*{queued}"));
    assert_eq!(replies.len(), 2 + 2 * queued, "the command after the block has not begun");
}
