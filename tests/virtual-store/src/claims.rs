//! What `status` and `safe-to-stop` claim must be true, wherever they run and whatever is cut.

use std::{rc::Rc, sync::Arc, time::Duration};

use cluster::{
    health::{GroupStatus, MemberState, Report, check_stop},
    inspect,
};
use net::Network;
use protocol::{Gid, NodeId};
use tokio::time::{Instant, sleep};
use virtual_hardware::event_log::tell;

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
        loop {
            sleep(STATUS_INTERVAL).await;
            self.checked_status(observer).await;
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
        let has_replied = |group: &GroupStatus, node: NodeId| {
            group.nodes.iter().any(|(asked, reply)| *asked == node && reply.is_ok())
        };

        let summary = report.summary();
        for finding in &report.findings {
            let Some(set) = subject(finding) else { continue };
            assert!(
                !finding.contains("no majority") || !each_has_majority(&report, set, could_vote),
                "truth: a majority of {set} runs, but the store is {summary}"
            );
            assert!(
                !finding.contains("recover") || !each_has_majority(&report, set, has_replied),
                "truth: a majority of {set} has answered, but the store is {summary}"
            );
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
        for Machine { addr, .. } in hidden.iter().map(Rc::as_ref) {
            if is_refused {
                self.links.set_addrs_for(OBSERVER, addr, &["firewall:7001".into()]);
            } else {
                self.links.cut(OBSERVER, addr.as_str());
            }
        }

        let summary = self.checked_status(observer).await.summary();
        tell(&format!("the observer's status: {summary}"));
        for claim in ["no majority", "recover", "is down"] {
            assert!(
                !summary.contains(claim),
                "truth: the store is healthy, but is called {summary}"
            );
        }

        for Machine { addr, .. } in hidden.iter().map(Rc::as_ref) {
            self.links.set_addrs_for(OBSERVER, addr, std::slice::from_ref(addr));
            self.links.heal(OBSERVER, addr.as_str());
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

/// Returns the set that a sentence such as `group 2 has no majority` begins with.
fn subject(sentence: &str) -> Option<Gid> {
    let (number, _) = sentence.strip_prefix("group ")?.split_once(' ')?;
    number.parse().ok().map(Gid)
}

/// Returns the voters of the newest membership that a replica has reported.
fn voters(group: &GroupStatus) -> Option<Vec<NodeId>> {
    let statuses = group.nodes.iter().flat_map(|(_, reply)| reply);
    let memberships = statuses.flat_map(|status| &status.replica.consensus.membership);
    Some(memberships.max_by_key(|membership| membership.number)?.voters.keys().copied().collect())
}

/// Returns whether `condition` holds for a majority of the voters of each group of `set`.
fn each_has_majority(
    report: &Report,
    set: Gid,
    condition: impl Fn(&GroupStatus, NodeId) -> bool,
) -> bool {
    let mut groups = report.groups.iter().filter(|(id, _)| id.is_some_and(|id| id.set() == set));
    groups.all(|(_, group)| {
        // If no member has replied, the voters are among the silent nodes.
        let silent = group.nodes.iter().filter(|(_, reply)| reply.is_err()).map(|(node, _)| *node);
        let voters = voters(group).unwrap_or_else(|| silent.collect());
        2 * voters.iter().filter(|node| condition(group, **node)).count() > voters.len()
    })
}
