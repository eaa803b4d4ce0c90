//! Checks of the Paxos safety invariants, for simulations that can see every node's disk.
//!
//! Each error starts with the name of the invariant that was violated.

mod memberships;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use protocol::{Lsn, NodeId};

pub use memberships::Memberships;

use crate::{
    Membership, Mode, Slot, Value,
    agreement::{Ballot, Chosen, Leader, Record},
    core::{NodeRecord, Paxos, PeerRequest, Reply, Request, Role},
};

/// Derives the chosen values from all durable votes, and checks each node against them.
///
/// It must see each node once before the node's first vote, and each durable vote before any peer does.
#[derive(Clone, Debug, Default)]
pub struct InvariantChecker {
    memberships: Memberships,
    /// The highest `committed` in each node's durable records.
    durably_committed: BTreeMap<NodeId, Slot>,
    /// The highest ballot that has won an election.
    elected: Ballot,
    /// The last durable record checked on each node.
    last_checked: BTreeMap<NodeId, Lsn>,
    /// The durable votes for each proposal, by its slot and ballot.
    votes: BTreeMap<(Slot, Ballot), Tally>,
    chosen: BTreeMap<Slot, Decision>,
    /// The incarnation (one run of a node, from start to crash) that first used each ballot.
    campaigns: BTreeMap<Ballot, u64>,
    /// How often each node has started.
    incarnations: BTreeMap<NodeId, u64>,
    nodes: BTreeMap<NodeId, NodeState>,
    /// The number of slots chosen after a vote at a lower ballot. Tests use it to confirm that they
    /// exercised recovery.
    pub recovered_slots: u64,
}

/// The value of a proposal, and the nodes that have voted for it.
#[derive(Clone, Debug)]
struct Tally {
    value: Value,
    voters: BTreeSet<NodeId>,
}

/// The value chosen in a slot.
#[derive(Clone, Debug)]
struct Decision {
    /// The ballot at which the checker first saw a quorum for the value.
    ballot: Ballot,
    value: Value,
}

/// The state of a node at its previous check.
#[derive(Debug, Default, Clone)]
struct NodeState {
    promised: Ballot,
    committed: Slot,
    floor: Slot,
    delivered: Slot,
    lease_reads: u64,
}

impl InvariantChecker {
    /// Returns the chosen memberships.
    #[must_use]
    pub fn memberships(&self) -> &Memberships {
        &self.memberships
    }

    /// Returns the number of ballots at which the chosen value of `slot` has a vote.
    #[must_use]
    pub fn ballots_of_chosen(&self, slot: Slot) -> usize {
        let votes = self.votes.range((slot, Ballot::NONE)..(slot.next(), Ballot::NONE));
        votes.filter(|(_, tally)| Some(&tally.value) == self.value(slot)).count()
    }

    /// Returns the number of chosen slots.
    #[must_use]
    pub fn chosen_count(&self) -> usize {
        self.chosen.len()
    }

    /// Returns the value chosen in `slot`.
    #[must_use]
    pub fn value(&self, slot: Slot) -> Option<&Value> {
        self.chosen.get(&slot).map(|decision| &decision.value)
    }

    /// Returns all chosen slots with their values.
    pub fn decisions(&self) -> impl Iterator<Item = (Slot, &Value)> {
        self.chosen.iter().map(|(slot, decision)| (*slot, &decision.value))
    }

    /// Notes that `node` starts. Forgets its last checked state, because a crash may roll back what
    /// was not durable.
    pub fn on_start(&mut self, node: NodeId) {
        self.nodes.remove(&node);
        *self.incarnations.entry(node).or_default() += 1;
    }

    /// Checks a request that `node` sends, given its `durable` records.
    ///
    /// # Errors
    ///
    /// If the ballot of a `Prepare` is not durable, or belongs to another node or incarnation.
    pub fn check_request(
        &mut self,
        node: NodeId,
        request: &Request,
        durable: &[(Lsn, NodeRecord)],
    ) -> Result<(), String> {
        let Request::Peer(_, PeerRequest::Prepare { prepare, .. }) = request else { return Ok(()) };
        let ballot = prepare.ballot;

        let incarnation = self.incarnations[&node];
        if ballot.node != node
            || *self.campaigns.entry(ballot).or_insert(incarnation) != incarnation
        {
            return Err(format!("unique ballots: {node} reuses ballot {ballot}"));
        }

        if durable_promise(durable) < ballot {
            return Err(format!(
                "persist before send: {node} sent Prepare before its own promise was durable"
            ));
        }
        Ok(())
    }

