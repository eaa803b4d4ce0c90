//! An adversary that makes leaders compete, and strikes at the moments when that is dangerous.
//!
//! Faults at random times almost never hit the instant between a vote and its first use. This
//! adversary therefore watches the members' statuses. In each round it connects one majority, holds
//! back all other messages, and ends the round at the moment when a member campaigns, wins or
//! commits. It may then let the winner reach only a minority, and restart members. Later rounds get
//! the messages that were held back.

use std::time::Duration;

use history_checker::Invocation;
use kvpaxos::{Command, Query};
use paxosrsm::{
    Codec, ConsensusEngine, RequestError,
    consensus::{Consensus, Role, Status},
    message::{Reply, Request},
    sessions,
};
use protocol::{NodeId, Rng};
use simulator::{DurationRange, Fault};

use super::Subject;
use crate::simulation::{
    clients::{Clerk, RpcResult, Step},
    code_probes::CodeProbes,
    history::OperationResult,
    kv::{Node, clients::decode, script::KvCluster},
    sim_cluster::{StoreParams, append, get, reliable_plan},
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
/// Longer than any round.
const PAUSE: Duration = Duration::from_secs(60);
/// The time for which a client waits for its only attempt.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// The rate of a link that holds back all messages, per mille.
const ALL: u64 = 1000;

/// A change in the status of a member.
#[derive(Clone, Copy, PartialEq)]
enum Change {
    Campaigns,
    Wins,
    Commits,
}

/// What the members do that are not connected.
#[derive(Clone, Copy)]
enum Others {
    Run,
    Pause,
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

struct Adversary<E: ConsensusEngine> {
    cluster: KvCluster<E>,
    rng: Rng,
    rates: Rates,
    nodes: Vec<NodeId>,
    /// The status of each member after its latest event.
    statuses: Vec<Status>,
    connected: Vec<NodeId>,
    requests: u64,
}

pub(super) fn run<E: ConsensusEngine>(mut subject: Subject<E>, seed: u64) {
    let mut rng = Rng::new(seed).fork(0xAD_5E);
    let nodes = subject.params.nodes();
    let mut plan = reliable_plan(seed);
    plan.profile.delay = DurationRange::new(Duration::from_micros(200), Duration::from_millis(2));
    plan.profile.sync_latency.max = Duration::from_millis(1 << rng.below(4));
    subject.params.workload.timeout = CLIENT_TIMEOUT;
    let rates = Rates::random(&mut rng);

    let mut adversary = Adversary {
        cluster: subject.start(plan),
        rng,
        rates,
        statuses: vec![Status::default(); nodes.len()],
        nodes,
        connected: Vec::new(),
        requests: 0,
    };
    adversary.wait_for_founding();
    for _ in 0..ROUNDS {
        adversary.round();
    }

    adversary.pause_all_but(adversary.nodes.clone());
    adversary.cluster.quiesce_and_verify();
}

impl<E: ConsensusEngine> Adversary<E> {
    /// Leaves the members alone until they have founded their group, which needs all of them.
    fn wait_for_founding(&mut self) {
        let end = self.cluster.world.now().plus(ROUND_TIMEOUT);
        let is_founding = |cluster: &KvCluster<E>| {
            cluster.world.view().cores().any(|(_, core)| core.consensus().membership().is_none())
        };
        while is_founding(&self.cluster) && self.cluster.step(end).is_some() {}
    }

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
        for &from in &self.nodes {
            for &to in &self.nodes {
                let is_open = connected.contains(&from) && connected.contains(&to);
                let rate = if is_open { self.rates.hold } else { ALL };
                self.cluster.inject(Fault::Hold { from, to, rate });
            }
        }

        let running = match others {
            Others::Run => self.nodes.clone(),
            Others::Pause => connected.clone(),
        };
        self.pause_all_but(running);
        self.connected = connected;
    }

    fn pause_all_but(&mut self, running: Vec<NodeId>) {
        for &node in &self.nodes {
            self.cluster.inject(Fault::Resume(node));
            if !running.contains(&node) {
                self.cluster.inject(Fault::Pause(node, PAUSE));
            }
        }
    }

    /// Lets the first proposals of a new leader reach one peer, whose replies may be held back. The
    /// leader may crash before its own disk has these proposals.
    fn reach_minority(&mut self, leader: NodeId) {
        let peer = self.draw(1, &[leader])[0];
        self.connect(vec![leader, peer], Others::Pause);
        if self.rng.chance(500) {
            self.cluster.inject(Fault::Hold { from: peer, to: leader, rate: ALL });
        }
        let crashes = self.rng.chance(self.rates.restart);
        if crashes {
            self.cluster.inject(Fault::SlowDisk(leader, MINORITY_TIME));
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
                self.cluster.inject(Fault::Release { from, to: node, rate: message_rate });
            }
        }
    }

    /// Restarts the `victims`, perhaps after a snapshot. All other members are paused meanwhile.
    fn restart(&mut self, victims: Vec<NodeId>) {
        let connected = self.connected.clone();
        self.connect(Vec::new(), Others::Pause);
        self.pause_all_but(victims.clone());

        if self.rng.chance(400) {
            for &node in &victims {
                let covering = self.cluster.world.view().core(node).expect("it is up").applied();
                self.cluster.world.submit(node, 0, Request::Snapshot { covering });
            }
            self.run(SNAPSHOT_TIME, &[]);
        }

        for node in victims {
            self.cluster.crash(node.0);
            self.cluster.restart(node.0);
        }
        if self.rng.chance(500) {
            self.run(TIME_ALONE, &[]);
        }
        self.connected = connected;
    }

    fn run_briefly(&mut self) {
        let duration = self.rng.between(Duration::ZERO, MINORITY_TIME);
        self.run(duration, &[]);
    }

    /// Runs for `duration`, or until a connected member shows one of the `goals`.
    fn run(&mut self, duration: Duration, goals: &[Change]) -> Option<(NodeId, Change)> {
        let end = self.cluster.world.now().plus(duration);
        loop {
            let node = self.cluster.step(end)?;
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
        let status = self.cluster.world.view().core(node)?.consensus().status();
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
                    for &from in &self.nodes {
                        self.cluster.inject(Fault::Release { from, to: node, rate: ALL });
                    }
                }
                self.send_requests(node);
                Some(Change::Wins)
            }
        }
    }

    /// Sends `node` a read and up to two appends, each from a new client.
    fn send_requests(&mut self, node: NodeId) {
        let appends = self.rng.pick(&[0, 1, 1, 2]);
        for index in 0..=appends {
            self.requests += 1;
            let action =
                if index == 0 { get("a") } else { append("a", format!("[{}]", self.requests)) };
            let client = self.cluster.world.system.as_mut().add(Box::new(SingleAttempt(node)));
            self.cluster.submit(client, action);
        }
    }
}

