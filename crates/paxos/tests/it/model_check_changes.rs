//! A second model check of the types in `paxos::agreement`, in which the voters change.
//!
//! Five nodes have too many states for a complete search, so **this one is bounded in depth**: it
//! visits all states within four steps of a proposed change (three in a shallow run, six in a soak),
//! and samples 4,000 runs of 150 steps. [`State::apply`] says what each step does, and
//! [`State::check`] what must hold afterwards.
//!
//! The model has promotions and removals, but no founding, clocks or unsynced votes. The random runs
//! with replacements in `testing.rs` cover those.
//!
//! - **Stamps.** A node adopts the membership of a request if that is newer, and serves the request
//!   only if the two are then the same.
//! - **Proposers** are apart from their nodes and never give up. One that acts late stands for a
//!   message that was delayed. Each ballot keeps the membership that its own type holds.
//! - **Crashes.** Records are durable at once; `model_check` covers slow disks. A crash loses the
//!   values that a node has learned from its votes, and a membership that no record has followed.

use std::{collections::BTreeSet, hash::Hash, sync::Arc};

use paxos::{
    DiskId, Member, Membership, MembershipChange, NodeId, Rng, Slot, Value,
    agreement::{
        Accepted, Acceptor, Ballot, Candidate, ChosenLog, Leader, Proposal, Record, checkpoint,
        recover,
    },
    core::{NodeRecord, invariants::InvariantChecker},
};
use protocol::PeerReply;
use simulator::{Depth, Model};

/// Nodes 0 to 2 begin as voters, and the others as learners.
const NODES: usize = 5;
const SLOTS: u64 = 5;
const CAMPAIGNS: usize = 6;
/// The number of proposals that a leader may have open.
const WINDOW: u64 = 2;
/// The length of a random run.
const STEPS: usize = 150;

// Situations that the random runs must reach, or they would pass without testing a rule.
const DISJOINT_QUORUMS: &str = "the newest voters have a quorum without n0 and n1";
const RECOVERED: &str = "a leader proposes a membership that it has found in phase 1";
const RECOVERED_OWN: &str = "a leader recovers the membership that it has already";
const TWO_BEHIND: &str = "a candidate is two memberships behind";
const GAP_BELOW: &str = "an acceptor refuses a membership above a gap";
const LOST_MEMBERSHIP: &str = "a crash loses a membership";
const SKIPPED_MEMBERSHIP: &str = "a snapshot covers a membership";
const STALE_READ_ACROSS_CHANGE: &str = "a deposed leader with a read counts its change as chosen";

/// From the moment at which a leader has proposed to promote n3, and one node has voted.
#[test]
fn all_states_within_a_few_steps_of_a_proposed_change() {
    let mut start = State::new();
    let promote = Some(MembershipChange::Promote(id(3)));
    for step in [
        Step::Campaign { node: 0, seen: 0 },
        Step::Prepare { proposer: 0, node: 0 },
        Step::Prepare { proposer: 0, node: 1 },
        Step::Propose { proposer: 0, change: promote },
        Step::Accept { proposal: 0, node: 1 },
    ] {
        start = start.successor(&step);
    }
    let steps = match simulator::depth() {
        Depth::Shallow => 3,
        Depth::Full => 4,
        Depth::Soak { .. } => 6,
    };
    let states =
        simulator::explore(start, steps, |state| state.violation.clone().map_or(Ok(()), Err));
    println!("{states} states within {steps} steps");
}