    /// Checks a decision that `node` outputs.
    ///
    /// # Errors
    ///
    /// If a different value is chosen, or none is.
    pub fn check_decision(&self, node: NodeId, slot: Slot, value: &Value) -> Result<(), String> {
        match self.chosen.get(&slot) {
            Some(decision) if decision.value == *value => Ok(()),
            Some(Decision { ballot, value: chosen }) => Err(format!(
                "agreement: {node} decided {value:?} in slot {slot}, but {chosen:?} was chosen \
                 at {ballot}"
            )),
            None => Err(format!(
                "quorum: {node} decided {value:?} in slot {slot} without a quorum of durable \
                 votes"
            )),
        }
    }

    /// Checks the state and the durable records of `node` after a step.
    ///
    /// # Errors
    ///
    /// Describes the violated invariant.
    pub fn check_node(
        &mut self,
        node: NodeId,
        paxos: &Paxos,
        durable: &[(Lsn, NodeRecord)],
    ) -> Result<(), String> {
        // A simulation may start with a membership that is in no record.
        if let Some(founded) = paxos.membership().filter(|membership| membership.number == 0) {
            self.memberships.check_used(node, founded)?;
        }
        self.check_new_records(node, durable)?;
        if let Some(membership) = paxos.membership() {
            self.check_membership(node, membership, paxos.chosen_log().committed())?;
        }
        self.check_disk(node, paxos)?;

        let current = NodeState {
            promised: paxos.acceptor().promised(),
            committed: paxos.chosen_log().committed(),
            floor: paxos.chosen_log().floor(),
            delivered: paxos.delivered(),
            lease_reads: paxos.reads.lease_reads,
        };
        // The first check after a start has no earlier state, and compares the state with itself.
        let previous = self.nodes.entry(node).or_insert_with(|| current.clone());
        check_state(node, paxos, previous, &current)?;
        let delivered = previous.delivered.0..current.delivered.0;
        let has_used_lease = current.lease_reads > previous.lease_reads;
        *previous = current;

        for slot in delivered.map(Slot) {
            if let Some(value) = paxos.chosen_log().value(slot) {
                self.check_decision(node, slot, value)?;
            }
        }

        // A lease must be over before a higher ballot wins.
        let Role::Leader(leader) = paxos.role() else { return Ok(()) };
        let ballot = leader.ballot();
        let elected = self.elected;
        if has_used_lease && ballot < elected {
            return Err(format!("exclusive lease: {ballot} read after {elected} won"));
        }
        self.elected = elected.max(ballot);
        self.check_watermark(leader)
    }

    /// Checks the last slot that `leader` calls chosen. A caller checks after every step, so the
    /// earlier ones had their turn.
    ///
    /// # Errors
    ///
    /// If no majority has voted for it at the leader's ballot.
    pub fn check_watermark(&self, leader: &Leader) -> Result<(), String> {
        let Chosen { ballot, slots } = leader.watermark();
        if slots.is_empty() {
            return Ok(());
        }

        let last = Slot(slots.end.0 - 1);
        let voters = self.votes.get(&(last, ballot)).map(|tally| &tally.voters);
        let has_voted = |node| voters.is_some_and(|voters| voters.contains(&node));

        // A leader that recovers a membership which it already has counts with that one.
        let mut counted = [last, slots.end].into_iter().flat_map(|slot| self.memberships.at(slot));
        if !counted.any(|membership| membership.is_quorum(has_voted)) {
            return Err(format!(
                "scoped watermark: {ballot} claims slot {last} with the votes of {voters:?}"
            ));
        }
        Ok(())
    }

    /// Checks the membership of a node that has `committed` these slots.
    ///
    /// # Errors
    ///
    /// If it is not chosen, or a committed slot holds a newer one.
    pub fn check_membership(
        &mut self,
        node: NodeId,
        membership: &Arc<Membership>,
        committed: Slot,
    ) -> Result<(), String> {
        self.memberships.check_used(node, membership)?;
        if let Some(newer) = self.memberships.at(committed)
            && newer.number > membership.number
        {
            return Err(format!(
                "current membership: {node} has {membership}, but has committed {newer}"
            ));
        }
        Ok(())
    }

