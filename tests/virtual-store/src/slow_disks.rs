//! All disks become slow together, as on shared storage. The store must then be slow, and not dead.

use std::{rc::Rc, time::Duration};

use cluster::{
    Client, Txn,
    health::{HealthLevel, Report},
};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use virtual_hardware::{Condition, Fault};
use virtual_time::event_log::tell;

use crate::{
    faults::{Outage, within},
    machine::Machine,
    world::{World, hosts},
};

/// The times of a sync that the random fault draws from.
pub const SYNC_TIMES: [Duration; 3] =
    [Duration::from_millis(400), Duration::from_millis(700), Duration::from_secs(2)];
/// How long the clients work without a failure, and the leaders stay.
const STEADY_TIME: Duration = Duration::from_secs(40);
/// The pause between two rounds of requests or of probes.
const PAUSE: Duration = Duration::from_millis(200);
/// The time in which the store must take a write again after a crash.
const ELECTION_TIME: Duration = Duration::from_secs(25);
/// The time allowed for the first write of a client. Its later requests have the default timeout.
const FIRST_WRITE_TIME: Duration = Duration::from_secs(15);
/// The time allowed for a transaction, which may need several attempts of several syncs each.
const TRANSACTION_TIME: Duration = Duration::from_secs(30);
/// The time in which a node whose disk hangs must fail `/health`.
const HANG_TIME: Duration = Duration::from_secs(15);
/// The number of keys that a check writes. They lie in all groups.
const KEYS: usize = 12;

impl World {
    /// Lets each sync on each machine take `sync_time`, until `end` returns.
    pub async fn slow_disks(&self, sync_time: Duration, end: impl Future<Output = ()>) {
        tell(&format!("fault: all syncs take {sync_time:?}"));
        let slow = |machine| Fault::SlowDisk { machine, time: sync_time };
        let faults: Vec<_> = hosts(&self.machines()).into_iter().map(slow).collect();
        self.hardware.during(&faults, end).await;
        tell("end of the slow syncs");
    }

    /// Takes a store with slow disks through steady work, crashes, a hung disk and a removal.
    pub async fn check_store_is_only_slow(&self) {
        let client = self.operator_client().await;
        self.check_steady_work(&client).await;

        let leader = self.leader_of(self.random_set()).await;
        self.outage(&leader, Outage::PowerCut, write_keys(&client, ELECTION_TIME)).await;
        self.converge().await;

        tell("all nodes crash");
        let machines = self.machines();
        join_all(machines.iter().map(|machine| self.outage(machine, Outage::PowerCut, async {})))
            .await;
        write_keys(&client, ELECTION_TIME).await;
        self.converge().await;

        let leader = self.leader_of(self.random_set()).await;
        let hang = async {
            let is_noticed = within(HANG_TIME, async || !faults(&leader).await.is_empty());
            let (is_noticed, ()) = tokio::join!(is_noticed, write_keys(&client, ELECTION_TIME));
            assert!(is_noticed, "truth: {leader} is healthy, although its disk hangs");
            write_keys(&client, ELECTION_TIME).await;
        };
        self.outage(&leader, Outage::Disk(Condition::Hung), hang).await;
        self.converge().await;

        // The leader has to hand over, and the group has to change its voters.
        let leader = self.leader_of(self.random_set()).await;
        self.add_node(&[]);
        self.converge().await;
        tell(&format!("the operator removes {leader}"));
        let mut admin = self.admin().await.expect("a node answers");
        admin.remove(leader.node().expect("a leader has an id")).await.expect("there is a spare");
        self.converge().await;
    }

    /// Requires all requests to succeed and all nodes to pass their probes, under the same leaders.
    async fn check_steady_work(&self, client: &Client) {
        let before = terms(&self.status().await);
        let end = Instant::now() + STEADY_TIME;

        let use_node = async |machine: Rc<Machine>| {
            let client = machine.client.borrow().clone().expect("the node runs");
            let key = format!("slow {machine}");
            // A client's first write also waits for its registration.
            let patient = client.clone().with_timeout(FIRST_WRITE_TIME);
            patient.put(key.clone(), "value").await.expect("a slow store admits a client");

            while Instant::now() < end {
                client.put(key.clone(), "value").await.expect("a slow store takes writes");
                client.get(key.clone()).await.expect("a slow store answers reads");
                sleep(PAUSE).await;
            }
        };
        let probe_node = async |machine: Rc<Machine>| {
            while Instant::now() < end {
                let obstacles = machine.obstacles().await;
                assert!(obstacles.is_empty(), "truth: {machine} serves, but {obstacles:?}");
                sleep(PAUSE).await;
            }
        };
        let run_transactions = async {
            let client = client.clone().with_timeout(TRANSACTION_TIME);
            let body = |txn: Txn| async move {
                txn.get_for_update("slow 0").await?;
                for key in keys() {
                    txn.put(key, "value");
                }
                Ok(())
            };
            while Instant::now() < end {
                client.transaction(body).await.expect("a slow store commits transactions");
            }
        };
        tokio::join!(
            join_all(self.machines().into_iter().map(use_node)),
            join_all(self.machines().into_iter().map(probe_node)),
            run_transactions,
        );

        let report = self.status().await;
        assert_eq!(terms(&report), before, "no leader has given way");
        let summary = report.summary();
        assert_eq!(report.health.level, HealthLevel::Healthy, "truth: {summary}");
        assert!(summary.contains("is slow"), "truth: no disk is named in {summary}");
    }
}

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("slow {number}"))
}

/// Requires all groups to take a write within `limit`.
async fn write_keys(client: &Client, limit: Duration) {
    let start = Instant::now();
    let client = client.clone().with_timeout(limit);
    for result in join_all(keys().map(|key| client.put(key, "value"))).await {
        result.expect("slow nodes elect a leader");
    }
    tell(&format!("the writes have taken {:?}", start.elapsed()));
}

/// Returns the term of each replica, which changes with each campaign.
fn terms(report: &Report) -> Vec<u64> {
    let replies = report.groups.iter().flat_map(|(_, group)| &group.nodes);
    let statuses = replies.map(|(_, reply)| reply.as_ref().expect("all replicas answer"));
    statuses.map(|status| status.replica.consensus.term).collect()
}

/// Returns the reasons for which `/health` answers 503.
async fn faults(machine: &Machine) -> Vec<String> {
    machine.probe().await.expect("the node answers").faults()
}