#[test]
fn value_chosen_above_a_recovered_membership_survives_it() {
    let elect = |proposer, node, other| {
        let seen = proposer as u64;
        [
            Step::Campaign { node, seen },
            Step::Prepare { proposer, node },
            Step::Prepare { proposer, node: other },
        ]
    };
    let propose = |proposer| Step::Propose { proposer, change: None };
    let vote = |proposal, node| Step::Accept { proposal, node };
    let change = Some(MembershipChange::Promote(id(3)));
    for (early, late) in [(&[vote(2, 2)][..], &[][..]), (&[], &[vote(2, 2)])] {
        let steps = [
            // Only n0 votes for the change in slot 0.
            &elect(0, 0, 1)[..],
            &[Step::Propose { proposer: 0, change: change.clone() }, vote(0, 0)],
            // The next leader misses it. Of its two proposals, only that in slot 1 arrives.
            &elect(1, 1, 2),
            &[propose(1), propose(1), vote(2, 1)],
            early,
            // The third recovers the change, and fails before it comes to slot 1.
            &elect(2, 0, 1),
            &[propose(2), vote(3, 0), vote(3, 1), Step::CountVotes { proposer: 2 }],
            late,
            // The fourth needs three of the new voters.
            &[Step::Heartbeat { proposer: 2, node: 0 }],
            &elect(3, 0, 3),
            &[Step::Prepare { proposer: 3, node: 2 }, propose(3)],
        ];

        let mut state = State::new();
        for step in steps.concat() {
            state.apply(&step).and_then(|()| state.check()).unwrap();
        }
        let Sent { stamp, proposal, .. } = &state.sent[4];
        assert_eq!((stamp.number, proposal.slot), (1, Slot(1)));
        assert_eq!(state.checker.value(Slot(1)), Some(&proposal.value));
    }
}

#[test]
fn checker_refuses_a_value_above_a_membership_that_its_leader_knew() {
    let mut state = State::new();
    let next = state.nodes[0].membership.apply(&MembershipChange::Promote(id(3))).unwrap();
    let values = [Value::Membership(next.into()), Value::Data("above".into())];
    let mut vote = |node, round, slot: usize| {
        let ballot = Ballot { round, node: id(0) };
        let value = values[slot].clone();
        let slot = Slot(slot as u64);
        state.save(node, Some(Record::Accepted { ballot, slot, value, committed: Slot(0) }))
    };
    // Round 2 proposes the membership again, and does not wait for it.
    for (node, round, slot) in [(0, 1, 0), (0, 2, 0), (0, 2, 1), (1, 2, 1), (0, 3, 0)] {
        vote(node, round, slot).unwrap();
    }
    let error = vote(1, 3, 0).unwrap_err();
    assert!(error.starts_with("one sequence: slot 1 was chosen before"), "{error}");
}

#[test]
fn random_runs_of_150_steps() {
    let reached = simulator::seeds(4000, |seed| {
        let mut rng = Rng::new(seed);
        let mut state = State::new();
        for _ in 0..STEPS {
            let Some(step) = state.draw(&mut rng) else { break };
            simulator::event!("{}", state.describe(&step));
            let result = state.apply(&step).and_then(|()| state.check());
            result.unwrap_or_else(|error| panic!("{error}"));
        }
        state.reached
    });

    for situation in [
        DISJOINT_QUORUMS,
        RECOVERED,
        RECOVERED_OWN,
        TWO_BEHIND,
        GAP_BELOW,
        LOST_MEMBERSHIP,
        SKIPPED_MEMBERSHIP,
        STALE_READ_ACROSS_CHANGE,
    ] {
        let runs = reached.iter().filter(|run| run.contains(situation)).count();
        println!("{runs} of {} runs: {situation}", reached.len());
        simulator::assert_choice(
            runs > 0 || simulator::has_few_seeds(),
            &format!("in some run {situation}"),
        );
    }
}

/// Nodes, proposers and proposals are named by their positions in the [`State`].
#[derive(Clone, Debug)]
enum Step {
    Campaign { node: usize, seen: u64 },
    Prepare { proposer: usize, node: usize },
    Propose { proposer: usize, change: Option<MembershipChange> },
    Accept { proposal: usize, node: usize },
    CountVotes { proposer: usize },
    Heartbeat { proposer: usize, node: usize },
    Fetch { node: usize, peer: usize, is_snapshot: bool },
    Crash { node: usize },
}

#[derive(Clone, Default, Hash)]
struct Node {
    acceptor: Acceptor,
    chosen_log: ChosenLog,
    membership: Arc<Membership>,
    log: Vec<Record>,
    saved_membership: Arc<Membership>,
}

#[derive(Clone, Hash)]
enum Proposer {
    Candidate {
        candidate: Candidate,
        stamp: Arc<Membership>,
        /// The nodes that the candidate has asked.
        asked: BTreeSet<usize>,
    },
    Leader(Leading),
}