    /// Checks that a node which has promised anything has the disk that its group knows.
    fn check_disk(&self, node: NodeId, paxos: &Paxos) -> Result<(), String> {
        let listed = self.memberships.newest().and_then(|newest| newest.member(node));
        let is_other =
            listed.is_some_and(|member| member.disk != paxos.founding.roster().member.disk);
        if is_other && paxos.acceptor().promised() > Ballot::NONE {
            return Err(format!("one disk: {node} votes with another disk"));
        }
        Ok(())
    }

    /// Checks the records that became durable on `node` since the previous call.
    fn check_new_records(
        &mut self,
        node: NodeId,
        durable: &[(Lsn, NodeRecord)],
    ) -> Result<(), String> {
        let last_checked = self.last_checked.get(&node).copied().unwrap_or_default();
        let first_new =
            durable.iter().rposition(|(lsn, _)| *lsn <= last_checked).map_or(0, |index| index + 1);
        for (lsn, record) in &durable[first_new..] {
            self.last_checked.insert(node, *lsn);
            self.check_record(node, record)?;
        }

        // If the log has lost its last records, their LSNs will be reused and need a new check.
        if let Some((last, _)) = durable.last() {
            self.last_checked.insert(node, *last);
        }
        Ok(())
    }

    /// Checks a record that has just become durable on `node`. [`check_node`](Self::check_node) does
    /// this for the records that it is given.
    ///
    /// # Errors
    ///
    /// Describes the violated invariant.
    pub fn check_record(&mut self, node: NodeId, record: &NodeRecord) -> Result<(), String> {
        match record {
            NodeRecord::Membership(membership) => {
                self.memberships.on_durable(node, membership);
                self.memberships.check_used(node, membership)
            }
            NodeRecord::Agreement(Record::Checkpoint { committed, .. }) => {
                self.durably_committed.insert(node, *committed);
                Ok(())
            }
            NodeRecord::Agreement(Record::Accepted { ballot, slot, value, committed }) => {
                if value.is_membership() && committed < slot {
                    return Err(format!(
                        "no gap below: {node} lacks slot {committed}, and votes for {value:?} in \
                         slot {slot}"
                    ));
                }
                self.durably_committed.insert(node, *committed);
                self.check_vote(node, *slot, *ballot, value)
            }
            _ => Ok(()),
        }
    }

    /// Counts a durable vote, and checks it against the other votes in its slot.
    fn check_vote(
        &mut self,
        node: NodeId,
        slot: Slot,
        ballot: Ballot,
        value: &Value,
    ) -> Result<(), String> {
        let Tally { value: proposed, voters } = self
            .votes
            .entry((slot, ballot))
            .or_insert_with(|| Tally { value: value.clone(), voters: BTreeSet::new() });
        if proposed != value {
            return Err(format!(
                "one value per slot and ballot: slot {slot} at {ballot} has {proposed:?} and \
                 {value:?}"
            ));
        }

        voters.insert(node);
        let membership =
            self.memberships.of_vote(node, slot).ok_or("one disk: a vote before founding")?;
        let has_quorum = membership.is_quorum(|voter| voters.contains(&voter));

        match self.chosen.get(&slot) {
            // A late vote for another value is harmless at a lower ballot, unless it has a quorum.
            Some(Decision { ballot: chosen_ballot, value: chosen })
                if chosen != value && (ballot > *chosen_ballot || has_quorum) =>
            {
                Err(format!(
                    "higher ballots agree: slot {slot} is {chosen:?} at {chosen_ballot}, \
                     {node} voted {value:?} at {ballot}"
                ))
            }
            None if has_quorum => self.on_chosen(slot, ballot, value),
            _ => Ok(()),
        }
    }

    /// Checks and notes the value whose votes at `ballot` are the first quorum in `slot`.
    fn on_chosen(&mut self, slot: Slot, ballot: Ballot, value: &Value) -> Result<(), String> {
        let mut earlier = self.votes.range((slot, Ballot::NONE)..(slot, ballot));
        if earlier.next().is_some() {
            self.recovered_slots += 1;
        }

        // Votes at higher ballots may have come before this one completed its quorum.
        let later = self.votes.range((slot, ballot)..(slot.next(), Ballot::NONE));
        for ((_, other_ballot), Tally { value: voted, .. }) in later {
            if voted != value {
                return Err(format!(
                    "higher ballots agree: slot {slot} chose {value:?} at {ballot} despite a vote \
                     for {voted:?} at {other_ballot}"
                ));
            }
        }

        self.chosen.insert(slot, Decision { ballot, value: value.clone() });
        if let Value::Membership(membership) = value {
            self.check_change(slot, membership)?;
        }
        Ok(())
    }

