//! What the driver does with a core: nothing leaves before the disk has it, and everything that is
//! there is taken in at once.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt, future::join_all};
use net::{Alone, Gone, Life, Memory, Weather, drive, inbox};
use protocol::NodeId;
use tokio::{sync::oneshot, time::Instant};

use crate::{
    keeper::{HandLog, Keeper, N1, N2, Node, Reply, Request, pair},
    pending_replies::{MIN_SWEEP, PendingReplies},
    toy::{Counted, until},
};

async fn alone() -> Node {
    Node::start(&Memory::new(), N1, Alone).await
}

#[tokio::test]
async fn an_answer_waits_for_the_disk() {
    let node = alone().await;
    let mut saving = Box::pin(node.door.request(None, Request::Save(7)));
    assert!((&mut saving).now_or_never().is_none());
    until("the record is pushed", || node.log.pushes() == [1]).await;
    // The same question asked twice: nothing is saved for it, and yet it must wait.
    let mut reading = Box::pin(node.door.request(None, Request::Last));
    for _ in 0..10 {
        tokio::task::yield_now().await;
        assert!((&mut saving).now_or_never().is_none() && (&mut reading).now_or_never().is_none());
    }
    node.log.sync();
    assert_eq!(saving.await, Ok(Reply::Saved(7)));
    assert_eq!(reading.await, Ok(Reply::Last(7)));
}

#[tokio::test]
async fn what_came_together_is_saved_together() {
    let node = alone().await;
    let saves = (1..=100).map(|n| node.door.request(None, Request::Save(n)));
    let sync = async {
        until("all are appended", || node.log.records().len() == 100).await;
        node.log.sync();
    };
    let (answers, ()) = tokio::join!(join_all(saves), sync);
    assert_eq!(answers, (1..=100).map(|n| Ok(Reply::Saved(n))).collect::<Vec<_>>());
    assert_eq!(node.log.records(), (1..=100).collect::<Vec<_>>());
    assert_eq!(node.log.pushes(), [100], "one push for one turn");
}

#[tokio::test]
async fn a_deadline_already_past_means_after_the_inbox_is_empty() {
    let node = alone().await;
    until("the first event of its life", || node.said() == ["born"]).await;
    let batch = (1..=100).map(|n| node.door.request(None, Request::Batch(n)));
    let sync = async {
        until("the batch is appended", || !node.log.records().is_empty()).await;
        node.log.sync();
    };
    let (answers, ()) = tokio::join!(join_all(batch), sync);
    assert_eq!(answers.len(), 100);
    assert_eq!(node.log.records(), [100], "one record for all of them");
}