#[derive(Clone, Hash)]
struct Leading {
    leader: Leader,
    next_slot: Slot,
    /// The votes that are on their way to the leader, each with the index of its voter.
    votes: BTreeSet<(usize, Slot)>,
    /// From the first moment at which a read here would miss a slot: the nodes that could confirm it.
    stale_read: Option<BTreeSet<NodeId>>,
}

/// A proposal that was sent to all nodes, and may arrive at any time.
#[derive(Clone, Hash)]
struct Sent {
    proposer: usize,
    stamp: Arc<Membership>,
    proposal: Proposal,
}

#[derive(Clone, Default)]
struct State {
    nodes: [Node; NODES],
    proposers: Vec<Proposer>,
    sent: Vec<Sent>,
    /// It sees every record, and so knows what is chosen.
    checker: InvariantChecker,
    violation: Option<String>,
    reached: BTreeSet<&'static str>,
}

impl State {
    fn new() -> Self {
        let member = |node: usize| (id(node), Member::new(DiskId(node as u64), ""));
        let founded = Membership::founded((0..3).map(member).collect());
        let first = Arc::new(Membership { learners: (3..NODES).map(member).collect(), ..founded });
        let node = Node { membership: first.clone(), saved_membership: first, ..Node::default() };
        let mut state = Self { nodes: [(); NODES].map(|()| node.clone()), ..Self::default() };
        state.check().expect("the group is founded");
        state
    }

    fn apply(&mut self, step: &Step) -> Result<(), String> {
        match *step {
            Step::Campaign { node, seen } => {
                let Node { acceptor, membership, .. } = &mut self.nodes[node];
                let stamp = membership.clone();
                let mut record = None;
                let candidate = Candidate::new(stamp.clone(), id(node), acceptor, seen);
                let candidate = candidate.save(|promise| record = Some(promise));
                self.proposers.push(Proposer::Candidate {
                    candidate,
                    stamp,
                    asked: BTreeSet::new(),
                });
                self.save(node, record)
            }
            Step::Prepare { proposer, node } => self.prepare(proposer, node),
            Step::Propose { proposer, ref change } => {
                self.propose(proposer, change.as_ref());
                Ok(())
            }
            Step::Accept { proposal, node } => self.accept(self.sent[proposal].clone(), node),
            Step::CountVotes { proposer } => {
                let Leading { leader, votes, stale_read, .. } = self.leading(proposer);
                let ballot = leader.ballot();
                let number = leader.membership().number;
                for (node, slot) in std::mem::take(votes) {
                    let vote = PeerReply::new(id(node), Accepted { ballot, slot });
                    leader.on_accepted(&vote).expect("the vote is at this ballot");
                }
                simulator::event!("  it has {:?} and {}", leader.watermark(), leader.membership());
                let is_across = stale_read.is_some() && leader.membership().number > number;
                self.note(STALE_READ_ACROSS_CHANGE, is_across);
                Ok(())
            }
            Step::Heartbeat { proposer, node } => {
                let leader = &self.leading(proposer).leader;
                let stamp = leader.membership().clone();
                let chosen = leader.watermark();
                if self.check_stamp(node, &stamp) {
                    let Node { acceptor, chosen_log, .. } = &mut self.nodes[node];
                    for vote in acceptor.votes(chosen.slots.clone()) {
                        chosen_log.on_chosen(&chosen, vote).expect("one value is chosen");
                    }
                    acceptor.forget_committed(chosen_log);
                }
                Ok(())
            }
            Step::Fetch { node, peer, is_snapshot } => self.fetch(node, peer, is_snapshot),
            Step::Crash { node } => {
                let crashed = &mut self.nodes[node];
                let has_lost = crashed.membership != crashed.saved_membership;
                (crashed.acceptor, crashed.chosen_log) = recover(crashed.log.clone());
                crashed.membership = crashed.saved_membership.clone();
                self.note(LOST_MEMBERSHIP, has_lost);
                Ok(())
            }
        }
    }

    /// Lets `node` adopt a newer membership. Returns whether it serves a request with this stamp.
    fn check_stamp(&mut self, node: usize, stamp: &Arc<Membership>) -> bool {
        let own = &mut self.nodes[node].membership;
        if stamp.number > own.number {
            simulator::event!("  n{node} adopts {stamp}");
            *own = stamp.clone();
        }
        stamp.number == own.number
    }