/// A client that asks one member once. It needs no session, and so no earlier command.
struct SingleAttempt(NodeId);

impl<C: Consensus> Clerk<Node<C>> for SingleAttempt {
    fn begin(&mut self, action: Invocation) -> Step<Node<C>> {
        let request = match action {
            Invocation::Get { key } => Request::query(Query::Get(key.into()).to_bytes()),
            Invocation::Append { key, value } => {
                let command = Command::Append(key.into(), value.into());
                Request::command(sessions::Command::Idempotent(command).to_bytes())
            }
            _ => unreachable!("the adversary only reads and appends"),
        };
        Step::Send { delay: Duration::ZERO, to: self.0, request }
    }

    fn on_result(
        &mut self,
        action: &Invocation,
        result: RpcResult<Node<C>>,
        _: &mut CodeProbes,
    ) -> Step<Node<C>> {
        Step::End(match result {
            RpcResult::Reply(Reply::Done(reply)) => match action {
                Invocation::Get { .. } => decode(action, &reply.bytes),
                _ => match sessions::Response::<kvpaxos::Response>::decode(&reply.bytes) {
                    Some(sessions::Response::Done(response)) => {
                        decode(action, &response.to_bytes())
                    }
                    other => panic!("validity: an append was answered with {other:?}"),
                },
            },
            RpcResult::Reply(Reply::Error(RequestError::OutcomeUnknown)) | RpcResult::Timeout => {
                OperationResult::UNKNOWN
            }
            _ => OperationResult::FAILED,
        })
    }

    fn give_up(&mut self) {}
}
