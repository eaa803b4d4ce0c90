//! What `status` says of a transaction that stays prepared, with real nodes in virtual time.

use std::time::Duration;

use cluster::{
    Txn,
    health::{OldestPrepared, stuck_transactions},
    overview::Contact,
    planner::Severity,
};
use protocol::Gid;
use tokio::time::sleep;
use txn2pc::{GlobalTxnStatus, ShardId, TxnHandle, TxnId};

use crate::simulation::{Simulation, TIMEOUT};

/// This is longer than a coordinator keeps trying, and than `status` lets a transaction be prepared.
const LONG_TIME: Duration = Duration::from_secs(31);
const STEP: &str = "run `synod txn resolve ";

/// Cuts two sets off from each other, and leaves a transaction on both prepared only in `near`.
async fn prepare_across_cut(simulation: &Simulation, near: Gid, far: Gid) {
    let client = simulation.client().await;
    let view = simulation.admin().await.overview().await;
    let map = client.store().shardkv().latest_map().await.unwrap();
    let keys = &[near, far].map(|gid| {
        let mut keys = (0..100).map(|key| key.to_string());
        keys.find(|key| map.owner(map.shard_of(key.as_bytes())) == gid).unwrap()
    });
    let write = |txn: Txn| async move {
        for key in keys {
            txn.put(key.clone(), "value");
        }
        Ok(())
    };

    // Until a shard has reached its group, its old owner would serve it on the near side of the cut.
    let first_set = simulation.admin().await.first_set();
    let master = shardmaster::Connections::new(simulation.network("admin"), first_set, 0);
    let is_installed =
        shardmaster::Client::new(master, 0).wait_until_installed(map.num, TIMEOUT).await;
    assert_eq!(is_installed, Ok(true));
    for key in keys {
        client.put(key.clone(), "old").await.unwrap();
    }

    let label = |node| view.registry.nodes[&node].address.split(':').next().unwrap();
    for one in view.registry.nodes_of(near).map(label).chain(["client"]) {
        for other in view.registry.nodes_of(far).map(label) {
            simulation.separate(one, other);
        }
    }

    assert!(client.transaction(write).await.unwrap_err().is_outcome_unknown());
}

#[virtual_time::test]
async fn status_names_the_step_that_resolves_a_stuck_transaction() {
    let simulation = Simulation::with(9, 3).await;
    prepare_across_cut(&simulation, Gid(2), Gid(3)).await;
    sleep(LONG_TIME).await;
    let status = simulation.status().await;
    assert!(status.starts_with("degraded") && status.contains("keys of group 2"), "{status}");
    assert_eq!(simulation.check_stop(1).await, Ok(()), "a locked key keeps no node from stopping");
    let (_, after_step) = status.split_once(STEP).unwrap();
    let handle = after_step.split('`').next().unwrap().parse().unwrap();
    let operator = cluster::Client::connect_over(simulation.network("admin"), "db1:7001").await;
    let outcome = operator.unwrap().transactions().resolve(&handle).await;
    assert_eq!(outcome, Ok(Some(GlobalTxnStatus::Aborted)));
    let status = simulation.status().await;
    assert!(!status.contains(STEP), "{status}");
}

#[virtual_time::test]
async fn transaction_is_not_stuck_while_it_is_young_or_its_group_has_just_returned() {
    let mut view = Simulation::with(3, 1).await.admin().await.overview().await;
    let txn = TxnHandle { id: TxnId::NONE, participants: vec![ShardId(0)] };
    let short_time = Duration::from_secs(15);
    let up = Contact::Up(LONG_TIME);
    let back = Contact::Up(short_time);
    let down = Contact::Down(LONG_TIME);
    for (age, contacts, is_stuck) in [
        (LONG_TIME, [up, up, down], true),
        (short_time, [up, up, up], false),
        (LONG_TIME, [up, down, down], false),
        (LONG_TIME, [up, back, back], false),
    ] {
        view.contacts = view.registry.nodes.keys().copied().zip(contacts).collect();
        let oldest = OldestPrepared { gid: Gid(1), txn: txn.clone(), age };
        let findings = stuck_transactions(&view, &[Gid(1)], &[oldest]);
        // A remark would leave the store healthy.
        let is_reported = findings.iter().any(|finding| finding.severity > Severity::Remark);
        assert_eq!(is_reported, is_stuck, "{age:?}, {contacts:?}");
    }
}