    /// Makes a record durable, and with it the node's membership, whose own record came earlier.
    fn save(&mut self, node: usize, record: Option<Record>) -> Result<(), String> {
        let Some(record) = record else { return Ok(()) };
        let Node { membership, saved_membership, log, .. } = &mut self.nodes[node];
        *saved_membership = membership.clone();
        self.checker.check_record(id(node), &NodeRecord::Membership(membership.clone()))?;

        simulator::event!("  it saves {record:?}");
        log.push(record.clone());
        self.checker.check_record(id(node), &NodeRecord::Agreement(record))
    }

    fn prepare(&mut self, proposer: usize, node: usize) -> Result<(), String> {
        let Proposer::Candidate { candidate, stamp, asked } = &mut self.proposers[proposer] else {
            unreachable!("only a candidate prepares");
        };
        asked.insert(node);
        let prepare = candidate.prepare(id(node));
        let stamp = stamp.clone();

        let mut record = None;
        self.note(TWO_BEHIND, self.nodes[node].membership.number >= stamp.number + 2);
        if self.check_stamp(node, &stamp)
            && let Ok(promise) = self.nodes[node].acceptor.on_prepare(prepare)
            && let Proposer::Candidate { candidate, .. } = &mut self.proposers[proposer]
        {
            let promise = PeerReply::new(id(node), promise.save(|saved| record = Some(saved)));
            candidate.on_promise(promise).expect("the promise is for this ballot");
            if candidate.has_won() {
                let leader = candidate.clone().into_leader();
                simulator::event!("  {} wins in {stamp}", leader.ballot());
                let next_slot = leader.watermark().slots.start;
                let leading =
                    Leading { leader, next_slot, votes: BTreeSet::new(), stale_read: None };
                self.proposers[proposer] = Proposer::Leader(leading);
            }
        }
        self.save(node, record)
    }

    fn propose(&mut self, proposer: usize, change: Option<&MembershipChange>) {
        let Leading { leader, next_slot, .. } = self.leading(proposer);
        let stamp = leader.membership().clone();
        let value = match change {
            Some(change) => Value::Membership(stamp.apply(change).expect("it fits").into()),
            None => Value::Data(leader.ballot().to_string().into()),
        };
        let proposal = leader.propose(*next_slot, value);
        simulator::event!("  it sends {proposal:?}");
        *next_slot = next_slot.next();
        self.note(RECOVERED, change.is_none() && proposal.value.is_membership());
        self.note(RECOVERED_OWN, proposal.value == Value::Membership(stamp.clone()));
        self.sent.push(Sent { proposer, stamp, proposal });
    }

    fn accept(&mut self, sent: Sent, node: usize) -> Result<(), String> {
        let Sent { proposer, stamp, proposal } = sent;
        let mut record = None;
        if self.check_stamp(node, &stamp) {
            let Proposal { ballot, slot, .. } = proposal;
            match self.nodes[node].acceptor.on_proposal(proposal) {
                Ok(vote) => {
                    vote.save(|saved| record = Some(saved));
                    self.leading(proposer).votes.insert((node, slot));
                }
                Err(nack) => self.note(GAP_BELOW, nack.promised <= ballot && nack.committed < slot),
            }
        }
        self.save(node, record)
    }

    /// Gives `node` the membership of `peer`, or else its next value or a snapshot of all its values.
    fn fetch(&mut self, node: usize, peer: usize, is_snapshot: bool) -> Result<(), String> {
        let stamp = self.nodes[node].membership.clone();
        let theirs = self.nodes[peer].membership.clone();
        if !self.check_stamp(peer, &stamp) {
            self.check_stamp(node, &theirs);
            return Ok(());
        }

        let from = self.committed(node);
        let end = self.committed(peer);
        let memberships = self.checker.memberships();
        self.note(SKIPPED_MEMBERSHIP, is_snapshot && memberships.at(from) != memberships.at(end));

        let value = self.nodes[peer].chosen_log.value(from).cloned();
        let Node { acceptor, chosen_log, .. } = &mut self.nodes[node];
        let record = match value {
            Some(value) if !is_snapshot => {
                chosen_log.on_value(from, value).expect("one value is chosen")
            }
            _ => {
                chosen_log.truncate_below(end);
                Some(checkpoint(acceptor, chosen_log))
            }
        };
        acceptor.forget_committed(chosen_log);
        self.save(node, record)
    }