#[tokio::test(start_paused = true)]
async fn the_timer_goes_off_when_it_should() {
    let node = alone().await;
    let begun = Instant::now();
    // Put off, brought forward, and put off again: the last word counts.
    for millis in [50, 500, 20, 300] {
        node.door.tell(Request::Alarm(Duration::from_millis(millis))).await;
        tokio::task::yield_now().await;
    }
    until("the alarm", || node.said().contains(&"alarm")).await;
    let took = begun.elapsed();
    assert!(took >= Duration::from_millis(300) && took <= Duration::from_millis(303), "{took:?}");
    assert_eq!(node.said().iter().filter(|said| **said == "alarm").count(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_ill_disk_is_noticed_and_so_is_its_recovery() {
    let node = alone().await;
    node.door.tell(Request::Save(1)).await;
    tokio::time::sleep(Duration::from_millis(499)).await;
    assert_eq!(node.said(), ["born"]);
    tokio::time::sleep(Duration::from_millis(3)).await;
    assert_eq!(node.said(), ["born", "ill"]);
    tokio::time::sleep(Duration::from_secs(5)).await;
    node.log.sync();
    until("it is well again", || node.said() == ["born", "ill", "well"]).await;
}

#[tokio::test]
async fn a_log_that_fails_ends_the_driver() {
    let mut node = alone().await;
    let saving = node.door.request(None, Request::Save(1));
    let fail = async {
        until("the record is pushed", || !node.log.pushes().is_empty()).await;
        node.log.break_down();
    };
    let (answer, ()) = tokio::join!(saving, fail);
    assert_eq!(answer, Err(Gone), "nothing was promised");
    let error = node.running.ended().await.unwrap_err();
    assert_eq!(error.to_string(), "the disk is gone");
    node.running.ended().await.expect("the listener ends without being stopped");
}

#[test]
fn callers_that_gave_up_are_freed_and_the_others_get_their_own_reply() {
    let (mut pending, mut waiting) = (PendingReplies::new(), Vec::new());
    let mut tickets = Vec::new();
    for n in 0..10 * MIN_SWEEP {
        let (caller, reply) = oneshot::channel();
        tickets.push(pending.insert(Some(caller)));
        waiting.extend((n % 5 == 0).then_some((n, reply)));
        assert!(pending.waiting.len() <= MIN_SWEEP.max(2 * waiting.len()), "after {n}");
    }
    tickets.into_iter().zip(0..).for_each(|(ticket, n)| pending.reply(ticket, n));
    assert!(pending.waiting.is_empty());
    for (n, mut reply) in waiting {
        assert_eq!(reply.try_recv(), Ok(n));
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_disk_is_ill_for_as_long_as_its_syncs_are_slow() {
    let node = alone().await;
    for (sync_ms, outputs) in [(200, 1), (700, 2), (200, 3)] {
        for _ in 0..5 {
            // The next record is always appended before the sync of the last one is reported.
            node.door.tell(Request::Save(1)).await;
            node.log.sync();
            tokio::time::sleep(Duration::from_millis(sync_ms)).await;
        }
        assert_eq!(node.said(), ["born", "ill", "well"][..outputs]);
    }
}

#[tokio::test]
async fn the_inbox_is_bounded_and_the_driver_ends_with_it() {
    let (door, post) = inbox(2);
    let taken = [1, 2, 3].map(|n| door.tell(Request::Save(n)).now_or_never().is_some());
    assert_eq!(taken, [true, true, false]);
    drop(door);
    let (core, log, saved) = (Keeper::default(), HandLog::default(), protocol::Lsn(0));
    let life = Life { me: N1, core, saved, log: log.clone(), calls: Alone, post, output: drop };
    drive(life).await.unwrap();
    assert_eq!(log.records(), [1, 2]);
}

#[tokio::test]
async fn a_stopped_node_releases_its_callers() {
    let node = alone().await;
    let muted = node.door.request(None, Request::Mute);
    let door = node.door.clone();
    let (answer, ended) = tokio::join!(muted, node.running.stop());
    ended.unwrap();
    assert_eq!(answer, Err(Gone));
    assert_eq!(door.request(None, Request::Last).await, Err(Gone));
}

#[tokio::test]
async fn a_core_hears_from_another_what_that_ones_disk_holds() {
    let memory = Arc::new(Memory::new());
    let (one, two) = pair(memory.clone(), &*memory).await;
    let saving = two.door.request(None, Request::Save(9));
    let relayed = one.door.request(None, Request::LastOf(N2));
    let sync = async {
        until("the record is pushed", || !two.log.pushes().is_empty()).await;
        two.log.sync();
    };
    let (_, heard, ()) = tokio::join!(saving, relayed, sync);
    assert_eq!(heard, Ok(Reply::Last(9)));
    assert_eq!(two.running.count("accepted"), 1, "the bulk lane was never needed");
}

#[tokio::test(start_paused = true)]
async fn a_call_to_a_dead_or_cut_off_peer_fails() {
    let (weather, memory) = (Weather::new(), Arc::new(Memory::new()));
    let networks = [weather.over(memory.clone(), "n1"), weather.over(memory, "n2")].map(Arc::new);
    let [near, far] = networks;
    let (one, two) = pair(near, &*far).await;
    let ask = || one.door.request(None, Request::LastOf(N2));
    assert_eq!(ask().await, Ok(Reply::Last(0)));
    assert_eq!(
        one.door.request(None, Request::LastOf(NodeId(77))).await,
        Ok(Reply::Unreachable),
        "nobody knows n77"
    );

    weather.isolate("n2");
    assert_eq!(ask().await, Ok(Reply::Unreachable));
    weather.rejoin("n2");
    assert_eq!(ask().await, Ok(Reply::Last(0)));

    two.running.stop().await.unwrap();
    assert_eq!(ask().await, Ok(Reply::Unreachable));
}
