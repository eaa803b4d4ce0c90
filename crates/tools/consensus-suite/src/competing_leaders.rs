//! An adversary that makes leaders compete, and strikes at the moments when that is dangerous.
//!
//! Faults at random times almost never hit the instant between a vote and its first use. This
//! adversary therefore watches the members' statuses. In each round it connects one majority, holds
//! back all other messages, and ends the round at the moment when a member campaigns, wins or
//! commits. It may then let the winner reach only a minority, and restart members. Later rounds get
//! the messages that were held back.
//!
//! Several stages use the adversary. It proposes, restarts, reads and takes snapshots only in the
//! stages that have these.

use std::time::Duration;

use paxosrsm::consensus::{Role, Status};
use protocol::{NodeId, Rng};
use simulator::{DurationRange, Fault};

use crate::{
    contract::Contract,
    group::{ALL, COMMAND, Group, List, Operation, Others, Setup, Stage, note, status},
};

const ROUNDS: u64 = 40;
/// The longest round.
const ROUND_TIMEOUT: Duration = Duration::from_secs(4);
/// The time for which a new leader reaches a minority.
const MINORITY_TIME: Duration = Duration::from_millis(12);
/// The time for which a restarted member may run alone, so that its timers expire.
const TIME_ALONE: Duration = Duration::from_millis(1200);
/// The time that a snapshot and the truncation of the log take.
const SNAPSHOT_TIME: Duration = Duration::from_millis(15);

/// A change in the status of a member.
#[derive(Clone, Copy, PartialEq)]
enum Change {
    Campaigns,
    Wins,
    Commits,
}

/// How likely each move is, per mille. Each run draws its own, because some bugs show only if one
/// move is frequent and another absent (Groce et al., *Swarm Testing*).
struct Rates {
    /// A majority shares as few members as possible with those that were connected before.
    avoid: u64,
    /// A round ends with a commit, and not with an election.
    commit: u64,
    /// A round lasts for a random time, whatever happens.
    idle: u64,
    /// The members outside the majority are paused.
    pause: u64,
    /// A message within the majority is held back.
    hold: u64,
    /// A new leader reaches only a minority.
    minority: u64,
    /// A member gets the messages that were held back, other than when it has just won.
    release: u64,
    restart: u64,
}

impl Rates {
    fn random(rng: &mut Rng) -> Self {
        let mut one_of = |rates: [u64; 3]| rates[rng.below(3) as usize];
        Self {
            avoid: one_of([0, 600, 900]),
            commit: one_of([0, 100, 400]),
            idle: one_of([0, 0, 200]),
            pause: one_of([300, 700, ALL]),
            hold: one_of([0, 0, 150]),
            minority: one_of([300, ALL, ALL]),
            release: one_of([0, 100, 500]),
            restart: one_of([0, 150, 400]),
        }
    }
}

struct Adversary {
    group: Group,
    rng: Rng,
    rates: Rates,
    nodes: Vec<NodeId>,
    /// The status of each member after its latest event.
    statuses: Vec<Status>,
    connected: Vec<NodeId>,
}

pub(crate) fn run(mut setup: Setup<'_>) -> Group {
    let mut rng = setup.rng.fork(1);
    let profile = &mut setup.plan.profile;
    profile.delay = DurationRange::new(Duration::from_micros(200), Duration::from_millis(2));
    profile.sync_latency.max = Duration::from_millis(1 << rng.below(4));

    let mut group = setup.start();
    group.run_until(ROUND_TIMEOUT, Contract::is_founded);

    let mut rates = Rates::random(&mut rng);
    if group.stage < Stage::Restart {
        rates.restart = 0;
    }
    let mut adversary = Adversary {
        rng,
        rates,
        nodes: group.nodes.clone(),
        statuses: vec![Status::default(); group.nodes.len()],
        connected: Vec::new(),
        group,
    };
    for _ in 0..ROUNDS {
        adversary.round();
    }
    adversary.group
}

impl Adversary {
    fn round(&mut self) {
        self.connect_random_majority();
        for (index, node) in self.nodes.clone().into_iter().enumerate() {
            if self.statuses[index].role == Role::Leader {
                self.send_requests(node);
            }
            self.maybe_release_to(node, self.rates.release);
        }

        match self.run_until_random_goal() {
            Some((leader, Change::Wins)) if self.rng.chance(self.rates.minority) => {
                self.reach_minority(leader);
            }
            _ if self.rng.chance(500) => self.run_briefly(),
            _ => {}
        }

        let mut victims = self.connected.clone();
        victims.retain(|_| self.rng.chance(self.rates.restart));
        if !victims.is_empty() {
            self.restart(victims);
        }
    }

    /// Connects a bare majority, or rarely all members.
    fn connect_random_majority(&mut self) {
        let size = if self.rng.chance(950) { self.nodes.len() / 2 + 1 } else { self.nodes.len() };
        let avoided =
            if self.rng.chance(self.rates.avoid) { self.connected.clone() } else { vec![] };
        let majority = self.draw(size, &avoided);
        let others = if self.rng.chance(self.rates.pause) { Others::Pause } else { Others::Run };
        self.connect(majority, others);
    }

