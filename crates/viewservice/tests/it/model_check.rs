//! A bounded model check of the view service's real code for choosing the next view.
//!
//! The model has three servers and a service that may crash at any step. Any ping that was sent may
//! be delivered later any number of times. Every failure detector output is tried for every ping.
//!
//! The store is reduced to the number of the last acknowledged write. Any server that could reply
//! to a client must have that write.

mod state;

use std::{collections::BTreeSet, hash::Hash};

use protocol::NodeId;
use simulator::Depth;
use state::{ModelState, NO_LOST_WRITES, NODES, Options, Step};
use viewservice::{Member, MemberAddr, Suspicions, ViewNum};

impl simulator::Model for ModelState {
    type Action = Step;

    fn actions(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        self.steps(&mut steps);
        // Skip pings that would change nothing.
        steps.retain(|step| match step {
            Step::DeliverPing { ping, suspicions } => {
                !self.memory.clone().on_ping(ping, suspicions).is_empty()
            }
            _ => true,
        });
        steps
    }

    fn successor(&self, step: &Step) -> Self {
        let mut next = self.clone();
        next.apply(step.clone());
        next
    }

    fn key(&self) -> impl Hash {
        self
    }

    fn describe(&self, step: &Step) -> String {
        match step {
            Step::Restart { node, keeps_disk: true } => format!("n{node} restarts with its disk"),
            Step::Restart { node, .. } => format!("n{node} restarts without its disk"),
            Step::Join { node } => format!("the service gets a join from n{node}"),
            Step::DeliverPing { ping, suspicions } => {
                format!("the service gets {ping:?} with {suspicions:?}")
            }
            Step::Sync => "the service syncs its log, and replies".into(),
            Step::Crash { kept } => format!("the service crashes; {kept} unsynced records survive"),
            Step::Adopt { node, view } => format!("n{node} learns of {view}, and sends a ping"),
            Step::Transfer { primary, backup } => {
                format!("n{primary} copies its state to n{backup}")
            }
            Step::Write { node } => format!("n{node} acknowledges a write to a client"),
        }
    }
}

/// View 2 with n1 as primary and n2 as backup, acknowledged, and n3 idle.
fn pair(options: Options) -> ModelState {
    let mut cluster = ModelState::empty(options);
    for node in 1..=NODES {
        cluster.apply(Step::Join { node });
        cluster.apply(Step::Sync);
    }

    let deliver_ping = |cluster: &mut ModelState, node: u16, candidate: Option<u16>| {
        let server = |node: u16| {
            let incarnation = cluster.servers[usize::from(node) - 1].incarnation.expect("joined");
            MemberAddr {
                member: Member { node: NodeId(node), incarnation },
                addr: format!("h{node}"),
            }
        };
        let last = cluster
            .sent_pings
            .iter()
            .rfind(|ping| ping.member() == server(node).member)
            .expect("a ping was sent");
        let suspicions = Suspicions { candidate: candidate.map(server), ..Suspicions::default() };
        let ping = last.clone();
        cluster.apply(Step::DeliverPing { ping, suspicions });
        cluster.apply(Step::Sync);
    };

    let adopt = |cluster: &mut ModelState, node| {
        let view = cluster.memory.view.clone();
        cluster.apply(Step::Adopt { node, view });
    };

    deliver_ping(&mut cluster, 1, None);
    adopt(&mut cluster, 1);

    deliver_ping(&mut cluster, 1, Some(2));
    adopt(&mut cluster, 1);
    adopt(&mut cluster, 2);

    cluster.apply(Step::Transfer { primary: 1, backup: 2 });
    deliver_ping(&mut cluster, 1, None);
    assert!(
        cluster.memory.is_acknowledged && cluster.memory.view.number == ViewNum(2),
        "{cluster:?}"
    );
    cluster
}

/// Checks that all invariants hold, and that every primary/backup combination is reached.
fn check(start: ModelState) {
    let mut pairs = BTreeSet::new();
    let steps = match simulator::depth() {
        Depth::Shallow => 8,
        Depth::Full => 10,
        Depth::Soak { .. } => 12,
    };
    simulator::explore(start, steps, |cluster| {
        if let (Some(primary), Some(backup)) =
            (&cluster.disk.view.primary, &cluster.disk.view.backup)
        {
            pairs.insert((primary.member.node, backup.member.node));
        }
        cluster.violations.first().map_or(Ok(()), |invariant| Err((*invariant).into()))
    });
    simulator::assert_choice(
        pairs.len() == 6 || simulator::is_shallow(),
        "so few pings lead to each pair of primary and backup that the search reaches all",
    );
}

#[test]
fn invariants_hold_from_empty_cluster() {
    for has_slow_disk in [false, true] {
        check(ModelState::empty(Options { has_slow_disk, ..Options::default() }));
    }
}

#[test]
fn invariants_hold_from_acknowledged_pair() {
    check(pair(Options { has_slow_disk: true, ..Options::default() }));
}

/// Shows that the check can fail, using two server bugs that no view service can compensate for.
#[test]
fn model_check_detects_data_loss_by_faulty_servers() {
    let early_ack = Options { acks_early: true, ..Options::default() };
    let reused_incarnation = Options { reuses_incarnation: true, ..Options::default() };
    for options in [early_ack, reused_incarnation] {
        let mut violations = BTreeSet::new();
        simulator::explore(pair(options), 6, |cluster| {
            violations.extend(cluster.violations.iter().copied());
            Ok(())
        });
        let is_detected = violations == [NO_LOST_WRITES].into();
        simulator::assert_choice(is_detected, "a faulty server loses a write within six steps");
    }
}