    /// Checks the nodes and the leaders. The checker has checked each record as it was saved.
    fn check(&mut self) -> Result<(), String> {
        for (node, Node { chosen_log, membership, .. }) in self.nodes.iter().enumerate() {
            self.checker.check_membership(id(node), membership, chosen_log.committed())?;
            for (slot, value) in chosen_log.values_from(Slot(0)) {
                self.checker.check_decision(id(node), slot, value)?;
            }
        }

        let known = self.leaders().map(|(_, leading)| leading.leader.watermark().slots.end).max();
        for proposer in &mut self.proposers {
            let Proposer::Leader(Leading { leader, stale_read, .. }) = proposer else { continue };
            self.checker.check_watermark(leader)?;
            // A read needs no rule of its own, not even in recovery. Neither does a lease: the nodes
            // that could grant one are those that could confirm a read.
            let read_index = leader.watermark().slots.end.max(leader.reproposal_end());
            if stale_read.is_none() && known.is_none_or(|known| read_index >= known) {
                continue;
            }
            let ballot = leader.ballot();
            let membership = leader.membership();
            let can_confirm = |node: &usize| {
                let Node { acceptor, membership: own, .. } = &self.nodes[*node];
                acceptor.promised() <= ballot && own.number <= membership.number
            };
            let confirmed = stale_read.get_or_insert_default();
            confirmed.extend((0..NODES).filter(can_confirm).map(id));
            if membership.is_quorum(|node| confirmed.contains(&node)) {
                return Err(format!("linearizability: {confirmed:?} confirm a read at {ballot}"));
            }
        }

        let newest = self.checker.memberships().newest().expect("the group is founded");
        self.note(DISJOINT_QUORUMS, newest.is_quorum(|node| node >= id(2)));
        Ok(())
    }

    /// Returns a random step. Campaigns are rare while there is a leader, so that runs get far.
    fn draw(&self, rng: &mut Rng) -> Option<Step> {
        let has_leader = self.leaders().next().is_some();
        let weight = |step: &Step| match step {
            Step::Campaign { .. } if has_leader => 1,
            Step::Crash { .. } | Step::Fetch { is_snapshot: true, .. } => 2,
            Step::Campaign { .. } | Step::Fetch { .. } | Step::Heartbeat { .. } => 6,
            Step::Propose { change: Some(_), .. } => 12,
            Step::Prepare { .. } | Step::Propose { .. } | Step::Accept { .. } => 24,
            Step::CountVotes { .. } => 12,
        };
        let steps = self.actions();
        let mut left = rng.below(steps.iter().map(weight).sum());
        for step in steps {
            if left < weight(&step) {
                return Some(step);
            }
            left -= weight(&step);
        }
        None
    }

    /// Adds the steps that a leader can take.
    fn add_steps_of_leader(&self, proposer: usize, leading: &Leading, steps: &mut Vec<Step>) {
        let Leading { leader, next_slot, votes, .. } = leading;
        let membership = leader.membership();
        let chosen = leader.watermark().slots;
        let open = next_slot.0 - chosen.end.0;
        if next_slot.0 < SLOTS && open < WINDOW && leader.can_propose(*next_slot) {
            steps.push(Step::Propose { proposer, change: None });
            if open == 0 && *next_slot >= leader.reproposal_end() {
                let promotions = membership.learners.keys().copied().map(MembershipChange::Promote);
                let voters = membership.voters.keys().filter(|_| membership.voters.len() > 1);
                let changes = promotions.chain(voters.copied().map(MembershipChange::Remove));
                for change in changes {
                    steps.push(Step::Propose { proposer, change: Some(change) });
                }
            }
        }

        if !votes.is_empty() {
            steps.push(Step::CountVotes { proposer });
        }

        for (node, state) in self.nodes.iter().enumerate() {
            let is_news = |vote: &Proposal| {
                vote.ballot == leader.ballot() && state.chosen_log.value(vote.slot).is_none()
            };
            let own = state.membership.number;
            let theirs = membership.number;
            if own < theirs || (own == theirs && state.acceptor.votes(chosen.clone()).any(is_news))
            {
                steps.push(Step::Heartbeat { proposer, node });
            }
        }
    }

