//! What `status` and `safe-to-stop` claim must be true, wherever they run and whatever is cut.

use std::{rc::Rc, sync::Arc, time::Duration};

use cluster::{
    health::{GroupStatus, MemberState, Report, check_stop},
    inspect,
};
use net::Network;
use paxosrsm::message::ReplicaStatus;
use protocol::{Gid, NodeId};
use tokio::time::{Instant, sleep};
use virtual_hardware::Fault;
use virtual_time::event_log::tell;

use crate::{
    machine::Machine,
    world::{TIMEOUT, World, names},
};

/// The host of an [`Observer`].
const OBSERVER: &str = "observer";
/// The time between two runs of `status` during faults.
const STATUS_INTERVAL: Duration = Duration::from_secs(2);
/// The time after its start from which no verdict may count a node as down. It covers the backoff of a
/// connection and a round of the registry's leader.
const START_TIME: Duration = Duration::from_secs(4);

/// A machine that runs `status`. Unlike the operator's, its links are subject to the faults.
pub struct Observer(Arc<dyn Network>);

impl World {
    pub fn add_observer(&self) -> Observer {
        Observer(self.add_host(OBSERVER))
    }

    /// Keeps running `status`, and checks each verdict.
    pub async fn keep_checking_status(&self, observer: &Observer) -> ! {
        let mut previous = Report::unreachable("");
        loop {
            sleep(STATUS_INTERVAL).await;
            let report = self.checked_status(observer).await;
            check_margin(&report, &previous);
            previous = report;
        }
    }

    /// Runs `status`, and requires evidence for each outage that it claims.
    async fn checked_status(&self, Observer(network): &Observer) -> Report {
        let start = Instant::now();
        let report = inspect::cluster(network, &self.addrs(), None, TIMEOUT).await;

        // A node that has moved is rightly missed at its old address.
        let could_vote = |group: &GroupStatus, node: NodeId| {
            let has_run_throughout = self.machine_of(node).is_some_and(|machine| {
                machine.started_at.get().is_some_and(|time| time + START_TIME <= start)
                    && group.addrs.get(&node) == Some(&machine.addr)
            });
            has_run_throughout
                && !matches!(group.state(node), MemberState::DiskHangs | MemberState::Refused)
        };

        let summary = report.summary();
        for finding in &report.findings {
            let Some(set) = subject(finding) else { continue };
            assert!(
                !finding.contains("no majority") || !each_has_majority(&report, set, could_vote),
                "truth: a majority of {set} runs, but the store is {summary}"
            );
            if finding.contains("recover") {
                check_last_resort(&report, set, finding);
            }
        }
        report
    }

    /// Hides some machines of a healthy store from the observer. `status` must then call none of them down,
    /// and must not point to `node recover`.
    pub async fn check_status_from_afar(&self, observer: &Observer) {
        let hidden = self.some_of(self.machines(), 1, self.machines().len().max(2) - 1);
        let is_refused = self.chance(500);
        let verb = if is_refused { "refuses" } else { "drops" };
        tell(&format!("a firewall {verb} the observer's connections to {}", names(&hidden)));
        let firewall = |machine: &Rc<Machine>| {
            if is_refused {
                let addrs = vec!["firewall:7001".into()];
                Fault::Name { name: machine.addr.clone(), addrs, seen_by: Some(OBSERVER.into()) }
            } else {
                Fault::Cut { from: OBSERVER.into(), to: machine.addr.to_string() }
            }
        };
        let faults: Vec<_> = hidden.iter().map(firewall).collect();

        let summary = self.hardware.during(&faults, self.checked_status(observer)).await.summary();
        tell(&format!("the observer's status: {summary}"));
        for claim in ["no majority", "recover", "is down"] {
            assert!(
                !summary.contains(claim),
                "truth: the store is healthy, but is called {summary}"
            );
        }
    }

    /// Checks the claims of a store in which the follower `machine` is cut off from the followers `others`.
    pub async fn check_claims_despite_cut(
        &self,
        leader: &Rc<Machine>,
        machine: &Rc<Machine>,
        others: &[Rc<Machine>],
    ) {
        let admin = self.admin().await.expect("a node");
        let report = self.status().await;
        let summary = report.summary();
        tell(&format!("status: {summary}"));

        // Of the two ends of a cut, at most one counts.
        let claimed = report.tolerance.expect("a node answers").nodes;
        for (_, group) in &report.groups {
            let Some(voters) = voters(group) else { continue };
            let votes = |end: &Rc<Machine>| end.node().is_some_and(|node| voters.contains(&node));
            if votes(machine) && others.iter().any(votes) {
                let at_most = (voters.len() - 1).saturating_sub(voters.len() / 2 + 1);
                assert!(claimed <= at_most, "truth: followers are cut, but the store is {summary}");
            }
        }

        // The operator begins a rolling restart.
        let node = leader.node().expect("a leader has an id");
        if check_stop(admin.registry(), &report, node).is_ok() {
            self.check_survives_loss_of(std::slice::from_ref(leader)).await;
        }
    }
}