    /// Draws the changes that end this round, and runs until a connected member shows one.
    fn run_until_random_goal(&mut self) -> Option<(NodeId, Change)> {
        if self.rng.chance(self.rates.idle) {
            let duration = self.rng.between(Duration::ZERO, ROUND_TIMEOUT);
            self.run(duration, &[])
        } else if self.rng.chance(self.rates.commit) {
            self.run(ROUND_TIMEOUT, &[Change::Commits])
        } else if self.rng.chance(150) {
            self.run(ROUND_TIMEOUT, &[Change::Campaigns, Change::Commits])
        } else {
            self.run(ROUND_TIMEOUT, &[Change::Wins, Change::Commits])
        }
    }

    /// Returns `count` random members, of which as few as possible are among the `avoided`.
    fn draw(&mut self, count: usize, avoided: &[NodeId]) -> Vec<NodeId> {
        let mut nodes = self.nodes.clone();
        nodes.sort_by_cached_key(|node| (avoided.contains(node), self.rng.next_u64()));
        nodes[..count].to_vec()
    }

    /// Holds back all messages, except most of those between the members `connected`.
    fn connect(&mut self, connected: Vec<NodeId>, others: Others) {
        self.group.connect(&connected, others);
        if self.rates.hold > 0 {
            self.group.hold_all_but(&connected, self.rates.hold);
        }
        self.connected = connected;
    }

    /// Lets the first proposals of a new leader reach one peer, whose replies may be held back. The
    /// leader may crash before its own disk has these proposals.
    fn reach_minority(&mut self, leader: NodeId) {
        let peer = self.draw(1, &[leader])[0];
        self.connect(vec![leader, peer], Others::Pause);
        if self.rng.chance(500) {
            self.group.inject(&Fault::Hold { from: peer, to: leader, rate: ALL });
        }
        let crashes = self.rng.chance(self.rates.restart);
        if crashes {
            self.group.inject(&Fault::SlowDisk(leader, MINORITY_TIME));
        }

        self.run(MINORITY_TIME, &[]);
        self.maybe_release_to(peer, 2 * self.rates.release);
        self.run_briefly();

        if crashes {
            self.restart(vec![leader]);
            // The next majority should have the leader, but not the witness of its proposals.
            self.connected = vec![peer];
        }
    }

    /// With this `chance`, delivers some or all of the messages that were held back on their way to
    /// a connected member.
    fn maybe_release_to(&mut self, node: NodeId, chance: u64) {
        if !self.connected.contains(&node) || !self.rng.chance(chance) {
            return;
        }

        let link_rate = self.rng.pick(&[400, ALL]);
        let message_rate = self.rng.pick(&[400, ALL]);
        for &from in &self.nodes {
            if self.rng.chance(link_rate) {
                self.group.simulation.inject(&Fault::Release {
                    from,
                    to: node,
                    rate: message_rate,
                });
            }
        }
    }

    /// Restarts the `victims`, perhaps after a snapshot. All other members are paused meanwhile.
    fn restart(&mut self, victims: Vec<NodeId>) {
        note(format_args!("All messages are held back; only {} may run", List(&victims)));
        self.group.hold_all_but(&[], ALL);
        self.group.pause_all_but(&victims);

        if self.group.stage >= Stage::Snapshots && self.rng.chance(400) {
            for &node in &victims {
                self.group.request_snapshot(node);
            }
            self.run(SNAPSHOT_TIME, &[]);
        }

        self.group.restart(&victims);
        if self.rng.chance(500) {
            self.run(TIME_ALONE, &[]);
        }
    }

    fn run_briefly(&mut self) {
        let duration = self.rng.between(Duration::ZERO, MINORITY_TIME);
        self.run(duration, &[]);
    }

    /// Runs for `duration`, or until a connected member shows one of the `goals`.
    fn run(&mut self, duration: Duration, goals: &[Change]) -> Option<(NodeId, Change)> {
        let end = self.group.after(duration);
        loop {
            let node = self.group.step(end)?;
            if let Some(change) = self.observe(node)
                && goals.contains(&change)
                && self.connected.contains(&node)
            {
                return Some((node, change));
            }
        }
    }

    /// Returns how the status of `node` has changed, and gives a new role work to do.
    fn observe(&mut self, node: NodeId) -> Option<Change> {
        let status = status(node);
        let old = std::mem::replace(&mut self.statuses[usize::from(node.0) - 1], status.clone());
        if status.role == old.role && status.term == old.term {
            let has_committed = status.role == Role::Leader && status.committed > old.committed;
            return has_committed.then_some(Change::Commits);
        }

        match status.role {
            Role::Follower => None,
            Role::Candidate => {
                self.maybe_release_to(node, self.rates.release);
                Some(Change::Campaigns)
            }
            Role::Leader => {
                // Replies to this member's earlier terms are most dangerous now.
                if self.rng.chance(800) {
                    self.group.release(&self.nodes, &[node]);
                }
                self.send_requests(node);
                Some(Change::Wins)
            }
        }
    }

    /// Sends `node` a read and up to two commands.
    fn send_requests(&mut self, node: NodeId) {
        if self.group.stage >= Stage::Reads {
            self.group.submit(node, Operation::Read);
        }
        if self.group.stage >= Stage::Replicate {
            for _ in 0..self.rng.pick(&[0, 1, 1, 2]) {
                self.group.submit(node, COMMAND);
            }
        }
    }
}