    fn leaders(&self) -> impl Iterator<Item = (usize, &Leading)> {
        self.proposers.iter().enumerate().filter_map(|(index, proposer)| match proposer {
            Proposer::Leader(leading) => Some((index, leading)),
            Proposer::Candidate { .. } => None,
        })
    }

    fn leading(&mut self, proposer: usize) -> &mut Leading {
        let Proposer::Leader(leading) = &mut self.proposers[proposer] else {
            unreachable!("only a leader takes this step");
        };
        leading
    }

    fn committed(&self, node: usize) -> Slot {
        self.nodes[node].chosen_log.committed()
    }

    fn note(&mut self, situation: &'static str, is_reached: bool) {
        if is_reached {
            self.reached.insert(situation);
        }
    }
}

impl Model for State {
    type Action = Step;

    /// Leaves out the steps that could change nothing.
    fn actions(&self) -> Vec<Step> {
        let mut steps = Vec::with_capacity(64);
        for (node, state) in self.nodes.iter().enumerate() {
            let campaigns = self.proposers.len();
            let promised = state.acceptor.promised();
            if state.membership.is_voter(id(node)) && campaigns < CAMPAIGNS {
                // The node has heard of all earlier rounds, or only of its own promise.
                steps.push(Step::Campaign { node, seen: campaigns as u64 });
                if promised.round < campaigns as u64 {
                    steps.push(Step::Campaign { node, seen: 0 });
                }
            }

            for (proposer, candidate) in self.proposers.iter().enumerate() {
                if let Proposer::Candidate { asked, .. } = candidate
                    && !asked.contains(&node)
                {
                    steps.push(Step::Prepare { proposer, node });
                }
            }

            for (index, Sent { stamp, proposal, .. }) in self.sent.iter().enumerate() {
                let Proposal { ballot, slot, .. } = *proposal;
                let is_in_time = ballot >= promised && stamp.number >= state.membership.number;
                let is_new = slot >= self.committed(node)
                    && state.acceptor.vote(slot).is_none_or(|vote| vote.ballot < ballot);
                if is_in_time && is_new {
                    steps.push(Step::Accept { proposal: index, node });
                }
            }

            for peer in 0..NODES {
                if self.committed(peer) > self.committed(node) {
                    steps.push(Step::Fetch { node, peer, is_snapshot: false });
                    steps.push(Step::Fetch { node, peer, is_snapshot: true });
                }
            }

            if self.committed(node) > Slot(0) || state.membership != state.saved_membership {
                steps.push(Step::Crash { node });
            }
        }

        for (proposer, leading) in self.leaders() {
            self.add_steps_of_leader(proposer, leading, &mut steps);
        }
        steps
    }

    fn successor(&self, step: &Step) -> Self {
        let mut next = self.clone();
        next.violation = next.apply(step).and_then(|()| next.check()).err();
        next
    }

    fn key(&self) -> impl Hash {
        (&self.nodes, &self.proposers, &self.sent, &self.violation)
    }

    fn describe(&self, step: &Step) -> String {
        let ballot = |proposer: &usize| match &self.proposers[*proposer] {
            Proposer::Candidate { candidate, .. } => candidate.ballot(),
            Proposer::Leader(leading) => leading.leader.ballot(),
        };

        match step {
            Step::Campaign { node, .. } => format!("n{node} campaigns"),
            Step::Prepare { proposer, node } => {
                format!("n{node} gets Prepare {}", ballot(proposer))
            }
            Step::Propose { proposer, .. } => format!("leader {} proposes", ballot(proposer)),
            Step::Accept { proposal, node } => {
                format!("n{node} gets {:?}", self.sent[*proposal].proposal)
            }
            Step::CountVotes { proposer } => format!("leader {} counts votes", ballot(proposer)),
            Step::Heartbeat { proposer, node } => {
                format!("n{node} gets the watermark of {}", ballot(proposer))
            }
            Step::Fetch { node, peer, .. } => format!("n{node} catches up from n{peer}"),
            Step::Crash { node } => format!("n{node} crashes and restarts"),
        }
    }
}

fn id(node: usize) -> NodeId {
    NodeId(node as u16)
}