    /// Checks the membership that was just chosen in `slot`.
    fn check_change(&mut self, slot: Slot, next: &Arc<Membership>) -> Result<(), String> {
        // Only a leader between the membership's proposal and its recovery can have missed it.
        let Decision { ballot: chosen_at, value } = &self.chosen[&slot];
        let may_have_missed = |ballot: &Ballot| {
            let mut so_far = self.votes.range((slot, Ballot::NONE)..=(slot, *ballot));
            let last = so_far.rfind(|(_, tally)| tally.value == *value);
            last.is_some_and(|((_, proposed_at), _)| proposed_at < ballot && ballot < chosen_at)
        };
        for (later, decision) in self.chosen.range(slot.next()..) {
            if !may_have_missed(&decision.ballot) {
                return Err(format!(
                    "one sequence: slot {later} was chosen before {next} in {slot}"
                ));
            }
        }

        self.memberships.on_chosen(slot, next)?;
        self.check_survival(next)
    }

    /// Checks that each quorum of `next` has a trace of every chosen value. Votes are never
    /// withdrawn, so only new voters can endanger a chosen value.
    fn check_survival(&self, next: &Membership) -> Result<(), String> {
        for (&slot, decision) in &self.chosen {
            let lacks = |node| {
                let has_committed =
                    self.durably_committed.get(&node).is_some_and(|committed| slot < *committed);
                let mut votes =
                    self.votes.range((slot, decision.ballot)..(slot.next(), Ballot::NONE));
                !has_committed && !votes.any(|(_, tally)| tally.voters.contains(&node))
            };
            if next.is_quorum(lacks) {
                return Err(format!("survival: a majority of {next} has no trace of slot {slot}"));
            }
        }
        Ok(())
    }
}

/// Checks the `current` state of `node` by itself, and against its state at the `previous` check.
fn check_state(
    node: NodeId,
    paxos: &Paxos,
    previous: &NodeState,
    current: &NodeState,
) -> Result<(), String> {
    if current.promised < previous.promised {
        return Err(format!("monotonic promise: {node} regressed to {}", current.promised));
    }

    let has_regressed = current.committed < previous.committed
        || current.floor < previous.floor
        || current.delivered < previous.delivered;
    if has_regressed {
        return Err(format!("stability: {node} regressed from {previous:?} to {current:?}"));
    }

    if current.floor > current.committed {
        return Err(format!(
            "order: {node} has truncated the uncommitted slot {}",
            current.committed
        ));
    }

    let can_deliver =
        paxos.is_started && paxos.config.mode == Mode::Append && !paxos.delivery.is_paused;
    if can_deliver && (current.floor..current.committed).contains(&current.delivered) {
        return Err(format!("prompt delivery: {node} holds back slot {}", current.delivered));
    }
    Ok(())
}

/// Checks that the promise or vote in `reply` is among the sender's `durable` records.
///
/// # Errors
///
/// If the reply was sent too early.
pub fn check_reply_is_durable(
    node: NodeId,
    reply: &Reply,
    durable: &[(Lsn, NodeRecord)],
) -> Result<(), String> {
    let is_durable = match reply {
        Reply::Promise(promise) => durable_promise(durable) >= promise.ballot,
        Reply::Nack(nack) => durable_promise(durable) >= nack.promised,
        Reply::Accepted(accepted) => newest_first(durable).any(|record| match record {
            Record::Accepted { ballot, slot, .. } => {
                *slot == accepted.slot && *ballot == accepted.ballot
            }
            Record::Checkpoint { floor, .. } => *floor > accepted.slot,
            _ => false,
        }),
        _ => true,
    };
    if !is_durable {
        return Err(format!("persist before send: {node} sent {reply:?} before it was durable"));
    }
    Ok(())
}

/// Returns the promise in `durable`. Ballots never decrease along the log, so it is the last
/// ballot.
fn durable_promise(durable: &[(Lsn, NodeRecord)]) -> Ballot {
    let ballot = newest_first(durable).find_map(|record| match record {
        Record::Promised { ballot } | Record::Accepted { ballot, .. } => Some(*ballot),
        Record::Checkpoint { promised, .. } => Some(*promised),
        Record::Learned { .. } => None,
    });
    ballot.unwrap_or_default()
}

fn newest_first(durable: &[(Lsn, NodeRecord)]) -> impl Iterator<Item = &Record> {
    durable.iter().rev().filter_map(|(_, record)| match record {
        NodeRecord::Agreement(record) => Some(record),
        _ => None,
    })
}