/// Requires evidence for a `finding` that points to `node recover` for `set`.
fn check_last_resort(report: &Report, set: Gid, finding: &str) {
    assert!(finding.contains("are lost for good"), "truth: no condition is named in {finding}");

    let has_reply = report.groups.iter().any(|(_, group)| replicas(group).next().is_some());
    assert!(has_reply, "truth: no node has answered, but {finding}");

    let has_replied = |group: &GroupStatus, node| replica(group, node).is_some();
    assert!(
        !each_has_majority(report, set, has_replied),
        "truth: a majority of {set} has answered, but {finding}"
    );

    // A leader that has answered itself may have lost its majority.
    let follows_silent_leader = |group: &GroupStatus| {
        let mut leaders = replicas(group).filter_map(|replica| replica.consensus.leader);
        leaders.next().is_some_and(|leader| !has_replied(group, leader))
            && leaders.all(|leader| !has_replied(group, leader))
    };
    assert!(
        !groups_of(report, set).all(follows_silent_leader),
        "truth: a node that has answered knows the leaders of {set}, but {finding}"
    );
}

/// Requires the margin in `report` to rest on voters that have room, and have all that the `previous` report
/// has shown as committed.
fn check_margin(report: &Report, previous: &Report) {
    let (Some(tolerance), Some(shards)) = (report.tolerance, &report.shards) else { return };

    for (id, group) in &report.groups {
        let Some((_, earlier)) = previous.groups.iter().find(|(other, _)| other == id) else {
            continue;
        };
        let Some(voters) = voters(group) else { continue };
        let is_without_keys = group.gid.is_some() && !shards.owners.contains(&group.gid);
        if !group.can_read || is_without_keys {
            continue;
        }

        // A group that has restarted or was recovered may know of fewer slots than before.
        let required = committed(earlier).min(committed(group));
        let majority = voters.len() / 2 + 1;
        let mut able: Vec<_> = voters.iter().filter_map(|node| replica(group, *node)).collect();
        able.retain(|replica| replica.consensus.committed.0 >= required);
        // A group that refuses writes anyway loses nothing with a further full node.
        let with_room = able.iter().filter(|replica| !replica.is_full);
        if with_room.filter(|replica| group.is_working(replica.me)).count() >= majority {
            able.retain(|replica| !replica.is_full);
        }

        assert!(
            tolerance.nodes <= able.len().saturating_sub(majority),
            "truth: only {} voters of {id:?} have its log and room, but the store is {}",
            able.len(),
            report.summary()
        );
    }
}

/// Iterates over the replicas that have replied.
fn replicas(group: &GroupStatus) -> impl Iterator<Item = &ReplicaStatus> {
    group.nodes.iter().flat_map(|(_, reply)| reply).map(|status| &status.replica)
}

fn replica(group: &GroupStatus, node: NodeId) -> Option<&ReplicaStatus> {
    replicas(group).find(|replica| replica.me == node)
}

/// Returns the number of slots that any replica knows to be committed.
fn committed(group: &GroupStatus) -> u64 {
    replicas(group).map(|replica| replica.consensus.committed.0).max().unwrap_or_default()
}

fn groups_of(report: &Report, set: Gid) -> impl Iterator<Item = &GroupStatus> {
    let of_set = report.groups.iter().filter(move |(id, _)| id.is_some_and(|id| id.set() == set));
    of_set.map(|(_, group)| group)
}

/// Returns the set that a sentence such as `group 2 has no majority` begins with.
fn subject(sentence: &str) -> Option<Gid> {
    let (number, _) = sentence.strip_prefix("group ")?.split_once(' ')?;
    number.parse().ok().map(Gid)
}

/// Returns the voters of the newest membership that a replica has reported.
fn voters(group: &GroupStatus) -> Option<Vec<NodeId>> {
    let memberships = replicas(group).flat_map(|replica| &replica.consensus.membership);
    Some(memberships.max_by_key(|membership| membership.number)?.voters.keys().copied().collect())
}

/// Returns whether `condition` holds for a majority of the voters of each group of `set`.
fn each_has_majority(
    report: &Report,
    set: Gid,
    condition: impl Fn(&GroupStatus, NodeId) -> bool,
) -> bool {
    groups_of(report, set).all(|group| {
        // If no member has replied, the voters are among the silent nodes.
        let silent = group.nodes.iter().filter(|(_, reply)| reply.is_err()).map(|(node, _)| *node);
        let voters = voters(group).unwrap_or_else(|| silent.collect());
        2 * voters.iter().filter(|node| condition(group, **node)).count() > voters.len()
    })
}
